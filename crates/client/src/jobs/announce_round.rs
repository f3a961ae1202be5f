//! Pure state of one announcement round: collects the nodes' responses to a request and decides where to send it.
//!
//! The coordinator's placement is used as soon as it arrives. Without one, the client picks the least-loaded node once
//! no useful response is outstanding.

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::EncryptionResponse;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::Moment;

use crate::api::AttemptError;
use crate::api::announcer::{Index, Word};

/// The state of one node's response.
#[derive(Clone, Debug)]
enum Entry {
    Awaited,
    Late,
    NoAnswer,
    Refused(AttemptError),
    Answered { response: EncryptionResponse, asked: Moment },
}

/// The next step in a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Upload to the node assigned by the coordinator.
    Placed(Index),
    /// Stop waiting and pick one of these nodes.
    Choose(Vec<Candidate>),
    /// Wait for more responses.
    Wait,
    /// No node is accepting jobs.
    Nobody,
}

/// An active node that is eligible for load-based placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub index: Index,
    /// The reported load, in hundredths of a job per worker.
    pub load: u64,
    /// When the announcement was sent.
    pub asked: Moment,
}

/// Client-side node state that is independent of the current round.
pub(super) trait Knowledge {
    /// Returns the node's index in the client settings.
    fn index_of(&self, node: NodeId) -> Option<Index>;
    /// Whether the node should be used only as a last resort.
    fn is_doubtful(&self, index: Index) -> bool;
}

#[derive(Clone, Debug)]
pub(super) struct Round {
    entries: Vec<Entry>,
}

impl Round {
    /// Creates a round with every response pending.
    pub fn new(nodes: usize) -> Self {
        Round { entries: vec![Entry::Awaited; nodes] }
    }

    /// Records an update from a node's announcer.
    pub fn hear(&mut self, index: Index, word: Word) {
        self.entries[index] = match word {
            Word::Late => Entry::Late,
            Word::NoAnswer => Entry::NoAnswer,
            Word::Refused(error) => Entry::Refused(error),
            Word::Answer { response, asked } => Entry::Answered { response, asked },
        };
    }

    /// Ends the round, marking outstanding nodes as unresponsive.
    pub fn close(&mut self) {
        for entry in &mut self.entries {
            if matches!(entry, Entry::Awaited | Entry::Late) {
                *entry = Entry::NoAnswer;
            }
        }
    }

    /// Returns a permanent rejection, if any. It applies only if no other node accepts the request.
    pub fn refusal(&self) -> Option<&AttemptError> {
        self.entries.iter().find_map(|entry| if let Entry::Refused(error) = entry { Some(error) } else { None })
    }

    /// Whether an active node has responded. If so, the announce timeout bounds the round.
    pub fn has_active_answer(&self) -> bool {
        self.candidates().next().is_some()
    }

    /// Decides the next step from the responses so far and the round timer.
    pub fn verdict(&self, knowledge: &dyn Knowledge, clock: Clock) -> Verdict {
        let placed = self.placement().and_then(|node| knowledge.index_of(node));
        if let Some(index) = placed
            && !knowledge.is_doubtful(index)
        {
            return Verdict::Placed(index);
        }
        let all: Vec<Candidate> = self.candidates().collect();
        let awaited = self.entries.iter().any(|entry| matches!(entry, Entry::Awaited));
        let late = self.refusal().is_none() && self.entries.iter().any(|entry| matches!(entry, Entry::Late));
        if clock == Clock::Running && (awaited || (late && all.is_empty() && placed.is_none())) {
            return Verdict::Wait;
        }
        let trusted: Vec<Candidate> =
            all.iter().copied().filter(|candidate| !knowledge.is_doubtful(candidate.index)).collect();
        match (trusted.is_empty(), placed, all.is_empty()) {
            (false, ..) => Verdict::Choose(trusted),
            (true, Some(index), _) => Verdict::Placed(index),
            (true, None, false) => Verdict::Choose(all),
            (true, None, true) => Verdict::Nobody,
        }
    }

    /// Returns the placement from the coordinator of the highest reported term. Only the coordinator's own response is
    /// authoritative.
    fn placement(&self) -> Option<NodeId> {
        let newest = self.answers().filter_map(|(_, response, _)| response.coordinator).max()?;
        self.answers()
            .find(|(_, response, _)| response.node == newest.node && response.coordinator == Some(newest))
            .and_then(|(_, response, _)| response.placement)
    }

    fn candidates(&self) -> impl Iterator<Item = Candidate> {
        self.answers()
            .filter(|(_, response, _)| response.state == NodeState::Active)
            .map(|(index, response, asked)| Candidate { index, load: u64::from(response.load.hundredths()), asked })
    }

    fn answers(&self) -> impl Iterator<Item = (Index, &EncryptionResponse, Moment)> {
        self.entries.iter().enumerate().filter_map(|(index, entry)| match entry {
            Entry::Answered { response, asked } => Some((index, response, *asked)),
            _ => None,
        })
    }
}

/// Whether the round has timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clock {
    Running,
    TimeIsUp,
}

/// Returns the least-loaded candidates, counting this client's jobs that are not yet reflected in the reported load
/// (`uncovered`).
pub(super) fn least_loaded(candidates: &[Candidate], uncovered: impl Fn(&Candidate) -> u64) -> Vec<Index> {
    let expected = |candidate: &Candidate| candidate.load + 100 * uncovered(candidate);
    let lowest = candidates.iter().map(expected).min();
    candidates
        .iter()
        .filter(|&candidate| Some(expected(candidate)) == lowest)
        .map(|candidate| candidate.index)
        .collect()
}

#[cfg(test)]
mod tests;
