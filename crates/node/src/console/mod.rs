//! A node's concise output in a terminal: what it waits for, elections, state changes, state sync and jobs.
//! `RUST_LOG=debug` adds one line per message. Files, pipes and `RUST_LOG=trace` get the full log instead.

mod activity;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use env_logger::fmt::style::{AnsiColor, Style};
use image_cloud_base::cli::split_hints;
use image_cloud_base::terminal::terminal_width;
use image_cloud_base::time::{format_local_time, unix_millis};
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::{NodeId, NodeLoad};
use image_cloud_protocol::message_summary::{Endpoint, MessageSummary};
use image_cloud_protocol::narration;
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;
use log::{Level, LevelFilter, Record};
use parking_lot::Mutex;

use self::activity::Activity;

const TIME_WIDTH: usize = "HH:MM:SS".len();
const DEFAULT_COLUMNS: usize = 80;

pub static IS_TERMINAL: AtomicBool = AtomicBool::new(false);
static ACTIVITY: LazyLock<Mutex<Activity>> = LazyLock::new(Mutex::default);

pub fn is_concise() -> bool {
    IS_TERMINAL.load(Ordering::Relaxed) && log::max_level() <= LevelFilter::Debug
}

/// Logs a line at the given level, unless the output is concise.
macro_rules! detail {
    // Release builds omit the debug level of `log!`.
    (Debug, $($argument:tt)+) => {
        if !$crate::console::is_concise() {
            verbose!($($argument)+);
        }
    };
    ($level:ident, $($argument:tt)+) => {
        if !$crate::console::is_concise() {
            log::log!(log::Level::$level, $($argument)+);
        }
    };
}
pub(crate) use detail;

/// Formats a record with a short time, and without the node's own name. The logger strips the colors if necessary.
pub fn format_record(record: &Record<'_>) -> String {
    let message = split_hints(record.args());
    let message = strip_node_prefix(&message);
    let (label, style) = match record.level() {
        Level::Error => ("error: ", AnsiColor::Red.on_default()),
        Level::Warn => ("warning: ", AnsiColor::Yellow.on_default()),
        _ => ("", Style::new()),
    };
    let full_time = format_local_time(unix_millis());
    let columns = terminal_width().map_or(DEFAULT_COLUMNS, usize::from);
    let lines = narration::align(&full_time[..TIME_WIDTH], &format!("{label}{message}"), columns);

    // Colors are added after the alignment, so that their escape codes do not count as columns.
    let (time, text) = lines.split_at_checked(TIME_WIDTH).unwrap_or_default();
    let dimmed = Style::new().dimmed();
    format!("{dimmed}{time}{dimmed:#}{style}{text}{style:#}")
}

/// Removes a prefix such as `node 1: ` or `node 1 term 3: `, but not one that says more, such as `node 1 failed: `.
fn strip_node_prefix(message: &str) -> &str {
    let Some((prefix, rest)) = message.split_once(": ") else { return message };
    let word_after_id = prefix.split(' ').nth(2);
    let is_node_name = prefix.starts_with("node ") && matches!(word_after_id, None | Some("term"));
    if is_node_name { rest } else { message }
}

/// Shows one of `node`'s events. Skips the kinds, such as elections, that the node's actor already describes.
pub fn show_event(node: NodeId, level: Level, event: &NodeEventKind) {
    if let Some(text) = describe_event(node, event) {
        log::log!(level, "{text}");
    }
}

fn describe_event(node: NodeId, event: &NodeEventKind) -> Option<String> {
    use NodeEventKind::{
        CampaignRefused, CoordinatorKnown, Elected, PeerBack, PeerSilent, Recovered, StateChanged, Suspected,
        TransferRefused, Transferred,
    };
    let text = match event {
        StateChanged { to: NodeState::Failed, why, .. } => format!("node {node} failed: {why}"),
        StateChanged { to: NodeState::Recovering, why, .. } => format!("node {node} is recovering: {why}"),
        Recovered { from, entries, took_ms } => narration::recovery(node, *from, *entries, *took_ms),
        StateChanged { .. }
        | Elected(_)
        | CoordinatorKnown { .. }
        | Transferred { .. }
        | Suspected { .. }
        | CampaignRefused { .. }
        | TransferRefused { .. }
        | PeerSilent { .. }
        | PeerBack { .. } => return None,
        event => event.to_string(),
    };
    Some(text)
}

/// Logs a message that `node` sends or receives, at the debug level.
pub fn log_message(node: NodeId, from: Endpoint<'_>, to: Endpoint<'_>, message: impl Into<MessageSummary>) {
    verbose!("node {node}: {}", message.into().line(from, to));
}

/// Shows a job that was placed on a node, or that finished here if `placed_on` is `None`. Under load, the job is only
/// counted for [`summarize_jobs`].
pub fn show_job(placed_on: Option<NodeId>, describe: impl FnOnce() -> String) {
    if !IS_TERMINAL.load(Ordering::Relaxed) {
        return;
    }
    let has_own_line = ACTIVITY.lock().record(placed_on);
    if has_own_line {
        log::info!("{}", describe());
    }
}

/// Shows the jobs that had no lines of their own, once per second.
pub fn summarize_jobs(now: MonotonicTime, load: NodeLoad) {
    let summary = ACTIVITY.lock().take_summary(now, load);
    if let Some(summary) = summary {
        log::info!("{summary}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nodes_name_and_term_are_stripped() {
        assert_eq!(strip_node_prefix("node 1: cannot save: disk full"), "cannot save: disk full");
        assert_eq!(strip_node_prefix("node 1 term 3: leader"), "leader");
        for message in ["node 1 failed: test", "cannot save: disk full", "node 1 is active"] {
            assert_eq!(strip_node_prefix(message), message);
        }
    }

    #[test]
    fn record_has_the_label_of_its_level_and_a_line_for_its_hint() {
        for (level, label) in [(Level::Error, "error:"), (Level::Warn, "warning:"), (Level::Info, "")] {
            let text =
                format_record(&Record::builder().level(level).args(format_args!("node 1: full; hint: wait")).build());
            // The time comes first. Where lines wrap depends on the terminal.
            let words: String = text.split_whitespace().skip(1).collect();
            assert!(words.starts_with(&format!("{label}fullhint:wait")), "{text}");
            assert!(text.lines().any(|line| line.trim_start().starts_with("hint:")), "{text}");
        }
    }

    #[test]
    fn failure_and_recovery_are_described_once() {
        use NodeState::{Active, Failed, Recovering};
        let describe = |event: NodeEventKind| describe_event(NodeId(2), &event);
        let change = |from, to| NodeEventKind::StateChanged { from, to, why: "test".to_owned() };
        assert_eq!(describe(change(Active, Failed)).unwrap(), "node 2 failed: test");
        assert_eq!(describe(change(Failed, Recovering)).unwrap(), "node 2 is recovering: test");
        assert_eq!(describe(change(Recovering, Active)), None);
        let recovered = NodeEventKind::Recovered { from: Some(NodeId(3)), entries: 14, took_ms: 57 };
        assert_eq!(describe(recovered).unwrap(), "node 2 is active: synced 14 log entries from node 3 in 57 ms");
        assert!(describe(NodeEventKind::Alarm { text: "disk full".to_owned() }).unwrap().contains("disk full"));
    }
}
