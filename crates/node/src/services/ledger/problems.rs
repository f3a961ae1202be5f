//! Turns Raft's errors into API problems, which tell the client whether its request was applied, and when to retry.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_protocol::id::{MemberId, NodeId, RequestId};
use image_cloud_protocol::job::route;
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};

use super::LedgerService;
use crate::raft::ProposeError;
use crate::state::quorum::time_without_quorum;

/// Error detail for writes rejected due to overload.
pub(super) const OVERLOADED_DETAIL: &str = "too many pending writes; the request was not applied";

/// Error detail for requests that a reachable quorum has not confirmed in time.
const STALLED_DETAIL: &str = "earlier writes are still waiting for a quorum; the request was not applied";

/// `Retry-After` value if no leader was found in time, in milliseconds.
const ELECTION_RETRY_AFTER_MS: u64 = 20;

/// `Retry-After` value before the cluster is bootstrapped, in milliseconds.
pub(super) const BOOTSTRAP_RETRY_AFTER_MS: u64 = 200;

/// `Retry-After` value under overload, in milliseconds.
const OVERLOAD_RETRY_AFTER_MS: u64 = 50;

impl LedgerService {
    /// Returns the error that redirects the client to `leader`.
    pub fn redirect_to(&self, leader: MemberId) -> ProblemDetails {
        match self.member_url(leader) {
            Some(url) => ProblemDetails::not_leader(leader.node, url),
            None => {
                let detail = format!("node {} is the leader, but its address is unknown", leader.node);
                ProblemDetails::new(ProblemCode::Internal, detail)
            }
        }
    }

    /// Converts a Raft error to an API problem.
    pub fn problem(&self, error: ProposeError) -> ProblemDetails {
        match error {
            ProposeError::NotLeader { leader } => match self.redirect_target(leader) {
                Some(leader) => self.redirect_to(leader),
                None => self.no_leader_error(),
            },
            // No quorum has responded in time. If a quorum is reachable, the cause is a slow network, disk or CPU,
            // which is reported as overload.
            ProposeError::NoQuorum => {
                let detail = self.slow_network_detail().unwrap_or_else(|| STALLED_DETAIL.to_owned());
                self.no_quorum_or_overloaded(&detail)
            }
            ProposeError::Overloaded => self.no_quorum_or_overloaded(OVERLOADED_DETAIL),
            ProposeError::Full { .. } => ProblemDetails::new(ProblemCode::StorageFull, error.to_string()),
            ProposeError::LeaderLost => self.no_leader_error(),
            ProposeError::Unknown(reason) => ProblemDetails::new(ProblemCode::OutcomeUnknown, reason),
            ProposeError::Stopped(fault) => ProblemDetails::new(ProblemCode::Internal, fault.to_string()),
        }
    }

    fn no_leader_error(&self) -> ProblemDetails {
        if let Some(problem) = self.error_if_no_quorum() {
            return problem;
        }
        let known_cause = self.bootstrap_wait_reason().or_else(|| self.slow_network_detail());
        let detail = known_cause
            .unwrap_or_else(|| "there is currently no confirmed leader; the request was not applied".to_owned());
        ProblemDetails::new(ProblemCode::NoLeader, detail).retry_after(ELECTION_RETRY_AFTER_MS)
    }

    /// Returns the cause and the remedy, if round trips are long enough to make requests or elections fail.
    fn diagnose_slow_network(&self) -> Option<(String, String)> {
        let measurement = self.shared.quorum_round_trip.lock();
        let round_trip = measurement.as_ref()?;
        explain_round_trip(*round_trip, self.raft.group().lease())
    }

    fn slow_network_detail(&self) -> Option<String> {
        self.diagnose_slow_network()
            .map(|(cause, remedy)| format!("{cause}; the request was not applied; hint: {remedy}"))
    }

    pub(super) fn outcome_unknown(&self, request_id: RequestId, reason: &str) -> ProblemDetails {
        let retry = format!(
            "retry it with {} {request_id} if you first sent it under 30 s ago, or else check whether it was applied",
            route::REQUEST_ID
        );
        let detail = match self.diagnose_slow_network() {
            Some((cause, remedy)) => {
                format!("the write may or may not be applied ({reason}; {cause}); hint: {remedy}; then {retry}")
            }
            None => format!("the write may or may not be applied ({reason}); hint: {retry}"),
        };
        ProblemDetails::new(ProblemCode::OutcomeUnknown, detail)
    }

    /// Returns the error for requests that pile up: `NoQuorum` if no quorum is reachable, and otherwise `Overloaded`.
    pub(super) fn no_quorum_or_overloaded(&self, detail: &str) -> ProblemDetails {
        if let Some(problem) = self.error_if_no_quorum() {
            return problem;
        }
        ProblemDetails::new(ProblemCode::Overloaded, detail).retry_after(OVERLOAD_RETRY_AFTER_MS)
    }

    /// Returns an error if no quorum is reachable, so that no leader can be elected. While a quorum is reachable,
    /// retrying eventually succeeds, however long the election takes.
    fn error_if_no_quorum(&self) -> Option<ProblemDetails> {
        let leaderless = time_without_quorum(&self.shared)?;
        if let Some(reason) = self.bootstrap_wait_reason() {
            let problem = ProblemDetails::new(ProblemCode::NoQuorum, format!("no quorum: {reason}"));
            return Some(problem.retry_after(BOOTSTRAP_RETRY_AFTER_MS));
        }
        let reachable = self.shared.reachable_members(self.settings.lost_after);
        let has_quorum = {
            let memberships = self.raft.memberships();
            let voters = &memberships.borrow().voters;
            voters.intersection(&reachable).count() >= majority(voters.len())
        };
        if has_quorum {
            return None;
        }
        let leaderless_secs = leaderless.as_secs_f64();
        let detail = format!("no quorum: no leader has been confirmed by a majority for {leaderless_secs:.1} s");
        Some(ProblemDetails::new(ProblemCode::NoQuorum, detail))
    }

    /// Describes what this node is waiting for, if it has not joined a cluster yet.
    fn bootstrap_wait_reason(&self) -> Option<String> {
        if !self.raft.memberships().borrow().is_empty() {
            return None;
        }
        let reachable: BTreeSet<NodeId> =
            self.shared.reachable_members(self.settings.lost_after).iter().map(|member| member.node).collect();
        let unreachable = self.settings.first_nodes.iter().filter(|node| !reachable.contains(node));
        let unreachable: Vec<String> = unreachable.map(|node| format!("node {node}")).collect();
        if unreachable.is_empty() {
            let reason = "this node has not joined a cluster yet; the cluster starts once all configured nodes can \
                 reach each other";
            return Some(reason.to_owned());
        }
        Some(format!("this node has not joined a cluster yet and is waiting for {}", unreachable.join(", ")))
    }

    /// Returns the error for a request that needs the cluster ID before this node has learned it.
    pub fn no_cluster_id(&self) -> ProblemDetails {
        let detail = self.bootstrap_wait_reason().unwrap_or_else(|| {
            "this node has no cluster ID yet; it can verify signatures and encrypt images only after the first \
             election"
                .to_owned()
        });
        ProblemDetails::new(ProblemCode::NoClusterId, detail).retry_after(BOOTSTRAP_RETRY_AFTER_MS)
    }
}

/// Changes `Overloaded` to `NoQuorum` for a read that a quorum has not confirmed in time. Reads do not queue, so less
/// load would not help.
pub(super) fn explain_stalled_read(problem: ProblemDetails) -> ProblemDetails {
    // A stall and a full write queue have the same code, and differ only in their detail.
    let is_stalled = problem.code == ProblemCode::Overloaded && problem.detail != OVERLOADED_DETAIL;
    if !is_stalled {
        return problem;
    }
    let detail = match problem.detail.as_str() {
        STALLED_DETAIL => {
            "no quorum has confirmed the read in time, because replication is stalled; hint: run `client status` to \
             look for a slow disk, a slow link or a hung node"
        }
        // The only other detail is that of `slow_network_detail`, which also fits a read.
        slow_network => slow_network,
    };
    ProblemDetails::new(ProblemCode::NoQuorum, detail).retry_after(OVERLOAD_RETRY_AFTER_MS)
}

/// Returns the cause and the remedy if a round trip takes over half the leader's lease. With the default settings, such
/// a round trip also exceeds the timeout of an election round.
fn explain_round_trip(round_trip: Duration, lease: Duration) -> Option<(String, String)> {
    if round_trip <= lease / 2 {
        return None;
    }
    let millis = round_trip.as_millis().next_multiple_of(100);
    let cause = format!("round trips between the nodes take about {millis} ms, too long for their timeouts");

    // docs/configuration.md recommends these multiples of the round-trip time.
    let election_min = 8 * millis;
    let election_max = 12 * millis;
    let round_timeout = 3 * millis;
    let nominee_timeout = 5 * millis;
    let remedy = format!(
        "reduce the traffic on the network, or set raft_election_min_ms = {election_min}, raft_election_max_ms = \
         {election_max}, round_timeout_ms = {round_timeout} and nominee_timeout_ms = {nominee_timeout} under \
         [election] on every node"
    );
    Some((cause, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_round_trip_is_explained_with_the_settings_to_raise() {
        let explain = |millis| explain_round_trip(Duration::from_millis(millis), Duration::from_millis(1_200));
        assert_eq!(explain(500), None);
        assert!(explain(601).is_some());
        let (cause, remedy) = explain(1_450).unwrap();
        assert!(cause.contains("about 1500 ms"), "{cause}");
        assert!(remedy.contains("raft_election_min_ms = 12000, raft_election_max_ms = 18000"), "{remedy}");
        assert!(remedy.contains("round_timeout_ms = 4500 and nominee_timeout_ms = 7500"), "{remedy}");
    }

    #[test]
    fn stalled_read_is_reported_as_no_quorum() {
        let problem = explain_stalled_read(ProblemDetails::new(ProblemCode::Overloaded, STALLED_DETAIL));
        // Without a retry delay, clients would give up instead of waiting for replication to resume.
        assert_eq!((problem.code, problem.retry_after_ms), (ProblemCode::NoQuorum, Some(OVERLOAD_RETRY_AFTER_MS)));
        assert!(problem.detail.contains("replication is stalled; hint: "), "{}", problem.detail);

        let overloaded = ProblemDetails::new(ProblemCode::Overloaded, OVERLOADED_DETAIL);
        assert_eq!(explain_stalled_read(overloaded.clone()), overloaded);
    }
}
