//! Decides which election the leader records next in the election history, which Raft replicates.
//!
//! A winner cannot always record its own election: it may transfer leadership as the election's last step, or
//! fail first. Every node therefore retains the results that winners announce, and each leader records those that the
//! history lacks, oldest first, followed by its own.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_base::id::Term;
use image_cloud_base::protocol::election::{ElectionCause, ElectionResult};
use image_cloud_base::time::MonotonicTime;
use image_cloud_core::election::RaftView;

/// Number of results retained. The history retains as many.
const MAX_RESULTS: usize = 64;

/// How long the target of a transfer waits for its predecessor's result, which Raft's messages may have overtaken.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before a record that has not appeared in the history is proposed again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The election results that may be missing from the history.
#[derive(Default)]
pub struct UnrecordedElections {
    results: BTreeMap<Term, ElectionResult>,
    /// Set from the time that this node wins an election until that election is recorded.
    recording: Option<Recording>,
}

/// A leader's progress in recording the elections up to its own.
struct Recording {
    /// The term that this node won.
    term: Term,
    decided_at: MonotonicTime,
    /// The number of log entries that must be applied before the local copy of the history is up to date.
    barrier: Option<u64>,
    proposed: Option<Proposal>,
}

/// The record that the leader proposed last.
#[derive(Clone, Copy)]
struct Proposal {
    term: Term,
    retry_at: MonotonicTime,
}

impl UnrecordedElections {
    /// Retains the result of an election.
    pub fn remember(&mut self, result: ElectionResult) {
        self.results.insert(result.coordinator.term, result);
        if self.results.len() > MAX_RESULTS {
            self.results.pop_first();
        }
    }

    /// Retains the result of an election that this node won.
    pub fn on_decided(&mut self, now: MonotonicTime, result: ElectionResult) {
        let term = result.coordinator.term;
        self.recording = Some(Recording { term, decided_at: now, barrier: None, proposed: None });
        self.remember(result);
    }

    /// Returns the record to propose now. Called only on the leader. `read_last_recorded` returns the latest term in
    /// the applied history.
    pub fn next(
        &mut self,
        now: MonotonicTime,
        raft: &RaftView,
        read_last_recorded: impl FnOnce() -> Option<Term>,
    ) -> Option<ElectionResult> {
        let recording = self.recording.as_mut()?;
        if recording.term != raft.term || recording.term != raft.last_log.term {
            return None;
        }
        recording.expire_proposal(now);

        // Entries that are not applied yet may contain records, so wait for them before reading the history.
        let barrier = *recording.barrier.get_or_insert(raft.last_log.length);
        if raft.applied < barrier {
            return None;
        }
        let last_recorded = read_last_recorded();
        let is_unrecorded = |term: Term| last_recorded.is_none_or(|last| term > last);

        self.results.retain(|term, _| is_unrecorded(*term));
        if !self.results.contains_key(&recording.term) {
            // This node's own election is recorded last, so nothing is left to do.
            self.recording = None;
            return None;
        }

        let mut oldest_first = self.results.values();
        let mut result = oldest_first.next()?.clone();
        let is_proposal_pending = recording.proposed.is_some_and(|proposal| is_unrecorded(proposal.term));
        // `vacancy` is the leadership that the winner replaced. The target of a transfer wins without a campaign.
        let lacks_predecessor =
            result.campaign.is_none() && result.vacancy.is_some_and(|vacancy| is_unrecorded(vacancy.term));
        let awaits_predecessor = lacks_predecessor && now.since(recording.decided_at) < ANNOUNCEMENT_TIMEOUT;
        if is_proposal_pending || awaits_predecessor {
            return None;
        }

        // A result that was announced before a transfer lacks the transfer's target. The next result reveals it.
        if result.handed_over_to.is_none()
            && let Some(next) = oldest_first.next()
            && is_transfer(&result, next)
        {
            result.handed_over_to = Some(next.coordinator.node);
        }
        recording.proposed = Some(Proposal { term: result.coordinator.term, retry_at: now + RETRY_DELAY });
        Some(result)
    }
}

impl Recording {
    /// Forgets a proposal that is due for a retry. The retry needs a new barrier, as the proposal may be in the log.
    fn expire_proposal(&mut self, now: MonotonicTime) {
        if self.proposed.is_some_and(|proposal| now >= proposal.retry_at) {
            self.proposed = None;
            self.barrier = None;
        }
    }
}

/// Whether the winner of `previous` transferred leadership to the winner of `next`.
fn is_transfer(previous: &ElectionResult, next: &ElectionResult) -> bool {
    next.cause == ElectionCause::HandOver && next.campaign.is_none() && next.vacancy == Some(previous.coordinator)
}
