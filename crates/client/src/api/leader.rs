//! Sends requests to the leader. Finds the leader, follows when another node takes over, and repeats a request with the same id until the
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

/// How long one attempt may take. A leader answers within a second, or says that it cannot.
pub(super) const ATTEMPT: Duration = Duration::from_secs(2);

/// The time limits of most requests. A node that is silent for half a second usually stays silent, and by then there is a new leader.
pub(super) const PATIENCE: Patience = Patience { first: Duration::from_millis(500), later: ATTEMPT };

/// The most that is added at random to a pause, so that clients do not all come back at once.
const JITTER: Duration = Duration::from_millis(20);

/// The shortest and the longest pause if no node has asked for one. Between these limits, the pause is a tenth of the time since the
/// request began. So a client asks often at first, and rarely after a long wait.
const OWN_PAUSE: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(500));

/// The least time that must be left for another attempt after a pause. While there is no leader, a node holds a request for up to 200 ms.
/// If the deadline cut the attempt off, nobody would know whether it was done.
const LEAST_TIME: Duration = Duration::from_millis(250);

/// If a request waits longer than this, the caller is told why.
const REPORT_AFTER: Duration = Duration::from_millis(500);

impl Cluster {
    /// Sends a request to the leader, or to any node while the leader is unknown: that node forwards the request. A node that reports no
    /// quorum may be cut off from the majority, so the other nodes are asked before that is believed.
    pub(super) async fn at_leader<T>(
        &self,
        build: impl Fn(&str) -> RequestBuilder,
        read: impl AsyncFn(Response) -> Result<T, AttemptError>,
    ) -> Result<T, ClientError> {
        self.at_leader_within(PATIENCE, build, read).await.map_err(|unanswered| unanswered.error)
    }

    /// Like [`at_leader`](Self::at_leader), with other time limits for the attempts.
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
                // Remember only a leader that the settings name. Another address may be unreachable from here.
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
                // A final refusal is an answer. It does not mean that the leader has changed.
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
                // A node that has not noticed the loss of its leader still redirects to it. So only the first redirect is followed without
                // a pause.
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

    /// The URL at which the last call was answered, or that of the leader.
    pub(crate) fn leader_hint(&self) -> Option<String> {
        self.shared.leader.lock().clone()
    }

    fn set_leader_hint(&self, leader: Option<String>) {
        *self.shared.leader.lock() = leader;
    }

    /// Forgets this leader, but not one that another request has found meanwhile.
    fn forget_leader(&self, address: &str) {
        let mut leader = self.shared.leader.lock();
        leader.take_if(|known| known == address);
    }
}

/// A request without a result.
pub(super) struct Unanswered {
    pub error: ClientError,
    /// Whether an attempt may have been carried out all the same.
    pub left_open: bool,
}

impl Unanswered {
    /// The error of a request with writes. `same` names the ids with which it can be repeated.
    pub fn of_writes(self, same: &str) -> ClientError {
        if self.left_open { self.error.after_an_open_attempt(same) } else { self.error }
    }
}

/// What to do after a failed exchange.
enum Step {
    /// Another node leads, at this address.
    Follow(String),
    /// This node cannot answer; another one may.
    Elsewhere,
    /// No node can answer now. Try again after a pause, whose length the node may have named.
    Wait(Option<Duration>),
    /// The request itself is refused.
    Stop,
}

impl Step {
    fn after(error: &AttemptError, address: &str) -> Step {
        let AttemptError::Refused(problem) = error else {
            return if error.is_worth_a_retry() { Step::Elsewhere } else { Step::Stop };
        };
        match (problem.code, &problem.leader) {
            (ProblemCode::NotLeader, Some(leader)) if leader != address => Step::Follow(leader.clone()),
            // If the node names a pause, the cluster has not begun yet. Otherwise another node may reach a majority.
            (ProblemCode::NoQuorum, _) if error.retry_after().is_none() => Step::Elsewhere,
            // A node that stands by does not know the leader.
            (ProblemCode::NotActive, _) => Step::Elsewhere,
            (code, _) if code.is_worth_a_retry() => Step::Wait(error.retry_after()),
            _ => Step::Stop,
        }
    }
}

/// `http` or `https`.
fn scheme(address: &str) -> &str {
    address.split_once("://").map_or("", |(scheme, _)| scheme)
}
