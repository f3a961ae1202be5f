//! Writes PNG bytes and chunks into a preallocated buffer.

use crate::png::SIGNATURE;

/// The sizes of the two fields that precede a chunk's data.
const LENGTH_BYTES: usize = 4;
const TYPE_BYTES: usize = 4;

/// The end of the `IHDR` chunk: 8 bits per sample, RGB, standard compression and filters, no interlacing.
const PIXEL_FORMAT: [u8; 5] = [8, 2, 0, 0, 0];

/// A writer over a buffer that may have been used before. Only the bytes before `position` belong to the file.
#[derive(Debug)]
pub(crate) struct PngWriter {
    buffer: Vec<u8>,
    position: usize,
}

/// The start offset of an unfinished chunk.
#[derive(Debug)]
#[must_use]
pub(crate) struct UnfinishedPngChunk(usize);

impl PngWriter {
    /// Creates a writer at the start of `buffer`, which grows if the output does not fit.
    pub fn new(buffer: Vec<u8>) -> Self {
        PngWriter { buffer, position: 0 }
    }

    /// Returns the written file.
    pub fn finish(mut self) -> Vec<u8> {
        self.buffer.truncate(self.position);
        self.buffer
    }

    pub fn put(&mut self, bytes: &[u8]) {
        self.next_slice(bytes.len()).copy_from_slice(bytes);
    }

    /// Advances by `length` bytes and returns them for the caller to fill.
    pub fn next_slice(&mut self, length: usize) -> &mut [u8] {
        let start = self.position;
        self.position += length;
        if self.buffer.len() < self.position {
            self.buffer.resize(self.position, 0);
        }
        &mut self.buffer[start..start + length]
    }

    /// Lets `fill` write up to `max_length` bytes, and advances by the length that it returns.
    pub fn put_with(&mut self, max_length: usize, fill: impl FnOnce(&mut [u8]) -> usize) {
        let start = self.position;
        let written = fill(self.next_slice(max_length));
        self.position = start + written;
    }

    /// Writes the signature and header chunk of a non-interlaced 8-bit RGB image.
    pub fn write_header(&mut self, width: u32, height: u32) {
        self.put(&SIGNATURE);
        let chunk = self.begin_chunk(b"IHDR");
        self.put(&width.to_be_bytes());
        self.put(&height.to_be_bytes());
        self.put(&PIXEL_FORMAT);
        self.end_chunk(chunk);
    }

    /// Starts a chunk, leaving room for the length that [`Self::end_chunk`] fills in.
    pub fn begin_chunk(&mut self, kind: &[u8; 4]) -> UnfinishedPngChunk {
        let start = self.position;
        self.next_slice(LENGTH_BYTES);
        self.put(kind);
        UnfinishedPngChunk(start)
    }

    /// Finishes a chunk by writing its length and its CRC, while the data is still in cache.
    pub fn end_chunk(&mut self, UnfinishedPngChunk(start): UnfinishedPngChunk) {
        let type_start = start + LENGTH_BYTES;
        let data_start = type_start + TYPE_BYTES;
        let length = (self.position - data_start) as u32;
        self.buffer[start..type_start].copy_from_slice(&length.to_be_bytes());
        let crc = crc32fast::hash(&self.buffer[type_start..self.position]);
        self.put(&crc.to_be_bytes());
    }

    /// Writes a complete chunk.
    pub fn write_chunk(&mut self, kind: &[u8; 4], data: &[u8]) {
        let chunk = self.begin_chunk(kind);
        self.put(data);
        self.end_chunk(chunk);
    }
}
