//! The `--to` flag: recipients and their view quotas.

use std::ffi::OsString;
use std::path::Path;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_protocol::sharing_api::parse_rights;

use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::report::warn;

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

/// Warns if a space has split a list, as in `--to bob=1, carol=2`. The parser takes the rest for a file, and the error
/// that follows depends on the command, so this looks at the arguments before they are parsed.
pub fn warn_about_split_list(arguments: &[OsString]) {
    let words: Vec<&str> = arguments.iter().map(|argument| argument.to_str().unwrap_or_default()).collect();
    if let Some(list) = rejoin_split_list(&words, |word| Path::new(word).exists()) {
        let list = ShellSyntax::NATIVE.quote(&list);
        warn(format!("a space ends the list after --to; hint: use commas without spaces: `--to {list}`"));
    }
}

/// Returns the first list after `--to` that continues in the next words, joined with them.
fn rejoin_split_list(words: &[&str], is_file: impl Fn(&str) -> bool) -> Option<String> {
    for index in 1..words.len() {
        let value = if words[index - 1] == "--to" { Some(words[index]) } else { words[index].strip_prefix("--to=") };
        let Some(value) = value else { continue };
        let mut list = value.to_owned();
        for word in &words[index + 1..] {
            if !continues_list(&list, word) || is_file(word) {
                break;
            }
            list = format!("{},{}", list.trim_end_matches(','), word.trim_start_matches(','));
        }
        if list != value {
            return Some(list);
        }
    }
    None
}

fn continues_list(list: &str, word: &str) -> bool {
    let is_at_comma = list.ends_with(',') || word.starts_with(',');
    let has_quota = word.contains('=');
    let is_flag = word.starts_with('-');
    (is_at_comma || has_quota) && !is_flag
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

    fn rejoin(line: &str) -> Option<String> {
        rejoin_split_list(&Vec::from_iter(line.split(' ')), |word| word.ends_with(".png"))
    }

    #[test]
    fn list_is_rejoined_wherever_the_spaces_are() {
        for flag in ["--to ", "--to="] {
            for space in [", ", " ,", " , ", " "] {
                let line = format!("share --to di=4 {flag}ann=3{space}bob=1{space}cy=2 a=b.png --user=alice");
                assert_eq!(rejoin(&line).as_deref(), Some("ann=3,bob=1,cy=2"), "{line}");
            }
        }
        assert_eq!(rejoin("label --to ann, bob missing.jpg").as_deref(), Some("ann,bob"));
    }

    #[test]
    fn files_flags_and_album_names_do_not_continue_a_list() {
        for rest in ["", " bob=1", " bob=1, a.png", " bob=1 --user=alice", " bob=1 Trip", " bob missing.jpg"] {
            assert_eq!(rejoin(&format!("album --to{rest}")), None, "{rest}");
        }
    }
}
