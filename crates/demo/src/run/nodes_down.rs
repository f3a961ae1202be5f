//! `--down`: keeps nodes in a simulated failure from before the load until after it.
//!
//! A simulated failure has a length, after which the node recovers by itself. The demo's own nodes fail for as long as
//! possible, and are told through their stdin to recover after the load. The nodes of an attached cluster cannot be
//! told, so their failure is timed to end after the last request.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use image_cloud_admin::node_runner::StdinHandles;
use image_cloud_base::time::now;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use image_cloud_protocol::time::MonotonicTime;

use super::arguments::DemoArguments;
use super::scenario_driver::{FailureScenarioDriver, POLL_INTERVAL, execute_command};
use super::setup::{PreparedLoadTest, SetupError, wait_for_all_nodes};
use crate::cluster::failure_scenario::FailureCommand;
use crate::cluster::observer::PolledClusterState;

const MAX_FAILURE_DURATION: Duration = SimulateFailureRequest::MAX_DURATION;
/// Lets the remaining nodes elect a coordinator before the load starts.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Stands in for the start time of the load, so that every event is printed as preceding it.
const LOAD_NOT_STARTED: u64 = u64::MAX;
/// A failure is started over HTTP. Only ending one needs the node's stdin.
const WITHOUT_STDIN: Option<&StdinHandles> = None;

pub(crate) struct NodesDown {
    /// When each node was last failed.
    failed_at: BTreeMap<NodeId, MonotonicTime>,
    /// When the nodes of an attached cluster should recover. `None` for the demo's own nodes.
    recover_at: Option<MonotonicTime>,
}

impl NodesDown {
    /// Fails the nodes, if any, and brings the observer up to date, so that the load can start at once.
    pub async fn begin(prepared: &PreparedLoadTest) -> Result<NodesDown> {
        let PreparedLoadTest { plan, observer, progress, own, .. } = prepared;
        let arguments = &plan.arguments;
        let is_attached = own.is_none();
        if is_attached && arguments.down.is_some() {
            // The setup has checked the nodes, but one may have failed while the run waited for other client machines.
            wait_for_all_nodes(observer, &prepared.run, progress).await?;
        } else {
            observer.poll().await;
        }

        let nodes = choose_nodes(arguments, &observer.snapshot());
        let mut recover_at = None;
        if is_attached && let Some(until_last_request) = arguments.down_duration() {
            let last_request_timeout = arguments.failure_overhang();
            recover_at = Some(now() + until_last_request + last_request_timeout);
        }
        let duration = failure_duration(recover_at);
        let failures = nodes.iter().map(|node| fail_node(prepared, *node, duration));
        let failed_at = futures::future::try_join_all(failures).await?;

        if !failed_at.is_empty() {
            let_cluster_settle(prepared).await;
        }
        Ok(NodesDown { failed_at: failed_at.into_iter().collect(), recover_at })
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.failed_at.keys().copied().collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.failed_at.is_empty()
    }

    /// Fails each node again whenever a run outlasts the longest simulated failure. Never returns.
    pub(super) async fn renew(&mut self, prepared: &PreparedLoadTest) {
        // The oldest failure expires first.
        while let Some((node, failed_at)) = self.failed_at.iter_mut().min_by_key(|(_, failed_at)| **failed_at) {
            let expires_at = *failed_at + MAX_FAILURE_DURATION;
            // If a renewal fails, `expires_at` stays in the past. The minimum sleep then paces the retries.
            tokio::time::sleep(expires_at.since(now()).max(POLL_INTERVAL)).await;
            let command = FailureCommand::Fail { node: *node, duration: failure_duration(self.recover_at) };
            if execute_command(&prepared.cluster, WITHOUT_STDIN, &command).await.is_ok() {
                prepared.observer.record_injection(*node, prepared.observer.now_ms());
                *failed_at = now();
            }
        }
        std::future::pending::<()>().await;
    }

    /// Ends the failures of the demo's own nodes. Those of an attached cluster end by themselves.
    pub(super) async fn end(&self, driver: &mut FailureScenarioDriver) {
        if let Some(recover_at) = self.recover_at
            && !self.is_empty()
        {
            let seconds = recover_at.since(now()).as_secs();
            driver
                .progress
                .println(&format!("the failed nodes return in {seconds} s; a lower --timeout shortens this"));
        }

        let Some(node_stdins) = &driver.inputs else { return };
        for node in self.failed_at.keys() {
            let command = FailureCommand::Recover { node: *node };
            if let Err(error) = execute_command(&driver.cluster, Some(node_stdins), &command).await {
                driver.troubles.push(error);
            }
        }
    }
}

/// Waits for [`SETTLE_TIME`], and prints the nodes' events meanwhile.
async fn let_cluster_settle(prepared: &PreparedLoadTest) {
    let settled_at = now() + SETTLE_TIME;
    while now() < settled_at {
        tokio::time::sleep(POLL_INTERVAL).await;
        for line in prepared.observer.poll_lines(LOAD_NOT_STARTED).await {
            prepared.progress.println(&line);
        }
    }
}

/// Returns the nodes to fail: the coordinator, and then those with the lowest IDs.
///
/// A sweep (a series of runs to compare) goes by ID alone. Nodes differ in speed, so all of its runs must fail the same
/// nodes, whichever of them is the coordinator.
fn choose_nodes(arguments: &DemoArguments, snapshot: &PolledClusterState) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = snapshot.nodes.keys().copied().collect();
    if arguments.sweep_id.is_none()
        && let Some(coordinator) = snapshot.coordinator
    {
        // `false` sorts first, so this moves the coordinator to the front.
        nodes.sort_by_key(|node| *node != coordinator.node);
    }
    nodes.truncate(arguments.down.unwrap_or(0).into());
    nodes
}

/// Starts a simulated failure. Returns the node and the time at which it confirmed the command.
async fn fail_node(
    prepared: &PreparedLoadTest,
    node: NodeId,
    duration: Duration,
) -> Result<(NodeId, MonotonicTime), SetupError> {
    let sent_ms = prepared.observer.now_ms();
    let command = FailureCommand::Fail { node, duration };
    execute_command(&prepared.cluster, WITHOUT_STDIN, &command).await.map_err(SetupError::Unavailable)?;
    prepared.observer.record_injection(node, sent_ms);
    Ok((node, now()))
}

/// Returns the length of a failure that starts now and should end at `recover_at`.
fn failure_duration(recover_at: Option<MonotonicTime>) -> Duration {
    match recover_at {
        Some(recover_at) => recover_at.since(now()).clamp(POLL_INTERVAL, MAX_FAILURE_DURATION),
        None => MAX_FAILURE_DURATION,
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::Term;
    use image_cloud_protocol::status::{ElectedCoordinator, NodeState};

    use super::*;
    use crate::run::arguments::DemoArguments;
    use crate::test_fixtures::parse_arguments;

    #[test]
    fn coordinator_goes_down_first_except_in_a_sweep() {
        let snapshot = PolledClusterState {
            nodes: (1..=5).map(|node| (NodeId(node), Some(NodeState::Active))).collect(),
            coordinator: Some(ElectedCoordinator { term: Term(1), node: NodeId(4) }),
        };
        let mut arguments = parse_arguments(&["--nodes", "5", "--down", "2"]);
        assert_eq!(choose_nodes(&arguments, &snapshot), [4, 1].map(NodeId));

        arguments.sweep_id = Some("sweep".to_owned());
        let json = serde_json::to_string(&(arguments.shared_options(), arguments.local_options())).unwrap();
        let (shared, local) = serde_json::from_str(&json).unwrap();
        let child = DemoArguments::from_parts(shared, local).unwrap();
        assert_eq!(choose_nodes(&child, &snapshot), [1, 2].map(NodeId));
    }
}
