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

/// The nodes that are down, and when each was failed.
pub(crate) struct NodesDown(BTreeMap<NodeId, MonotonicTime>);

impl NodesDown {
    /// Fails the nodes, if any, and brings the observer up to date, so that the load can start at once.
    pub async fn begin(prepared: &PreparedLoadTest) -> Result<NodesDown> {
        let PreparedLoadTest { options, cluster, observer, progress, own, .. } = prepared;
        let conditions = &options.arguments.conditions;
        // A node may have failed during the wait for other machines.
        match conditions.down.filter(|_| own.is_none()) {
            Some(_) => wait_for_all(observer, prepared.run.nodes, progress).await?,
            None => drop(observer.poll().await),
        }
        let snapshot = observer.snapshot();
        let mut nodes: Vec<NodeId> = snapshot.nodes.keys().copied().collect();
        nodes.sort_by_key(|node| snapshot.coordinator.is_none_or(|elected| elected.node != *node));
        nodes.truncate(conditions.down.unwrap_or(0).into());
        // Only the demo's own nodes can be told to recover early.
        let duration = conditions.down_duration().filter(|_| own.is_none()).unwrap_or(MAX_FAILURE);
        let fail = async |node: &NodeId| {
            let line = execute_command(cluster, None, &FailureCommand::Fail { node: *node, duration }).await;
            progress.println(&line.map_err(SetupError::Unavailable)?);
            observer.record_injection(*node);
            Ok::<_, SetupError>((*node, now()))
        };
        let down = futures::future::try_join_all(nodes.iter().map(fail)).await?;
        let settled_at = now() + SETTLE_TIME;
        while !down.is_empty() && now() < settled_at {
            tokio::time::sleep(POLL_INTERVAL).await;
            observer.poll().await;
        }
        Ok(NodesDown(down.into_iter().collect()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Fails each node again whenever a run outlasts the longest simulated failure. Never returns.
    pub(super) async fn renew(&mut self, prepared: &PreparedLoadTest) {
        while let Some((node, since)) =
            self.0.iter_mut().min_by_key(|(_, since)| **since).filter(|_| prepared.own.is_some())
        {
            tokio::time::sleep((*since + MAX_FAILURE).since(now()).max(POLL_INTERVAL)).await;
            let command = FailureCommand::Fail { node: *node, duration: MAX_FAILURE };
            if execute_command(&prepared.cluster, None, &command).await.is_ok() {
                prepared.observer.record_injection(*node);
                *since = now();
            }
        }
        std::future::pending::<()>().await;
    }

    /// Ends the failures of the demo's own nodes. Those of an attached cluster end by themselves.
    pub(super) async fn end(&self, driver: &mut FailureScenarioDriver) {
        for node in self.0.keys().filter(|_| driver.inputs.is_some()) {
            let command = FailureCommand::Recover { node: *node };
            driver.troubles.extend(execute_command(&driver.cluster, driver.inputs.as_ref(), &command).await.err());
        }
    }
}
