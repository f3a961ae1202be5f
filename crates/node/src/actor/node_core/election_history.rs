//! Decides which election the leader records next in the election history, which Raft replicates.
//!
//! A winner cannot always record its own election: it may transfer leadership as the election's last step, or
//! fail first. Every node therefore retains the results that winners announce, and each leader records those that the
//! history lacks, oldest first, followed by its own.
//!
//! In an [`ElectionResult`], `vacancy` is the coordinator and term that the winner replaced. `campaign` is `None` if
//! the winner did not campaign, as when leadership was transferred to it.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_core::election::RaftView;
use image_cloud_protocol::election::{ElectionCause, ElectionResult};
use image_cloud_protocol::id::Term;
use image_cloud_protocol::time::MonotonicTime;

/// Number of results retained. The history retains as many.
const MAX_RESULTS: usize = 64;

/// How long the target of a transfer waits for its predecessor's result, which may arrive after the transfer itself.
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
    won_term: Term,
    won_at: MonotonicTime,
    /// The number of log entries that must be applied before the local copy of the history is up to date.
    required_applied: Option<u64>,
    last_proposal: Option<Proposal>,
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
        let won_term = result.coordinator.term;
        self.recording = Some(Recording { won_term, won_at: now, required_applied: None, last_proposal: None });
        self.remember(result);
    }

    /// Returns the record to propose now, and marks it as proposed. Called only on the leader. `read_last_recorded`
    /// returns the latest term in the applied history.
    pub fn next_proposal(
        &mut self,
        now: MonotonicTime,
        raft: &RaftView,
        read_last_recorded: impl FnOnce() -> Option<Term>,
    ) -> Option<ElectionResult> {
        let recording = self.recording.as_mut()?;
        let is_victory_outdated = recording.won_term != raft.term;
        if is_victory_outdated {
            return None;
        }
        // A new leader first appends an entry in its own term. Until that entry appears, the log that `raft` reports
        // may lack entries of earlier leaders.
        if raft.last_log.term != recording.won_term {
            return None;
        }
        recording.expire_proposal(now);

        // Entries that are not applied yet may contain records, so wait for them before reading the history. Use the
        // log length from the start of the wait, so that new entries cannot prolong the wait.
        let required_applied = recording.required_applied.unwrap_or(raft.last_log.length);
        recording.required_applied = Some(required_applied);
        if raft.applied < required_applied {
            return None;
        }
        let last_recorded = read_last_recorded();

        self.results.retain(|term, _| is_unrecorded(*term, last_recorded));
        if !self.results.contains_key(&recording.won_term) {
            // The history contains this node's own election, which is the last one to record.
            self.recording = None;
            return None;
        }

        recording.propose_oldest(now, &self.results, last_recorded)
    }
}

impl Recording {
    /// Returns the record of the oldest `unrecorded` election and marks it as proposed, unless the record must wait.
    fn propose_oldest(
        &mut self,
        now: MonotonicTime,
        unrecorded: &BTreeMap<Term, ElectionResult>,
        last_recorded: Option<Term>,
    ) -> Option<ElectionResult> {
        let is_proposal_pending =
            self.last_proposal.is_some_and(|proposal| is_unrecorded(proposal.term, last_recorded));
        if is_proposal_pending {
            return None;
        }
        let record = oldest_record(unrecorded)?;
        if self.awaits_predecessor_of(&record, now, last_recorded) {
            return None;
        }
        self.last_proposal = Some(Proposal { term: record.coordinator.term, retry_at: now + RETRY_DELAY });
        Some(record)
    }

    /// Whether to delay the `oldest` retained result, because the result before it may still arrive. That is the case
    /// shortly after a transfer, if the history lacks the election of the node that gave up leadership.
    fn awaits_predecessor_of(&self, oldest: &ElectionResult, now: MonotonicTime, last_recorded: Option<Term>) -> bool {
        let Some(predecessor) = oldest.vacancy else { return false };
        let won_without_campaign = oldest.campaign.is_none();
        won_without_campaign
            && is_unrecorded(predecessor.term, last_recorded)
            && now.since(self.won_at) < ANNOUNCEMENT_TIMEOUT
    }

    /// Forgets a proposal that is due for a retry. The proposal may be in the log but not applied yet, so the retry
    /// must again wait until the whole log is applied.
    fn expire_proposal(&mut self, now: MonotonicTime) {
        if self.last_proposal.is_some_and(|proposal| now >= proposal.retry_at) {
            self.last_proposal = None;
            self.required_applied = None;
        }
    }
}

/// Whether the history, which ends at the term `last_recorded`, has yet to reach `term`.
fn is_unrecorded(term: Term, last_recorded: Option<Term>) -> bool {
    last_recorded.is_none_or(|last| term > last)
}

/// Builds the record of the oldest election in `results`.
fn oldest_record(results: &BTreeMap<Term, ElectionResult>) -> Option<ElectionResult> {
    let mut oldest_first = results.values();
    let mut record = oldest_first.next()?.clone();
    let following = oldest_first.next();

    // A winner that announced its result first and transferred leadership later could not name the transfer's target.
    // Fill it in: the target is the winner of the following election.
    if record.transferred_to.is_none()
        && let Some(following) = following
        && is_transfer(&record, following)
    {
        record.transferred_to = Some(following.coordinator.node);
    }
    Some(record)
}

/// Whether the winner of `previous` transferred leadership to the winner of `next`.
fn is_transfer(previous: &ElectionResult, next: &ElectionResult) -> bool {
    next.cause == ElectionCause::Transfer && next.campaign.is_none() && next.vacancy == Some(previous.coordinator)
}
