//! Human-readable descriptions of log entries. Users and images are redacted, because readers of the log are not
//! necessarily authorized to see them.
//!
//! The *ledger* is the replicated state. A *tick* is a ledger entry without writes, which only advances the ledger's
//! clock.

use image_cloud_protocol::inbox::InboxAction;
use image_cloud_protocol::ledger::{KvOperation, KvPrecondition, LedgerRequest, LedgerWriteCommand};
use image_cloud_protocol::log_tail::RaftLogEntrySummary;
use image_cloud_protocol::owner::OwnerAction;
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::share_links::ShareLinkAction;
use image_cloud_protocol::units::format::format_list;
use image_cloud_protocol::user::UserAccountCommand;

use crate::raft::types::{Entry, Payload, RaftCommand, log_position};

/// Maximum number of characters shown of a key or value.
const MAX_DISPLAY_CHARS: usize = 32;

/// Maximum length of a character in UTF-8.
const MAX_BYTES_PER_CHAR: usize = 4;

/// Maximum number of changes listed per entry.
const MAX_LISTED_CHANGES: usize = 5;

/// Describes an entry. Returns `None` for an entry that only advances ledger time, unless `include_ticks` is set.
pub fn describe_entry(entry: &Entry, include_ticks: bool) -> Option<RaftLogEntrySummary> {
    let position = log_position(Some(entry.log_id));
    let description = match &entry.payload {
        Payload::Blank => "new leader started its term".to_owned(),
        Payload::Membership(membership) => {
            let voters: Vec<_> = membership.voter_ids().map(|voter| voter.node).collect();
            format!("voters set to nodes {}", format_list(&voters))
        }
        Payload::Normal(RaftCommand::RecordElection(result)) => {
            let node = result.coordinator.node;
            let term = result.coordinator.term;
            format!("node {node} was elected in term {term}: {}", result.cause)
        }
        Payload::Normal(RaftCommand::ProveLeadership) => "leader confirmed its quorum".to_owned(),
        Payload::Normal(RaftCommand::SetVersion(version)) => format!("cluster version set to {version}"),
        Payload::Normal(RaftCommand::Ledger { writes, .. }) => {
            let is_tick = writes.is_empty();
            if is_tick && !include_ticks {
                return None;
            }
            if is_tick {
                "ledger time advanced".to_owned()
            } else {
                join_truncated(writes.iter().map(describe_write), "; ")
            }
        }
    };
    Some(RaftLogEntrySummary { entry: position.length, term: position.term, does: description })
}

/// Describes the request, never an outcome: the ledger accepts or rejects a request only when it applies the entry.
fn describe_write(write: &LedgerWriteCommand) -> String {
    let text = match &write.request {
        LedgerRequest::Kv(operations) => return join_truncated(operations.iter().map(describe_operation), ", "),
        LedgerRequest::User { command, .. } => match command {
            UserAccountCommand::Register { .. } => "request to register a user",
            UserAccountCommand::Rotate { .. } => "request to rotate a user's keys",
            UserAccountCommand::Invite { .. } | UserAccountCommand::InviteOnce { .. } => {
                "request to create an invitation"
            }
            UserAccountCommand::Expel { .. } => "request to remove a user",
            UserAccountCommand::Reset { .. } => "request to reset a user's keys",
        },
        LedgerRequest::ReserveUpload { .. } => "request to upload an image",
        LedgerRequest::Owner(command) => match command.action {
            OwnerAction::RaiseFence => "request to stop an owner's delayed grants",
            OwnerAction::WriteRecord(_) => "request to update an owner's record of shares",
        },
        LedgerRequest::Fenced { .. } => return describe_write(&write.unfenced()),
        LedgerRequest::Image(command) => describe_image_action(&command.action),
        LedgerRequest::Inbox(command) => match command.action {
            InboxAction::Appear(_) => "user presence update",
            InboxAction::OfferBlob { .. } => "request to offer a stored image",
            _ => "image request or offer",
        },
        LedgerRequest::Link(command) => match command.action {
            ShareLinkAction::Make { .. } => "request to create a share link",
            ShareLinkAction::Put { .. } => "request to create or edit a share link",
            ShareLinkAction::Close { .. } => "request to revoke a share link",
            ShareLinkAction::View { .. } => "request to view an image via share link",
        },
    };
    text.to_owned()
}

const fn describe_image_action(action: &ImageRightsAction) -> &'static str {
    match action {
        ImageRightsAction::View => "request to view an image",
        _ => "request to change image permissions",
    }
}

/// Joins the first few changes and appends the count of the rest.
fn join_truncated(changes: impl ExactSizeIterator<Item = String>, separator: &str) -> String {
    let omitted = changes.len().saturating_sub(MAX_LISTED_CHANGES);
    let listed = changes.take(MAX_LISTED_CHANGES).collect::<Vec<_>>().join(separator);
    if omitted > 0 { format!("{listed} and {omitted} more") } else { listed }
}

fn describe_operation(operation: &KvOperation) -> String {
    match operation {
        KvOperation::Put { key, value, expires_in_ms: None } => {
            format!("set {} = {}", format_bytes(key), format_bytes(value))
        }
        KvOperation::Put { key, value, expires_in_ms: Some(ttl_ms) } => {
            format!("set {} = {} for {} s", format_bytes(key), format_bytes(value), *ttl_ms as f64 / 1000.0)
        }
        KvOperation::Delete { key } => format!("delete {}", format_bytes(key)),
        KvOperation::Add { key, by, floor: None } => format!("add {by} to {}", format_bytes(key)),
        KvOperation::Add { key, by, floor: Some(floor) } => {
            format!("add {by} to {} (minimum {floor})", format_bytes(key))
        }
        KvOperation::Require { key, expect } => match expect {
            KvPrecondition::Value(value) => format!("if {} is {}", format_bytes(key), format_bytes(value)),
            KvPrecondition::Absent => format!("if {} does not exist", format_bytes(key)),
            KvPrecondition::Present => format!("if {} exists", format_bytes(key)),
            KvPrecondition::ModRevision(revision) => format!("if {} is at revision {revision}", format_bytes(key)),
        },
    }
}

/// Formats a truncated key or value, quoted unless it is a single word. Invisible characters are escaped, because they
/// could reorder the surrounding text or control the terminal.
fn format_bytes(bytes: &[u8]) -> String {
    // A value can be large, so decode only as many bytes as the displayed characters can occupy.
    let decoded_length = bytes.len().min(MAX_BYTES_PER_CHAR * MAX_DISPLAY_CHARS);
    let text = String::from_utf8_lossy(&bytes[..decoded_length]);
    let is_word = !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "-_./:@+".contains(c));
    let escaped: String = text.chars().take(MAX_DISPLAY_CHARS).map(escape).collect();
    let shown = if is_word { escaped } else { format!("\"{escaped}\"") };
    let is_truncated = text.chars().count() > MAX_DISPLAY_CHARS;
    if is_truncated { format!("{shown}… ({} bytes)", bytes.len()) } else { shown }
}

fn escape(c: char) -> String {
    match c {
        '"' | '\\' => format!("\\{c}"),
        _ if is_invisible(c) => c.escape_default().to_string(),
        _ => c.into(),
    }
}

fn is_invisible(c: char) -> bool {
    match c {
        // The soft hyphen, the Arabic letter mark and the byte order mark.
        '\u{ad}' | '\u{61c}' | '\u{feff}' => true,
        // Zero-width characters, line and paragraph separators, and text direction controls.
        '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}' => true,
        _ => c.is_control(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// A denied view has the same log entry as a granted one.
    #[test]
    fn view_is_described_as_a_request() {
        assert_eq!(describe_image_action(&ImageRightsAction::View), "request to view an image");
    }

    #[test]
    fn long_values_are_truncated_and_control_characters_escaped() {
        let put = |value: &'static str| KvOperation::Put {
            key: Bytes::from_static(b"key"),
            value: Bytes::from_static(value.as_bytes()),
            expires_in_ms: None,
        };
        assert_eq!(describe_operation(&put("it's")), "set key = \"it's\"");
        assert_eq!(describe_operation(&put("\u{1b}[2J")), "set key = \"\\u{1b}[2J\"");
        let long = "ä".repeat(40).leak();
        assert_eq!(describe_operation(&put(long)), format!("set key = {}… (80 bytes)", "ä".repeat(32)));
    }
}
