//! The `--to` flag: recipients and their view quotas.

use image_cloud_base::protocol::sharing_api::parse_rights;

use crate::support::exit_codes::{CliExitCode, CommandError};

/// The recipients of an image, each with a view quota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecipientQuotas(Vec<(String, u64)>);

pub fn parse_recipients(text: &str) -> Result<RecipientQuotas, String> {
    parse_rights(text).map(RecipientQuotas)
}

/// Merges the lists from all `--to` flags.
pub fn merge_recipients(lists: &[RecipientQuotas]) -> Result<Vec<(String, u64)>, CommandError> {
    if lists.is_empty() {
        return Ok(Vec::new());
    }
    let recipients = lists.iter().flat_map(|RecipientQuotas(list)| list).map(|(user, views)| format!("{user}={views}"));
    parse_rights(&recipients.collect::<Vec<_>>().join(","))
        .map_err(|error| CommandError::new(CliExitCode::Usage, error))
}
