//! What a scan has found in a file, or in one block of it.

use std::io::Read;
use std::ops::Range;

/// The work that one scan may do, in units of one copied or searched byte. A file can point at the same data many times,
/// or hold data that expands a thousandfold.
const MAX_WORK: usize = 256 << 20;
/// The work of visiting one directory entry, segment or property, which may also store a patch.
const WORK_PER_ITEM: usize = 256;

/// Scans one kind of block. The positions of its patches are relative to the block.
pub type Scanner = fn(&[u8], &mut Findings);

pub struct Findings {
    pub needs_maker_notes: bool,
    has_location: bool,
    patches: Vec<Patch>,
    /// `None` once the scan has given up.
    work_left: Option<usize>,
}

struct Patch {
    range: Range<usize>,
    contents: Contents,
}

enum Contents {
    Fill(u8),
    Bytes(Vec<u8>),
}

impl Findings {
    pub fn new(needs_maker_notes: bool) -> Findings {
        Findings { needs_maker_notes, has_location: false, patches: Vec::new(), work_left: Some(MAX_WORK) }
    }

    /// Whether the scan has found a location, or could not rule one out.
    pub fn may_have_location(&self) -> bool {
        self.has_location || self.has_given_up()
    }

    pub fn has_given_up(&self) -> bool {
        self.work_left.is_none()
    }

    pub fn note_location(&mut self) {
        self.has_location = true;
    }

    /// Counts the work of reading some bytes. Returns `None` if the scan must give up.
    pub fn spend(&mut self, bytes: usize) -> Option<()> {
        self.work_left = self.work_left?.checked_sub(bytes);
        self.work_left.map(drop)
    }

    /// Like [`spend`](Self::spend), for one item of a list.
    pub fn spend_item(&mut self) -> Option<()> {
        self.spend(WORK_PER_ITEM)
    }

    /// Reads a decompressor's output. That of damaged data ends early.
    pub fn decompress(&mut self, decoder: impl Read) -> Option<Vec<u8>> {
        // Setting up a decompressor costs about as much as this many bytes.
        const SETUP_WORK: usize = 64 << 10;

        self.spend(SETUP_WORK)?;
        let limit = self.work_left? / 4;
        let mut output = Vec::new();
        let _ = decoder.take(limit as u64).read_to_end(&mut output);
        if output.len() == limit {
            self.work_left = None;
        }
        self.spend(output.len())?;
        Some(output)
    }

    pub fn fill(&mut self, range: Range<usize>, byte: u8) {
        self.patches.push(Patch { range, contents: Contents::Fill(byte) });
    }

    pub fn zero(&mut self, range: Range<usize>) {
        self.fill(range, 0);
    }

    /// Replaces a range. Only a format without absolute offsets may change its length.
    pub fn replace(&mut self, range: Range<usize>, bytes: Vec<u8>) {
        self.patches.push(Patch { range, contents: Contents::Bytes(bytes) });
    }

    /// Drops the patches so far that overlap any of these ranges.
    pub fn drop_patches_in(&mut self, mut ranges: Vec<Range<usize>>) {
        ranges.retain(|range| !range.is_empty());
        ranges.sort_unstable_by_key(|range| range.start);
        // Each range is extended to the end of those before it, so that only the last one before a patch's end matters.
        let mut end = 0;
        for range in &mut ranges {
            end = end.max(range.end);
            range.end = end;
        }
        self.patches.retain(|patch| {
            let earlier = &ranges[..ranges.partition_point(|range| range.start < patch.range.end)];
            earlier.last().is_none_or(|range| range.end <= patch.range.start)
        });
    }

    /// Scans a block, and returns its patches instead of adding them.
    fn scan_apart(&mut self, block: &[u8], scan: Scanner) -> Vec<Patch> {
        let earlier = self.patches.len();
        if self.spend_item().is_some() {
            scan(block, self);
        }
        self.patches.split_off(earlier)
    }

    /// Scans a block that cannot be patched.
    pub fn detect(&mut self, block: &[u8], scan: Scanner) {
        self.scan_apart(block, scan);
    }

    /// Scans the block at `range` of `data`.
    pub fn scan_range(&mut self, data: &[u8], range: Range<usize>, scan: Scanner) {
        let Some(block) = data.get(range.clone()) else { return };
        for patch in self.scan_apart(block, scan) {
            let moved = range.start + patch.range.start..range.start + patch.range.end;
            self.patches.push(Patch { range: moved, ..patch });
        }
    }

    /// Scans a block that is not stored as it is. Returns the patched block, if it has patches.
    pub fn scan_decoded(&mut self, block: &[u8], scan: Scanner) -> Option<Vec<u8>> {
        let patches = self.scan_apart(block, scan);
        if patches.is_empty() { None } else { Some(apply(block, patches)) }
    }

    /// Scans a block that is split into these ranges of `data`.
    pub fn scan_pieces(&mut self, data: &[u8], pieces: &[Range<usize>], scan: Scanner) -> Option<()> {
        let mut block = Vec::new();
        for piece in pieces {
            self.spend(piece.len())?;
            block.extend_from_slice(data.get(piece.clone())?);
        }
        let patched = self.scan_decoded(&block, scan)?;
        let mut rest = &patched[..];
        for piece in pieces {
            self.replace(piece.clone(), rest.split_off(..piece.len())?.to_vec());
        }
        Some(())
    }

    /// Returns a patched copy of the file that was scanned.
    pub fn apply(self, file: &[u8]) -> Vec<u8> {
        apply(file, self.patches)
    }
}

/// Where patches overlap, the one that starts first wins, and then the longer one.
fn apply(data: &[u8], mut patches: Vec<Patch>) -> Vec<u8> {
    patches.sort_by_key(|patch| (patch.range.start, std::cmp::Reverse(patch.range.end)));
    let mut output = Vec::with_capacity(data.len());
    let mut position = 0;
    for Patch { range, contents } in patches {
        if range.end <= position {
            continue;
        }
        let start = range.start.max(position);
        output.extend_from_slice(&data[position..start]);
        match contents {
            Contents::Fill(byte) => output.resize(output.len() + range.end - start, byte),
            Contents::Bytes(bytes) => output.extend_from_slice(bytes.get(start - range.start..).unwrap_or_default()),
        }
        position = range.end;
    }
    output.extend_from_slice(&data[position..]);
    output
}
