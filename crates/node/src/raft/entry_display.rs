//! Human-readable descriptions of log entries. Users and images are redacted, because readers of the log are not
//! necessarily authorized to see them.

use image_cloud_base::protocol::inbox::LetterAction;
use image_cloud_base::protocol::ledger::{Expectation, KvOperation, Request, Write};
use image_cloud_base::protocol::log_tail::LogEntry;
use image_cloud_base::protocol::rights::ImageAction;
use image_cloud_base::protocol::share_links::LinkAction;
use image_cloud_base::protocol::user::UserCommand;
use image_cloud_base::units::format::listed;

use crate::raft::types::{Command, Entry, Payload, position};

/// Maximum number of characters shown of a key or value.
const SHOWN: usize = 32;

/// Maximum number of changes listed per entry.
const CHANGES: usize = 5;

/// Describes an entry. Returns `None` for an entry that only advances ledger time, unless `all` is set.
pub fn described(entry: &Entry, all: bool) -> Option<LogEntry> {
    let place = position(Some(entry.log_id));
    let does = match &entry.payload {
        Payload::Blank => "a leader begins its term".to_owned(),
        Payload::Membership(membership) => {
            let voters: Vec<_> = membership.voter_ids().map(|voter| voter.node).collect();
            format!("the voters are nodes {}", listed(&voters))
        }
        Payload::Normal(Command::RecordElection(result)) => {
            let (node, term) = (result.coordinator.node, result.coordinator.term);
            format!("node {node} was elected in term {term}: {}", result.cause)
        }
        Payload::Normal(Command::ProveLeadership) => "the leader proves that it has a majority".to_owned(),
        Payload::Normal(Command::Level(level)) => format!("the cluster works like {level} from here on"),
        Payload::Normal(Command::Ledger { writes, .. }) if !writes.is_empty() => few(writes.iter().map(of_write), "; "),
        Payload::Normal(Command::Ledger { .. }) if all => "the ledger's time goes on".to_owned(),
        Payload::Normal(Command::Ledger { .. }) => return None,
    };
    Some(LogEntry { entry: place.length, term: place.term, does })
}

fn of_write(write: &Write) -> String {
    let text = match &write.request {
        Request::Kv(operations) => return few(operations.iter().map(of_operation), ", "),
        Request::User { command, .. } => match command {
            UserCommand::Register { .. } => "a user registers",
            UserCommand::Rotate { .. } => "a user changes keys",
            UserCommand::Invite { .. } => "somebody is invited",
            UserCommand::Expel { .. } => "a user is expelled",
            UserCommand::Reset { .. } => "a user may have new keys",
        },
        Request::Image(command) => match command.action {
            ImageAction::View => "a locked picture is opened",
            _ => "the rights to a picture change",
        },
        Request::Letter(command) => match command.action {
            LetterAction::Appear(_) => "a user can be reached",
            LetterAction::OfferKept { .. } => "a picture is offered, which the cluster keeps",
            _ => "a request for a picture, or an offer",
        },
        Request::Link(command) => match command.action {
            LinkAction::Make { .. } => "a link to pictures is made",
            LinkAction::Close { .. } => "a link is taken back",
            LinkAction::View { .. } => "a picture is opened by a link",
        },
    };
    text.to_owned()
}

/// Joins the first few changes and appends the count of the rest.
fn few(mut changes: impl ExactSizeIterator<Item = String>, separator: &str) -> String {
    let more = changes.len().saturating_sub(CHANGES);
    let first = changes.by_ref().take(CHANGES).collect::<Vec<_>>().join(separator);
    if more > 0 { format!("{first} and {more} more") } else { first }
}

fn of_operation(operation: &KvOperation) -> String {
    match operation {
        KvOperation::Put { key, value, expires_in_ms: None } => format!("set {} = {}", shown(key), shown(value)),
        KvOperation::Put { key, value, expires_in_ms: Some(after) } => {
            format!("set {} = {} for {} s", shown(key), shown(value), *after as f64 / 1000.0)
        }
        KvOperation::Delete { key } => format!("delete {}", shown(key)),
        KvOperation::Add { key, by, floor: None } => format!("add {by} to {}", shown(key)),
        KvOperation::Add { key, by, floor: Some(floor) } => {
            format!("add {by} to {}, if it stays above {floor}", shown(key))
        }
        KvOperation::Require { key, expect } => match expect {
            Expectation::Value(value) => format!("if {} is {}", shown(key), shown(value)),
            Expectation::Absent => format!("if there is no {}", shown(key)),
            Expectation::Present => format!("if there is a {}", shown(key)),
            Expectation::ModRevision(revision) => format!("if {} is of revision {revision}", shown(key)),
        },
    }
}

/// Formats a truncated key or value, quoted unless it is a single word. Invisible characters are escaped, because they
/// could reorder the surrounding text or control the terminal.
fn shown(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(4 * SHOWN)]);
    let is_unseen = |letter: char| {
        letter.is_control()
            || matches!(letter, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
    };
    let escaped = |letter: char| match letter {
        '"' | '\\' => format!("\\{letter}"),
        _ if is_unseen(letter) => letter.escape_default().to_string(),
        _ => letter.into(),
    };
    let is_word = !text.is_empty() && text.chars().all(|letter| letter.is_alphanumeric() || "-_./:@+".contains(letter));
    let beginning: String = text.chars().take(SHOWN).map(escaped).collect();
    let beginning = if is_word { beginning } else { format!("\"{beginning}\"") };
    if text.chars().count() > SHOWN { format!("{beginning}… ({} bytes)", bytes.len()) } else { beginning }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn long_values_are_cut_and_control_characters_escaped() {
        let put = |value: &'static str| KvOperation::Put {
            key: Bytes::from_static(b"key"),
            value: Bytes::from_static(value.as_bytes()),
            expires_in_ms: None,
        };
        assert_eq!(of_operation(&put("it's")), "set key = \"it's\"");
        assert_eq!(of_operation(&put("\u{1b}[2J")), "set key = \"\\u{1b}[2J\"");
        let long = "ä".repeat(40).leak();
        assert_eq!(of_operation(&put(long)), format!("set key = {}… (80 bytes)", "ä".repeat(32)));
    }
}
