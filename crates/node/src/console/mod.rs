//! A node's concise output in a terminal: what it waits for, elections, state changes, state sync and jobs. Files,
//! pipes and `RUST_LOG=debug` get the full log instead.

mod activity;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use env_logger::fmt::style::{AnsiColor, Style};
use image_cloud_base::cli::split_hints;
use image_cloud_base::id::{NodeId, NodeLoad};
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::protocol::narration;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::terminal::terminal_width;
use image_cloud_base::time::{MonotonicTime, format_local_time, unix_millis};
use log::{Level, LevelFilter, Record};
use parking_lot::Mutex;

use self::activity::Activity;

pub static IS_TERMINAL: AtomicBool = AtomicBool::new(false);
static ACTIVITY: LazyLock<Mutex<Activity>> = LazyLock::new(Mutex::default);

pub fn is_concise() -> bool {
    IS_TERMINAL.load(Ordering::Relaxed) && log::max_level() <= LevelFilter::Info
}

/// Logs a line at the given level, unless the output is concise.
macro_rules! detail {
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
    let is_own_name =
        |name: &str| name.starts_with("node ") && name.split(' ').nth(2).is_none_or(|word| word == "term");
    let message = message.split_once(": ").filter(|(name, _)| is_own_name(name)).map_or(&*message, |(_, rest)| rest);
    let (label, style) = match record.level() {
        Level::Error => ("error: ", AnsiColor::Red.on_default()),
        Level::Warn => ("warning: ", AnsiColor::Yellow.on_default()),
        _ => ("", Style::new()),
    };
    let (time, dimmed) = (format_local_time(unix_millis()), Style::new().dimmed());
    let lines = narration::align(&time[..8], &format!("{label}{message}"), terminal_width().map_or(80, usize::from));
    let (time, text) = lines.split_at_checked(8).unwrap_or_default();
    format!("{dimmed}{time}{dimmed:#}{style}{text}{style:#}")
}

/// Shows one of `node`'s events, unless the actor's narrator says the same.
pub fn show_event(node: NodeId, level: Level, event: &NodeEventKind) {
    use NodeEventKind::{
        CampaignRefused, CoordinatorKnown, Elected, HandedOver, PeerBack, PeerSilent, Recovered, StateChanged,
        Suspected,
    };
    let text = match event {
        StateChanged { to: NodeState::Failed, why, .. } => format!("node {node} failed: {why}"),
        StateChanged { to: NodeState::Recovering, why, .. } => format!("node {node} is recovering: {why}"),
        Recovered { from, entries, took_ms } => narration::recovery(node, *from, *entries, *took_ms),
        StateChanged { .. }
        | Elected(_)
        | CoordinatorKnown { .. }
        | HandedOver { .. }
        | Suspected { .. }
        | CampaignRefused { .. }
        | NodeEventKind::HandOverRefused { .. }
        | PeerSilent { .. }
        | PeerBack { .. } => return,
        event => event.to_string(),
    };
    log::log!(level, "{text}");
}

/// Shows a job that was placed on a node, or else finished here, unless there are too many.
pub fn show_job(placed_on: Option<NodeId>, describe: impl FnOnce() -> String) {
    if is_concise() && ACTIVITY.lock().record(placed_on) {
        log::info!("{}", describe());
    }
}

/// Shows the jobs that had no lines of their own, once per second.
pub fn summarize_jobs(now: MonotonicTime, load: NodeLoad) {
    let summary = ACTIVITY.lock().summarize(now, load);
    summary.inspect(|summary| log::info!("{summary}"));
}
