//! Keeps the cluster running after the report in interactive use, and shows its events until Ctrl-C. In a terminal,
//! they scroll above a footer with the dashboard's URL and the nodes' states.
//!
//! `prepared.own` holds the nodes that the demo started itself. It is `None` for an *attached* cluster, which was
//! already running (`--attach`).

use std::time::Duration;

use image_cloud_admin::node_runner::StdinHandles;
use image_cloud_base::terminal::{StandardStream, accepts_escape_codes};
use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_web::dashboard::run_totals::RunTotals;

use crate::cluster::failure_scenario::{FailureCommand, RandomFailureScheduler};
use crate::console::terminal;
use crate::format::{format_latency, format_value, seconds_since, wrap_text};
use crate::run::arguments::FailureInjectionMode;
use crate::run::client_command::status_command;
use crate::run::idle_load::{renew_loads, send_light_traffic};
use crate::run::node_conditions::simulated_loads;
use crate::run::scenario_driver::{POLL_INTERVAL, build_observation, execute_command};
use crate::run::setup::PreparedLoadTest;

/// Idle time after which the node states are printed to a file or pipe.
const STATE_LINE_INTERVAL: Duration = Duration::from_secs(30);

const CURSOR_UP: &str = "\u{1b}[A";
const ERASE_TO_END_OF_SCREEN: &str = "\u{1b}[J";

/// Injects failures and prints events until the output is closed. The caller drops the future on Ctrl-C. Printed times
/// are relative to `start_unix_ms`, the start of the load.
pub(crate) async fn keep_running(prepared: &PreparedLoadTest, start_unix_ms: u64) {
    let background_load = async {
        if prepared.own.is_some() {
            tokio::join!(renew_loads(prepared), send_light_traffic(prepared));
        }
        // This future never completes, so only the other branch of `select!` ends the function.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = background_load => {}
        () = inject_failures_and_print_events(prepared, start_unix_ms) => {}
    }
}

async fn inject_failures_and_print_events(prepared: &PreparedLoadTest, start_unix_ms: u64) {
    let PreparedLoadTest { plan, observer, own, .. } = prepared;
    let node_stdins = own.as_ref().map(|local_cluster| local_cluster.lock().inputs());
    // The scripted scenario is over, so the demo follows it with random failures, one node at a time. With `--failures
    // random`, the demo injects nothing, because the nodes fail by themselves.
    let injects_failures = plan.failures == FailureInjectionMode::Scenario;
    let idle_since = now();
    let notice = running_notice(prepared);
    let live_stats = &prepared.live_stats;
    let run_totals = live_stats.totals().map(format_totals).unwrap_or_default();
    let elapsed_at_start = Duration::ZERO;
    let mut random_failures = RandomFailureScheduler::new(plan.seed, elapsed_at_start);

    // A terminal shows the notice as part of its footer. A file or pipe gets it once.
    let mut screen = None;
    if accepts_escape_codes(StandardStream::Stdout) {
        screen = Some(Screen::default());
    } else {
        let is_output_open = terminal::print(&format!("\n{notice}\n"));
        if !is_output_open {
            return;
        }
    }

    let mut next_state_line_at = STATE_LINE_INTERVAL;
    let mut ticks = Ticker::new(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let events = observer.poll_lines(start_unix_ms).await;
        let elapsed = now().since(idle_since);
        let snapshot = observer.snapshot();
        if injects_failures {
            // Random failures do not depend on the number of requests.
            let requests_done = 0;
            let observation = build_observation(elapsed, requests_done, &snapshot);
            if let Some(command) = random_failures.step_without_overlap(&observation) {
                execute_and_record(prepared, node_stdins.as_ref(), command).await;
            }
        }

        let loads = format_simulated_loads(prepared);
        let text = if let Some(screen) = &mut screen {
            let status = format!("Simulated and added load: {loads}\n{run_totals}nodes {}", snapshot.compact_line());
            screen.update(&events, &notice, &status, terminal::columns())
        } else if !events.is_empty() || elapsed >= next_state_line_at {
            next_state_line_at = elapsed + STATE_LINE_INTERVAL;
            let lines = format_events(&events);
            let at_s = seconds_since(start_unix_ms, observer.now_ms());
            format!("{lines}{at_s:>6.1} s  nodes {}; simulated and added load: {loads}\n", snapshot.line())
        } else {
            continue;
        };
        let is_output_open = terminal::print(&text);
        if !is_output_open {
            return;
        }
    }
}

/// Says that the nodes are still running, and how to reach them.
fn running_notice(prepared: &PreparedLoadTest) -> String {
    let failure_note = match prepared.plan.failures {
        FailureInjectionMode::Scenario => ", and one fails now and then",
        FailureInjectionMode::Random if prepared.own.is_some() => ", and still fail at random",
        FailureInjectionMode::Random | FailureInjectionMode::None => "",
    };
    let mut lines = vec![format!("The nodes are still running{failure_note}. Press Ctrl-C to exit.")];
    if let Some(local_cluster) = &prepared.own {
        lines.push("In another terminal here, run this, or replace `status` with `hash` or `1 5`:".to_owned());
        lines.push(format!("  {}", status_command(&local_cluster.lock().config_path())));
    }
    if let Some(page) = &prepared.page {
        lines.push(format!("Dashboard: {}", page.address));
    }
    lines.join("\n")
}

async fn execute_and_record(prepared: &PreparedLoadTest, node_stdins: Option<&StdinHandles>, command: FailureCommand) {
    let PreparedLoadTest { cluster, observer, .. } = prepared;
    let at_unix_ms = observer.now_ms();
    if let Err(error) = execute_command(cluster, node_stdins, &command).await {
        observer.record_action(at_unix_ms, error);
    } else if let FailureCommand::Fail { node, .. } = command {
        observer.record_injection(node, at_unix_ms);
    }
}

fn format_simulated_loads(prepared: &PreparedLoadTest) -> String {
    let loads: Vec<_> =
        simulated_loads(&prepared.observer).iter().map(|(node, load)| format!("node {node} +{load}")).collect();
    if loads.is_empty() { "none".to_owned() } else { loads.join(", ") }
}

fn format_events(events: &[String]) -> String {
    events.iter().flat_map(|event| [event.trim_end(), "\n"]).collect()
}

fn format_totals(totals: RunTotals) -> String {
    let p95 = totals.latency_ms.map(|ms| format!("P95 {}  ", format_latency(ms.p95))).unwrap_or_default();
    format!("run: {} req/s  {p95}", format_value(totals.requests_per_sec))
}

/// A terminal with a footer that is rewritten in place.
#[derive(Default)]
struct Screen {
    footer: String,
}

impl Screen {
    /// Returns the text that replaces the old footer with `events` and a new footer, which consists of `notice` and
    /// `status`. The notice is left for the terminal to wrap, because a line break would split its URL.
    fn update(&mut self, events: &[String], notice: &str, status: &str, columns: usize) -> String {
        // The status leaves the last column free, so that the terminal never wraps it.
        let status_width = columns.saturating_sub(1);
        let mut footer = notice.to_owned();
        for line in status.lines() {
            footer.push('\n');
            footer.push_str(&wrap_text("", line, status_width));
        }
        if footer == self.footer && events.is_empty() {
            return String::new();
        }

        // The cursor is on the last row of the old footer.
        let cursor_to_first_row = CURSOR_UP.repeat(self.footer_rows(columns).saturating_sub(1));
        self.footer = footer;
        format!("\r{cursor_to_first_row}{ERASE_TO_END_OF_SCREEN}{}{}", format_events(events), self.footer)
    }

    /// Returns the number of rows that the footer occupies once the terminal has wrapped it.
    fn footer_rows(&self, columns: usize) -> usize {
        self.footer.lines().map(|line| line.chars().count().div_ceil(columns.max(1))).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_stays_above_the_footer() {
        let mut screen = Screen::default();
        let url = "a URL that needs two rows";
        let mut update = |events: &[String]| screen.update(events, url, "nodes", 20).replace('\u{1b}', "");
        assert_eq!(update(&[]), format!("\r[J{url}\nnodes"));
        assert_eq!(update(&[]), "");
        for event in [
            "1 s  node 3 failed (simulated)",
            "2 s  node 2 elected coordinator\n  node 2   load 0.20",
            "3 s  node 3 is active: synced 4 log entries from node 2 in 9 ms",
        ] {
            assert_eq!(update(&[event.to_owned()]), format!("\r[A[A[J{event}\n{url}\nnodes"));
        }
    }

    #[test]
    fn status_is_whole_at_any_width() {
        let status = "Simulated and added load: node 1 +0.80, node 2 +0.20\nrun: 244 req/s  nodes 1 unreachable  2*  3 Recovering";
        for columns in 20..=80 {
            let mut screen = Screen::default();
            screen.update(&[], "", status, columns);
            assert!(screen.footer.split_whitespace().eq(status.split_whitespace()), "{}", screen.footer);
        }
    }

    #[tokio::test]
    async fn error_of_a_command_is_printed_among_the_events() {
        let prepared = crate::run::test_fixtures::prepared_run(&[]);
        let observer = &prepared.observer;
        let start_ms = observer.now_ms() - 9000;
        execute_and_record(&prepared, None, FailureCommand::Recover { node: image_cloud_protocol::id::NodeId(2) })
            .await;
        observer.record_action(start_ms + 1500, "earlier".to_owned());
        let lines = observer.flush_lines(start_ms);
        assert_eq!(lines[0], "   1.5 s  earlier");
        assert!(lines[1].contains("cannot end the simulated failure of node 2"), "{lines:?}");
    }

    #[test]
    fn footer_shows_the_throughput_and_the_p95() {
        let mut totals = crate::render::headline::run_totals(&crate::test_fixtures::sample_report().metrics);
        totals.requests_per_sec = 244.0;
        totals.latency_ms.as_mut().unwrap().p95 = 58.9;
        assert_eq!(format_totals(totals), "run: 244 req/s  P95 58.9 ms  ");
    }
}
