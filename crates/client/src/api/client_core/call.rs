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
use super::contact::Health;
use super::link::MEMORY;
use super::messages::{AnnouncedJob, CallId, CallKind, CallSpec, ClientEffect, ExchangeId, JobPlacementSource};
use super::nodes::{NodeIndex, NodeTable};
use super::rules::{Recovery, RetryRules};
use super::samples::RECENT;
use crate::api::error::NodeRequestError;
use crate::api::placement_policy::PlacementPolicy;

/// An election takes less than this, so a longer wait is worth telling the user, and not worth more frequent retries.
const LONG_WAIT: Duration = Duration::from_millis(500);

/// Minimum time that must remain after a backoff to make another attempt. A node without a leader holds a request for
/// up to 200 ms, and an attempt cut short by the deadline would have an unknown outcome.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(250);

/// A call whose progress has extended its deadline gives up after one interrupted transfer per node of a usual cluster.
const MAX_INTERRUPTIONS: u32 = 3;

/// An error, and the node that caused it unless it concerns all nodes.
pub(super) type Failure = (Option<NodeIndex>, NodeRequestError);

/// An attempt has no timeout of its own. A call has at most one open attempt per node.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenAttempt {
    pub id: ExchangeId,
    pub node: NodeIndex,
    pub sent_at: MonotonicTime,
    pub is_watched: bool,
    /// The number of the client's jobs at the node when it was sent.
    pub concurrency: usize,
    /// Whether it has taken longer than a healthy node would.
    pub is_overdue: bool,
    /// Its place in the node's queue, which is 0 on a worker, and when it last advanced.
    pub place: (u32, MonotonicTime),
    /// Its position in the call's log.
    pub entry: usize,
}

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

    /// Returns whether `time` has passed. Otherwise, the call is advanced again then.
    pub fn has_reached(&mut self, now: MonotonicTime, time: MonotonicTime) -> bool {
        if now < time {
            self.wake_at = self.wake_at.min(time);
        }
        now >= time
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
    fn eligible(&self, nodes: &NodeTable) -> impl Iterator<Item = NodeIndex> {
        let rotation =
            nodes.listed_from(self.cursor).map(|(index, _)| index).filter(|index| Some(*index) != self.preferred);
        let is_unused = |index: &NodeIndex| self.open.iter().all(|attempt| attempt.node != *index);
        self.preferred
            .into_iter()
            .chain(rotation)
            .filter(is_unused)
            .filter(|index| !self.exclusions.contains_key(index))
    }

    /// Returns the eligible nodes that are not silent.
    pub fn candidates(&mut self, now: MonotonicTime, nodes: &NodeTable) -> Vec<NodeIndex> {
        if self.rules.outlasts_outages && !self.open.is_empty() && self.interruptions < MAX_INTERRUPTIONS {
            // The open attempt may never end, and a node that failed before it may be back.
            self.exclusions.retain(|_, (time, _)| now.since(*time) < RECENT);
        }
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
        let is_cause = |(time, (_, error)): &(MonotonicTime, Failure)| match self.open.is_empty() {
            true => !waits_for_link,
            false => error.is_diagnostic() && !is_not_found(error) && now.since(*time) <= MEMORY,
        };
        let timeout = (self.open.first().map(|attempt| attempt.node), NodeRequestError::Timeout(self.rules.deadline));
        self.last_failure.clone().filter(is_cause).map_or(timeout, |(_, failure)| failure)
    }

    /// Returns the error for a call that has no node left to try, unless its open attempts are worth waiting for.
    fn final_failure(&self, are_attempts_lost: bool) -> Option<Failure> {
        if self.final_rejection.is_some() {
            return self.final_rejection.clone().filter(|_| are_attempts_lost);
        }
        let errors = || self.exclusions.iter().map(|(index, (_, error))| (Some(*index), error.clone()));
        // The node that has not responded may be the only one that has the resource.
        if self.rules.outlasts_outages || (!self.open.is_empty() && errors().any(|(_, error)| is_not_found(&error))) {
            return None;
        }
        let last =
            errors().next_back().map(|(_, error)| error).or(self.open.is_empty().then_some(NodeRequestError::NoNode));
        errors()
            .find(|(_, error)| error.is_diagnostic())
            .or(last.filter(|_| are_attempts_lost).map(|error| (None, error)))
    }

    /// A tenth of the call's age, so that polling adds at most that share to it.
    fn default_delay(&self, now: MonotonicTime) -> Duration {
        (now.since(self.started_at) / 10).clamp(Duration::from_millis(1), LONG_WAIT)
    }
}

impl ClientCore {
    /// Continues a call that has no candidate, and no attempt at a responsive node. Returns the silent nodes to try.
    pub(super) fn last_resort(&mut self, now: MonotonicTime, call: &mut Call) -> Result<Vec<NodeIndex>, Failure> {
        let mut silent: Vec<NodeIndex> = call.eligible(&self.nodes).filter(|_| call.open.is_empty()).collect();
        let is_better = |excluded: &NodeIndex| silent.is_empty() || !self.nodes[*excluded].contact.is_silent();
        if call.rules.outlasts_outages && call.exclusions.keys().any(is_better) {
            call.exclusions.clear();
            silent.clear();
            self.back_off(now, call, None);
        }
        let are_lost = call.open.iter().all(|attempt| self.nodes.health(now, attempt.node) == Health::Lost);
        call.final_failure(are_lost).filter(|_| silent.is_empty()).map_or(Ok(silent), Err)
    }

    /// Continues a call after a node has failed its attempt, or after no node could be chosen.
    pub(super) fn recover(&mut self, now: MonotonicTime, call: &mut Call, failure: Failure) -> Result<(), Failure> {
        let (node, error) = failure.clone();
        call.last_failure = Some((now, failure.clone()));
        let recovery = match (node, &call.final_rejection) {
            _ if matches!(call.kind, CallKind::Trial(_)) => Recovery::Fail,
            _ if call.interruptions >= MAX_INTERRUPTIONS && call.open.is_empty() => Recovery::Fail,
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
                if rejection.is_none() && std::mem::replace(&mut call.has_redirected, true) {
                    call.not_before = now + call.default_delay(now);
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
        call.exclusions.extend(node.zip(exclusion));
        Ok(())
    }

    fn back_off(&mut self, now: MonotonicTime, call: &mut Call, retry_after: Option<Duration>) {
        let max_jitter =
            self.settings.back_off_base.saturating_mul(1 << call.backoffs.min(20)).min(call.rules.backoff_cap);
        let delay = retry_after.map_or_else(|| call.default_delay(now), |delay| delay.min(MEMORY));
        call.backoffs = call.backoffs.saturating_add(1);
        call.not_before = now + delay + max_jitter.mul_f64(self.rng.random());
        call.wake_at = call.wake_at.min(call.not_before);
    }
}

fn is_not_found(error: &NodeRequestError) -> bool {
    error.problem_code() == Some(ProblemCode::NotFound)
}

#[cfg(test)]
mod tests;
