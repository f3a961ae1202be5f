//! Keeps the cluster running after the report in interactive use, injecting random failures and printing events until
//! Ctrl-C.

use std::time::Duration;

use image_cloud_base::time::{now, unix_millis};

use crate::failure_scenario::RandomFailureScheduler;
use crate::observer::format_event;
use crate::options::FailureInjectionMode;
use crate::outages::seconds_since;
use crate::report::text;
use crate::scenario_driver::{POLL_INTERVAL, build_observation, execute_command};
use crate::setup::PreparedLoadTest;
use crate::terminal;

/// Idle time after which the node states are printed.
const STATE_LINE_INTERVAL: Duration = Duration::from_secs(30);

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
    let failure_note = if injects_failures {
        "and the demo will occasionally inject a failure"
    } else {
        "and the demo will not inject failures"
    };
    if !terminal::print(&format!("\nThe nodes are still running, {failure_note}. Press Ctrl-C to stop them.\n")) {
        return;
    }
    let mut random_failures = RandomFailureScheduler::new(options.seed, Duration::ZERO);
    let mut next_state_line = STATE_LINE_INTERVAL;
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut is_output_open = true;
    while is_output_open {
        ticks.tick().await;
        for event in observer.poll().await {
            if let Some(text) = format_event(&event, start_unix_ms) {
                is_output_open &= terminal::print(&format!("{}\n", text.trim_end()));
                next_state_line = now().since(start);
            }
        }
        let (elapsed, snapshot) = (now().since(start), observer.snapshot());
        let timestamp = text::format_offset(seconds_since(start_unix_ms, unix_millis()));
        if injects_failures {
            for command in random_failures.step(&build_observation(elapsed, 0, &snapshot)) {
                let (Ok(line) | Err(line)) = execute_command(cluster, inputs.as_ref(), &command).await;
                is_output_open &= terminal::print(&format!("{timestamp}  {line}\n"));
            }
        }
        if elapsed >= next_state_line {
            is_output_open &= terminal::print(&format!("{timestamp}  nodes {}\n", snapshot.line()));
            next_state_line = elapsed + STATE_LINE_INTERVAL;
        }
    }
}
