//! Shuts nodes down by command, so that they stand by, and lets them take part again.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::membership::{MemberRole, majority};
use image_cloud_base::protocol::network_faults;
use image_cloud_base::protocol::status::{Leadership, NodeState, NodeStatus, StandbyAnswer};
use image_cloud_base::time::now;
use reqwest::Method;
use tokio::time::sleep;

use super::cluster::Cluster;
use super::error::ClientError;
use super::http;

/// How long a node may take to stand by, or to catch up, for which it may need a whole snapshot. A node that is still finishing its jobs
/// gets more time.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long the other nodes may take to elect the next coordinator.
const ELECTION: Duration = Duration::from_secs(5);

const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The voters that would still take part if one node did not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VotersLeft {
    /// The voters that take part now and can reach one another, without that node.
    pub taking_part: BTreeSet<NodeId>,
    /// How many voters are a majority of all.
    pub majority: usize,
    /// How many voters the cluster has, with that node.
    pub voters: usize,
}

/// The result of telling a node to take part again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restarted {
    /// Whether the node was standing by.
    pub stood_by: bool,
    /// Whether there is a coordinator, with which the node has caught up.
    pub has_caught_up: bool,
}

impl VotersLeft {
    /// Whether further voters are missing already, besides that node.
    pub fn are_incomplete(&self) -> bool {
        self.taking_part.len() + 1 < self.voters
    }

    /// Whether the remaining voters can elect a coordinator and commit writes.
    pub fn are_enough(&self) -> bool {
        self.taking_part.len() >= self.majority
    }
}

impl Cluster {
    /// Returns the voters that would be left if `node` did not take part.
    ///
    /// # Errors
    /// No node answers.
    pub async fn voters_left_without(&self, node: NodeId) -> Result<VotersLeft, ClientError> {
        let (members, reports) = (self.members().await?, self.status().await);
        let takes_part =
            |status: &NodeStatus| !is_leaving(status) && !status.is_outsider && status.without_quorum_ms.is_none();
        let voters = members.members.iter().filter(|member| member.role == MemberRole::Voter);
        let voters: BTreeSet<NodeId> = voters.map(|voter| voter.node).collect();
        let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
        let left = statuses.filter(|status| status.node != node && voters.contains(&status.node) && takes_part(status));
        let cut_off =
            |status: &NodeStatus| status.faults.iter().filter(|fault| fault.is_cut()).map(|fault| fault.peer).collect();
        let sides = network_faults::sides(&left.map(|status| (status.node, cut_off(status))).collect());
        let taking_part = sides.into_iter().max_by_key(BTreeSet::len).unwrap_or_default();
        // Before the cluster has begun there are no voters, and so no majority to lose.
        let majority = if voters.is_empty() { 0 } else { majority(voters.len()) };
        Ok(VotersLeft { taking_part, majority, voters: voters.len() })
    }

    /// Whether so many of these voters were shut down after they were counted that the rest is no majority. A voter that does not answer
    /// does not count as shut down.
    pub async fn others_have_left(&self, VotersLeft { taking_part, majority, .. }: &VotersLeft) -> bool {
        let reports = self.status().await;
        let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
        let leaving = statuses.filter(|status| is_leaving(status) && taking_part.contains(&status.node)).count();
        taking_part.len() < majority + leaving
    }

    /// Returns the coordinator as soon as it is another node than `node`. Waits a few seconds at most for the election.
    ///
    /// # Errors
    /// No other node coordinates in time.
    pub async fn coordinator_other_than(&self, node: NodeId) -> Result<Leadership, ClientError> {
        let end = now() + ELECTION;
        loop {
            match self.coordinator().await {
                Ok(leader) if leader.node != node => return Ok(leader),
                Ok(_) if now() >= end => return Err(ClientError::NoCoordinator),
                Err(error) if now() >= end => return Err(error),
                _ => sleep(LOOK_EVERY).await,
            }
        }
    }

    /// Tells a node to hand over the lead, finish its jobs and stand by, and waits until it stands by.
    ///
    /// # Errors
    /// No such node, no answer, a refusal, or it is not done after a minute.
    pub async fn shut_down(&self, node: NodeId) -> Result<(), ClientError> {
        self.order(node, route::SHUTDOWN).await?;
        self.wait_until(node, |status| status.stands_by).await.map(drop)
    }

    /// Lets a node that stands by take part again, and waits until it has caught up.
    ///
    /// # Errors
    /// As [`shut_down`](Self::shut_down).
    pub async fn restart(&self, node: NodeId) -> Result<Restarted, ClientError> {
        let StandbyAnswer { stood_by, .. } = self.order(node, route::RESTART).await?;
        let status = self.wait_until(node, |status| status.state == NodeState::Active && !status.stands_by).await?;
        // A node is active and takes jobs even if there is no coordinator.
        Ok(Restarted { stood_by, has_caught_up: status.coordinator.is_some() })
    }

    async fn order(&self, node: NodeId, route: &str) -> Result<StandbyAnswer, ClientError> {
        let post = |url: String| {
            let request = self.unsigned(Method::POST, &format!("{url}{route}"));
            self.within_query_timeout(http::send_for_json(request))
        };
        self.at(node, post).await
    }

    /// Waits until the status of a node satisfies `condition`. The node may be silent for a moment, so errors count only when the time is
    /// up. A node that is still finishing its jobs gets more time.
    async fn wait_until(
        &self,
        node: NodeId,
        condition: impl Fn(&NodeStatus) -> bool,
    ) -> Result<NodeStatus, ClientError> {
        let url = self.url_of(node).await?;
        let end = now() + PATIENCE;
        loop {
            let answer = self.get::<NodeStatus>(&url, route::STATUS).await;
            match answer {
                Ok(status) if condition(&status) => return Ok(status),
                Ok(status) if now() >= end && status.state != NodeState::Stopping => {
                    return Err(ClientError::NotYet { node, state: status.state, seconds: PATIENCE.as_secs() });
                }
                Err(source) if now() >= end => return Err(ClientError::Exchange { address: url, source }),
                _ => sleep(LOOK_EVERY).await,
            }
        }
    }
}

/// Whether a node stands by, or is finishing its last jobs before it does.
fn is_leaving(status: &NodeStatus) -> bool {
    status.stands_by || status.state == NodeState::Stopping
}
