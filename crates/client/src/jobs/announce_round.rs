//! One round of announcements: what each node has answered about one request, and where the request goes. Pure.
//!
//! The coordinator's placement is used as soon as it arrives. Without one, the client chooses the least-loaded node itself, as soon as no
//! further answer is worth waiting for.

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::job::EncryptionResponse;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::time::Moment;

use crate::api::AttemptError;
use crate::api::announcer::{Index, Word};

/// What one node has answered so far.
#[derive(Clone, Debug)]
enum Entry {
    Awaited,
    Late,
    NoAnswer,
    Refused(AttemptError),
    Answered { response: EncryptionResponse, asked: Moment },
}

/// What to do now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Upload to the node that the coordinator chose.
    Placed(Index),
    /// No further answer is worth waiting for: choose one of these nodes.
    Choose(Vec<Candidate>),
    /// An answer is worth waiting for.
    Wait,
    /// No node takes jobs.
    Nobody,
}

/// An active node, to be chosen by load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub index: Index,
    /// The load that the node reported, in hundredths of a job per worker.
    pub load: u64,
    /// When the node was asked for it.
    pub asked: Moment,
}

/// What the client knows about the nodes besides their answers.
pub(super) trait Knowledge {
    /// The index of a node in the client's settings.
    fn index_of(&self, node: NodeId) -> Option<Index>;
    /// Whether to avoid the node as long as there is another one.
    fn is_doubtful(&self, index: Index) -> bool;
}

#[derive(Clone, Debug)]
pub(super) struct Round {
    entries: Vec<Entry>,
}

impl Round {
    /// A round among `nodes` nodes, all of them awaited.
    pub fn new(nodes: usize) -> Self {
        Round { entries: vec![Entry::Awaited; nodes] }
    }

    /// Records what the announcer of a node said.
    pub fn hear(&mut self, index: Index, word: Word) {
        self.entries[index] = match word {
            Word::Late => Entry::Late,
            Word::NoAnswer => Entry::NoAnswer,
            Word::Refused(error) => Entry::Refused(error),
            Word::Answer { response, asked } => Entry::Answered { response, asked },
        };
    }

    /// Ends the round: nodes that have not answered by now will not.
    pub fn close(&mut self) {
        for entry in &mut self.entries {
            if matches!(entry, Entry::Awaited | Entry::Late) {
                *entry = Entry::NoAnswer;
            }
        }
    }

    /// The refusal of a node that will never do this request, if there is one. It counts only if no other node takes the request.
    pub fn refusal(&self) -> Option<&AttemptError> {
        self.entries.iter().find_map(|entry| if let Entry::Refused(error) = entry { Some(error) } else { None })
    }

    /// Whether an active node has answered. If so, the round lasts no longer than the announce timeout.
    pub fn has_active_answer(&self) -> bool {
        self.candidates().next().is_some()
    }

    /// Decides what to do, from the answers so far and from whether the time of the round is up.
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

    /// The placement by the coordinator of the highest term that any answer names. It counts only in the coordinator's own answer.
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

/// Whether the round may go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Clock {
    Running,
    TimeIsUp,
}

/// Returns the candidates with the lowest load. Jobs of this client that the reported load cannot include yet (`uncovered`) are added to
/// it.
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
