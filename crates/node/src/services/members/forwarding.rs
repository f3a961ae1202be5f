//! Carries a membership change, or a member's move, from a follower to the leader, and its outcome back, as JSON.

use std::time::Duration;

use image_cloud_core::pause_detector::MIN_PAUSE;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::{MembershipChangeRequest, MembershipChangeResponse};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use serde::{Deserialize, Serialize};

use super::MembershipService;
use crate::transport::RpcError;

/// Timeout for a forwarded change, in addition to the learner's catch-up time.
pub(super) const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// A change with its precondition, as a follower forwards it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ConditionalChange {
    pub request: MembershipChangeRequest,
    /// The `MemberList::commit` of the only membership that the change applies to.
    pub if_membership: Option<u64>,
}

impl MembershipService {
    pub(super) async fn forward_change(
        &self,
        leader: NodeId,
        change: &ConditionalChange,
    ) -> Result<MembershipChangeResponse, ProblemDetails> {
        let outcome_unknown = |reason: String| outcome_unknown_error(leader, &reason);
        let timeout = change.request.catch_up_timeout() + FORWARD_TIMEOUT;
        let encoded = if change.if_membership.is_none() {
            serde_json::to_vec(&change.request)
        } else {
            serde_json::to_vec(change)
        };
        let request_json = encoded.map_err(|error| outcome_unknown(error.to_string()))?;
        let response_json = self
            .send_to_leader(leader, request_json, timeout)
            .await
            .map_err(|error| outcome_unknown(error.to_string()))?;
        let response: Result<MembershipChangeResponse, MembershipChangeError> =
            serde_json::from_slice(&response_json).map_err(|error| outcome_unknown(error.to_string()))?;
        response.map_err(ProblemDetails::from)
    }

    /// Sends an encoded change or move to the leader, at most once.
    ///
    /// The leader closes a connection that has outlasted a pause, however long ago, when a change arrives on it. An
    /// empty request, which changes nothing, therefore goes first, so that the real one gets a usable connection.
    pub(super) async fn send_to_leader(
        &self,
        leader: NodeId,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RpcError> {
        let probe = self.peers.forward_membership_change(leader, Vec::new(), MIN_PAUSE).await;
        if let Err(error @ RpcError::Timeout(_)) = probe {
            // The leader may be paused, and could not tell that the request has waited here.
            return Err(error);
        }
        self.peers.forward_membership_change(leader, request, timeout).await
    }

    /// Handles a change forwarded by a peer. The request and response are JSON. The request has no type tag, so each
    /// format is tried in turn: a member's move, a plain change, and a change with a precondition.
    pub async fn handle_forwarded_change(self, request: &[u8]) -> Vec<u8> {
        if let Ok(member_move) = serde_json::from_slice(request) {
            let outcome = self.record_move(member_move).await;
            return serde_json::to_vec(&outcome).unwrap_or_default();
        }
        let change = match serde_json::from_slice::<MembershipChangeRequest>(request) {
            Ok(plain_change) => Ok(ConditionalChange { request: plain_change, if_membership: None }),
            Err(_) => serde_json::from_slice::<ConditionalChange>(request),
        };
        let outcome = match change {
            Ok(change) => self.change_as_leader(change).await,
            Err(error) => Err(ProblemDetails::new(ProblemCode::BadRequest, error.to_string())),
        };
        serde_json::to_vec(&outcome.map_err(MembershipChangeError::from)).unwrap_or_default()
    }
}

fn outcome_unknown_error(leader: NodeId, reason: &str) -> ProblemDetails {
    let detail = format!(
        "the outcome of the change on leader node {leader} is unknown ({reason}); hint: check `client members`"
    );
    ProblemDetails::new(ProblemCode::OutcomeUnknown, detail)
}

/// Wire format of the error for a forwarded change.
#[derive(Serialize, Deserialize)]
enum MembershipChangeError {
    /// Another node is the leader, at URL `base`.
    Leader {
        node: NodeId,
        base: String,
    },
    Refused(ProblemDetails),
}

impl From<ProblemDetails> for MembershipChangeError {
    fn from(problem: ProblemDetails) -> Self {
        if let Some(node) = problem.leader_id
            && let Some(url) = &problem.leader
        {
            return MembershipChangeError::Leader { node, base: url.clone() };
        }
        MembershipChangeError::Refused(problem)
    }
}

impl From<MembershipChangeError> for ProblemDetails {
    fn from(error: MembershipChangeError) -> Self {
        match error {
            MembershipChangeError::Leader { node, base: url } => ProblemDetails::not_leader(node, url),
            MembershipChangeError::Refused(problem) => problem,
        }
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_core::membership::MembershipChangeRejectedError;

    use super::*;

    #[test]
    fn redirects_and_rejections_survive_forwarding() {
        let redirect = ProblemDetails::not_leader(NodeId(3), "http://127.0.0.1:8003".to_owned());
        for problem in [redirect, MembershipChangeRejectedError::TooMany.problem()] {
            let json = serde_json::to_string(&MembershipChangeError::from(problem.clone())).unwrap();
            let received: MembershipChangeError = serde_json::from_str(&json).unwrap();
            assert_eq!(ProblemDetails::from(received), problem);
        }
    }

    #[test]
    fn forwarded_change_keeps_the_format_of_cluster_version_13() {
        let released = r#"{"request":{"change":"remove","node":3},"if_membership":7}"#;
        let change: ConditionalChange = serde_json::from_str(released).unwrap();
        assert_eq!(serde_json::to_string(&change).unwrap(), released);
    }

    #[test]
    fn unanswered_change_has_an_unknown_outcome() {
        let problem = outcome_unknown_error(NodeId(3), "timed out");
        assert_eq!(problem.code, ProblemCode::OutcomeUnknown);
        assert!(problem.detail.contains("node 3 is unknown (timed out)"), "{problem:?}");
    }
}
