//! Decides which election the leader records next (E7).
//!
//! A winner cannot always record its own election: it may transfer leadership as the election's last step (E1), or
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

#[derive(Default)]
pub struct UnrecordedElections {
    results: BTreeMap<Term, ElectionResult>,
    /// This node's latest leadership, from its election's last step until that election is recorded.
    leadership: Option<Recording>,
}

struct Recording {
    term: Term,
    decided_at: MonotonicTime,
    /// The history is current once this many entries are applied.
    barrier: Option<u64>,
    /// The term of the last proposed record, and the time to retry it.
    proposed: Option<(Term, MonotonicTime)>,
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
        self.leadership = Some(Recording { term, decided_at: now, barrier: None, proposed: None });
        self.remember(result);
    }

    /// Returns the record to propose now. Called only on the leader.
    pub fn next(
        &mut self,
        now: MonotonicTime,
        raft: &RaftView,
        last_recorded: impl FnOnce() -> Option<Term>,
    ) -> Option<ElectionResult> {
        let recording =
            self.leadership.as_mut().filter(|own| own.term == raft.term && own.term == raft.last_log.term)?;
        if recording.proposed.take_if(|(_, retry_at)| now >= *retry_at).is_some() {
            recording.barrier = None;
        }
        if raft.applied < *recording.barrier.get_or_insert(raft.last_log.length) {
            return None;
        }
        let last_recorded = last_recorded();
        self.results.retain(|term, _| Some(*term) > last_recorded);
        if !self.results.contains_key(&recording.term) {
            self.leadership = None;
            return None;
        }
        let mut results = self.results.values();
        let mut result = results.next()?.clone();
        let is_in_flight = recording.proposed.is_some_and(|(term, _)| Some(term) > last_recorded);
        let awaits_predecessor = result.campaign.is_none()
            && result.vacancy.is_some_and(|vacancy| Some(vacancy.term) > last_recorded)
            && now.since(recording.decided_at) < ANNOUNCEMENT_TIMEOUT;
        if is_in_flight || awaits_predecessor {
            return None;
        }
        // A winner first announces its result before the transfer.
        let successor = results.next().filter(|next| {
            next.cause == ElectionCause::HandOver && next.campaign.is_none() && next.vacancy == Some(result.coordinator)
        });
        result.handed_over_to = result.handed_over_to.or(successor.map(|next| next.coordinator.node));
        recording.proposed = Some((result.coordinator.term, now + RETRY_DELAY));
        Some(result)
    }
}
