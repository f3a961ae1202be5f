//! What the page learns of an action. It sums up the reports of one action in one message.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_client::keystore::UserIdentity;
use image_cloud_sharing::photos::{WithheldImage, WithheldReason};
use image_cloud_sharing::{LinkChange, ShareError, ShareOutcome, ShareWarning};
use serde::Serialize;

use super::wording::{describe_error, describe_warning};

#[derive(Default, Serialize)]
pub struct Report {
    /// The links that were created, or that the action names.
    links: Vec<ReportedLink>,
    /// The number of photos that users get without their location.
    cleaned: usize,
    withheld: Vec<Withheld>,
    pub warnings: BTreeSet<String>,
    failures: Vec<Failure>,
    /// Why the action stopped early.
    error: Option<String>,
}

#[derive(Serialize)]
struct ReportedLink {
    number: u64,
    url: String,
    photos: usize,
}

#[derive(Serialize)]
struct Withheld {
    name: String,
    /// `None` if the photo stays out of an album.
    recipient: Option<String>,
    reason: WithheldReason,
}

#[derive(Serialize)]
struct Failure {
    name: String,
    error: String,
}

impl Report {
    pub fn of_outcome(outcome: ShareOutcome, owner: &UserIdentity) -> Report {
        let offered = outcome.images.iter().filter(|image| !image.offers.is_empty());
        let cleaned = offered.filter(|image| image.is_location_removed).count();
        let mut report = Report { cleaned, ..Report::of_warnings(&outcome.warnings, owner) };
        for link in outcome.links.into_iter().filter(|link| !matches!(link.change, LinkChange::Extended(_))) {
            report.links.push(ReportedLink { number: link.number, url: link.url, photos: link.image_count });
        }
        for failure in outcome.failures {
            match (failure.image, failure.error) {
                (_, ShareError::AllWithheld) => {}
                (Some(name), error) => report.failures.push(Failure { name, error: describe_error(&error) }),
                (None, error) => report.error = Some(describe_error(&error)),
            }
        }
        report
    }

    pub fn of_failure(name: String, error: String) -> Report {
        Report { failures: vec![Failure { name, error }], ..Report::default() }
    }

    pub fn of_warnings(warnings: &[ShareWarning], owner: &UserIdentity) -> Report {
        let mut report =
            Report { warnings: warnings.iter().filter_map(describe_warning).collect(), ..Report::default() };
        for warning in warnings {
            if let ShareWarning::Withheld(images) = warning {
                report.withheld.extend(name_withheld(images, owner));
            }
        }
        report
    }
}

/// An album names a photo that is not an input by the path of its encrypted file. The page knows only the photo's name.
fn name_withheld(images: &[WithheldImage], owner: &UserIdentity) -> Vec<Withheld> {
    let entries = owner.readable_catalog_entries().readable.into_iter();
    let names: BTreeMap<String, String> =
        entries.filter_map(|entry| Some((entry.file?.display().to_string(), entry.name))).collect();
    let describe = |image: &WithheldImage| Withheld {
        name: names.get(&image.input).unwrap_or(&image.input).clone(),
        recipient: image.recipient.clone(),
        reason: image.reason,
    };
    images.iter().map(describe).collect()
}
