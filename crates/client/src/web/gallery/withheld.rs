//! Words what the gallery did not give, because the owner had taken it away.

use std::collections::BTreeSet;

use image_cloud_base::units::format::list_names;

use crate::sharing::photos::{WithheldImage, WithheldReason};
use crate::sharing::{ShareOutcome, ShareWarning};

/// Joins the first few distinct names, and counts the others.
pub fn list_briefly(names: impl IntoIterator<Item = String>) -> String {
    list_names(&Vec::from_iter(BTreeSet::from_iter(names)))
}

pub fn describe_withheld(images: &[WithheldImage]) -> Option<String> {
    let hint = match images.first()?.reason {
        WithheldReason::OldCopy => "the views have moved to a newer copy, so use +1 view there",
        WithheldReason::Expired => "to give it back, run `client expire` or `client share --restore`",
        _ => "to give it back, use +1 view in the photo's details, or run `client share --restore`",
    };
    let inputs = list_briefly(images.iter().map(|image| image.input.clone()));
    let recipients = list_briefly(images.iter().filter_map(|image| image.recipient.clone()));
    Some(format!("withheld {inputs} from {recipients}, because you took it or a related photo away; hint: {hint}"))
}

pub fn describe_warnings(outcome: &ShareOutcome) -> Vec<String> {
    let describe = |warning: &ShareWarning| match warning {
        ShareWarning::Withheld(images) => describe_withheld(images),
        other => Some(other.to_string()),
    };
    outcome.warnings.iter().filter_map(describe).collect()
}
