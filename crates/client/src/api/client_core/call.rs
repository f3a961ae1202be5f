//! The state of one call, and how it continues after an error.
//! A *call* is one logical request, such as an image *job*. A job is *announced* (described to all nodes), so that the
//! coordinator can *place* it on a node. A *trial* is a copy of a job that only measures one node.
//!
//! A node that cannot serve the call is *excluded*, and the next one is tried immediately. Other transient errors are
//! retried with exponential backoff and full jitter (M. Brooker, "Exponential Backoff and Jitter", 2015).

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_load::completion_time::JobSize;
use image_cloud_protocol::job::EncryptionResponse;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::time::MonotonicTime;
use rand::RngExt;

use super::ClientCore;
use super::attempt::OpenAttempt;
use super::messages::{CallId, CallKind, CallSpec, ClientEffect, ExchangeId, JobPlacementSource};
use super::nodes::{NodeIndex, NodeTable};
use super::rules::{Hedging, Recovery, RetryRules};
use crate::api::error::NodeRequestError;

/// A wait that is longer than an election, and is therefore reported to the user.
const LONG_WAIT: Duration = Duration::from_millis(500);

/// Limits the delay before a retry if the node requests none.
const MAX_DEFAULT_DELAY: Duration = LONG_WAIT;

/// Minimum time that must remain after a backoff to make another attempt. A node without a leader holds a request for
/// up to 200 ms, and an attempt cut short by the deadline would have an unknown outcome.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(250);

/// A call gives up after this many [`Call::interruptions`], which is one per node of a usual cluster.
const MAX_INTERRUPTIONS: u32 = 3;

/// While a call waits at another node, it retries an excluded one after this time, in which a node can restart.
const EXCLUSION_TTL: Duration = Duration::from_secs(1);

/// If a call times out within this time after a rejection, it reports the rejection instead of the timeout. The value
/// is how long a node may hold the attempt that followed the rejection.
const REJECTION_TTL: Duration = Duration::from_secs(5);

/// Limits the delay that a node can request, so that a call with the default deadline still gets six attempts.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Limits how often the jitter of the backoff doubles, so that its factor cannot overflow.
const MAX_DOUBLINGS: u32 = 20;

/// An error, and the node that caused it unless it concerns all nodes.
pub(super) type Failure = (Option<NodeIndex>, NodeRequestError);

/// The record of one attempt, open or ended.
#[derive(Debug)]
pub(super) struct AttemptRecord {
    /// `None` if no node could be chosen.
    pub node: Option<NodeIndex>,
    pub placed_by: JobPlacementSource,
    pub started_at: MonotonicTime,
    pub sent_at: MonotonicTime,
    pub failure: Option<(MonotonicTime, NodeRequestError)>,
}

/// An attempt whose node is chosen.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placed {
    pub node: NodeIndex,
    pub by: JobPlacementSource,
    pub at: MonotonicTime,
    /// How long choosing the node took.
    pub took: Duration,
    /// When its turn on the uplink starts (`pacing.rs`).
    pub turn_at: MonotonicTime,
}

/// A job's wait for the responses to its announcement.
#[derive(Debug)]
pub(super) struct AnnouncementRound {
    pub started_at: MonotonicTime,
    /// Set if the client could choose a node by itself. It then waits only for the coordinator, not for all nodes.
    pub awaited_coordinator: Option<AwaitedCoordinator>,
    /// The nodes that have not responded yet.
    pub pending: Vec<NodeIndex>,
    pub responses: Vec<EncryptionResponse>,
    /// A final error, e.g. for a missing permission. It applies only if no other node accepts the job.
    pub rejection: Option<NodeRequestError>,
    /// The response of a node of another cluster.
    pub foreign_node_error: Option<NodeRequestError>,
}

/// The coordinator whose placement a job waits for, and the end of that wait.
#[derive(Clone, Copy, Debug)]
pub(super) struct AwaitedCoordinator {
    pub node: NodeIndex,
    pub until: MonotonicTime,
}

/// A hedge, and the node of an overdue attempt that it competes with.
#[derive(Clone, Copy, Debug)]
pub(super) struct HedgeRace {
    pub hedge: ExchangeId,
    pub overdue_node: NodeIndex,
}

/// Since when a node is excluded from a call, and why.
#[derive(Clone, Debug)]
struct Exclusion {
    since: MonotonicTime,
    error: NodeRequestError,
}

#[derive(Debug)]
struct LastFailure {
    at: MonotonicTime,
    node: Option<NodeIndex>,
    error: NodeRequestError,
}

/// One logical request. Each of its *attempts* goes to one node. A *hedge* is an attempt beside an open one.
#[derive(Debug)]
pub(super) struct Call {
    pub id: CallId,
    pub kind: CallKind,
    pub rules: RetryRules,
    pub started_at: MonotonicTime,
    pub wake_at: MonotonicTime,
    pub open: Vec<OpenAttempt>,
    pub log: Vec<AttemptRecord>,
    /// The next attempt, while it waits for the link or for its placement.
    pub unsent_attempt: Option<ExchangeId>,
    pub round: Option<AnnouncementRound>,
    /// The total time that the call's attempts have waited for room on the client's network link.
    pub link_wait: Duration,
    /// The node of the unsent attempt, while that waits for its turn on the uplink.
    pub placed: Option<Placed>,
    /// When the call last made progress. A stall timeout counts from this time.
    pub active_at: MonotonicTime,
    pub backoff_until: MonotonicTime,
    /// The number of concurrent hedges that the retry budget has paid for. Replacing a rejected hedge is free.
    pub paid_hedges: usize,
    pub hedge_races: Vec<HedgeRace>,
    /// The node to try next, which the caller or a redirect has named.
    pub preferred: Option<NodeIndex>,
    /// Where the rotation through the listed nodes continues.
    pub cursor: NodeIndex,
    /// The number of attempts that made progress, but failed after the call's original deadline. Progress postpones a
    /// stall timeout, so without a limit on such attempts a call could restart its upload forever.
    pub interruptions: u32,
    /// Whether a failed attempt may have been applied.
    pub outcome_unknown: bool,
    exclusions: BTreeMap<NodeIndex, Exclusion>,
    backoffs: u32,
    has_redirected: bool,
    has_reconnected: bool,
    last_failure: Option<LastFailure>,
    /// The first error from a node that will never serve the call ([`Recovery::OtherNodesOnly`]).
    permanent_rejection: Option<Failure>,
}

impl Call {
    pub fn new(id: CallId, spec: CallSpec, preferred: Option<NodeIndex>) -> Call {
        let CallSpec { kind, rules, started_at, .. } = spec;
        Call {
            id,
            kind,
            rules,
            started_at,
            wake_at: started_at,
            open: Vec::new(),
            log: Vec::new(),
            unsent_attempt: None,
            round: None,
            link_wait: Duration::ZERO,
            placed: None,
            active_at: started_at,
            backoff_until: started_at,
            paid_hedges: 0,
            hedge_races: Vec::new(),
            preferred,
            cursor: 0,
            interruptions: 0,
            outcome_unknown: false,
            exclusions: BTreeMap::new(),
            backoffs: 0,
            has_redirected: false,
            has_reconnected: false,
            last_failure: None,
            permanent_rejection: None,
        }
    }

    pub fn deadline(&self) -> MonotonicTime {
        let counts_from = if self.rules.has_stall_timeout { self.active_at } else { self.started_at };
        counts_from + self.rules.deadline
    }

    /// Returns the deadline, or `None` if progress can postpone it.
    pub fn fixed_deadline(&self) -> Option<MonotonicTime> {
        if self.rules.has_stall_timeout { None } else { Some(self.deadline()) }
    }

    /// Schedules the call to be advanced again no later than `time`.
    pub fn wake_by(&mut self, time: MonotonicTime) {
        self.wake_at = self.wake_at.min(time);
    }

    /// Whether the call is an image job, or a trial of one.
    pub fn is_job(&self) -> bool {
        self.job_size().is_some()
    }

    pub fn is_trial(&self) -> bool {
        matches!(self.kind, CallKind::Trial(_))
    }

    /// Whether the call has an open attempt, and its rules allow another one now.
    pub fn may_hedge(&self, now: MonotonicTime) -> bool {
        let allows_hedges = !self.is_trial() && self.rules.hedging != Hedging::Never;
        allows_hedges && !self.open.is_empty() && now >= self.backoff_until
    }

    /// Whether every open attempt is taking longer than expected. See `attempt.rs`.
    pub fn is_overdue(&self) -> bool {
        self.open.iter().all(|attempt| attempt.status().is_overdue())
    }

    pub fn attempt_at(&self, node: NodeIndex) -> Option<OpenAttempt> {
        self.open.iter().copied().find(|attempt| attempt.node == node)
    }

    pub fn job_size(&self) -> Option<JobSize> {
        let (CallKind::Job(job, _) | CallKind::Trial(job)) = &self.kind else { return None };
        Some(JobSize::new(job.request.operation, job.request.size_bytes))
    }

    /// Whether the call is a job whose latest failure was at a node where it had already failed before.
    pub fn has_failed_twice_at_one_node(&self) -> bool {
        if !self.is_job() {
            return false;
        }
        let mut failed_nodes = self.log.iter().filter(|entry| entry.failure.is_some()).filter_map(|entry| entry.node);
        let Some(latest) = failed_nodes.next_back() else { return false };
        failed_nodes.any(|earlier| earlier == latest)
    }

    /// Whether the only node left has just dropped a new connection. It may well be running, because a node closes its
    /// queued connections after a pause. With TLS, that fails the handshake.
    fn should_reconnect(&self, now: MonotonicTime, error: &NodeRequestError, nodes: &NodeTable) -> bool {
        let has_lost_connection = matches!(error, NodeRequestError::Broken(_) | NodeRequestError::Connection(_));
        let is_recent = self.log.last().is_some_and(|attempt| now.since(attempt.sent_at) < LONG_WAIT);
        let is_last_node = self.open.is_empty() && self.eligible(nodes).count() == 1;
        has_lost_connection && !error.is_connection_refused() && is_recent && is_last_node && !self.has_reconnected
    }

    /// Returns the nodes that could take an attempt, in order of preference.
    pub fn eligible(&self, nodes: &NodeTable) -> impl Iterator<Item = NodeIndex> {
        let rotation =
            nodes.listed_from(self.cursor).map(|(index, _)| index).filter(|index| Some(*index) != self.preferred);
        let has_no_open_attempt = |index: &NodeIndex| self.open.iter().all(|attempt| attempt.node != *index);
        self.preferred
            .into_iter()
            .chain(rotation)
            .filter(has_no_open_attempt)
            .filter(|index| !self.exclusions.contains_key(index))
    }

    pub fn excluded(&self) -> impl Iterator<Item = NodeIndex> {
        self.exclusions.keys().copied()
    }

    /// Makes excluded nodes eligible again after a while, because they may have recovered while the open attempt hangs.
    /// This applies only to a call that keeps retrying through outages, and has not used up its interruptions.
    pub fn expire_exclusions(&mut self, now: MonotonicTime) {
        if self.rules.outlasts_outages && self.interruptions < MAX_INTERRUPTIONS {
            self.exclusions.retain(|_, exclusion| now.since(exclusion.since) < EXCLUSION_TTL);
        }
    }

    /// Returns the eligible nodes that are not silent.
    pub fn candidates(&self, nodes: &NodeTable) -> Vec<NodeIndex> {
        let mut candidates: Vec<_> = self.eligible(nodes).filter(|index| !nodes[*index].contact.is_silent()).collect();
        // Skip a node that has just responded with `Busy`. If it is out of memory, its load can still look idle.
        if let Some(busy) = self.node_that_was_just_busy()
            && self.balanced_job().is_some()
            && candidates.len() > 1
        {
            candidates.retain(|index| *index != busy);
        }
        candidates
    }

    fn node_that_was_just_busy(&self) -> Option<NodeIndex> {
        let latest = self.log.last()?;
        let (_, error) = latest.failure.as_ref()?;
        if error.problem_code() == Some(ProblemCode::Busy) { latest.node } else { None }
    }

    /// Returns the error for a call that has reached its deadline. A recent rejection says more than a timeout.
    pub fn timeout_failure(&self, now: MonotonicTime) -> Failure {
        if let Some(last) = &self.last_failure
            && self.explains_timeout(&last.error, now.since(last.at))
        {
            return (last.node, last.error.clone());
        }
        let awaited_node = self.open.first().map(|attempt| attempt.node);
        (awaited_node, NodeRequestError::Timeout(self.rules.deadline))
    }

    /// Whether the call's last error, which occurred `age` ago, is the likely reason for its timeout.
    fn explains_timeout(&self, error: &NodeRequestError, age: Duration) -> bool {
        if self.open.is_empty() {
            // Nothing has been sent since the error, so the error is the reason, unless a full link held up the retry.
            let waits_for_link = self.unsent_attempt.is_some() && self.round.is_none();
            return !waits_for_link;
        }
        // `NotFound` from another node explains nothing, because the open attempt's node may have the resource.
        if is_not_found(error) {
            return false;
        }
        // A diagnostic error names a cause, instead of only showing a lack of response.
        age <= REJECTION_TTL && error.is_diagnostic()
    }

    /// Returns the error for a call that has no node left to try, or `None` if the call should keep waiting.
    /// `are_attempts_lost` is true if no attempt is open, or if all open ones are at nodes that have long been silent.
    pub fn final_failure(&self, are_attempts_lost: bool) -> Option<Failure> {
        if self.permanent_rejection.is_some() {
            return if are_attempts_lost { self.permanent_rejection.clone() } else { None };
        }
        if self.rules.outlasts_outages {
            return None;
        }

        // After `NotFound` from one node, keep waiting, because an open attempt's node may have the resource.
        let is_missing_elsewhere = self.find_exclusion(is_not_found).is_some();
        if is_missing_elsewhere && !self.open.is_empty() {
            return None;
        }

        // Prefer an error that names a cause to one that only shows a lack of response.
        if let Some(failure) = self.find_exclusion(NodeRequestError::is_rejection_by_member) {
            return Some(failure);
        }
        // An untrusted or foreign node says nothing about the attempts that are still open.
        if let Some(failure) = self.find_exclusion(|error| error.is_diagnostic() || error.is_foreign_node()) {
            return are_attempts_lost.then_some(failure);
        }
        // No node has named a cause, so the error is attributed to no single node.
        let no_node = None;
        if let Some(exclusion) = self.exclusions.values().next_back() {
            return if are_attempts_lost { Some((no_node, exclusion.error.clone())) } else { None };
        }
        if self.open.is_empty() { Some((no_node, NodeRequestError::NoNode)) } else { None }
    }

    /// Returns the first excluded node whose error satisfies `predicate`, with that error.
    pub fn find_exclusion(&self, predicate: fn(&NodeRequestError) -> bool) -> Option<Failure> {
        let (node, exclusion) = self.exclusions.iter().find(|(_, exclusion)| predicate(&exclusion.error))?;
        Some((Some(*node), exclusion.error.clone()))
    }

    /// Gives all nodes another chance after none could be chosen, and returns how the call continues. Fails instead if
    /// a node's rejection was permanent, and no open attempt can still succeed.
    fn reset_after_failed_placement(&mut self, error: &NodeRequestError) -> Result<Recovery, Failure> {
        if self.open.is_empty()
            && let Some(rejection) = &self.permanent_rejection
        {
            return Err(rejection.clone());
        }
        self.exclusions.clear();
        Ok(if error.is_retryable() { Recovery::Backoff } else { Recovery::Fail })
    }

    /// Excludes the node that caused an error. An error without a node excludes nothing.
    fn exclude(&mut self, node: Option<NodeIndex>, exclusion: Exclusion) {
        if let Some(node) = node {
            self.exclusions.insert(node, exclusion);
        }
    }

    /// Handles a redirect from the node `source` to the node `target`.
    fn follow_redirect(&mut self, now: MonotonicTime, source: Option<NodeIndex>, target: Option<NodeIndex>) {
        self.preferred = target;
        if let Some(target) = target
            && let Some(exclusion) = self.exclusions.get(&target)
        {
            if exclusion.error.is_rejection_by_member() {
                // The redirect is stale. Exclude its source as well.
                self.exclude(source, exclusion.clone());
                return;
            }
            // The target was only unreachable, and may be back.
            self.exclusions.remove(&target);
        }

        // Only the first redirect is followed immediately, because a node keeps redirecting to a failed leader until it
        // detects the failure.
        if self.has_redirected {
            self.backoff_until = now + self.default_delay(now);
        }
        self.has_redirected = true;
    }

    /// The delay before a retry if the node requests none. It is a tenth of the call's age, so it adds about 10%
    /// latency.
    fn default_delay(&self, now: MonotonicTime) -> Duration {
        (now.since(self.started_at) / 10).clamp(Duration::from_millis(1), MAX_DEFAULT_DELAY)
    }
}

impl ClientCore {
    /// Makes all nodes eligible again, and retries after a backoff.
    pub(super) fn start_over(&mut self, now: MonotonicTime, call: &mut Call) {
        call.exclusions.clear();
        let requested_delay = None;
        self.back_off(now, call, requested_delay);
    }

    /// Continues a call after a node has failed its attempt, or after no node could be chosen. Returns an error if the
    /// call must give up.
    pub(super) fn recover(&mut self, now: MonotonicTime, call: &mut Call, failure: Failure) -> Result<(), Failure> {
        let (node, error) = failure.clone();
        call.last_failure = Some(LastFailure { at: now, node, error: error.clone() });
        let was_interrupted_too_often = call.interruptions >= MAX_INTERRUPTIONS && call.open.is_empty();
        if call.is_trial() || was_interrupted_too_often {
            return Err(failure);
        }

        let recovery = match node {
            Some(_) if error.is_foreign_node() => Recovery::NextNode,
            Some(_) => (call.rules.recovery)(&error),
            None => call.reset_after_failed_placement(&error)?,
        };
        match recovery {
            Recovery::Fail => return Err(failure),
            Recovery::NextNode if call.should_reconnect(now, &error, &self.nodes) => {
                call.has_reconnected = true;
                self.back_off(now, call, None);
            }
            Recovery::NextNode => call.exclude(node, Exclusion { since: now, error }),
            Recovery::OtherNodesOnly => {
                // Each remaining node gets one chance. If none succeeds, the call ends with the first such rejection.
                call.rules.outlasts_outages = false;
                if call.permanent_rejection.is_none() {
                    call.permanent_rejection = Some(failure);
                }
                call.exclude(node, Exclusion { since: now, error });
            }
            Recovery::Redirect(url) => {
                let target = self.nodes.track_if_room(&url);
                call.follow_redirect(now, node, target);
            }
            Recovery::Backoff => {
                self.back_off(now, call, error.retry_after());
                let is_too_late_to_retry = call.backoff_until + MIN_ATTEMPT_TIME >= call.deadline();
                if call.open.is_empty() && is_too_late_to_retry {
                    return Err(failure);
                }
                let is_cluster_problem = error.problem_code().is_some_and(|code| code != ProblemCode::Busy);
                let total_wait = call.backoff_until.since(call.started_at);
                if is_cluster_problem && total_wait >= LONG_WAIT {
                    self.effects.push(ClientEffect::ReportWait(call.id, error));
                }
            }
        }
        Ok(())
    }

    fn back_off(&mut self, now: MonotonicTime, call: &mut Call, retry_after: Option<Duration>) {
        let delay = match retry_after {
            Some(requested) => requested.min(MAX_RETRY_AFTER),
            None => call.default_delay(now),
        };
        let factor = 1 << call.backoffs.min(MAX_DOUBLINGS);
        let max_jitter = self.settings.back_off_base.saturating_mul(factor).min(call.rules.backoff_cap);
        let jitter = max_jitter.mul_f64(self.rng.random());

        call.backoffs = call.backoffs.saturating_add(1);
        call.backoff_until = now + delay + jitter;
        call.wake_by(call.backoff_until);
    }
}

fn is_not_found(error: &NodeRequestError) -> bool {
    error.problem_code() == Some(ProblemCode::NotFound)
}

#[cfg(test)]
mod tests;
