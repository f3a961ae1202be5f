//! Carries out the commands of the pure [`Scenario`], and updates the progress bar.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::time::{Moment, now, unix_millis};
use image_cloud_client::runner::Inputs;
use image_cloud_client::{Cluster, FailTarget};

use crate::clients::Counters;
use crate::failure_scenario::{Command, Observation, Scenario};
use crate::observer::{Observer, Snapshot, narrate};
use crate::progress::{MovingRate, Progress};
use crate::report::text;

/// How often the observer asks the nodes for their state.
pub const LOOK_EVERY: Duration = Duration::from_millis(200);
/// An event that is reported this many milliseconds after it happened, or later, is marked as late.
const LATE_MS: u64 = 1000;
/// How often the scenario takes a step and the progress bar is drawn.
const STEP_EVERY: Duration = Duration::from_millis(50);

/// Observes the nodes for ever, and prints their events above the progress bar.
pub async fn watch_nodes(observer: Arc<Observer>, progress: Progress, start_unix_ms: u64) {
    let mut ticks = tokio::time::interval(LOOK_EVERY);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        for event in observer.look().await {
            if let Some(text) = narrate(&event, start_unix_ms) {
                // A node that could not be reached reports its events late.
                let is_late = event.at_unix_ms + LATE_MS < unix_millis();
                progress.say(&if is_late { format!("{text}, as it tells now") } else { text });
            }
        }
    }
}

/// Runs the scenario beside the load.
pub struct Driver {
    /// The client that sends commands to the nodes.
    pub cluster: Cluster,
    /// Standard inputs of the demo's own nodes, which also reach a node that simulates a failure. `None` for an attached cluster.
    pub inputs: Option<Inputs>,
    /// Knows the state of the nodes.
    pub observer: Arc<Observer>,
    /// How many requests are done, and how many failed.
    pub counters: Arc<Counters>,
    pub progress: Progress,
    /// Decides which nodes fail, and when. `None` if no node shall fail.
    pub scenario: Option<Scenario>,
    pub start: Moment,
    /// Commands that went wrong, as text for the report.
    pub troubles: Vec<String>,
    /// How many failures the nodes were told to simulate.
    pub commanded: u32,
}

impl Driver {
    /// Runs the scenario and the progress bar for ever. The caller drops the future when the clients are done.
    pub async fn drive(&mut self) {
        let mut ticks = tokio::time::interval(STEP_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut rate = MovingRate::default();
        loop {
            ticks.tick().await;
            let (at, done) = (now().since(self.start), self.counters.done.load(Ordering::Relaxed));
            let failed = self.counters.failed.load(Ordering::Relaxed);
            let snapshot = self.observer.snapshot();
            let failed = if failed > 0 { format!("  {failed} failed") } else { String::new() };
            self.progress.show(done, format!("{:.0}/s{failed}  nodes {}", rate.look(at, done), snapshot.marks()));
            self.step(done, &snapshot).await;
        }
    }

    /// Takes one step of the scenario and performs its commands.
    pub async fn step(&mut self, done: u64, snapshot: &Snapshot) {
        let Some(scenario) = &mut self.scenario else { return };
        let seen = observation(now().since(self.start), done, snapshot);
        for command in scenario.step(&seen) {
            match perform(&self.cluster, self.inputs.as_ref(), &command).await {
                Ok(line) => {
                    self.commanded += u32::from(matches!(command, Command::Fail { .. }));
                    self.progress.say(&format!("{}  {line}", text::moment(now().since(self.start).as_secs_f64())));
                }
                Err(trouble) => self.troubles.push(trouble),
            }
        }
    }

    /// Whether a failure that the scenario began still goes on.
    pub fn is_failing(&self) -> bool {
        self.scenario.as_ref().is_some_and(Scenario::is_failing)
    }
}

/// The input of [`Scenario`], and of the random failures after the report.
pub fn observation(at: Duration, done: u64, snapshot: &Snapshot) -> Observation {
    Observation {
        now: at,
        done,
        nodes: snapshot.nodes.clone(),
        coordinator: snapshot.coordinator.map(|leadership| leadership.node),
    }
}

/// Performs a command of the scenario or of the random failures. Returns a line that says what was done.
///
/// # Errors
/// The node did not take the command. The error is a line for the user.
pub async fn perform(cluster: &Cluster, inputs: Option<&Inputs>, command: &Command) -> Result<String, String> {
    match command {
        Command::Fail { node, duration } => {
            let seconds = duration.as_secs_f64();
            match cluster.fail(FailTarget::Node(*node), *duration).await {
                Ok(_) => Ok(format!("node {node} is told to fail for at most {seconds:.1} s")),
                Err(error) => Err(format!("node {node} could not be told to fail for {seconds:.1} s: {error}")),
            }
        }
        Command::Recover { node } => match inputs.map(|inputs| inputs.end_failure(*node)) {
            Some(Ok(())) => Ok(format!("node {node} is told to recover")),
            Some(Err(error)) => Err(format!("node {node} could not be told to recover: {error}")),
            None => Err(format!("node {node} could not be told to recover: it is not a child of this process")),
        },
    }
}
