//! Merges the logs of an owner's computers, without I/O.
//!
//! A log consists of *lines*, each with a random ID. The cluster stores them in encrypted *parts*, and its order
//! decides. A line that the cluster lacks is *pending*, and counts as later than all stored ones:
//!
//! ```text
//! laptop    [a b] [c]  x      x is pending
//! cluster   [a b] [c] [d]     d comes from the desktop
//! laptop    [a b] [c] [d] x   after an exchange, in which d has arrived
//! cluster   [a b] [c] [d] [x]
//! ```
//!
//! A block and a gift that were written without knowledge of each other may leave a blocked photo open. So may a restore,
//! which shows as stored lines that become pending again. Such blocks are noted in [`History::to_enforce`].

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_client::keystore::CatalogEntry;
use image_cloud_protocol::blobs::{BlobRef, FileHash};
use image_cloud_protocol::id::{ImageId, RequestId, UserKeyId};
use image_cloud_protocol::owner::PART_OVERHEAD_BYTES;
use serde::{Deserialize, Serialize};

use super::entry::{Block, Contents, Entry, Scope};
use super::record::Record;

/// How much of the ledger the inline parts may use before they are moved into blobs. An inline part needs no upload, so
/// most commands store their lines with one request. The value is an estimate: a quarter of the ledger's limit.
const MAX_INLINE_BYTES: u64 = 256 << 10;

/// A blob ends with the line that reaches this size. An owner whose storage quota is used up can still upload 1 MiB.
const BLOB_BYTES: usize = 512 << 10;

/// One atomic addition to the log. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    pub id: RequestId,
    pub entries: Vec<Entry>,
    /// Catalog entries, for the owner's other computers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<CatalogEntry>,
}

/// What this computer knows of a part in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub file: BlobRef,
    pub is_inline: bool,
    /// The owner's key that opens it. `None` if it is lost, or was encrypted to keys that this computer lacks.
    pub key: Option<UserKeyId>,
    pub lines: Vec<RequestId>,
}

/// What this computer has learned of the cluster's parts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Exchange {
    /// The last part that is unchanged.
    pub after: Option<FileHash>,
    /// All parts that follow it.
    pub parts: Vec<Part>,
    /// Their lines, as far as this computer lacked them.
    pub arrived: Vec<Line>,
    pub to_enforce: BTreeSet<Contents>,
    /// Whether the cluster has lost a part that this computer never read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_gap: bool,
}

pub struct Merge {
    pub exchange: Exchange,
    /// The blocks to log after it.
    pub repeated: Vec<Entry>,
}

/// The next write to the cluster.
pub struct Upload {
    /// The cluster's last part, as far as this computer knows.
    pub last: Option<FileHash>,
    /// The number of parts to keep, and the last of them.
    pub keep: usize,
    pub after: Option<FileHash>,
    pub is_inline: bool,
    pub chunks: Vec<Chunk>,
}

/// The contents of a new part.
#[derive(Default)]
pub struct Chunk {
    pub lines: Vec<RequestId>,
    /// One line of JSON for each.
    pub json: Vec<u8>,
}

#[derive(Clone, Default)]
pub struct History {
    /// In the order in which this computer got them.
    lines: Vec<Line>,
    positions: BTreeMap<RequestId, usize>,
    parts: Vec<Part>,
    pending: Vec<RequestId>,
    /// The copies that the lines describe, and whether they name the original.
    copies: BTreeMap<ImageId, bool>,
    /// The contents whose blocks must be applied again.
    pub to_enforce: BTreeSet<Contents>,
    /// Whether there is a gap that has not yet stopped a command that gives.
    pub has_unreported_gap: bool,
}

impl History {
    /// Adds a pending line, unless it is empty or known.
    pub fn add(&mut self, line: Line) {
        let is_empty = line.entries.is_empty() && line.copies.is_empty();
        if is_empty || self.positions.contains_key(&line.id) {
            return;
        }
        for copy in &line.copies {
            *self.copies.entry(copy.image).or_default() |= copy.original.is_some();
        }
        self.pending.push(line.id);
        self.positions.insert(line.id, self.lines.len());
        self.lines.push(line);
    }

    pub fn apply(&mut self, exchange: Exchange) {
        for line in exchange.arrived {
            self.add(line);
        }
        self.to_enforce.extend(exchange.to_enforce);
        self.has_unreported_gap |= exchange.has_gap;
        // Another command may have replaced that part meanwhile. The next exchange then lists these parts again.
        let Some(keep) = self.count_through(exchange.after) else { return };
        self.pending = self.pending_after(keep, &exchange.parts);
        self.parts.truncate(keep);
        self.parts.extend(exchange.parts);
    }

    /// Completes an exchange whose `arrived` has all lines of its parts. Returns `None` if it holds no news.
    /// `has_unlogged_copies` says that the catalog has copies which no line describes yet.
    pub fn merge(&self, exchange: Exchange, has_unlogged_copies: bool) -> Option<Merge> {
        let (keep, mut exchange) = self.without_known(exchange);
        if exchange.parts.is_empty() && keep == self.parts.len() {
            return None;
        }
        let pending = self.lines_of(self.pending_after(keep, &exchange.parts));
        let was_pending: BTreeSet<&RequestId> = self.pending.iter().collect();
        let lost: Vec<&Line> = pending.iter().copied().filter(|line| !was_pending.contains(&line.id)).collect();
        let arrived: Vec<&Line> = exchange.arrived.iter().collect();

        let is_concurrent = !arrived.is_empty() && (has_unlogged_copies || !pending.is_empty());
        let to_enforce = if is_concurrent { in_doubt(&[&pending[..], &arrived].concat()) } else { blocked(&lost) };
        let mut repeated = repeat_blocks(entries(&arrived), entries(&pending));
        repeated.extend(repeat_blocks(entries(&self.overtaking(keep, &lost)), entries(&lost)));
        exchange.to_enforce = to_enforce;
        Some(Merge { exchange, repeated })
    }

    /// Drops the parts and lines that this computer has. Also returns the number of its parts that stay.
    fn without_known(&self, mut exchange: Exchange) -> (usize, Exchange) {
        let skipped = self.count_through(exchange.after).unwrap_or(self.parts.len());
        let unchanged = exchange.parts.iter().zip(&self.parts[skipped..]).take_while(|(new, old)| new == old).count();
        if let Some(last_unchanged) = exchange.parts.drain(..unchanged).next_back() {
            exchange.after = Some(last_unchanged.file.hash);
        }
        exchange.arrived.retain(|line| !self.positions.contains_key(&line.id));
        (skipped + unchanged, exchange)
    }

    /// Returns the lines that followed all the lost ones, and now precede them. A lost blob leaves such a gap.
    fn overtaking(&self, keep: usize, lost: &[&Line]) -> Vec<&Line> {
        let Some(last_lost) = lost.last() else { return Vec::new() };
        let stored = self.parts[keep..].iter().flat_map(|part| &part.lines).copied();
        self.lines_of(stored.skip_while(|id| *id != last_lost.id).skip(1))
    }

    /// Returns the write that stores the pending lines, and that replaces the parts which `key` does not open.
    pub fn next_upload(&self, key: UserKeyId) -> Option<Upload> {
        let mut keep = self.parts.iter().take_while(|part| part.key == Some(key)).count();
        if keep == self.parts.len() && self.pending.is_empty() {
            return None;
        }
        let mut chunks = self.chunks_after(keep);
        let kept_inline = self.parts[..keep].iter().filter(|part| part.is_inline).map(|part| part.file.bytes);
        let inline_sizes = kept_inline.chain(chunks.iter().map(|chunk| chunk.json.len() as u64));
        let is_inline = inline_sizes.map(|bytes| bytes + PART_OVERHEAD_BYTES).sum::<u64>() <= MAX_INLINE_BYTES;
        if !is_inline {
            keep = self.parts[..keep].iter().take_while(|part| !part.is_inline).count();
            chunks = self.chunks_after(keep);
        }
        let after = self.parts[..keep].last().map(|part| part.file.hash);
        Some(Upload { last: self.last_part(), keep, after, is_inline, chunks })
    }

    /// Replays all lines in the cluster's order.
    pub fn record(&self) -> Record {
        let mut record = Record::default();
        for line in self.ids_after(0).filter_map(|id| self.line(id)) {
            line.entries.iter().for_each(|entry| record.apply(entry.clone()));
        }
        record
    }

    /// The lines in the order in which this computer got them.
    pub fn lines(&self) -> &[Line] {
        &self.lines
    }

    pub fn part(&self, hash: FileHash) -> Option<&Part> {
        self.parts.iter().find(|part| part.file.hash == hash)
    }

    pub fn last_part(&self) -> Option<FileHash> {
        self.parts.last().map(|part| part.file.hash)
    }

    /// Whether the entry would tell the other computers something new.
    pub fn lacks_copy(&self, copy: &CatalogEntry) -> bool {
        let is_news = self.copies.get(&copy.image).is_none_or(|has_original| !has_original && copy.original.is_some());
        is_news && !copy.header.is_empty()
    }

    fn line(&self, id: RequestId) -> Option<&Line> {
        self.lines.get(*self.positions.get(&id)?)
    }

    fn lines_of(&self, ids: impl IntoIterator<Item = RequestId>) -> Vec<&Line> {
        ids.into_iter().filter_map(|id| self.line(id)).collect()
    }

    /// Counts the parts up to and including `last`. Returns `None` if that part is unknown.
    fn count_through(&self, last: Option<FileHash>) -> Option<usize> {
        let Some(last) = last else { return Some(0) };
        self.parts.iter().rposition(|part| part.file.hash == last).map(|index| index + 1)
    }

    /// Returns the lines that follow the first `keep` parts, including the pending ones.
    fn ids_after(&self, keep: usize) -> impl Iterator<Item = RequestId> {
        self.parts[keep..].iter().flat_map(|part| &part.lines).chain(&self.pending).copied()
    }

    /// Returns the lines that are pending once `parts` follow the first `keep` parts.
    fn pending_after(&self, keep: usize, parts: &[Part]) -> Vec<RequestId> {
        let stored: BTreeSet<&RequestId> = parts.iter().flat_map(|part| &part.lines).collect();
        self.ids_after(keep).filter(|id| !stored.contains(id)).collect()
    }

    fn chunks_after(&self, keep: usize) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        let mut chunk = Chunk::default();
        for line in self.ids_after(keep).filter_map(|id| self.line(id)) {
            serde_json::to_writer(&mut chunk.json, line).expect("a line has only UTF-8 paths");
            chunk.json.push(b'\n');
            chunk.lines.push(line.id);
            if chunk.json.len() >= BLOB_BYTES {
                chunks.push(std::mem::take(&mut chunk));
            }
        }
        if !chunk.lines.is_empty() {
            chunks.push(chunk);
        }
        chunks
    }
}

/// Reverses the encoding of [`Chunk::json`].
pub fn parse_lines(json: &[u8]) -> serde_json::Result<Vec<Line>> {
    serde_json::Deserializer::from_slice(json).into_iter().collect()
}

fn entries<'a>(lines: &[&'a Line]) -> impl Iterator<Item = &'a Entry> {
    lines.iter().flat_map(|line| &line.entries)
}

/// Returns the blocks that the owner asked for.
fn blocks<'a>(entries: impl Iterator<Item = &'a Entry>) -> impl Iterator<Item = &'a Block> {
    entries.filter_map(|entry| match entry {
        Entry::Block(block) if !block.is_inferred => Some(block),
        _ => None,
    })
}

fn blocked(lines: &[&Line]) -> BTreeSet<Contents> {
    blocks(entries(lines)).flat_map(|block| block.contents.iter().chain(&block.related)).cloned().collect()
}

/// Returns what concurrent lines have blocked. If there is any, adds what they have given, which may be related to it.
fn in_doubt(lines: &[&Line]) -> BTreeSet<Contents> {
    let mut contents = blocked(lines);
    if contents.is_empty() {
        return contents;
    }
    contents.extend(lines.iter().flat_map(|line| &line.copies).map(CatalogEntry::contents));
    for entry in entries(lines) {
        if let Entry::Gave(gave) = entry {
            contents.insert(gave.contents.clone());
        }
    }
    contents
}

/// A lift frees its contents from all earlier blocks, even from those that its writer never saw. Returns the blocks among
/// `unseen` again, as far as they list the contents that `later` lifts.
pub fn repeat_blocks<'a>(
    unseen: impl Iterator<Item = &'a Entry>,
    later: impl Iterator<Item = &'a Entry>,
) -> Vec<Entry> {
    let mut lifted: BTreeSet<(&Scope, &Contents)> = BTreeSet::new();
    for entry in later {
        if let Entry::Lift(lift) = entry {
            lifted.insert((&lift.scope, &lift.contents));
        }
    }
    let mut repeated = Vec::new();
    for block in blocks(unseen) {
        let mut block = block.clone();
        block.contents.retain(|contents| lifted.contains(&(&block.scope, contents)));
        block.related.retain(|contents| lifted.contains(&(&block.scope, contents)));
        if !block.contents.is_empty() || !block.related.is_empty() {
            repeated.push(Entry::Block(block));
        }
    }
    repeated
}

#[cfg(test)]
mod tests;
