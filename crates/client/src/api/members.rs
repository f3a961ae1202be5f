//! Cluster membership API.
//!
//! A change adds, removes or replaces one node. A new node first becomes a learner, which receives the log but does not
//! vote. A replacement keeps the node ID, but has another incarnation, which identifies its data directory.
//!
//! Each request has a precondition: it applies only to the membership with a given commit index. A delayed copy of a
//! request therefore changes nothing.

use std::time::Duration;

use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::Incarnation;
use image_cloud_protocol::membership::{
    MemberList, MemberRole, MemberStatus, MembershipChangeRequest, MembershipChangeResponse, route,
};
use image_cloud_protocol::problem_details::ProblemCode;
use reqwest::{Method, StatusCode};

use super::client_core::Hedging;
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;
use super::leader::{CallKind, LeaderCallFailure};

/// Timeout for a membership change, on top of the time allowed for a new member to catch up.
pub const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum number of times that a change is sent, each time with the latest commit index as its precondition.
/// That index can advance for two harmless reasons, and each gets one retry:
///
/// - The change itself has added its node as a learner.
/// - Another command has changed a different node.
const MAX_PRECONDITION_ATTEMPTS: usize = 3;

const MEMBERSHIP_CHANGE: CallKind<'_> = CallKind::Write { advice: "check `client members`" };

/// Whether a change may discard the only copy of a stored image.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ImageLoss {
    Rejected,
    Allowed,
}

impl Cluster {
    /// Returns the leader's view of the membership or, if there is no leader, the most recent view of any node.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn members(&self) -> Result<MemberList, ClientError> {
        let responsive = self.status().await.into_iter().filter(|report| report.result.is_ok());
        let query = async |address: String| self.get::<MemberList>(&address, route::MEMBERS).await.ok();
        let responses = futures::future::join_all(responsive.map(|report| query(report.address))).await;
        // Prefer a leader's view, and then the highest commit index.
        let latest = responses.into_iter().flatten().max_by_key(|members| (members.leads, members.commit));
        latest.ok_or_else(|| self.unavailable_error())
    }

    /// Returns the URL of the member at `address`. All nodes of a cluster use the same scheme.
    pub fn url_of(&self, address: &HostAndPort) -> String {
        let first_node = self.shared.settings.nodes.first();
        let scheme = first_node.and_then(|node| node.url.split("://").next()).unwrap_or("http");
        format!("{scheme}://{address}")
    }

    /// Changes the current membership and waits for completion.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`] if the change is not currently allowed, e.g. because the node may hold the
    /// only copy of a stored image.
    pub async fn change_members(
        &self,
        change: &MembershipChangeRequest,
    ) -> Result<MembershipChangeResponse, ClientError> {
        self.change_members_from(&self.members().await?, change).await
    }

    /// Like [`change_members`](Self::change_members), but based on `seen`, a membership that the caller has read
    /// earlier. The change applies only if its node has not changed since then.
    ///
    /// If a response is lost, the retry fails its precondition although the change may have been applied. After a
    /// rejection, this method therefore reads the membership to check whether the change is complete or can continue.
    ///
    /// # Errors
    /// Also fails with [`ProblemCode::Conflict`] if another command has changed that node.
    pub async fn change_members_from(
        &self,
        seen: &MemberList,
        change: &MembershipChangeRequest,
    ) -> Result<MembershipChangeResponse, ClientError> {
        self.run_change(seen, change, ImageLoss::Rejected).await
    }

    /// Like [`change_members_from`](Self::change_members_from), but also replaces or removes a node that may hold the
    /// only copy of a stored image.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`] if the change is not allowed for another reason.
    pub async fn force_change_members_from(
        &self,
        seen: &MemberList,
        change: &MembershipChangeRequest,
    ) -> Result<MembershipChangeResponse, ClientError> {
        self.run_change(seen, change, ImageLoss::Allowed).await
    }

    async fn run_change(
        &self,
        seen: &MemberList,
        change: &MembershipChangeRequest,
        image_loss: ImageLoss,
    ) -> Result<MembershipChangeResponse, ClientError> {
        let body = http::to_json(change)?;
        let mut expected_commit = seen.commit;
        let mut attempts = 0;
        let mut may_be_applied = false;
        loop {
            attempts += 1;
            let result = self.send_change(&body, expected_commit, image_loss).await;
            let LeaderCallFailure { error, outcome_unknown } = match result {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            may_be_applied |= outcome_unknown;
            let final_error =
                |error| MEMBERSHIP_CHANGE.error_for(LeaderCallFailure { error, outcome_unknown: may_be_applied });
            let is_rejected = matches!(error.problem_code(), Some(ProblemCode::Conflict | ProblemCode::NotFound));
            if !is_rejected {
                return Err(final_error(error));
            }
            let current = self.members().await.map_err(final_error)?;
            match progress(change, seen, &current, outcome_unknown) {
                ChangeProgress::Done => {
                    let done = format!("{} node {}: done", change.change, change.node);
                    return Ok(MembershipChangeResponse { done, members: current });
                }
                ChangeProgress::Superseded => return Err(error),
                ChangeProgress::Pending => {
                    let may_retry = is_failed_precondition(&error) && attempts < MAX_PRECONDITION_ATTEMPTS;
                    if !may_retry {
                        return Err(error);
                    }
                    expected_commit = current.commit;
                }
            }
        }
    }

    /// Sends a change with `expected_commit` as its precondition.
    async fn send_change(
        &self,
        body: &[u8],
        expected_commit: u64,
        image_loss: ImageLoss,
    ) -> Result<MembershipChangeResponse, LeaderCallFailure> {
        let build_request = |node_url: &str| {
            self.unsigned_request(Method::POST, &format!("{node_url}{}", route::MEMBERS))
                .header("content-type", "application/json")
                .header(route::IF_MEMBERSHIP, expected_commit)
                .header(route::ALLOW_IMAGE_LOSS, if image_loss == ImageLoss::Allowed { "true" } else { "false" })
                .body(body.to_vec())
        };
        self.run_attempts(MEMBERSHIP_CHANGE.guard(), Hedging::Never, build_request, http::read_json).await
    }
}

fn is_failed_precondition(error: &ClientError) -> bool {
    let ClientError::Exchange { source: NodeRequestError::Refused(problem), .. } = error else { return false };
    problem.status == StatusCode::PRECONDITION_FAILED.as_u16()
}

/// What has happened to the node of a change since the user saw it.
#[derive(Debug, PartialEq, Eq)]
enum ChangeProgress {
    /// The change has been applied.
    Done,
    /// The node is unchanged, except that the change may have added its learner.
    Pending,
    /// The node has changed in another way, or that cannot be ruled out.
    Superseded,
}

/// Compares the membership that the user has `seen` with the `current` one. `outcome_unknown` says whether an earlier
/// attempt may have been applied.
fn progress(
    change: &MembershipChangeRequest,
    seen: &MemberList,
    current: &MemberList,
    outcome_unknown: bool,
) -> ChangeProgress {
    // Ask `is_applied_in` only if the node has changed. For a replacement, it looks for any voter at the new address,
    // so it would mistake the old node for the new one if both have the same address.
    let has_node_changed = affected_members(change, seen) != affected_members(change, current);
    if has_node_changed {
        return if change.is_applied_in(current) { ChangeProgress::Done } else { ChangeProgress::Superseded };
    }
    let is_listed = current.members.iter().any(|member| member.node == change.node);
    if outcome_unknown && !is_listed {
        // An earlier attempt may have added the node, and another command may have removed it since. A retry would
        // undo that removal.
        return ChangeProgress::Superseded;
    }
    ChangeProgress::Pending
}

/// Returns the incarnations and addresses of the change's node, without the learner that the change itself adds.
fn affected_members<'a>(change: &MembershipChangeRequest, list: &'a MemberList) -> Vec<(Incarnation, &'a str)> {
    let new_address = change.address.as_ref().map(HostAndPort::to_string);
    let is_own_learner =
        |member: &MemberStatus| member.role == MemberRole::Learner && Some(&member.address) == new_address.as_ref();
    let affected = list.members.iter().filter(|member| member.node == change.node && !is_own_learner(member));
    affected.map(|member| (member.incarnation, member.address.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;
    use image_cloud_protocol::membership::MemberRole::{Learner, Voter};
    use image_cloud_protocol::membership::MembershipChangeKind::{Add, Remove, Replace};

    use super::ChangeProgress::{Done, Pending, Superseded};
    use super::*;
    use crate::test_fixtures::{connect, json_response, start_node, status};

    fn list(members: &[(u16, u64, MemberRole, &str)]) -> MemberList {
        let members = members.iter().map(|&(node, incarnation, role, address)| MemberStatus {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            role,
            address: address.to_owned(),
            peer_address: String::new(),
            since_unix_ms: None,
            last_seen_ms: None,
            entries: None,
        });
        let members = members.collect();
        MemberList {
            node: NodeId(1),
            leads: true,
            commit: 1,
            entries: 1,
            is_changing: false,
            members,
            warnings: vec![],
        }
    }

    #[test]
    fn change_continues_only_while_its_node_is_as_the_user_saw_it() {
        let old = (2, 1, Voter, "a:1");
        let learner = (2, 2, Learner, "a:1");
        let new = (2, 2, Voter, "a:1");
        let moved = (2, 1, Voter, "b:1");
        let other_node = (3, 1, Voter, "c:1");
        for (change, seen, current, expected) in [
            (Remove, vec![old], vec![], Done),
            (Remove, vec![old], vec![old, other_node], Pending),
            (Remove, vec![old], vec![new], Superseded),
            (Remove, vec![old], vec![old, learner], Superseded),
            (Remove, vec![], vec![], Pending),
            (Add, vec![], vec![learner], Pending),
            (Add, vec![], vec![new], Done),
            (Add, vec![new], vec![new], Pending),
            (Replace, vec![old], vec![old, learner], Pending),
            (Replace, vec![old, learner], vec![old], Pending),
            (Replace, vec![old], vec![new], Done),
            (Replace, vec![old], vec![moved], Superseded),
        ] {
            let address = (change != Remove).then(|| "a:1".parse().unwrap());
            let request =
                MembershipChangeRequest { change, node: NodeId(2), address, peer_address: None, wait_ms: None };
            for is_changing in [false, true] {
                let seen = MemberList { is_changing, ..list(&seen) };
                let progress = progress(&request, &seen, &list(&current), false);
                assert_eq!(progress, expected, "{change}: {seen:?}, {current:?}");
            }
        }
    }

    #[test]
    fn node_is_not_added_again_after_a_lost_response() {
        let address = Some("a:1".parse().unwrap());
        let add = MembershipChangeRequest { change: Add, node: NodeId(2), address, peer_address: None, wait_ms: None };
        assert_eq!(progress(&add, &list(&[]), &list(&[]), false), Pending);
        assert_eq!(progress(&add, &list(&[]), &list(&[]), true), Superseded);
        assert_eq!(progress(&add, &list(&[]), &list(&[(2, 2, Learner, "a:1")]), true), Pending);
    }

    #[tokio::test]
    async fn membership_comes_from_the_leader_or_else_the_highest_commit() {
        let mut nodes = Vec::new();
        for (node, leads, commit) in [(1, true, 5), (2, false, 6), (3, false, 8), (4, false, 7)] {
            let respond = move |path: &str| match path {
                route::MEMBERS => json_response(&MemberList { leads, commit, ..list(&[]) }),
                _ => json_response(&status(node)),
            };
            nodes.push(start_node(respond).await);
        }
        assert_eq!(connect(&nodes).members().await.unwrap().commit, 5);
        assert_eq!(connect(&nodes[1..]).members().await.unwrap().commit, 8);
    }
}
