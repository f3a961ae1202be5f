//! The key-value store commands: `client set`, `get`, `delete`, `list`, `cas`, `incr` and `watch`.

use std::io::Read;
use std::time::Duration;

use comfy_table::Table;
use image_cloud_base::diagnostic;
use image_cloud_base::terminal::one_line;
use image_cloud_client::api::new_request_id;
use image_cloud_client::{Cluster, ReadConsistency};
use image_cloud_protocol::id::{NodeId, RequestId};
use image_cloud_protocol::kv::{
    DEFAULT_MAX_VALUE_BYTES, KvAtomicBatch, KvBatchOperation, KvItem, KvWriteResponse, MAX_VALUE_BYTES, text_or_base64,
};
use image_cloud_protocol::ledger::KvOperationResult;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::units::parse::{integer_parser, parse_duration};
use image_cloud_protocol::user::UnixMillis;
use serde::Serialize;

use crate::support::cluster_selection::{ClusterConnectionArguments, QUERY_TIMEOUT};
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{
    OutputFormat, format_date, json_line, new_table, print_bytes, print_line, print_table, print_values,
};

/// Keys per request of `client list`.
const PAGE_SIZE: usize = 1000;

// The columns of `client list` that a narrow terminal may hide.
const REVISION_COLUMN: usize = 2;
const VERSION_COLUMN: usize = 3;

/// The length at which `client list` and `client watch` truncate a value.
const MAX_DISPLAYED_CHARS: usize = 60;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Arguments shared by all writes.
#[derive(Clone, Debug, clap::Args)]
pub struct CommonKvWriteFlags {
    /// Request ID (32 hex digits). Reuse it only to retry a write, within 30 s of the first attempt [default: a new ID]
    #[arg(long, value_name = "ID")]
    pub request_id: Option<RequestId>,
    /// Send the request to this node and report the coordinator
    #[arg(long, value_name = "NODE")]
    pub node: Option<NodeId>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

/// Arguments shared by all reads.
#[derive(Clone, Debug, clap::Args)]
pub struct CommonKvReadFlags {
    /// Read from any node's local state, which may be out of date
    #[arg(long)]
    pub stale: bool,
    /// Send the request to this node and report the coordinator
    #[arg(long, value_name = "NODE")]
    pub node: Option<NodeId>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

impl CommonKvReadFlags {
    fn consistency(&self) -> ReadConsistency {
        if self.stale { ReadConsistency::Stale } else { ReadConsistency::Linearizable }
    }
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client set color blue
  client set color blue --node 3     Send to node 3, which forwards the write
  client set session/7 alice --expires 30s
  client set photo - < cat.jpg       Read the value from stdin
  client set lock me --if-absent     Exit with code 1 if the key exists")]
pub struct KvSetArguments {
    /// Key to set
    pub key: String,
    /// Value, or - for stdin
    #[arg(allow_negative_numbers = true)]
    pub value: String,
    /// Time to live, e.g. 30s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub expires: Option<Duration>,
    /// Set the key only if it does not exist
    #[arg(long)]
    pub if_absent: bool,
    #[command(flatten)]
    pub write: CommonKvWriteFlags,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client get color
  client get photo --raw > cat.jpg
  client get color --stale -o json

Exits with code 3 if the key does not exist.")]
pub struct KvGetArguments {
    /// Key to read
    pub key: String,
    /// Write the raw value with no trailing newline
    #[arg(long, conflicts_with = "output")]
    pub raw: bool,
    #[command(flatten)]
    pub read: CommonKvReadFlags,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client delete color

Exits with code 3 if the key does not exist.")]
pub struct KvDeleteArguments {
    /// Key to delete
    pub key: String,
    #[command(flatten)]
    pub write: CommonKvWriteFlags,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client list
  client list session/ -o json

The store's clock pauses while there is no coordinator, which delays key expiry (EXPIRES). JSON timestamps are Unix \
time in milliseconds.")]
pub struct KvListArguments {
    /// Key prefix to filter by
    #[arg(default_value = "")]
    pub prefix: String,
    #[command(flatten)]
    pub read: CommonKvReadFlags,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client cas color blue red           Set to red if the value is blue
  client cas color --revision 7 red   Set to red if last modified in revision 7

Exits with code 1 if the comparison fails.")]
pub struct KvCasArguments {
    /// Key to update
    pub key: String,
    /// Expected value (with --revision: the new value)
    #[arg(allow_negative_numbers = true)]
    pub expected: String,
    /// New value
    #[arg(allow_negative_numbers = true)]
    pub new: Option<String>,
    /// Expected revision of the key's last modification
    #[arg(long, value_name = "REVISION")]
    pub revision: Option<u64>,
    #[command(flatten)]
    pub write: CommonKvWriteFlags,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client incr visits                 Add 1 (a missing key counts as 0)
  client incr views -1 --floor 0     Subtract 1, or exit with code 1 if below 0")]
pub struct KvIncrementArguments {
    /// Key to update
    pub key: String,
    /// Amount to add
    #[arg(default_value = "1", allow_negative_numbers = true, value_parser = parse_integer)]
    pub by: i64,
    /// Minimum allowed result
    #[arg(long, allow_negative_numbers = true, value_parser = parse_integer)]
    pub floor: Option<i64>,
    #[command(flatten)]
    pub write: CommonKvWriteFlags,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client watch                    Stream all changes until Ctrl-C
  client watch session/ -o json
  client watch --after 120        Replay from revision 120, then keep streaming

Each node retains its last 7,000 changes. Requesting an older revision exits with code 1. If a node fails, the watch \
resumes on another node.")]
pub struct KvWatchArguments {
    /// Key prefix to filter by
    #[arg(default_value = "")]
    pub prefix: String,
    /// Start after this revision [default: current revision]
    #[arg(long, value_name = "REVISION")]
    pub after: Option<u64>,
    /// Output format (JSON prints one change per line)
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn watch(arguments: &KvWatchArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let mut watch = target.open()?.watch(&arguments.prefix, arguments.after);
    loop {
        let change = watch.next().await?;
        let line = if arguments.output == OutputFormat::Json {
            json_line(&change)?
        } else if let Some(item) = &change.item {
            format!("{:>8}  set   {} = {}", change.revision, change.key, display_value(item))
        } else {
            format!("{:>8}  gone  {}", change.revision, change.key)
        };
        print_line(&line)?;
    }
}

pub async fn set(arguments: KvSetArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let KvSetArguments { key, value, expires, if_absent, write } = arguments;
    let (value, value_base64) = if value == "-" { read_stdin()? } else { (Some(value), None) };
    let expires_in_ms = expires.map(|ttl| ttl.as_millis() as u64);
    let mut operations = Vec::new();
    if if_absent {
        operations.push(KvBatchOperation::Require {
            key: key.clone(),
            present: Some(false),
            mod_revision: None,
            value: None,
        });
    }
    operations.push(KvBatchOperation::Put { key, value, value_base64, expires_in_ms });
    let response = send_write(operations, &write, target).await?;
    print_write_result(&response, &write, "set")
}

pub async fn get(arguments: KvGetArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let KvGetArguments { key, raw, read } = arguments;
    let cluster = connect(read.node, target).await?;
    let value = cluster.get_key(&key, read.consistency()).await?;
    report_coordinator(read.node, &cluster).await;
    let Some(value) = value else {
        return Err(CommandError::new(CliExitCode::NotFound, format!("key {key:?} not found")));
    };
    if raw {
        return print_bytes(&value.bytes);
    }
    if read.output == OutputFormat::Json {
        let entry = image_cloud_protocol::ledger::VersionedKeyValue {
            key: key.into(),
            value: value.bytes,
            create_revision: value.create_revision,
            mod_revision: value.mod_revision,
            version: value.version,
            expires: value.expires,
        };
        return print_line(&json_line(&KvGetResult { item: KvItem::from(entry), commit: value.commit })?);
    }
    print_bytes(&[&value.bytes[..], b"\n"].concat())
}

#[derive(Serialize)]
struct KvGetResult {
    #[serde(flatten)]
    item: KvItem,
    commit: u64,
}

pub async fn delete(arguments: KvDeleteArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let KvDeleteArguments { key, write } = arguments;
    let response = send_write(vec![KvBatchOperation::Delete { key: key.clone() }], &write, target).await?;
    let was_absent = response.results.first() == Some(&KvOperationResult::Deleted(false));
    if was_absent {
        return Err(CommandError::new(CliExitCode::NotFound, format!("key {key:?} not found")));
    }
    print_write_result(&response, &write, "deleted")
}

pub async fn list(arguments: KvListArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let KvListArguments { prefix, read } = arguments;
    let cluster = connect(read.node, target).await?;
    let mut items: Vec<KvItem> = Vec::new();
    loop {
        let after = items.last().map(|item| item.key.clone());
        let page = cluster.list_keys(&prefix, after.as_deref(), PAGE_SIZE, read.consistency()).await?;
        items.extend(page.items);
        if !page.more {
            break;
        }
    }
    report_coordinator(read.node, &cluster).await;
    if read.output == OutputFormat::Json {
        return print_line(&json_line(&items)?);
    }
    print_table(|_| items_table(&items), &[VERSION_COLUMN, REVISION_COLUMN])
}

fn items_table(items: &[KvItem]) -> Table {
    let mut table = new_table();
    table.set_header(["KEY", "VALUE", "REVISION", "VERSION", "EXPIRES"]);
    for item in items {
        let expires =
            item.expires_unix_ms.map_or_else(|| "never".to_owned(), |expires_ms| format_date(UnixMillis(expires_ms)));
        let revision = item.mod_revision.to_string();
        let version = item.version.to_string();
        table.add_row([one_line(&item.key), display_value(item), revision, version, expires]);
    }
    table
}

pub async fn cas(arguments: KvCasArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let KvCasArguments { key, expected: first_value, new: second_value, revision, write } = arguments;
    // The two forms are `cas KEY EXPECTED NEW` and `cas KEY --revision REVISION NEW`, so a single value is the new one.
    let (expected, new) = match second_value {
        Some(second_value) => (Some(first_value), second_value),
        None => (None, first_value),
    };
    let has_exactly_one_condition = expected.is_some() != revision.is_some();
    if !has_exactly_one_condition {
        let message = "invalid arguments for cas; hint: pass the expected value and the new value, or --revision and the new \
             value";
        return Err(CommandError::new(CliExitCode::Usage, message));
    }
    let operations = vec![
        KvBatchOperation::Require { key: key.clone(), present: None, mod_revision: revision, value: expected.clone() },
        KvBatchOperation::Put { key: key.clone(), value: Some(new), value_base64: None, expires_in_ms: None },
    ];
    let response = match send_write(operations, &write, target).await {
        Err(error) => {
            let would_succeed_with = |value: &str| expected.as_deref() == Some(value);
            return Err(explain_invisible_characters(error, &key, would_succeed_with, target).await);
        }
        Ok(response) => response,
    };
    print_write_result(&response, &write, "swapped")
}

pub async fn incr(arguments: KvIncrementArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let KvIncrementArguments { key, by, floor, write } = arguments;
    let response = match send_write(vec![KvBatchOperation::Add { key: key.clone(), by, floor }], &write, target).await {
        Err(error) => {
            let would_succeed_with = |value: &str| value.parse::<i64>().is_ok();
            return Err(explain_invisible_characters(error, &key, would_succeed_with, target).await);
        }
        Ok(response) => response,
    };
    if write.output == OutputFormat::Table
        && let Some(KvOperationResult::Sum(sum)) = response.results.first()
    {
        return print_line(&sum.to_string());
    }
    print_values(&response, write.output)
}

/// Adds a hint if a write failed only because of invisible characters around the stored value, such as the trailing
/// newline from `echo`. `would_succeed_with` tests whether a stored value meets the condition of the write.
async fn explain_invisible_characters(
    mut error: CommandError,
    key: &str,
    would_succeed_with: impl Fn(&str) -> bool,
    target: &ClusterConnectionArguments,
) -> CommandError {
    let is_conflict = error.problem.as_ref().is_some_and(|problem| problem.code == ProblemCode::Conflict);
    if !is_conflict {
        return error;
    }
    let Ok(cluster) = target.open_with_default_timeout(QUERY_TIMEOUT) else { return error };
    let Ok(Some(stored)) = cluster.get_key(key, ReadConsistency::Linearizable).await else { return error };
    let Ok(value) = std::str::from_utf8(&stored.bytes) else { return error };

    let trimmed = value.trim_matches(|c: char| c.is_whitespace() || c == BYTE_ORDER_MARK);
    let would_succeed_if_trimmed = trimmed != value && would_succeed_with(trimmed);
    if would_succeed_if_trimmed && let Some(message) = &mut error.message {
        let description = match value.strip_suffix('\n') {
            Some(line) if line == trimmed => "ends with a newline, e.g. from `echo`",
            _ => "has leading or trailing whitespace",
        };
        *message += &format!("; hint: the stored value {description}, so set it again with `printf` or as an argument");
    }
    error
}

async fn send_write(
    operations: Vec<KvBatchOperation>,
    write: &CommonKvWriteFlags,
    target: &ClusterConnectionArguments,
) -> Result<KvWriteResponse, CommandError> {
    let cluster = connect(write.node, target).await?;
    let id = write.request_id.unwrap_or_else(new_request_id);
    let response = cluster.write(id, &KvAtomicBatch { operations }).await.map_err(|error| {
        let is_outcome_unknown = error.problem_code() == Some(ProblemCode::OutcomeUnknown);
        let error = CommandError::from(error);
        if is_outcome_unknown { error.with_unknown_outcome(id) } else { error }
    })?;
    report_coordinator(write.node, &cluster).await;
    Ok(response)
}

/// Creates a cluster client, restricted to `node` if one is given.
async fn connect(node: Option<NodeId>, target: &ClusterConnectionArguments) -> Result<Cluster, CommandError> {
    let cluster = target.open_with_default_timeout(QUERY_TIMEOUT)?;
    match node {
        None => Ok(cluster),
        Some(node) => Ok(cluster.for_node(node).await?),
    }
}

/// With `--node`, reports the responding node and the coordinator.
async fn report_coordinator(node: Option<NodeId>, cluster: &Cluster) {
    let Some(node) = node else { return };
    match cluster.reported_coordinator().await {
        Some(leader) if leader.node == node => {
            diagnostic!("node {node} responded (coordinator in term {})", leader.term);
        }
        Some(leader) => diagnostic!("node {node} responded (coordinator: node {}, term {})", leader.node, leader.term),
        None => diagnostic!("node {node} responded (no known coordinator)"),
    }
}

fn print_write_result(response: &KvWriteResponse, write: &CommonKvWriteFlags, verb: &str) -> Result<(), CommandError> {
    if write.output == OutputFormat::Json {
        return print_line(&json_line(response)?);
    }
    diagnostic!("{verb} in revision {}, commit {}", response.revision, response.commit);
    Ok(())
}

/// Reads stdin and returns `(text, base64)`. Exactly one is set: `text` if the input is valid UTF-8.
fn read_stdin() -> Result<(Option<String>, Option<String>), CommandError> {
    let mut bytes = Vec::new();
    // Reading one byte more than the maximum reveals a value that is too large.
    let limit = MAX_VALUE_BYTES as u64 + 1;
    std::io::stdin().take(limit).read_to_end(&mut bytes).map_err(|error| {
        CommandError::from_io("cannot read standard input", &error, "pass the value as an argument")
    })?;
    if bytes.len() as u64 == limit {
        let message = format!(
            "the value exceeds the nodes' limits.value_kib, which allows {DEFAULT_MAX_VALUE_BYTES} bytes by default \
             and at most {MAX_VALUE_BYTES}; hint: split the value across several keys"
        );
        return Err(CommandError::new(CliExitCode::Failure, message));
    }
    Ok(text_or_base64(&bytes))
}

fn display_value(item: &KvItem) -> String {
    if let Some(text) = &item.value {
        return truncate_for_display(text);
    }
    let encoded = item.value_base64.as_deref().unwrap_or_default();
    format!("base64:{}", truncate_for_display(encoded))
}

fn parse_integer(text: &str) -> Result<i64, String> {
    integer_parser(i64::MIN..=i64::MAX)(text)
}

/// Flattens `text` to one line and truncates it to [`MAX_DISPLAYED_CHARS`].
fn truncate_for_display(text: &str) -> String {
    let line: String = text.chars().map(to_printable).collect();
    match line.char_indices().nth(MAX_DISPLAYED_CHARS) {
        Some((offset, _)) => format!("{}…", &line[..offset]),
        None => line,
    }
}

fn to_printable(character: char) -> char {
    match character {
        '\n' => '↵',
        other if other.is_control() => ' ',
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::test_fixtures::table_rows;

    #[test]
    fn table_shows_the_last_revision_and_one_line_of_each_value() {
        let item = |key: &str, bytes: &[u8]| {
            let (value, value_base64) = text_or_base64(bytes);
            KvItem {
                key: key.to_owned(),
                value,
                value_base64,
                create_revision: 3,
                mod_revision: 8,
                version: 2,
                expires_unix_ms: None,
            }
        };
        let items = [item("lines", b"a\nb"), item("binary", &[0xff]), item("long", "é".repeat(61).as_bytes())];
        let truncated = format!("long|{}…|8|2|never", "é".repeat(60));
        let expected = [
            "KEY|VALUE|REVISION|VERSION|EXPIRES",
            "lines|a↵b|8|2|never",
            "binary|base64:/w==|8|2|never",
            truncated.as_str(),
        ];
        assert_eq!(table_rows(&items_table(&items)), expected);
    }
}
