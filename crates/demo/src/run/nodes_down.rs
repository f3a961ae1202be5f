//! `--down`: keeps nodes in a simulated failure from before the load until after it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::state_sync::SimulateFailureRequest;
use image_cloud_base::time::{MonotonicTime, now};

use super::scenario_driver::{FailureScenarioDriver, POLL_INTERVAL, execute_command};
use super::setup::{PreparedLoadTest, SetupError, wait_for_all};
use crate::cluster::failure_scenario::FailureCommand;

const MAX_FAILURE: Duration = SimulateFailureRequest::MAX_DURATION;
/// Lets the remaining nodes elect a coordinator before the load starts.
const SETTLE_TIME: Duration = Duration::from_secs(1);

pub(crate) struct NodesDown {
    /// When each node was last failed.
    failed_at: BTreeMap<NodeId, MonotonicTime>,
    /// When the nodes of an attached cluster may return. Only the demo's own nodes can be told to recover early.
    until: Option<MonotonicTime>,
}

fn failure_length(until: Option<MonotonicTime>) -> Duration {
    until.map_or(MAX_FAILURE, |until| until.since(now()).clamp(POLL_INTERVAL, MAX_FAILURE))
}

impl NodesDown {
    /// Fails the nodes, if any, and brings the observer up to date, so that the load can start at once.
    pub async fn begin(prepared: &PreparedLoadTest) -> Result<NodesDown> {
        let PreparedLoadTest { options, cluster, observer, progress, own, .. } = prepared;
        let conditions = &options.arguments.conditions;
        // A node may have failed during the wait for other machines.
        match conditions.down.filter(|_| own.is_none()) {
            Some(_) => wait_for_all(observer, &prepared.run, progress).await?,
            None => drop(observer.poll().await),
        }
        let snapshot = observer.snapshot();
        let mut nodes: Vec<NodeId> = snapshot.nodes.keys().copied().collect();
        // The coordinator changes between the runs of a sweep, and nodes differ in speed.
        if conditions.team.sweep_id.is_none() {
            nodes.sort_by_key(|node| snapshot.coordinator.is_none_or(|elected| elected.node != *node));
        }
        nodes.truncate(conditions.down.unwrap_or(0).into());
        let until = conditions
            .down_duration()
            .filter(|_| own.is_none())
            .map(|time| now() + time + conditions.failure_overhang());
        let duration = failure_length(until);
        let fail = async |node: &NodeId| {
            let (sent_ms, command) = (observer.now_ms(), FailureCommand::Fail { node: *node, duration });
            execute_command(cluster, None, &command).await.map_err(SetupError::Unavailable)?;
            observer.record_injection(*node, sent_ms);
            Ok::<_, SetupError>((*node, now()))
        };
        let down = futures::future::try_join_all(nodes.iter().map(fail)).await?;
        let settled_at = now() + SETTLE_TIME;
        while !down.is_empty() && now() < settled_at {
            tokio::time::sleep(POLL_INTERVAL).await;
            observer.poll_lines(u64::MAX).await.iter().for_each(|line| progress.println(line));
        }
        Ok(NodesDown { failed_at: down.into_iter().collect(), until })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.failed_at.is_empty()
    }

    /// Fails each node again whenever a run outlasts the longest simulated failure. Never returns.
    pub(super) async fn renew(&mut self, prepared: &PreparedLoadTest) {
        while let Some((node, since)) = self.failed_at.iter_mut().min_by_key(|(_, since)| **since) {
            tokio::time::sleep((*since + MAX_FAILURE).since(now()).max(POLL_INTERVAL)).await;
            let command = FailureCommand::Fail { node: *node, duration: failure_length(self.until) };
            if execute_command(&prepared.cluster, None, &command).await.is_ok() {
                prepared.observer.record_injection(*node, prepared.observer.now_ms());
                *since = now();
            }
        }
        std::future::pending::<()>().await;
    }

    /// Ends the failures of the demo's own nodes. Those of an attached cluster end by themselves.
    pub(super) async fn end(&self, driver: &mut FailureScenarioDriver) {
        if let Some(until) = self.until.filter(|_| !self.is_empty()) {
            let seconds = until.since(now()).as_secs();
            driver
                .progress
                .println(&format!("the failed nodes return in {seconds} s; a lower --timeout shortens this"));
        }
        for node in self.failed_at.keys().filter(|_| driver.inputs.is_some()) {
            let command = FailureCommand::Recover { node: *node };
            driver.troubles.extend(execute_command(&driver.cluster, driver.inputs.as_ref(), &command).await.err());
        }
    }
}
