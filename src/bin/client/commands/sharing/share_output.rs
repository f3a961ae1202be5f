//! Prints the progress and the outcome of `client share` and `client album`.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use image_cloud_client::Cluster;
use image_cloud_protocol::units::format::{list_names, pluralize};
use image_cloud_sharing::output_file::OutputDestination;
use image_cloud_sharing::{
    AlbumRemoval, LinkChange, SentOffer, ShareError, ShareEvent, ShareFailure, ShareOutcome, ShareWarning, SharedImage,
    SharedLink, UserSession,
};
use serde_json::{Value, json};

use crate::support::batch::Batch;
use crate::support::exit_codes::{CliExitCode, CommandError, with_user_flag};
use crate::support::image_job::extension_warning;
use crate::support::output::{format_date, format_size};
use crate::support::progress::{explain_timeout, show_count};
use crate::support::report::{Report, Reporter, notify, warn};
use crate::support::withheld::{Undo, report_withheld};

/// Prints each [`ShareEvent`] as it happens, and a summary at the end.
pub struct SharePrinter<'a> {
    reporter: Reporter,
    owner: &'a str,
    album: Option<&'a str>,
    cluster: &'a Cluster,
    undo: &'a Undo<'a>,
    /// Holds the progress bar, and counts the results for the summary.
    pub runner: Batch,
    /// The number of [`ShareEvent::Image`] events so far.
    reported_images: AtomicUsize,
}

impl<'a> SharePrinter<'a> {
    pub fn new(
        reporter: Reporter,
        session: &'a UserSession,
        album: Option<&'a str>,
        runner: &Batch,
        undo: &'a Undo<'a>,
    ) -> Self {
        SharePrinter {
            reporter,
            owner: session.identity.name(),
            album,
            cluster: &session.cluster,
            undo,
            runner: runner.without_total(),
            reported_images: AtomicUsize::new(0),
        }
    }

    /// Prints an event and counts it for the summary. An image can go to both users and links, so their counts are not
    /// added up: `raise_success_count_to` keeps the highest one.
    pub fn print(&self, event: ShareEvent<'_>) {
        let bar = &self.runner.bar;
        match event {
            ShareEvent::Progress { done, total } => show_count(bar, done, total),
            ShareEvent::Waiting => {
                bar.suspend(|| notify("waiting for your other `share` or `album` command to finish"));
            }
            ShareEvent::Warning(ShareWarning::Withheld(images)) => {
                self.runner.print(|| report_withheld(images, self.undo, self.reporter, Some(self.owner)));
            }
            ShareEvent::Warning(warning) => {
                bar.suspend(|| warn(with_user_flag(&warning.to_string(), Some(self.owner))));
            }
            ShareEvent::Image(image) => {
                let earlier_images = self.reported_images.fetch_add(1, Ordering::Relaxed);
                self.runner.raise_success_count_to(earlier_images + 1);
                self.print_report(self.image_report(image));
            }
            ShareEvent::Link(link) => {
                match &link.change {
                    LinkChange::Created => self.runner.raise_success_count_to(link.image_count),
                    LinkChange::Extended(images) => self.runner.raise_success_count_to(images.len()),
                    _ => {}
                }
                self.print_report(self.link_report(link));
            }
            ShareEvent::ImageFailed { image, reason } => {
                let error = CommandError::new(CliExitCode::Failure, reason);
                self.runner.fail(image.to_owned(), error.with_path(Path::new(image)));
            }
            ShareEvent::Removal(removal) => self.print_report(self.removal_report(removal)),
            _ => {}
        }
    }

    fn print_report(&self, report: Report) {
        let report = if self.album.is_some() { report.field("album", self.album) } else { report };
        self.runner.print(|| self.reporter.print(&report));
    }

    /// Prints the summary, and fails if anything failed. `input_count` is the number of images given.
    pub fn finish(self, outcome: ShareOutcome, input_count: usize) -> Result<(), CommandError> {
        if !self.reporter.is_json {
            self.runner.bar.suspend(|| describe_locations(&outcome));
        }
        // An album encrypts its images even if nobody gets them.
        if outcome.failures.iter().any(|failure| matches!(failure.error, ShareError::AllWithheld)) {
            self.runner.clear_success_count();
        }
        let mut image_errors = Vec::new();
        let mut general_errors = Vec::new();
        for failure in outcome.failures {
            let is_about_image = failure.image.is_some();
            let error = explain_timeout(self.cluster, command_error(failure));
            if is_about_image {
                image_errors.push(error);
            } else {
                general_errors.push(error);
            }
        }
        // Events have no exit code, so the failed images were recorded with a generic one.
        self.runner.replace_latest_errors(image_errors);

        // The last general error fails the command, and the earlier ones are listed as its causes.
        if let Some(mut last_error) = general_errors.pop() {
            let shared_count = outcome.images.len();
            // `shared_count` omits the images that went only to a share link, so it is shown only without links.
            let is_count_complete = outcome.links.is_empty();
            if is_count_complete
                && last_error.exit != CliExitCode::Denied
                && !self.reporter.is_json
                && let Some(warning) = partial_batch_warning(shared_count, input_count)
            {
                warn(warning);
            }
            last_error.causes = general_errors.into_iter().filter_map(|error| error.message).collect();
            self.runner.defer_error(last_error);
        }
        self.runner.finish()
    }

    fn image_report(&self, shared: &SharedImage) -> Report {
        let input = &shared.input;
        let output = shared.file.display().to_string();
        let recipients: Vec<Value> =
            shared.offers.iter().map(|offer| json!({ "user": offer.user, "views": offer.views })).collect();
        let offers: Vec<Value> =
            shared.offers.iter().map(|offer| json!({ "user": offer.user, "offer": offer.number })).collect();
        let fields = json!({
            "input": input, "output": output, "output_bytes": shared.file_bytes, "image": shared.image,
            "already_encrypted": shared.encryption.is_none(), "owner": self.owner, "recipients": recipients,
            "offers": offers, "stored_in_cluster": shared.is_stored, "expires_unix_ms": shared.expires,
            "album": self.album, "location_removed": shared.is_location_removed, "reveals_location": shared.reveals_location
        });
        let report = Report::new("shared", fields).printed_warnings(shared.warnings.iter().map(ToString::to_string));
        let report = match shared.encryption {
            None => report.message(format!("{output} is already encrypted")),
            Some((input_bytes, duration)) => {
                let input_size = format_size(input_bytes);
                let output_size = format_size(shared.file_bytes);
                report
                    .field("input_bytes", input_bytes)
                    .field("node", Value::Null)
                    .field("duration_ms", duration.as_millis() as u64)
                    .message(format!("encrypted {input} ({input_size}) locally: {output} ({output_size})"))
                    .warnings(extension_warning(&OutputDestination::New(shared.file.clone())))
            }
        };
        let expiry = shared.expires.map(|expires| format!("; permissions expire at {}", format_date(expires)));
        let report = report.append(&expiry.unwrap_or_default());
        let describe = |offer: &SentOffer| format!("{} ({} left)", offer.user, pluralize(offer.views, "view", "views"));
        let names: Vec<String> = shared.offers.iter().map(describe).collect();
        if names.is_empty() { report } else { report.append(&format!("; offered to {}", names.join(", "))) }
    }

    fn link_report(&self, link: &SharedLink) -> Report {
        let SharedLink { number, recipient, url, views, until: expires_at, image_count, .. } = link;
        let view_limit = views.map_or_else(|| "unlimited views".to_owned(), |views| pluralize(views, "view", "views"));
        let terms = format!("{view_limit}, expires {}", format_date(*expires_at));
        let fields = json!({
            "link": number, "recipient": recipient, "url": url, "views": views, "expires_unix_ms": expires_at,
            "image_count": image_count
        });
        let report = match &link.change {
            LinkChange::Created => Report::new("link_created", fields)
                .message(format!("Share link for {recipient} ({terms}). Anyone who has this link can use it:"))
                .output(url),
            LinkChange::Extended(images) => {
                let added = pluralize(images.len() as u64, "image", "images");
                Report::new("link_updated", fields)
                    .field("images", images)
                    .message(format!("updated the share link for {recipient}: added {added}"))
            }
            // JSON output has one type for both a new expiry and reset views.
            LinkChange::Renewed => Report::new("link_reset", fields)
                .message(format!(
                    "the share link for {recipient} expires {}; its views are unchanged:",
                    format_date(*expires_at)
                ))
                .output(url),
            // `LinkChange::Reset`. The enum is non-exhaustive, so it needs a wildcard.
            _ => {
                let album = self.album.unwrap_or_default();
                Report::new("link_reset", fields)
                    .message(format!("{recipient} already has a share link to {album}; it was reset ({terms}):"))
                    .output(url)
            }
        };
        report.printed_warnings(link.warnings.iter().map(ToString::to_string))
    }

    fn removal_report(&self, removal: &AlbumRemoval) -> Report {
        let album = self.album.unwrap_or_default();
        match removal {
            AlbumRemoval::Recipient(name) => Report::new("recipient_removed", json!({ "recipient": name }))
                .message(format!("revoked {name}'s access to album {album}")),
            AlbumRemoval::Image { selector, image } => {
                Report::new("images_removed", json!({ "input": selector, "images": [image] }))
                    .message(format!("removed {selector} from album {album}"))
            }
            // `AlbumRemoval::Album`. The enum is non-exhaustive, so it needs a wildcard.
            _ => Report::new("album_deleted", json!({}))
                .message(format!("deleted album {album}; its image files were not removed")),
        }
    }
}

fn describe_locations(outcome: &ShareOutcome) {
    let cleaned_count = outcome.removed_location_count();
    if cleaned_count > 0 {
        let images = pluralize(cleaned_count as u64, "image", "images");
        notify(format!(
            "removed the location from the encrypted copy of {images}; to send it, pass the originals with \
             --keep-location"
        ));
    }
    let revealing = outcome.images.iter().filter(|image| image.reveals_location);
    let inputs: Vec<String> = revealing.map(|image| image.input.clone()).collect();
    if !inputs.is_empty() {
        warn(format!(
            "offered {} with the location, because the recipient had that copy or you named its encrypted file; hint: \
             to replace it, revoke it and share it again with --restore",
            list_names(&inputs)
        ));
    }
}

fn partial_batch_warning(shared_count: usize, input_count: usize) -> Option<String> {
    let is_partial_batch = input_count > 1 && shared_count < input_count;
    is_partial_batch
        .then(|| format!("stopped after {shared_count} of {input_count} images; hint: share the others again"))
}

fn command_error(failure: ShareFailure) -> CommandError {
    let error = CommandError::from(failure.error);
    match failure.image {
        Some(image) => error.with_path(Path::new(&image)),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unfinished_batch_reports_where_it_stopped() {
        assert!(partial_batch_warning(2, 5).unwrap().starts_with("stopped after 2 of 5 images"));
        assert_eq!(partial_batch_warning(5, 5), None);
        assert_eq!(partial_batch_warning(0, 1), None);
    }
}
