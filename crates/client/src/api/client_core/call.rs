//! The state of one call, and how it continues after an error.
//!
//! A node that cannot serve the call is *excluded*, and the next one is tried immediately. Other transient errors are
//! retried with exponential backoff and full jitter (M. Brooker, "Exponential Backoff and Jitter", 2015).

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::completion_time::JobSize;
use image_cloud_base::protocol::job::EncryptionResponse;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::time::MonotonicTime;
use rand::RngExt;

use super::ClientCore;
use super::attempt::OpenAttempt;
use super::messages::{AnnouncedJob, CallId, CallKind, CallSpec, ClientEffect, ExchangeId, JobPlacementSource};
use super::nodes::{NodeIndex, NodeTable};
use super::rules::{Hedging, Recovery, RetryRules};
use crate::api::error::NodeRequestError;
use crate::api::placement_policy::PlacementPolicy;

/// An election takes less than this, so a longer wait is worth telling the user, and not worth more frequent retries.
const LONG_WAIT: Duration = Duration::from_millis(500);

/// Minimum time that must remain after a backoff to make another attempt. A node without a leader holds a request for
/// up to 200 ms, and an attempt cut short by the deadline would have an unknown outcome.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(250);

/// A call whose progress has extended its deadline gives up after one interrupted transfer per node of a usual cluster.
const MAX_INTERRUPTIONS: u32 = 3;

/// While a call waits at another node, it retries an excluded one after this time, in which a node can restart.
const EXCLUSION_TTL: Duration = Duration::from_secs(1);

/// A rejection explains a timeout for this long, which is how long a node may hold the next attempt.
const REJECTION_TTL: Duration = Duration::from_secs(5);

/// Limits the delay that a node can request, so that a call with the default deadline still gets six attempts.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(5);

/// An error, and the node that caused it unless it concerns all nodes.
pub(super) type Failure = (Option<NodeIndex>, NodeRequestError);

#[derive(Debug)]
pub(super) struct LogEntry {
    /// `None` if no node could be chosen.
    pub node: Option<NodeIndex>,
    pub placed_by: JobPlacementSource,
    pub started_at: MonotonicTime,
    pub sent_at: MonotonicTime,
    pub failure: Option<(MonotonicTime, NodeRequestError)>,
}

/// A job's wait for the responses to its announcement.
#[derive(Debug)]
pub(super) struct Round {
    pub started_at: MonotonicTime,
    /// If the client could choose by itself, it waits only for this coordinator, and only until this time.
    pub awaited: Option<(NodeIndex, MonotonicTime)>,
    pub pending: Vec<NodeIndex>,
    pub responses: Vec<EncryptionResponse>,
    /// A final error, e.g. for a missing permission. It applies only if no other node accepts the job.
    pub rejection: Option<NodeRequestError>,
}

#[derive(Debug)]
pub(super) struct Call {
    pub id: CallId,
    pub kind: CallKind,
    pub rules: RetryRules,
    pub started_at: MonotonicTime,
    pub wake_at: MonotonicTime,
    pub open: Vec<OpenAttempt>,
    pub log: Vec<LogEntry>,
    /// The next attempt, while it waits for the link or for its placement.
    pub next: Option<ExchangeId>,
    pub round: Option<Round>,
    pub link_wait: Duration,
    /// The start of the stall that a stall timeout limits.
    pub active_at: MonotonicTime,
    /// The end of the current backoff.
    pub not_before: MonotonicTime,
    /// The number of concurrent hedges that are paid for, so that replacing a rejected one is free.
    pub granted_hedges: usize,
    /// The nodes at which an attempt was overdue when its hedge started, and that hedge.
    pub hedged: Vec<(NodeIndex, ExchangeId)>,
    pub preferred: Option<NodeIndex>,
    /// Where the rotation through the listed nodes continues.
    pub cursor: NodeIndex,
    pub interruptions: u32,
    pub outcome_unknown: bool,
    exclusions: BTreeMap<NodeIndex, (MonotonicTime, NodeRequestError)>,
    backoffs: u32,
    has_redirected: bool,
    last_failure: Option<(MonotonicTime, Failure)>,
    /// The first error that led to [`Recovery::OtherNodesOnly`].
    final_rejection: Option<Failure>,
}

impl Call {
    pub fn new(id: CallId, CallSpec { kind, rules, started_at, .. }: CallSpec, preferred: Option<NodeIndex>) -> Call {
        Call {
            id,
            kind,
            rules,
            started_at,
            wake_at: started_at,
            open: Vec::new(),
            log: Vec::new(),
            next: None,
            round: None,
            link_wait: Duration::ZERO,
            active_at: started_at,
            not_before: started_at,
            granted_hedges: 0,
            hedged: Vec::new(),
            preferred,
            cursor: 0,
            interruptions: 0,
            outcome_unknown: false,
            exclusions: BTreeMap::new(),
            backoffs: 0,
            has_redirected: false,
            last_failure: None,
            final_rejection: None,
        }
    }

    pub fn deadline(&self) -> MonotonicTime {
        (if self.rules.has_stall_timeout { self.active_at } else { self.started_at }) + self.rules.deadline
    }

    /// The deadline, unless progress postpones it.
    pub fn fixed_deadline(&self) -> Option<MonotonicTime> {
        if self.rules.has_stall_timeout { None } else { Some(self.deadline()) }
    }

    /// Has the call advanced again at `time`, or earlier.
    pub fn wake_by(&mut self, time: MonotonicTime) {
        self.wake_at = self.wake_at.min(time);
    }

    pub fn is_trial(&self) -> bool {
        matches!(self.kind, CallKind::Trial(_))
    }

    /// Whether the call has an open attempt, and its rules allow another one now.
    pub fn may_hedge(&self, now: MonotonicTime) -> bool {
        !self.open.is_empty() && !self.is_trial() && self.rules.hedging != Hedging::Never && now >= self.not_before
    }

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

    /// The job, if it is announced and placed by load.
    pub fn balanced_job(&self) -> Option<(&AnnouncedJob, JobSize)> {
        let CallKind::Job(job, PlacementPolicy::Load) = &self.kind else { return None };
        Some((job, self.job_size()?))
    }

    /// Whether a node has failed two of the job's uploads.
    pub fn is_repeating(&self) -> bool {
        let mut failed = self.log.iter().rev().filter(|entry| entry.failure.is_some()).filter_map(|entry| entry.node);
        self.job_size().is_some() && failed.next().is_some_and(|last| failed.any(|node| node == last))
    }

    /// Returns the nodes that could take an attempt, in order of preference.
    pub fn eligible(&self, nodes: &NodeTable) -> impl Iterator<Item = NodeIndex> {
        let rotation =
            nodes.listed_from(self.cursor).map(|(index, _)| index).filter(|index| Some(*index) != self.preferred);
        let is_unused = |index: &NodeIndex| self.open.iter().all(|attempt| attempt.node != *index);
        self.preferred
            .into_iter()
            .chain(rotation)
            .filter(is_unused)
            .filter(|index| !self.exclusions.contains_key(index))
    }

    pub fn excluded(&self) -> impl Iterator<Item = NodeIndex> {
        self.exclusions.keys().copied()
    }

    /// An open attempt may never end, and a node that failed before it may be back.
    pub fn expire_exclusions(&mut self, now: MonotonicTime) {
        if self.rules.outlasts_outages && self.interruptions < MAX_INTERRUPTIONS {
            self.exclusions.retain(|_, (time, _)| now.since(*time) < EXCLUSION_TTL);
        }
    }

    /// Returns the eligible nodes that are not silent.
    pub fn candidates(&self, nodes: &NodeTable) -> Vec<NodeIndex> {
        let mut candidates: Vec<_> = self.eligible(nodes).filter(|index| !nodes[*index].contact.is_silent()).collect();
        // A node that is out of memory can look idle.
        if let Some(LogEntry { node: Some(busy), failure: Some((_, error)), .. }) = self.log.last()
            && error.problem_code() == Some(ProblemCode::Busy)
            && self.balanced_job().is_some()
            && candidates.len() > 1
        {
            candidates.retain(|index| index != busy);
        }
        candidates
    }

    /// Returns the error for a call that has reached its deadline. A recent rejection says more than a timeout.
    pub fn timeout(&self, now: MonotonicTime) -> Failure {
        let waits_for_link = self.next.is_some() && self.round.is_none();
        if let Some((failed_at, (node, error))) = &self.last_failure {
            let is_recent_rejection =
                error.is_diagnostic() && !is_not_found(error) && now.since(*failed_at) <= REJECTION_TTL;
            let is_cause = if self.open.is_empty() { !waits_for_link } else { is_recent_rejection };
            if is_cause {
                return (*node, error.clone());
            }
        }
        (self.open.first().map(|attempt| attempt.node), NodeRequestError::Timeout(self.rules.deadline))
    }

    /// Returns the error for a call that has no node left to try, unless its open attempts are worth waiting for.
    pub fn final_failure(&self, are_attempts_lost: bool) -> Option<Failure> {
        if self.final_rejection.is_some() {
            return if are_attempts_lost { self.final_rejection.clone() } else { None };
        }
        let errors = || self.exclusions.iter().map(|(index, (_, error))| (Some(*index), error.clone()));
        // The node that has not responded may be the only one that has the resource.
        if self.rules.outlasts_outages || (!self.open.is_empty() && errors().any(|(_, error)| is_not_found(&error))) {
            return None;
        }
        if let Some(rejection) = errors().find(|(_, error)| error.is_diagnostic()) {
            return Some(rejection);
        }
        match errors().next_back() {
            Some((_, error)) if are_attempts_lost => Some((None, error)),
            None if self.open.is_empty() => Some((None, NodeRequestError::NoNode)),
            _ => None,
        }
    }

    /// A tenth of the call's age, so that polling adds at most that share to it.
    fn default_delay(&self, now: MonotonicTime) -> Duration {
        (now.since(self.started_at) / 10).clamp(Duration::from_millis(1), LONG_WAIT)
    }
}

impl ClientCore {
    pub(super) fn start_over(&mut self, now: MonotonicTime, call: &mut Call) {
        call.exclusions.clear();
        self.back_off(now, call, None);
    }

    /// Continues a call after a node has failed its attempt, or after no node could be chosen.
    pub(super) fn recover(&mut self, now: MonotonicTime, call: &mut Call, failure: Failure) -> Result<(), Failure> {
        let (node, error) = failure.clone();
        call.last_failure = Some((now, failure.clone()));
        if call.is_trial() || (call.interruptions >= MAX_INTERRUPTIONS && call.open.is_empty()) {
            return Err(failure);
        }
        let recovery = match (node, &call.final_rejection) {
            (Some(_), _) => (call.rules.recovery)(&error),
            (None, Some(rejection)) if call.open.is_empty() => return Err(rejection.clone()),
            (None, _) => {
                call.exclusions.clear();
                if error.is_retryable() { Recovery::Backoff } else { Recovery::Fail }
            }
        };
        let exclusion = match recovery {
            Recovery::Fail => return Err(failure),
            Recovery::NextNode => Some((now, error)),
            Recovery::OtherNodesOnly => {
                call.rules.outlasts_outages = false;
                call.final_rejection.get_or_insert(failure);
                Some((now, error))
            }
            Recovery::Redirect(url) => {
                call.preferred = self.nodes.track_if_room(&url);
                // A redirect to a node that has rejected the call is stale. An unreachable node may be back.
                call.exclusions
                    .retain(|index, (_, error)| Some(*index) != call.preferred || error.problem_code().is_some());
                let rejection = call.preferred.and_then(|leader| call.exclusions.get(&leader).cloned());
                // A node keeps redirecting to a failed leader until it detects the failure.
                if rejection.is_none() {
                    if call.has_redirected {
                        call.not_before = now + call.default_delay(now);
                    }
                    call.has_redirected = true;
                }
                rejection
            }
            Recovery::Backoff => {
                self.back_off(now, call, error.retry_after());
                if call.open.is_empty() && call.not_before + MIN_ATTEMPT_TIME >= call.deadline() {
                    return Err(failure);
                }
                let is_cluster_state = error.problem_code().is_some_and(|code| code != ProblemCode::Busy);
                if is_cluster_state && call.not_before.since(call.started_at) >= LONG_WAIT {
                    self.effects.push(ClientEffect::ReportWait(call.id, error));
                }
                None
            }
        };
        if let Some(node) = node
            && let Some(exclusion) = exclusion
        {
            call.exclusions.insert(node, exclusion);
        }
        Ok(())
    }

    fn back_off(&mut self, now: MonotonicTime, call: &mut Call, retry_after: Option<Duration>) {
        let max_jitter =
            self.settings.back_off_base.saturating_mul(1 << call.backoffs.min(20)).min(call.rules.backoff_cap);
        let delay = retry_after.map_or_else(|| call.default_delay(now), |delay| delay.min(MAX_RETRY_AFTER));
        call.backoffs = call.backoffs.saturating_add(1);
        call.not_before = now + delay + max_jitter.mul_f64(self.rng.random());
        call.wake_by(call.not_before);
    }
}

fn is_not_found(error: &NodeRequestError) -> bool {
    error.problem_code() == Some(ProblemCode::NotFound)
}

#[cfg(test)]
mod tests;
