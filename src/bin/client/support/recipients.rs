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
    let mut recipients = Vec::new();
    for RecipientQuotas(list) in lists {
        for (user, views) in list {
            recipients.push(format!("{user}={views}"));
        }
    }
    // Parse the combined list again, so that the parser's checks also apply across flags.
    parse_rights(&recipients.join(",")).map_err(|error| CommandError::new(CliExitCode::Usage, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_flags_are_merged_and_may_not_repeat_a_user() {
        let merge = |flags: [&str; 2]| merge_recipients(&flags.map(|flag| parse_recipients(flag).unwrap()));
        let expected = [("ann", 3), ("bob", 1), ("cy", 2)].map(|(user, views)| (user.to_owned(), views));
        assert_eq!(merge(["ann=3,bob=1", "cy=2"]).unwrap(), expected);
        assert!(merge(["ann=3,bob=1", "bob=2"]).is_err());
    }
}
