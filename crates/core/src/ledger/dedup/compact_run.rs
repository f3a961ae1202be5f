//! A run: a compact block of answers that never changes.

use image_cloud_base::protocol::codec;

use super::{Content, Id, Outcome, StoredAnswer};

/// Encoded answers, in the order of their ids. Each takes 16 bytes for the id, 4 for the position of its end, and some 16 for the answer to
/// a command with one operation. Decoded, the id and the answer take 56 bytes.
#[derive(Debug)]
pub(super) struct Run {
    ids: Vec<Id>,
    /// Where each answer ends in `answers`.
    ends: Vec<u32>,
    answers: Vec<u8>,
    /// The lowest commit and the lowest revision of the run. Answers are stored relative to them, since small numbers take few bytes.
    commit: u64,
    revision: u64,
}

/// An encoded answer: the hash of its request, its commit and revision relative to those of the run, and the outcome.
type Row = ([u8; size_of::<Content>()], u64, u64, Outcome);

impl Run {
    /// Encodes these answers, which must be in the order of their ids.
    pub fn of(entries: &[(Id, StoredAnswer)]) -> Run {
        debug_assert!(entries.is_sorted_by(|one, next| one.0 < next.0), "a run is out of order");
        let lowest = |number: fn(&StoredAnswer) -> u64| entries.iter().map(|(_, kept)| number(kept)).min().unwrap_or(0);
        let (commit, revision) = (lowest(|kept| kept.commit), lowest(|kept| kept.revision));
        let (mut ends, mut answers) = (Vec::with_capacity(entries.len()), Vec::new());
        for (_, kept) in entries {
            let content = kept.content.to_be_bytes();
            let row = (content, kept.commit - commit, kept.revision - revision, &kept.outcome);
            codec::encode_into(&row, &mut answers)
                .expect("an answer has the results of one command, much less than a frame");
            ends.push(u32::try_from(answers.len()).expect("a run is a small part of 4 GiB"));
        }
        answers.shrink_to_fit();
        Run { ids: entries.iter().map(|(id, _)| *id).collect(), ends, answers, commit, revision }
    }

    pub fn ids(&self) -> &[Id] {
        &self.ids
    }

    pub fn get(&self, id: &Id) -> Option<StoredAnswer> {
        self.ids.binary_search(id).ok().map(|index| self.answer(index))
    }

    /// The answer that belongs to the id at `index` in [`Run::ids`].
    pub fn answer(&self, index: usize) -> StoredAnswer {
        let begin = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        let row = &self.answers[begin as usize..self.ends[index] as usize];
        let (content, commit, revision, outcome): Row = codec::decode(row).expect("it was encoded here");
        StoredAnswer {
            content: Content::from_be_bytes(content),
            commit: self.commit + commit,
            revision: self.revision + revision,
            outcome,
        }
    }
}
