//! Routes requests to the leader: discovers it, follows leader changes, and retries with the same request ID until the
//! deadline.

use std::time::Duration;

use image_cloud_base::protocol::job::route as job_route;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::now;
use reqwest::{RequestBuilder, Response};
use tokio::time::timeout;

use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;
use super::leader_search::{AttemptTimeouts, LeaderSearch, LeaderSearchFailure};

/// Timeout for one attempt. A leader returns a result or an error within a second.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeouts for most requests. A node that is unresponsive for half a second usually stays that way, and by then a new
/// leader has been elected.
pub(super) const DEFAULT_TIMEOUTS: AttemptTimeouts =
    AttemptTimeouts { initial: Duration::from_millis(500), extended: ATTEMPT_TIMEOUT };

/// Maximum random jitter added to a backoff, so that clients do not retry in lockstep.
const MAX_JITTER: Duration = Duration::from_millis(20);

/// Minimum and maximum backoff when the node does not specify a delay. Within these bounds, the backoff is a tenth of
/// the time elapsed since the request started.
const BACKOFF_BOUNDS: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(500));

/// Minimum time that must remain after a backoff to make another attempt. A node without a leader holds a request for
/// up to 200 ms, and an attempt cut short by the deadline would have an unknown outcome.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(250);

/// How long a request waits before the reason is reported to the caller.
const WAIT_REPORT_DELAY: Duration = Duration::from_millis(500);

impl Cluster {
    /// Sends a request to the leader or, if the leader is unknown, to any node, which forwards it. A node that reports
    /// no quorum may be in a minority partition, so the other nodes are tried before that error is returned.
    pub(super) async fn call_leader<T>(
        &self,
        build: impl Fn(&str) -> RequestBuilder,
        read: impl AsyncFn(Response) -> Result<T, NodeRequestError>,
    ) -> Result<T, ClientError> {
        self.call_leader_with_timeouts(DEFAULT_TIMEOUTS, build, read).await.map_err(|failure| failure.error)
    }

    /// Like [`call_leader`](Self::call_leader), with custom per-attempt timeouts.
    pub(super) async fn call_leader_with_timeouts<T>(
        &self,
        timeouts: AttemptTimeouts,
        build: impl Fn(&str) -> RequestBuilder,
        read: impl AsyncFn(Response) -> Result<T, NodeRequestError>,
    ) -> Result<T, RetriesExhausted> {
        let shared = &self.shared;
        let index_of = |url: &str| shared.nodes.iter().position(|node| node.url == url);
        let start = now();
        let mut search = LeaderSearch::new(shared.nodes.len(), timeouts);
        let (mut redirects, mut outcome_unknown) = (0, false);
        loop {
            let address = self.leader_hint().unwrap_or_else(|| shared.nodes[search.next_node()].url.clone());
            let attempt_timeout =
                search.attempt_timeout().min(shared.settings.request_deadline.saturating_sub(now().since(start)));
            let attempt = async {
                let response = http::send(build(&address)).await?;
                let leader = response.headers().get(job_route::LEADER).and_then(|leader| leader.to_str().ok());
                // Cache only a configured address, because others may be unreachable from this client.
                let leader_url = leader.filter(|leader| index_of(leader).is_some()).unwrap_or(&address).to_owned();
                Ok((leader_url, read(response).await?))
            };
            let mut error = match timeout(attempt_timeout, attempt)
                .await
                .unwrap_or(Err(NodeRequestError::Timeout(attempt_timeout)))
            {
                Ok((leader_url, value)) => {
                    self.set_leader_hint(Some(leader_url));
                    return Ok(value);
                }
                Err(error) => error,
            };
            verbose!("{address}: {error}");
            outcome_unknown |= error.is_outcome_unknown();
            let mut action = LeaderRetryAction::for_error(&error, &address);
            if let LeaderRetryAction::Redirect(leader) = &action
                && scheme(leader) != scheme(&address)
            {
                // Requests carry credentials, so a node must not be able to redirect the client from TLS to plain HTTP.
                let message =
                    format!("not following the redirect to {leader}, which does not use {}", scheme(&address));
                (action, error) = (LeaderRetryAction::Fail, NodeRequestError::BadAnswer(message));
            }
            if let LeaderRetryAction::Redirect(leader) = &action
                && let Some(rejection) = index_of(leader).and_then(|index| search.on_redirect(index))
            {
                (action, error) = (LeaderRetryAction::TryNextNode, rejection);
            }
            match (&action, &error) {
                (LeaderRetryAction::Redirect(leader), _) => self.set_leader_hint(Some(leader.clone())),
                // A non-retryable error does not indicate a leader change.
                (LeaderRetryAction::Fail, NodeRequestError::Refused(_)) => {}
                _ => self.clear_leader_hint(&address),
            }
            if let Some(index) = index_of(&address) {
                search.record_result(index, matches!(action, LeaderRetryAction::TryNextNode).then(|| error.clone()));
            }
            let give_up = |address: &str, source| {
                let error = ClientError::Exchange { address: address.to_owned(), source };
                RetriesExhausted { error, outcome_unknown }
            };
            if matches!(action, LeaderRetryAction::Fail) {
                return Err(give_up(&address, error));
            }
            match search.check_exhausted() {
                Some(LeaderSearchFailure::Rejected(index, source)) => {
                    return Err(give_up(&shared.nodes[index].url, source));
                }
                Some(LeaderSearchFailure::NoResponse) => {
                    return Err(RetriesExhausted { error: self.unreachable_error(Some(&error)), outcome_unknown });
                }
                None => {}
            }
            let elapsed = now().since(start);
            let backoff = (elapsed / 10).clamp(BACKOFF_BOUNDS.0, BACKOFF_BOUNDS.1);
            let (delay, min_attempt_time) = match action {
                LeaderRetryAction::Backoff(retry_after) => {
                    (retry_after.unwrap_or(backoff) + MAX_JITTER.mul_f64(shared.random()), MIN_ATTEMPT_TIME)
                }
                // A node that has not detected its leader's failure keeps redirecting to it, so only the first redirect
                // is followed without backoff.
                LeaderRetryAction::Redirect(_) => {
                    redirects += 1;
                    (if redirects == 1 { Duration::ZERO } else { backoff }, Duration::ZERO)
                }
                LeaderRetryAction::TryNextNode | LeaderRetryAction::Fail => (Duration::ZERO, Duration::ZERO),
            };
            if elapsed + delay + min_attempt_time >= shared.settings.request_deadline {
                return Err(give_up(&address, error));
            }
            if matches!(action, LeaderRetryAction::Backoff(_)) && elapsed + delay >= WAIT_REPORT_DELAY {
                shared.report_wait_once(&error);
            }
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
        }
    }

    /// Returns the URL of the last known leader, or of the node that served the last call.
    pub(crate) fn leader_hint(&self) -> Option<String> {
        self.shared.leader_url.lock().clone()
    }

    fn set_leader_hint(&self, leader: Option<String>) {
        *self.shared.leader_url.lock() = leader;
    }

    /// Clears the hint unless another request has already replaced it.
    fn clear_leader_hint(&self, address: &str) {
        let mut leader = self.shared.leader_url.lock();
        leader.take_if(|current| current == address);
    }
}

/// The final error of a request to the leader.
pub(super) struct RetriesExhausted {
    pub error: ClientError,
    /// Whether an attempt may have been applied.
    pub outcome_unknown: bool,
}

impl RetriesExhausted {
    /// Converts to the error for a write. `retry_ids` describes the request IDs to reuse when retrying.
    pub fn into_write_error(self, retry_ids: &str) -> ClientError {
        if self.outcome_unknown { self.error.into_outcome_unknown(retry_ids) } else { self.error }
    }
}

/// The action to take after a failed attempt.
enum LeaderRetryAction {
    /// Follow a redirect to the leader at this address.
    Redirect(String),
    /// This node cannot serve the request, but another one might.
    TryNextNode,
    /// No node can serve the request now. Retry after a delay, which the node may have specified.
    Backoff(Option<Duration>),
    /// The error is not retryable.
    Fail,
}

impl LeaderRetryAction {
    fn for_error(error: &NodeRequestError, address: &str) -> LeaderRetryAction {
        let NodeRequestError::Refused(problem) = error else {
            return if error.is_retryable() { LeaderRetryAction::TryNextNode } else { LeaderRetryAction::Fail };
        };
        match (problem.code, &problem.leader) {
            (ProblemCode::NotLeader, Some(leader)) if leader != address => LeaderRetryAction::Redirect(leader.clone()),
            // A retry delay means that the cluster is still bootstrapping. Without one, another node may have a quorum.
            (ProblemCode::NoQuorum, _) if error.retry_after().is_none() => LeaderRetryAction::TryNextNode,
            // A node in standby does not know the leader.
            (ProblemCode::NotActive, _) => LeaderRetryAction::TryNextNode,
            (code, _) if code.is_retryable() => LeaderRetryAction::Backoff(error.retry_after()),
            _ => LeaderRetryAction::Fail,
        }
    }
}

/// Returns the URL's scheme: `http` or `https`.
fn scheme(address: &str) -> &str {
    address.split_once("://").map_or("", |(scheme, _)| scheme)
}
