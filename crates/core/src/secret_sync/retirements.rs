//! Which cluster keys are retired on every member.
//!
//! Each key has a count of its retirements and their undoings, so an odd count means that it is retired. Of two
//! counts, the higher is the later.
//!
//! Only a *change* of the key files counts. A key that was already retired when the record began keeps the count
//! zero, so its retirement stays local.

use std::collections::BTreeSet;

use image_cloud_protocol::id::KeyId;
use image_cloud_protocol::secret_sync::RetirementCounts;
use serde::{Deserialize, Serialize};

/// What the nodes of one secrets directory know about retirements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetirementRecord {
    pub counts: RetirementCounts,
    /// The keys that were retired in the key files when a node last read or wrote them.
    pub retired_in_files: BTreeSet<KeyId>,
}

impl RetirementRecord {
    pub fn new(retired_in_files: BTreeSet<KeyId>) -> RetirementRecord {
        RetirementRecord { counts: RetirementCounts::new(), retired_in_files }
    }

    /// Observes the key files, and counts the operator's changes to them.
    pub fn observe_files(&mut self, usable: &BTreeSet<KeyId>, retired: &BTreeSet<KeyId>) {
        let retired_everywhere = self.retired();
        for id in retired.difference(&self.retired_in_files) {
            if !retired_everywhere.contains(id) {
                count_change(&mut self.counts, *id);
            }
        }
        for id in usable.intersection(&self.retired_in_files) {
            if retired_everywhere.contains(id) {
                count_change(&mut self.counts, *id);
            }
        }
        self.retired_in_files.clone_from(retired);
    }

    /// Merges a member's counts.
    pub fn merge(&mut self, peer: &RetirementCounts) {
        for (id, peer_count) in peer {
            let count = self.counts.entry(*id).or_default();
            *count = (*count).max(*peer_count);
        }
    }

    /// Returns the keys that every member retires.
    pub fn retired(&self) -> BTreeSet<KeyId> {
        self.counts.iter().filter(|(_, count)| !count.is_multiple_of(2)).map(|(id, _)| *id).collect()
    }

    /// Returns the keys whose retirement every member undoes.
    pub fn reinstated(&self) -> BTreeSet<KeyId> {
        self.counts.iter().filter(|(_, count)| count.is_multiple_of(2)).map(|(id, _)| *id).collect()
    }
}

fn count_change(counts: &mut RetirementCounts, id: KeyId) {
    let count = counts.entry(id).or_default();
    *count = count.saturating_add(1);
}
