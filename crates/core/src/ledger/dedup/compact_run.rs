//! A sorted run: a compact, immutable block of cached results.

use image_cloud_base::protocol::codec;

use super::{Content, Id, Outcome, StoredAnswer};

/// Encoded results, sorted by ID. Each takes 16 bytes for the ID, 4 for its end offset and about 16 for the result of a
/// single-operation command, compared with 56 bytes when decoded.
#[derive(Debug)]
pub(super) struct Run {
    ids: Vec<Id>,
    /// End offset of each result in `answers`.
    ends: Vec<u32>,
    answers: Vec<u8>,
    /// The lowest commit and revision in the run. Results store deltas from these, which encode in fewer bytes.
    commit: u64,
    revision: u64,
}

/// An encoded result: request fingerprint, commit delta, revision delta and outcome.
type Row = ([u8; size_of::<Content>()], u64, u64, Outcome);

impl Run {
    /// Encodes `entries`, which must be sorted by ID.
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

    /// Decodes the result for the ID at `index` in [`Run::ids`].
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
