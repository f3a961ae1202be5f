//! Finds the blocks that keep some contents from a recipient.
//!
//! A block *bars* every version of its photos, and every photo that is related to them. A lift frees only its own
//! contents: they are no longer barred, and no longer bar others.

use std::collections::BTreeMap;

use image_cloud_protocol::user::UnixMillis;

use super::entry::{Contents, Scope};
use super::record::{PhotoId, Record};
use super::relation::RelationIndex;

/// One block that bars some contents.
#[derive(Clone)]
pub struct Bar {
    /// The block's index in the record.
    pub block: usize,
    pub scope: Scope,
    pub from: Option<UnixMillis>,
    pub is_inferred: bool,
    /// Whether the block lists these very contents, so that its command has closed their copies or was about to.
    pub is_listed: bool,
    /// The blocked contents, unless they are a version of the same photo.
    pub related_to: Option<Contents>,
}

impl Bar {
    pub fn has_started(&self, now: UnixMillis) -> bool {
        self.from.is_none_or(|from| from <= now)
    }
}

/// The blocks in force for one recipient, indexed so that a lookup does not depend on the number of photos.
pub struct Blocks {
    recipient: Vec<Scope>,
    listed: BTreeMap<Contents, Vec<usize>>,
    by_photo: BTreeMap<PhotoId, BTreeMap<usize, Option<Contents>>>,
    by_relation: RelationIndex<usize, Contents>,
}

impl Blocks {
    /// Indexes the blocks that have one of these scopes. Lifts count if they are for one of them, or for everyone.
    pub fn new(record: &Record, recipient: Vec<Scope>) -> Blocks {
        let by_relation = RelationIndex::new();
        let mut blocks = Blocks { recipient, listed: BTreeMap::new(), by_photo: BTreeMap::new(), by_relation };
        for (index, block) in record.blocks.iter().enumerate() {
            if !blocks.recipient.contains(&block.scope) {
                continue;
            }
            for contents in &block.contents {
                if let Some(photo) = blocks.list(record, index, contents, None) {
                    blocks.by_relation.insert(record, photo, &index, contents);
                }
            }
            // If the block names several photos, it does not say which of them is the cause.
            let is_one_photo = record.photos_of(&block.contents).len() == 1;
            let cause = block.contents.last().filter(|_| is_one_photo);
            for contents in &block.related {
                blocks.list(record, index, contents, cause);
            }
        }
        blocks
    }

    /// Returns the photo of these contents, unless they are lifted.
    fn list(
        &mut self,
        record: &Record,
        block: usize,
        contents: &Contents,
        cause: Option<&Contents>,
    ) -> Option<PhotoId> {
        if self.is_lifted(record, block, contents) {
            return None;
        }
        let photo = record.photo(contents)?;
        self.listed.entry(contents.clone()).or_default().push(block);
        self.by_photo.entry(photo).or_default().insert(block, cause.cloned());
        Some(photo)
    }

    pub fn is_lifted(&self, record: &Record, index: usize, contents: &Contents) -> bool {
        let block = &record.blocks[index];
        let lifts = record.lifts.get(contents).into_iter().flatten();
        let mut later = lifts.filter(|(earlier_blocks, lift)| index < *earlier_blocks && lift.scope == block.scope);
        later.any(|(_, lift)| match &lift.to {
            Scope::Everyone => true,
            to => self.recipient.contains(to) && block.from.is_none_or(|from| from <= lift.at),
        })
    }

    /// Returns the blocks that bar these contents, oldest first.
    pub fn bars(&self, record: &Record, contents: &Contents) -> Vec<Bar> {
        let Some(photo) = record.photo(contents) else { return Vec::new() };
        let mut causes = self.by_photo.get(&photo).cloned().unwrap_or_default();
        for (block, cause) in self.by_relation.related_to(record, photo) {
            causes.entry(*block).or_insert_with(|| Some(cause.clone()));
        }
        causes.retain(|block, _| !self.is_lifted(record, *block, contents));
        let to_bar = |(index, related_to): (usize, Option<Contents>)| {
            let block = &record.blocks[index];
            Bar {
                block: index,
                scope: block.scope.clone(),
                from: block.from,
                is_inferred: block.is_inferred,
                is_listed: self.listed.get(contents).is_some_and(|blocks| blocks.contains(&index)),
                related_to,
            }
        };
        causes.into_iter().map(to_bar).collect()
    }
}
