//! Reads and writes PNG chunks (ISO/IEC 15948). Pixel encoding and decoding is left to the `png` crate.
//!
//! A chunk consists of the length of its data, its type, the data and a CRC. All but the data take four bytes each.

pub(crate) mod writer;

use std::ops::Range;

/// The first eight bytes of every PNG file.
pub(crate) const SIGNATURE: [u8; 8] = *b"\x89PNG\r\n\x1a\n";

/// A chunk of a PNG file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PngChunk<'a> {
    /// The four-character chunk type.
    pub kind: [u8; 4],
    pub data: &'a [u8],
    /// Offset of the chunk data in the file.
    pub data_start: usize,
    crc: [u8; 4],
}

impl PngChunk<'_> {
    /// Returns the position of the whole chunk in the file.
    pub fn range(&self) -> Range<usize> {
        const LENGTH_AND_TYPE_BYTES: usize = 8;
        self.data_start - LENGTH_AND_TYPE_BYTES..self.data_start + self.data.len() + self.crc.len()
    }

    /// Returns whether the stored CRC matches the chunk.
    pub fn has_valid_crc(&self) -> bool {
        compute_crc(&self.kind, self.data) == self.crc
    }
}

/// An iterator over the chunks of a file that starts with [`SIGNATURE`]. Stops at the first incomplete chunk. It does not
/// check CRCs.
#[derive(Clone, Debug)]
pub(crate) struct PngChunkIter<'a> {
    file: &'a [u8],
    offset: usize,
}

impl<'a> PngChunkIter<'a> {
    pub fn new(file: &'a [u8]) -> Self {
        PngChunkIter { file, offset: SIGNATURE.len() }
    }
}

impl<'a> Iterator for PngChunkIter<'a> {
    type Item = PngChunk<'a>;

    fn next(&mut self) -> Option<PngChunk<'a>> {
        let (header, rest) = self.file.get(self.offset..)?.split_first_chunk::<8>()?;
        let length = u32::from_be_bytes([header[0], header[1], header[2], header[3]]) as usize;
        let kind = [header[4], header[5], header[6], header[7]];
        let (data, rest) = rest.split_at_checked(length)?;
        let crc = *rest.first_chunk::<4>()?;
        let data_start = self.offset + header.len();
        self.offset = data_start + length + crc.len();
        Some(PngChunk { kind, data, data_start, crc })
    }
}

pub(crate) fn encode_chunk(kind: &[u8; 4], data: &[u8]) -> Vec<u8> {
    let length = (data.len() as u32).to_be_bytes();
    [&length, kind, data, &compute_crc(kind, data)].concat()
}

pub(crate) fn compute_crc(kind: &[u8; 4], data: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(kind);
    hasher.update(data);
    hasher.finalize().to_be_bytes()
}
