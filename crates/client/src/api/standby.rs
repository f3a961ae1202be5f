//! Puts nodes into standby and returns them to service. A node in standby keeps running and accepts a restart command,
//! but does not vote or process jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::job::route;
use image_cloud_protocol::membership::{MemberRole, majority};
use image_cloud_protocol::network_faults;
use image_cloud_protocol::status::{ElectedCoordinator, NodeControlResponse, NodeState, NodeStatus};
use reqwest::Method;
use tokio::time::sleep;

use super::cluster_client::Cluster;
use super::error::ClientError;
use super::http;

/// Time allowed for a node to enter standby or to catch up, which may require a full snapshot. Extended while the node
/// is draining jobs.
const STATE_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for the other nodes to elect a new coordinator.
const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The voters that would remain available if one node were shut down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemainingVoters {
    /// The active, mutually reachable voters, excluding that node.
    pub taking_part: BTreeSet<NodeId>,
    /// The quorum size.
    pub majority: usize,
    /// The total number of voters, including that node.
    pub voters: usize,
}

/// The result of returning a node to service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeRestartOutcome {
    /// Whether the node was in standby.
    pub stood_by: bool,
    /// Whether there is a coordinator and the node has caught up with it.
    pub has_caught_up: bool,
}

impl RemainingVoters {
    /// Returns whether any other voter is already unavailable.
    pub fn is_degraded(&self) -> bool {
        let other_voters = self.voters.saturating_sub(1);
        self.taking_part.len() < other_voters
    }

    /// Returns whether the remaining voters can elect a coordinator and commit writes.
    pub fn has_quorum(&self) -> bool {
        self.taking_part.len() >= self.majority
    }
}

impl Cluster {
    /// Returns the voters that would remain available without `node`.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn remaining_voters(&self, node: NodeId) -> Result<RemainingVoters, ClientError> {
        let members = self.members().await?;
        let reports = self.status().await;
        let voting_members = members.members.iter().filter(|member| member.role == MemberRole::Voter);
        let voters: BTreeSet<NodeId> = voting_members.map(|voter| voter.node).collect();

        // Injected link faults may partition the remaining voters. Only the largest partition counts.
        let mut cut_peers_by_voter = BTreeMap::new();
        for report in &reports {
            let Ok(status) = &report.result else { continue };
            let is_other_voter = status.node != node && voters.contains(&status.node);
            if is_other_voter && is_participating(status) {
                cut_peers_by_voter.insert(status.node, cut_peers(status));
            }
        }
        let partitions = network_faults::find_partitions(&cut_peers_by_voter);
        let largest_partition = partitions.into_iter().max_by_key(BTreeSet::len).unwrap_or_default();

        // A cluster that has not been initialized has no voters and therefore no quorum to lose.
        let quorum_size = if voters.is_empty() { 0 } else { majority(voters.len()) };
        Ok(RemainingVoters { taking_part: largest_partition, majority: quorum_size, voters: voters.len() })
    }

    /// Rechecks an earlier result of [`remaining_voters`](Self::remaining_voters). Returns `true` if the voters that
    /// have not been shut down in the meantime lack a quorum. Unresponsive voters do not count as shut down.
    pub async fn has_lost_quorum_since(&self, voters: &RemainingVoters) -> bool {
        let previously_available = &voters.taking_part;
        let reports = self.status().await;
        let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
        let shut_down_count = statuses
            .filter(|status| is_stopping_or_in_standby(status) && previously_available.contains(&status.node))
            .count();
        let voters_needed = voters.majority + shut_down_count;
        previously_available.len() < voters_needed
    }

    /// Waits a few seconds for a node other than `node` to become the coordinator, and returns it.
    ///
    /// # Errors
    /// Fails if no other coordinator is elected in time.
    pub async fn wait_for_new_coordinator(&self, node: NodeId) -> Result<ElectedCoordinator, ClientError> {
        let deadline = now() + ELECTION_WAIT_TIMEOUT;
        loop {
            let error = match self.coordinator().await {
                Ok(coordinator) if coordinator.node != node => return Ok(coordinator),
                Ok(_unchanged) => ClientError::NoCoordinator,
                Err(error) => error,
            };
            if now() >= deadline {
                return Err(error);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Instructs a node to transfer leadership, drain its jobs and enter standby, and waits until it has done so.
    ///
    /// # Errors
    /// Fails if the node is unknown, does not respond, rejects the command or has not finished after a minute.
    pub async fn shut_down(&self, node: NodeId) -> Result<(), ClientError> {
        self.send_standby_command(node, route::SHUTDOWN).await?;
        self.wait_until(node, |status| status.stands_by).await?;
        Ok(())
    }

    /// Returns a standby node to service and waits until it has caught up.
    ///
    /// # Errors
    /// See [`shut_down`](Self::shut_down).
    pub async fn restart(&self, node: NodeId) -> Result<NodeRestartOutcome, ClientError> {
        let NodeControlResponse { stood_by: was_in_standby, .. } =
            self.send_standby_command(node, route::RESTART).await?;
        let deadline = now() + STATE_CHANGE_TIMEOUT;
        loop {
            let status = self.wait_until(node, |status| status.state == NodeState::Active && !status.stands_by).await?;
            // The node cannot catch up without a coordinator, so do not wait for that.
            if status.coordinator.is_none() {
                return Ok(NodeRestartOutcome { stood_by: was_in_standby, has_caught_up: false });
            }
            // An Active node accepts jobs, but has caught up only once it can also serve reads and writes.
            if self.ready_for_store(node).await.is_ok() {
                return Ok(NodeRestartOutcome { stood_by: was_in_standby, has_caught_up: true });
            }
            if now() >= deadline {
                let seconds = STATE_CHANGE_TIMEOUT.as_secs();
                return Err(ClientError::NotYet { node, state: NodeState::Recovering, seconds });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn send_standby_command(&self, node: NodeId, route: &str) -> Result<NodeControlResponse, ClientError> {
        let post = |url: String| {
            let request = self.unsigned_request(Method::POST, &format!("{url}{route}"));
            async move { self.query(&url, http::send_for_json(request)).await }
        };
        self.call_node(node, post).await
    }

    /// Polls a node's status until it satisfies `condition`. Errors are ignored until the deadline, because the node
    /// may be briefly unresponsive. The deadline does not apply while the node is draining jobs.
    async fn wait_until(
        &self,
        node: NodeId,
        condition: impl Fn(&NodeStatus) -> bool,
    ) -> Result<NodeStatus, ClientError> {
        let url = self.node_url(node).await?;
        let deadline = now() + STATE_CHANGE_TIMEOUT;
        loop {
            let result = self.get::<NodeStatus>(&url, route::STATUS).await;
            match result {
                Ok(status) => {
                    if condition(&status) {
                        return Ok(status);
                    }
                    let is_draining = status.state == NodeState::Stopping;
                    if now() >= deadline && !is_draining {
                        let seconds = STATE_CHANGE_TIMEOUT.as_secs();
                        return Err(ClientError::NotYet { node, state: status.state, seconds });
                    }
                }
                Err(source) => {
                    if now() >= deadline {
                        return Err(ClientError::Exchange { address: url, source });
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns whether a node is an active member that is in contact with a quorum.
fn is_participating(status: &NodeStatus) -> bool {
    let has_quorum = status.without_quorum_ms.is_none();
    has_quorum && !is_stopping_or_in_standby(status) && !status.is_outsider
}

/// Returns the peers from which injected faults cut a node off.
fn cut_peers(status: &NodeStatus) -> BTreeSet<NodeId> {
    status.faults.iter().filter(|fault| fault.is_cut()).map(|fault| fault.peer).collect()
}

fn is_stopping_or_in_standby(status: &NodeStatus) -> bool {
    status.stands_by || status.state == NodeState::Stopping
}

#[cfg(test)]
mod tests;
