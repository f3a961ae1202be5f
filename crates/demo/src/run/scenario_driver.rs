//! Injects failures during the load and updates the progress bar. [`FailureScenario`] decides which node fails when,
//! but performs no I/O. The driver shows it the cluster's state at regular intervals, and executes its commands.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_admin::node_runner::StdinHandles;
use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_client::{Cluster, SimulatedFailureTarget};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::units::format::format_list;
use image_cloud_web::dashboard::request_stats::SharedRequestStats;

use crate::cluster::failure_scenario::{FailureCommand, FailureScenario, ScenarioObservation};
use crate::cluster::observer::{DemoClusterObserver, PolledClusterState};
use crate::console::progress::{ProgressDisplay, RequestRateMeter};
use crate::format::{format_estimate, format_ms};
use crate::load::request_task::LoadTestCounters;

/// How often the observer polls the nodes.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the scenario is stepped and the progress bar redrawn.
const STEP_INTERVAL: Duration = Duration::from_millis(50);
/// The P95 latency is updated only once in this many steps, because computing it takes time away from the clients.
const STEPS_PER_P95: u64 = 10;
/// The user is warned once if the estimated remaining time exceeds this.
const LONG_RUN: Duration = Duration::from_mins(5);

/// Polls the nodes indefinitely and prints their events above the progress bar.
pub(crate) async fn watch_nodes(observer: Arc<DemoClusterObserver>, progress: ProgressDisplay, start_unix_ms: u64) {
    let mut ticks = Ticker::new(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        for line in observer.poll_lines(start_unix_ms).await {
            progress.println(&line);
        }
    }
}

/// Runs the failure scenario concurrently with the load.
pub(crate) struct FailureScenarioDriver {
    /// Client for sending commands to the nodes.
    pub cluster: Cluster,
    /// Stdin handles of the demo's nodes, which work even during a simulated failure. `None` for an attached cluster.
    pub inputs: Option<StdinHandles>,
    /// Tracks node states.
    pub observer: Arc<DemoClusterObserver>,
    /// Counts of completed and failed requests.
    pub counters: Arc<LoadTestCounters>,
    pub progress: ProgressDisplay,
    /// Decides which nodes fail and when. `None` disables failure injection.
    pub scenario: Option<FailureScenario>,
    pub start: MonotonicTime,
    /// Error messages from failed commands, for the report.
    pub troubles: Vec<String>,
    /// Number of failures injected.
    pub commanded: u32,
}

impl FailureScenarioDriver {
    /// Runs the scenario and updates the progress bar indefinitely. The caller drops the future when the clients
    /// finish. The bar also shows the P95 of the last second.
    pub(crate) async fn drive(&mut self, stats: &SharedRequestStats) {
        let mut ticks = Ticker::new(STEP_INTERVAL);
        let mut rate_meter = RequestRateMeter::default();
        let mut p95_text = String::new();
        let mut has_warned = false;
        for step_number in 0_u64.. {
            ticks.tick().await;
            if step_number.is_multiple_of(STEPS_PER_P95) && self.progress.is_visible() {
                p95_text = stats.metrics().p95_ms.map(|ms| format!("  P95 {}", format_ms(ms))).unwrap_or_default();
            }
            let elapsed = now().since(self.start);
            let done = self.counters.done.load(Ordering::Relaxed);
            let failed = self.counters.failed.load(Ordering::Relaxed);
            let snapshot = self.observer.snapshot();

            let time_left = self.progress.time_left(elapsed, done);
            if let Some(left) = time_left
                && left > LONG_RUN
                && !has_warned
            {
                has_warned = true;
                let hint = "press Ctrl-C for a partial report, and limit the next run with --duration or --requests";
                self.progress.println(&format!("at this rate, the run needs {} more; {hint}", format_estimate(left)));
            }

            let throughput = rate_meter.record(elapsed, done);
            self.progress.show(done, status_line(time_left, throughput, &p95_text, failed, &snapshot));
            self.step(done, &snapshot).await;
        }
    }

    /// Advances the scenario by one step and executes its commands. `done` is the number of completed requests.
    pub async fn step(&mut self, done: u64, snapshot: &PolledClusterState) {
        let Some(scenario) = &mut self.scenario else { return };
        let observed = build_observation(now().since(self.start), done, snapshot);
        for command in scenario.step(&observed, &self.observer.members()) {
            let at_unix_ms = self.observer.now_ms();
            match execute_command(&self.cluster, self.inputs.as_ref(), &command).await {
                Ok(_) => {
                    if let FailureCommand::Fail { node, .. } = command {
                        self.commanded += 1;
                        self.observer.record_injection(node, at_unix_ms);
                    }
                }
                Err(error) => self.troubles.push(error),
            }
        }
    }

    /// Returns whether an injected failure is still in progress.
    pub fn is_failing(&self) -> bool {
        self.scenario.as_ref().is_some_and(FailureScenario::is_failing)
    }

    /// Returns whether the cluster has recovered from the run's failures. The scenario does not wait for members of an
    /// attached cluster that it did not fail, because their owner may have stopped them.
    pub(crate) fn has_recovered(&self, snapshot: &PolledClusterState) -> bool {
        let is_attached = self.inputs.is_none();
        if is_attached && let Some(scenario) = &self.scenario {
            let is_election_pending = snapshot.coordinator.is_none() && self.observer.members().has_quorum();
            return scenario.have_victims_recovered() && !is_election_pending;
        }
        !self.is_failing() && snapshot.is_settled(snapshot.nodes.len())
    }

    /// Counts the failures again, from the complete history. A node fails even if its response to the command arrives
    /// after the timeout, or after the load.
    pub(crate) fn count_observed_failures(&mut self) {
        let Some(scenario) = &self.scenario else { return };
        self.commanded = 0;
        for &node in scenario.victims() {
            if self.observer.has_failed_during_load(node) {
                self.commanded += 1;
                self.troubles.retain(|error| !error.starts_with(&injection_error_prefix(node)));
            }
        }
    }

    /// Returns whether a command to fail had no observed effect.
    pub(crate) fn has_failed_command(&self) -> bool {
        self.scenario.as_ref().is_some_and(|scenario| scenario.victims().len() > self.commanded as usize)
    }

    /// Explains why failures were skipped, with a hint, if the reason is that other members were down.
    pub(crate) fn quorum_skip_reason(&self) -> Option<String> {
        let down = self.scenario.as_ref()?.blocked_by();
        let subject = match down.len() {
            0 => return None,
            1 => format!("node {} was", format_list(down)),
            _ => format!("nodes {} were", format_list(down)),
        };
        Some(format!(
            "{subject} down, so another failure would have left no quorum; hint: repeat the run with all nodes running"
        ))
    }
}

/// Returns the text next to the progress bar.
fn status_line(
    time_left: Option<Duration>,
    throughput: f64,
    p95_text: &str,
    failed: u64,
    snapshot: &PolledClusterState,
) -> String {
    let estimate = match time_left {
        Some(left) => format!("{} left  ", format_estimate(left).replace("about ", "")),
        None => String::new(),
    };
    let failed_requests = if failed > 0 { format!("  {failed} failed") } else { String::new() };
    format!("{estimate}{throughput:.0} req/s{p95_text}{failed_requests}  nodes {}", snapshot.compact_line())
}

/// Builds the input for [`FailureScenario`] and for the random failures after the report.
pub(crate) fn build_observation(elapsed: Duration, done: u64, snapshot: &PolledClusterState) -> ScenarioObservation {
    ScenarioObservation {
        now: elapsed,
        done,
        nodes: snapshot.nodes.clone(),
        coordinator: snapshot.coordinator.map(|leadership| leadership.node),
    }
}

/// Executes a failure command and returns a status line.
///
/// # Errors
/// Returns a user-facing message if the node did not accept the command.
pub(crate) async fn execute_command(
    cluster: &Cluster,
    node_stdins: Option<&StdinHandles>,
    command: &FailureCommand,
) -> Result<String, String> {
    match command {
        FailureCommand::Fail { node, duration } => {
            let seconds = duration.as_secs_f64();
            match cluster.fail(SimulatedFailureTarget::Node(*node), *duration).await {
                Ok(_) => Ok(format!("injecting a failure into node {node} for up to {seconds:.1} s")),
                Err(error) => Err(format!("{} {seconds:.1} s: {error}", injection_error_prefix(*node))),
            }
        }
        FailureCommand::Recover { node } => {
            let Some(node_stdins) = node_stdins else {
                return Err(format!("cannot end the simulated failure of node {node}: not a child of this process"));
            };
            match node_stdins.end_failure(*node) {
                Ok(()) => Ok(format!("ending the simulated failure of node {node}")),
                Err(error) => Err(format!("cannot end the simulated failure of node {node}: {error}")),
            }
        }
    }
}

fn injection_error_prefix(node: NodeId) -> String {
    format!("cannot inject a failure into node {node} for")
}

#[cfg(test)]
mod tests;
