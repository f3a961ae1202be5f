//! Routes requests to the leader: discovers it, follows leader changes, and retries with the same request ID until the
//! deadline.

use std::time::Duration;

use image_cloud_base::protocol::job::route as job_route;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::time::now;
use reqwest::{RequestBuilder, Response};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::error::{AttemptError, ClientError};
use super::http;
use super::leader_search::{Asking, End, Patience};

/// Timeout for one attempt. A leader returns a result or an error within a second.
pub(super) const ATTEMPT: Duration = Duration::from_secs(2);

/// Timeouts for most requests. A node that is unresponsive for half a second usually stays that way, and by then a new
/// leader has been elected.
pub(super) const PATIENCE: Patience = Patience { first: Duration::from_millis(500), later: ATTEMPT };

/// Maximum random jitter added to a backoff, so that clients do not retry in lockstep.
const JITTER: Duration = Duration::from_millis(20);

/// Minimum and maximum backoff when the node does not specify a delay. Within these bounds, the backoff is a tenth of
/// the time elapsed since the request started.
const OWN_PAUSE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(500));

/// Minimum time that must remain after a backoff to make another attempt. A node without a leader holds a request for
/// up to 200 ms, and an attempt cut short by the deadline would have an unknown outcome.
const LEAST_TIME: Duration = Duration::from_millis(250);

/// How long a request waits before the reason is reported to the caller.
const REPORT_AFTER: Duration = Duration::from_millis(500);

impl Cluster {
    /// Sends a request to the leader or, if the leader is unknown, to any node, which forwards it. A node that reports
    /// no quorum may be in a minority partition, so the other nodes are tried before that error is returned.
    pub(super) async fn at_leader<T>(
        &self,
        build: impl Fn(&str) -> RequestBuilder,
        read: impl AsyncFn(Response) -> Result<T, AttemptError>,
    ) -> Result<T, ClientError> {
        self.at_leader_within(PATIENCE, build, read).await.map_err(|unanswered| unanswered.error)
    }

    /// Like [`at_leader`](Self::at_leader), with custom per-attempt timeouts.
    pub(super) async fn at_leader_within<T>(
        &self,
        patience: Patience,
        build: impl Fn(&str) -> RequestBuilder,
        read: impl AsyncFn(Response) -> Result<T, AttemptError>,
    ) -> Result<T, Unanswered> {
        let shared = &self.shared;
        let index_of = |url: &str| shared.nodes.iter().position(|node| node.url == url);
        let start = now();
        let mut asking = Asking::new(shared.nodes.len(), patience);
        let (mut followed, mut left_open) = (0, false);
        loop {
            let address = self.leader_hint().unwrap_or_else(|| shared.nodes[asking.turn()].url.clone());
            let limit = asking.attempt().min(shared.settings.request_deadline.saturating_sub(now().since(start)));
            let attempt = async {
                let answer = http::send(build(&address)).await?;
                let leader = answer.headers().get(job_route::LEADER).and_then(|leader| leader.to_str().ok());
                // Cache only a configured address, because others may be unreachable from this client.
                let next = leader.filter(|leader| index_of(leader).is_some()).unwrap_or(&address).to_owned();
                Ok((next, read(answer).await?))
            };
            let mut error = match timeout(limit, attempt).await.unwrap_or(Err(AttemptError::Timeout(limit))) {
                Ok((next, answer)) => {
                    self.set_leader_hint(Some(next));
                    return Ok(answer);
                }
                Err(error) => error,
            };
            verbose!("{address}: {error}");
            left_open |= error.leaves_open();
            let mut step = Step::after(&error, &address);
            if let Step::Follow(leader) = &step
                && scheme(leader) != scheme(&address)
            {
                // Requests carry credentials, so a node must not be able to redirect the client from TLS to plain HTTP.
                let why = format!("it sends to {leader}, which is not {}: that is not followed", scheme(&address));
                (step, error) = (Step::Stop, AttemptError::BadAnswer(why));
            }
            if let Step::Follow(leader) = &step
                && let Some(denied) = index_of(leader).and_then(|index| asking.follow(index))
            {
                (step, error) = (Step::Elsewhere, denied);
            }
            match (&step, &error) {
                (Step::Follow(leader), _) => self.set_leader_hint(Some(leader.clone())),
                // A non-retryable error does not indicate a leader change.
                (Step::Stop, AttemptError::Refused(_)) => {}
                _ => self.forget_leader(&address),
            }
            if let Some(index) = index_of(&address) {
                asking.heard(index, matches!(step, Step::Elsewhere).then(|| error.clone()));
            }
            let failed = |address: &str, source| {
                let error = ClientError::Exchange { address: address.to_owned(), source };
                Unanswered { error, left_open }
            };
            if matches!(step, Step::Stop) {
                return Err(failed(&address, error));
            }
            match asking.end() {
                Some(End::Refused(index, source)) => return Err(failed(&shared.nodes[index].url, source)),
                Some(End::Silence) => return Err(Unanswered { error: self.silence(Some(&error)), left_open }),
                None => {}
            }
            let waited = now().since(start);
            let own_pause = (waited / 10).clamp(OWN_PAUSE.0, OWN_PAUSE.1);
            let (wait, least_time) = match step {
                Step::Wait(asked_for) => (asked_for.unwrap_or(own_pause) + JITTER.mul_f64(shared.random()), LEAST_TIME),
                // A node that has not detected its leader's failure keeps redirecting to it, so only the first redirect
                // is followed without backoff.
                Step::Follow(_) => {
                    followed += 1;
                    (if followed == 1 { Duration::ZERO } else { own_pause }, Duration::ZERO)
                }
                Step::Elsewhere | Step::Stop => (Duration::ZERO, Duration::ZERO),
            };
            if waited + wait + least_time >= shared.settings.request_deadline {
                return Err(failed(&address, error));
            }
            if matches!(step, Step::Wait(_)) && waited + wait >= REPORT_AFTER {
                shared.tell_once(&error);
            }
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
        }
    }

    /// Returns the URL of the last known leader, or of the node that served the last call.
    pub(crate) fn leader_hint(&self) -> Option<String> {
        self.shared.leader.lock().clone()
    }

    fn set_leader_hint(&self, leader: Option<String>) {
        *self.shared.leader.lock() = leader;
    }

    /// Clears the hint unless another request has already replaced it.
    fn forget_leader(&self, address: &str) {
        let mut leader = self.shared.leader.lock();
        leader.take_if(|known| known == address);
    }
}

/// The final error of a request to the leader.
pub(super) struct Unanswered {
    pub error: ClientError,
    /// Whether an attempt may have been applied.
    pub left_open: bool,
}

impl Unanswered {
    /// Converts to the error for a write. `retry_ids` describes the request IDs to reuse when retrying.
    pub fn of_writes(self, same: &str) -> ClientError {
        if self.left_open { self.error.after_an_open_attempt(same) } else { self.error }
    }
}

/// The action to take after a failed attempt.
enum Step {
    /// Follow a redirect to the leader at this address.
    Follow(String),
    /// This node cannot serve the request, but another one might.
    Elsewhere,
    /// No node can serve the request now. Retry after a delay, which the node may have specified.
    Wait(Option<Duration>),
    /// The error is not retryable.
    Stop,
}

impl Step {
    fn after(error: &AttemptError, address: &str) -> Step {
        let AttemptError::Refused(problem) = error else {
            return if error.is_worth_a_retry() { Step::Elsewhere } else { Step::Stop };
        };
        match (problem.code, &problem.leader) {
            (ProblemCode::NotLeader, Some(leader)) if leader != address => Step::Follow(leader.clone()),
            // A retry delay means that the cluster is still bootstrapping. Without one, another node may have a quorum.
            (ProblemCode::NoQuorum, _) if error.retry_after().is_none() => Step::Elsewhere,
            // A node in standby does not know the leader.
            (ProblemCode::NotActive, _) => Step::Elsewhere,
            (code, _) if code.is_worth_a_retry() => Step::Wait(error.retry_after()),
            _ => Step::Stop,
        }
    }
}

/// Returns the URL's scheme: `http` or `https`.
fn scheme(address: &str) -> &str {
    address.split_once("://").map_or("", |(scheme, _)| scheme)
}
