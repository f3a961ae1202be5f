//! Keeps the cluster running after the report in interactive use, injecting random failures and showing events until
//! Ctrl-C. A terminal shows only the latest event, on one line, so that the summary stays on the screen.

use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_client::web::dashboard::run_totals::RunTotals;

use crate::cluster::failure_scenario::{FailureCommand, RandomFailureScheduler};
use crate::cluster::observer::PolledClusterState;
use crate::console::terminal;
use crate::format::{format_latency, format_value, seconds_since, wrap_text};
use crate::run::options::FailureInjectionMode;
use crate::run::scenario_driver::{POLL_INTERVAL, build_observation, execute_command};
use crate::run::setup::PreparedLoadTest;

/// Idle time after which the node states are printed to a file or pipe.
const STATE_LINE_INTERVAL: Duration = Duration::from_secs(30);
/// Moves the cursor to the start of the line and clears the line.
const ERASE_LINE: &str = "\r\u{1b}[K";

/// Injects failures and prints events until the output is closed. The caller drops the future on Ctrl-C. Printed times
/// are relative to `start_unix_ms`, the start of the load.
pub async fn keep_running(prepared: &PreparedLoadTest, start_unix_ms: u64) {
    let PreparedLoadTest { options, cluster, observer, own, .. } = prepared;
    let inputs = own.as_ref().map(|local_cluster| local_cluster.lock().inputs());
    // Inject failures into an attached cluster only on request. With `--failures random`, the demo's nodes simulate
    // failures themselves.
    let may_fail = own.is_some() || options.arguments.failures.is_some_and(|mode| mode != FailureInjectionMode::None);
    let injects_failures = may_fail && options.failures != FailureInjectionMode::Random;
    let start = now();
    let failure_note = if injects_failures { ", and one fails now and then" } else { "" };
    if !terminal::print(&format!("\nThe nodes are still running{failure_note}. Press Ctrl-C to exit.\n")) {
        return;
    }
    let mut random_failures = RandomFailureScheduler::new(options.seed, Duration::ZERO);
    let mut output = match terminal::is_terminal() {
        true => EventOutput::StatusLine {
            figures: prepared.answers.totals().map(format_figures).unwrap_or_default(),
            latest_event: String::new(),
            shown: String::new(),
        },
        false => EventOutput::Log { next_state_line: STATE_LINE_INTERVAL },
    };
    let mut ticks = Ticker::new(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let events = observer.poll_lines(start_unix_ms).await;
        let (elapsed, snapshot) = (now().since(start), observer.snapshot());
        let timestamp = format!("{:>6.1} s", seconds_since(start_unix_ms, observer.now_ms()));
        if injects_failures {
            for command in random_failures.step(&build_observation(elapsed, 0, &snapshot)) {
                let at_unix_ms = observer.now_ms();
                match (execute_command(cluster, inputs.as_ref(), &command).await, command) {
                    (Ok(_), FailureCommand::Fail { node, .. }) => observer.record_injection(node, at_unix_ms),
                    (Ok(_), FailureCommand::Recover { .. }) => {}
                    (Err(error), _) => observer.record_action(at_unix_ms, error),
                }
            }
        }
        if !terminal::print(&output.update(&events, &snapshot, elapsed, &timestamp, terminal::columns())) {
            return;
        }
    }
}

fn format_figures(totals: RunTotals) -> String {
    let p95 = totals.latency_ms.map(|ms| format!("P95 {}  ", format_latency(ms.p95))).unwrap_or_default();
    format!("run: {} req/s  {p95}", format_value(totals.requests_per_sec))
}

/// How events and node states are shown.
enum EventOutput {
    /// One line that is rewritten in place.
    StatusLine { figures: String, latest_event: String, shown: String },
    /// One line per event, followed by the node states.
    Log { next_state_line: Duration },
}

impl EventOutput {
    /// Returns the text to print after one poll.
    fn update(
        &mut self,
        events: &[String],
        snapshot: &PolledClusterState,
        elapsed: Duration,
        timestamp: &str,
        columns: usize,
    ) -> String {
        match self {
            EventOutput::StatusLine { figures, latest_event, shown } => {
                if let Some(event) = events.last().and_then(|event| event.lines().next()) {
                    // Keep only what happened, without its time and details.
                    let text = event.trim_start().split_once("  ").map_or(event, |(_, text)| text);
                    text.split([';', '(']).next().unwrap_or(text).clone_into(latest_event);
                }
                let line = format!("{figures}nodes {}   {latest_event}", snapshot.compact_line());
                // A line that wraps cannot be erased.
                let line = wrap_text("", &line, columns.saturating_sub(1))
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .trim_end()
                    .to_owned();
                if line == *shown {
                    return String::new();
                }
                *shown = line;
                format!("{ERASE_LINE}{shown}")
            }
            EventOutput::Log { next_state_line } => {
                let mut text: String = events.iter().flat_map(|event| [event.trim_end(), "\n"]).collect();
                if !events.is_empty() || elapsed >= *next_state_line {
                    text += &format!("{timestamp}  nodes {}\n", snapshot.line());
                    *next_state_line = elapsed + STATE_LINE_INTERVAL;
                }
                text
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::NodeId;

    use super::*;

    #[test]
    fn terminal_never_scrolls_and_a_log_keeps_every_event() {
        let snapshot = PolledClusterState { nodes: [(NodeId(1), None)].into(), coordinator: None };
        let events = ["first".to_owned(), "second event, which is long\n  details".to_owned()];
        let update = |output: &mut EventOutput, events| output.update(events, &snapshot, Duration::ZERO, "t", 48);

        let mut status = EventOutput::StatusLine {
            figures: "9 req/s  ".to_owned(),
            latest_event: String::new(),
            shown: String::new(),
        };
        assert_eq!(
            update(&mut status, &events[..]),
            format!("{ERASE_LINE}9 req/s  nodes 1 unreachable   second event,")
        );
        assert_eq!(update(&mut status, &[]), "");

        let mut log = EventOutput::Log { next_state_line: STATE_LINE_INTERVAL };
        assert_eq!(update(&mut log, &[]), "");
        assert_eq!(update(&mut log, &events[..]), format!("first\n{}\nt  nodes 1 unreachable\n", events[1]));
    }
}
