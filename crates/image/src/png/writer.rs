//! Writes PNG bytes, bits and chunks into a preallocated buffer.

use crate::png::SIGNATURE;

/// A writer over a buffer large enough for the entire file. Bits are packed LSB first, as in DEFLATE (RFC 1951).
#[derive(Debug)]
pub(crate) struct PngWriter {
    bytes: Vec<u8>,
    position: usize,
    bits: u64,
    pending_bits: u32,
}

/// The start offset of an unfinished chunk.
#[derive(Debug)]
#[must_use]
pub(crate) struct UnfinishedPngChunk(usize);

impl PngWriter {
    /// Creates a writer at the start of `buffer`. The output must fit in the buffer.
    pub fn new(buffer: Vec<u8>) -> Self {
        PngWriter { bytes: buffer, position: 0, bits: 0, pending_bits: 0 }
    }

    /// Returns the written file.
    pub fn finish(mut self) -> Vec<u8> {
        self.bytes.truncate(self.position);
        self.bytes
    }

    /// Writes bytes. The stream must be byte-aligned.
    pub fn put(&mut self, bytes: &[u8]) {
        debug_assert_eq!(self.pending_bits, 0);
        self.next_slice(bytes.len()).copy_from_slice(bytes);
    }

    /// Advances by `length` bytes and returns them for the caller to fill.
    pub fn next_slice(&mut self, length: usize) -> &mut [u8] {
        let start = self.position;
        self.position += length;
        &mut self.bytes[start..start + length]
    }

    /// Writes the signature and header chunk of a non-interlaced 8-bit RGB image.
    pub fn write_header(&mut self, width: u32, height: u32) {
        self.put(&SIGNATURE);
        let chunk = self.begin_chunk(b"IHDR");
        self.put(&width.to_be_bytes());
        self.put(&height.to_be_bytes());
        self.put(&[8, 2, 0, 0, 0]);
        self.end_chunk(chunk);
    }

    /// Starts a chunk.
    pub fn begin_chunk(&mut self, kind: &[u8; 4]) -> UnfinishedPngChunk {
        let start = self.position;
        self.next_slice(4);
        self.next_slice(4).copy_from_slice(kind);
        UnfinishedPngChunk(start)
    }

    /// Finishes a chunk by writing its length and its CRC, while the data is still in cache. Pending bits carry over to
    /// the next chunk.
    pub fn end_chunk(&mut self, UnfinishedPngChunk(start): UnfinishedPngChunk) {
        let length = (self.position - start - 8) as u32;
        self.bytes[start..start + 4].copy_from_slice(&length.to_be_bytes());
        let crc = crc32fast::hash(&self.bytes[start + 4..self.position]);
        self.next_slice(4).copy_from_slice(&crc.to_be_bytes());
    }

    /// Writes a complete chunk.
    pub fn write_chunk(&mut self, kind: &[u8; 4], data: &[u8]) {
        let chunk = self.begin_chunk(kind);
        self.put(data);
        self.end_chunk(chunk);
    }

    /// Writes the low `count` ≤ 32 bits of `bits`. The remaining bits must be zero.
    pub fn put_bits(&mut self, bits: u32, count: u32) {
        self.bits |= u64::from(bits) << self.pending_bits;
        self.pending_bits += count;
        while self.pending_bits >= 8 {
            self.next_slice(1)[0] = self.bits as u8;
            self.bits >>= 8;
            self.pending_bits -= 8;
        }
    }

    /// Pads to a byte boundary with zero bits.
    pub fn align(&mut self) {
        if self.pending_bits > 0 {
            self.put_bits(0, 8 - self.pending_bits);
        }
    }

    /// Writes the code for each byte of `data`. Codes must be at most 12 bits long.
    pub fn put_codes(&mut self, data: &[u8], codes: &[HuffmanCode; 256]) {
        let (mut bits, mut pending_bits, mut position) = (self.bits, self.pending_bits, self.position);
        let (groups, rest) = data.as_chunks::<4>();
        for group in groups {
            // At most 7 + 4 × 12 bits are pending, which fits in a `u64`.
            for &byte in group {
                let code = codes[usize::from(byte)];
                bits |= u64::from(code.bits) << pending_bits;
                pending_bits += u32::from(code.length);
            }
            self.bytes[position..position + 8].copy_from_slice(&bits.to_le_bytes());
            position += (pending_bits / 8) as usize;
            bits >>= pending_bits & !7;
            pending_bits &= 7;
        }
        (self.bits, self.pending_bits, self.position) = (bits, pending_bits, position);
        for &byte in rest {
            let code = codes[usize::from(byte)];
            self.put_bits(u32::from(code.bits), u32::from(code.length));
        }
    }
}

/// A Huffman code in output order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HuffmanCode {
    /// The code bits, LSB first.
    pub bits: u16,
    /// The code length in bits, or 0 for an unused symbol.
    pub length: u16,
}
