//! Writes PNG bytes, bits and chunks into a preallocated buffer.

use crate::png::SIGNATURE;

/// A writer over a buffer large enough for the entire file. Bits are packed LSB first, as in DEFLATE (RFC 1951).
#[derive(Debug)]
pub(crate) struct Sink {
    bytes: Vec<u8>,
    at: usize,
    bits: u64,
    pending: u32,
}

/// The start offset of an unfinished chunk.
#[derive(Debug)]
#[must_use]
pub(crate) struct OpenChunk(usize);

impl Sink {
    /// Creates a writer at the start of `buffer`. The output must fit in the buffer.
    pub fn new(buffer: Vec<u8>) -> Self {
        Sink { bytes: buffer, at: 0, bits: 0, pending: 0 }
    }

    /// Returns the written file.
    pub fn finish(mut self) -> Vec<u8> {
        self.bytes.truncate(self.at);
        self.bytes
    }

    /// Writes bytes. The stream must be byte-aligned.
    pub fn put(&mut self, bytes: &[u8]) {
        debug_assert_eq!(self.pending, 0);
        self.space(bytes.len()).copy_from_slice(bytes);
    }

    /// Advances by `length` bytes and returns them for the caller to fill.
    pub fn space(&mut self, length: usize) -> &mut [u8] {
        let start = self.at;
        self.at += length;
        &mut self.bytes[start..start + length]
    }

    /// Writes the signature and header chunk of a non-interlaced 8-bit RGB image.
    pub fn header(&mut self, width: u32, height: u32) {
        self.put(&SIGNATURE);
        let chunk = self.open(b"IHDR");
        self.put(&width.to_be_bytes());
        self.put(&height.to_be_bytes());
        self.put(&[8, 2, 0, 0, 0]);
        self.close(chunk);
    }

    /// Starts a chunk.
    pub fn open(&mut self, kind: &[u8; 4]) -> OpenChunk {
        let start = self.at;
        self.space(4);
        self.space(4).copy_from_slice(kind);
        OpenChunk(start)
    }

    /// Finishes a chunk by writing its length and its CRC, while the data is still in cache. Pending bits carry over to
    /// the next chunk.
    pub fn close(&mut self, OpenChunk(start): OpenChunk) {
        let length = (self.at - start - 8) as u32;
        self.bytes[start..start + 4].copy_from_slice(&length.to_be_bytes());
        let sum = crc32fast::hash(&self.bytes[start + 4..self.at]);
        self.space(4).copy_from_slice(&sum.to_be_bytes());
    }

    /// Writes a complete chunk.
    pub fn chunk(&mut self, kind: &[u8; 4], data: &[u8]) {
        let chunk = self.open(kind);
        self.put(data);
        self.close(chunk);
    }

    /// Writes the low `count` ≤ 32 bits of `bits`. The remaining bits must be zero.
    pub fn put_bits(&mut self, bits: u32, count: u32) {
        self.bits |= u64::from(bits) << self.pending;
        self.pending += count;
        while self.pending >= 8 {
            self.space(1)[0] = self.bits as u8;
            self.bits >>= 8;
            self.pending -= 8;
        }
    }

    /// Pads to a byte boundary with zero bits.
    pub fn align(&mut self) {
        if self.pending > 0 {
            self.put_bits(0, 8 - self.pending);
        }
    }

    /// Writes the code for each byte of `data`. Codes must be at most 12 bits long.
    pub fn put_codes(&mut self, data: &[u8], codes: &[Code; 256]) {
        let (mut bits, mut pending, mut at) = (self.bits, self.pending, self.at);
        let (fours, rest) = data.as_chunks::<4>();
        for four in fours {
            // At most 7 + 4 × 12 bits are pending, which fits in a `u64`.
            for &byte in four {
                let code = codes[usize::from(byte)];
                bits |= u64::from(code.bits) << pending;
                pending += u32::from(code.length);
            }
            self.bytes[at..at + 8].copy_from_slice(&bits.to_le_bytes());
            at += (pending / 8) as usize;
            bits >>= pending & !7;
            pending &= 7;
        }
        (self.bits, self.pending, self.at) = (bits, pending, at);
        for &byte in rest {
            let code = codes[usize::from(byte)];
            self.put_bits(u32::from(code.bits), u32::from(code.length));
        }
    }
}

/// A Huffman code in output order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Code {
    /// The code bits, LSB first.
    pub bits: u16,
    /// The code length in bits, or 0 for an unused symbol.
    pub length: u16,
}
