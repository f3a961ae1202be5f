//! Keeps the cluster running after the report in interactive use, injecting random failures and showing events until
//! Ctrl-C. A terminal scrolls only for elections, above a footer with the dashboard's URL and the latest event.

use std::time::Duration;

use image_cloud_base::terminal::accepts_escape_codes;
use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_client::web::dashboard::run_totals::RunTotals;

use crate::cluster::failure_scenario::{FailureCommand, RandomFailureScheduler};
use crate::console::terminal;
use crate::format::{format_latency, format_value, seconds_since, wrap_text};
use crate::run::idle_load::{renew_loads, send_light_traffic, simulated_loads};
use crate::run::options::FailureInjectionMode;
use crate::run::scenario_driver::{POLL_INTERVAL, build_observation, execute_command};
use crate::run::setup::PreparedLoadTest;

/// Idle time after which the node states are printed to a file or pipe.
const STATE_LINE_INTERVAL: Duration = Duration::from_secs(30);

/// Injects failures and prints events until the output is closed. The caller drops the future on Ctrl-C. Printed times
/// are relative to `start_unix_ms`, the start of the load.
pub async fn keep_running(prepared: &PreparedLoadTest, start_unix_ms: u64) {
    let load = async {
        if prepared.own.is_some() {
            tokio::join!(renew_loads(prepared), send_light_traffic(prepared));
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = load => {}
        () = fail_and_show(prepared, start_unix_ms) => {}
    }
}

async fn fail_and_show(prepared: &PreparedLoadTest, start_unix_ms: u64) {
    let PreparedLoadTest { options, cluster, observer, own, .. } = prepared;
    let inputs = own.as_ref().map(|local_cluster| local_cluster.lock().inputs());
    // Inject failures into an attached cluster only on request. With `--failures random`, the demo's nodes simulate
    // failures themselves.
    let may_fail = own.is_some() || options.arguments.failures.is_some_and(|mode| mode != FailureInjectionMode::None);
    let injects_failures = may_fail && options.failures != FailureInjectionMode::Random;
    let start = now();
    let failure_note = if injects_failures { ", and one fails now and then" } else { "" };
    let notice = format!("The nodes are still running{failure_note}. Press Ctrl-C to exit.");
    let url = prepared.page.as_ref().map(|page| format!("Dashboard: {}", page.address));
    let header = [notice].into_iter().chain(url).collect::<Vec<_>>().join("\n");
    let figures = prepared.answers.totals().map(format_figures).unwrap_or_default();
    let mut random_failures = RandomFailureScheduler::new(options.seed, Duration::ZERO);
    let mut screen = accepts_escape_codes(&std::io::stdout()).then(Screen::default);
    if screen.is_none() && !terminal::print(&format!("\n{header}\n")) {
        return;
    }
    let mut next_state_line = STATE_LINE_INTERVAL;
    let mut ticks = Ticker::new(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let events = observer.poll_lines(start_unix_ms).await;
        let (elapsed, snapshot) = (now().since(start), observer.snapshot());
        if injects_failures
            && let Some(command) = random_failures.step_singly(&build_observation(elapsed, 0, &snapshot))
        {
            let at_unix_ms = observer.now_ms();
            match (execute_command(cluster, inputs.as_ref(), &command).await, command) {
                (Ok(_), FailureCommand::Fail { node, .. }) => observer.record_injection(node, at_unix_ms),
                (Ok(_), FailureCommand::Recover { .. }) => {}
                (Err(error), _) => observer.record_action(at_unix_ms, error),
            }
        }
        let loads = simulated_loads(prepared).into_iter().map(|(node, load)| format!("node {node} +{load}"));
        let loads = loads.reduce(|list, load| format!("{list}, {load}")).unwrap_or("none".to_owned());
        let text = if let Some(screen) = &mut screen {
            let status = format!("Simulated load: {loads}\n{figures}nodes {}", snapshot.compact_line());
            screen.update(&events, &header, &status, terminal::columns())
        } else if !events.is_empty() || elapsed >= next_state_line {
            next_state_line = elapsed + STATE_LINE_INTERVAL;
            let lines: String = events.iter().flat_map(|event| [event.trim_end(), "\n"]).collect();
            let at_s = seconds_since(start_unix_ms, observer.now_ms());
            format!("{lines}{at_s:>6.1} s  nodes {}; simulated load: {loads}\n", snapshot.line())
        } else {
            continue;
        };
        if !terminal::print(&text) {
            return;
        }
    }
}

fn format_figures(totals: RunTotals) -> String {
    let p95 = totals.latency_ms.map(|ms| format!("P95 {}  ", format_latency(ms.p95))).unwrap_or_default();
    format!("run: {} req/s  {p95}", format_value(totals.requests_per_sec))
}

/// A terminal with a footer that is rewritten in place.
#[derive(Default)]
struct Screen {
    latest_event: String,
    footer: String,
}

impl Screen {
    /// Returns the text to print after one poll. The lines of `status` are cut to the width, unlike those of `header`.
    fn update(&mut self, events: &[String], header: &str, status: &str, columns: usize) -> String {
        if let Some(event) = events.last().and_then(|event| event.lines().next()) {
            // Keep only what happened, without its time and details.
            let text = event.trim_start().split_once("  ").map_or(event, |(_, text)| text);
            text.split([';', '('])
                .next()
                .and_then(|text| text.split(" after ").next())
                .unwrap_or(text)
                .clone_into(&mut self.latest_event);
        }
        let elections = events.iter().filter(|event| event.contains("coordinator"));
        let elections: String = elections.flat_map(|event| [event.trim_end(), "\n"]).collect();
        let footer = format!("{status}   {}", self.latest_event).lines().fold(header.to_owned(), |footer, line| {
            footer + "\n" + wrap_text("", line, columns.saturating_sub(1)).lines().next().unwrap_or_default().trim_end()
        });
        if footer == self.footer && elections.is_empty() {
            return String::new();
        }
        let rows: usize = self.footer.lines().map(|line| line.chars().count().div_ceil(columns.max(1))).sum();
        self.footer = footer;
        // Moves to the start of the old footer, and erases it.
        format!("\r{}\u{1b}[J{elections}{}", "\u{1b}[A".repeat(rows.saturating_sub(1)), self.footer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_elections_scroll_and_the_url_stays_below_them() {
        let (mut screen, url) = (Screen::default(), "a URL that needs two rows");
        let mut update = |event: &str| screen.update(&[event.to_owned()], url, "nodes", 20).replace('\u{1b}', "");
        assert_eq!(update("1 s  node 1 is active"), format!("\r[J{url}\nnodes   node 1 is"));
        assert_eq!(update("2 s  node 1 is active"), "");
        let election = "3 s  node 2 elected coordinator\n  node 2   load 0.20";
        assert_eq!(update(election), format!("\r[A[A[J{election}\n{url}\nnodes   node 2"));
    }
}
