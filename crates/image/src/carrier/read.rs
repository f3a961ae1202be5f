//! Reads the data of sealed images.
//!
//! A *native* file is exactly as this crate wrote it. It takes a fast path that reads its *segments*, the `IDAT` chunks
//! of the data area, directly. A file that other software has re-encoded is fully decoded.
//!
//! The image is a banner above the data area, where two samples (color values) carry one byte. The segments are either
//! *stored* (uncompressed) or *compact* (Huffman-coded). The data is read in order: first a *prefix* that includes the
//! header, and then the encrypted payload. See [`crate::carrier`] for the file layout.

use std::ops::Range;
use std::slice::ChunksExactMut;

use image_cloud_protocol::job::SealedImageEncoding;

use crate::buffer_pool::BufferPool;
use crate::carrier::huffman::{
    BitReader, END_OF_BLOCK_CODE, EncodedRow, FILTER_BYTE_CODE, HUFFMAN_HEADER, HUFFMAN_HEADER_TAIL,
    MAX_PARALLEL_SEGMENTS, STORED_BLOCK_START_BITS, decode_rows,
};
use crate::carrier::{EMPTY_BLOCK_LENGTH_FIELDS, LAYOUT_CHUNK, SealedImageLayout};
use crate::carrier_layout::{LOCATOR_MAGIC, WIDTHS};
use crate::decode::decode;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
use crate::lsb::read_nibbles;
use crate::png::{PngChunkIter, SIGNATURE};
use crate::probe_header::probe;

/// The end of a native file's `IHDR` chunk: 8 bits per sample, RGB, standard compression and filters, no interlacing.
const NATIVE_PIXEL_FORMAT: [u8; 5] = [8, 2, 0, 0, 0];
/// The first byte of a stored DEFLATE block that is not the last one.
const STORED_BLOCK_START: u8 = 0;
/// The first byte of an unfiltered PNG scanline.
const FILTER_NONE: u8 = 0;

/// A sealed image opened for reading.
#[derive(Debug)]
pub(crate) struct SealedImageReader<'a> {
    file: &'a [u8],
    pub layout: SealedImageLayout,
    source: DataSource,
}

#[derive(Debug)]
enum DataSource {
    /// The segments of a native file, which are decoded on demand.
    Native { segments: Vec<Segment>, encoding: SealedImageEncoding },
    /// The data extracted from a fully decoded image.
    Decoded(Vec<u8>),
}

/// The unread part of a segment.
#[derive(Debug)]
struct Segment {
    reader: BitReader,
    /// The offset of the segment's end in the file.
    end: usize,
    unread_rows: usize,
}

/// A segment, and the output rows to fill from it.
struct RowAssignment<'a> {
    segment: &'a mut Segment,
    rows: ChunksExactMut<'a, u8>,
}

impl<'a> SealedImageReader<'a> {
    /// Recognizes a file from this crate's writer by its chunk structure, without decoding. Allocation is bounded by
    /// the file length. Checksums are skipped, because the sealed data is authenticated.
    pub fn parse_native(file: &'a [u8], limits: &ImageSizeLimits) -> Option<Self> {
        if !file.starts_with(&SIGNATURE) {
            return None;
        }
        let mut chunks = PngChunkIter::new(file);
        let layout = read_native_layout(&mut chunks, limits)?;
        let ranges = find_segments(chunks, &layout)?;
        let first_byte = *file.get(ranges.first()?.start)?;
        let encoding =
            if first_byte == STORED_BLOCK_START { SealedImageEncoding::Stored } else { SealedImageEncoding::Compact };

        let mut segments = Vec::with_capacity(ranges.len());
        let mut remaining_rows = layout.data_rows as usize;
        for range in ranges {
            let rows = remaining_rows.min(layout.rows_per_segment());
            segments.push(Segment::open(file, range, rows, &layout, encoding)?);
            remaining_rows -= rows;
        }
        Some(SealedImageReader { file, layout, source: DataSource::Native { segments, encoding } })
    }

    /// Decodes a losslessly re-encoded file, and extracts its data area.
    pub fn decode_reencoded(file: &'a [u8], limits: &ImageSizeLimits) -> Result<Self, ImageError> {
        match ImageFileFormat::detect(file) {
            Some(ImageFileFormat::Png | ImageFileFormat::WebP) => {}
            Some(_) => return Err(ImageError::NotSealed),
            None if file.is_empty() => return Err(ImageError::Empty),
            None => return Err(ImageError::NotALockedPicture),
        }
        let probe = probe(file, limits)?;
        if probe.animated || !is_plausible_width(probe.width) {
            return Err(ImageError::NotSealed);
        }

        let mut no_pooling = BufferPool::new(0);
        let decoded = decode(file, &probe, limits, &mut no_pooling)?.into_8_bit();
        let samples = match decoded.channels() {
            3 => decoded.samples,
            // Drop the alpha channel that the other software added.
            4 => decoded.samples.chunks_exact(4).flat_map(|pixel| [pixel[0], pixel[1], pixel[2]]).collect(),
            _ => return Err(ImageError::NotSealed),
        };

        let banner_rows = read_locator(&samples).ok_or(ImageError::NotSealed)?;
        let (width, height) = (decoded.info.width, decoded.info.height);
        // Decoding applies the file's orientation tag, which can swap the width and the height.
        if !is_plausible_width(width) || banner_rows >= height {
            return Err(ImageError::NotSealed);
        }
        let layout = SealedImageLayout { width, banner_rows, data_rows: height - banner_rows };
        let mut data = vec![0; layout.data_bytes()];
        let data_area_start = samples.len() - 2 * data.len();
        read_nibbles(&samples[data_area_start..], &mut data);
        Ok(SealedImageReader { file, layout, source: DataSource::Decoded(data) })
    }

    pub fn is_native(&self) -> bool {
        matches!(self.source, DataSource::Native { .. })
    }

    /// Returns the encoding of the segments, or `None` if other software re-encoded the file.
    pub fn encoding(&self) -> Option<SealedImageEncoding> {
        match self.source {
            DataSource::Native { encoding, .. } => Some(encoding),
            DataSource::Decoded(_) => None,
        }
    }

    /// Extends `prefix`, the data read so far, to at least `length` bytes. Returns `None` if a segment is not in the native
    /// format or the data is too short.
    pub fn read_prefix(&mut self, prefix: &mut Vec<u8>, length: usize) -> Option<()> {
        let start = prefix.len();
        let length_of_whole_rows = length.next_multiple_of(self.layout.row_bytes());
        let end = length_of_whole_rows.max(start);
        if end > self.layout.data_bytes() {
            return None;
        }
        prefix.resize(end, 0);
        self.read_rows(start, &mut prefix[start..])
    }

    /// Returns `length` bytes of data from offset `start`. `prefix` is the data read so far, and must reach `start`.
    /// It consists of whole rows, so it may already include the first bytes of the payload.
    pub fn read_payload(
        mut self,
        prefix: &[u8],
        start: usize,
        length: usize,
        pool: &mut BufferPool,
    ) -> Option<Vec<u8>> {
        if start.checked_add(length)? > self.layout.data_bytes() {
            return None;
        }
        // The data area is padded to complete rows, so it may be longer than the payload.
        let mut data = pool.take(self.layout.data_bytes() - start);
        let payload_bytes_in_prefix = prefix.len() - start;
        let (already_read, unread) = data.split_at_mut(payload_bytes_in_prefix);
        already_read.copy_from_slice(&prefix[start..]);
        self.read_rows(prefix.len(), unread)?;
        data.truncate(length);
        Some(data)
    }

    /// Fills `data` with the next rows. `offset` is the number of bytes read so far. Only a decoded image needs it,
    /// because segments track their own positions.
    fn read_rows(&mut self, offset: usize, data: &mut [u8]) -> Option<()> {
        let row_bytes = self.layout.row_bytes();
        match &mut self.source {
            DataSource::Decoded(decoded) => {
                let rows = decoded.get(offset..offset + data.len())?;
                data.copy_from_slice(rows);
            }
            DataSource::Native { segments, encoding: SealedImageEncoding::Stored } => {
                let assignments = assign_rows(segments, data, row_bytes)?;
                for RowAssignment { segment, rows } in assignments {
                    for row in rows {
                        segment.read_stored_row(self.file, row)?;
                    }
                }
            }
            DataSource::Native { segments, encoding: SealedImageEncoding::Compact } => {
                let mut assignments = assign_rows(segments, data, row_bytes)?;
                for group in assignments.chunks_mut(MAX_PARALLEL_SEGMENTS) {
                    read_compact_rows(self.file, group)?;
                }
            }
        }
        Some(())
    }
}

impl Segment {
    /// Checks the segment's length and block header.
    fn open(
        file: &[u8],
        range: Range<usize>,
        rows: usize,
        layout: &SealedImageLayout,
        encoding: SealedImageEncoding,
    ) -> Option<Segment> {
        let end = range.end;
        let bytes = file.get(range)?;
        let body = match encoding {
            SealedImageEncoding::Stored => {
                let length = rows * layout.scanline_bytes();
                let [low, high] = (length as u16).to_le_bytes();
                // A stored block declares its length twice, the second time inverted.
                let block_header = [STORED_BLOCK_START, low, high, !low, !high];
                bytes.strip_prefix(&block_header).filter(|body| body.len() == length)?
            }
            SealedImageEncoding::Compact => {
                // Every nibble has a code of at least four bits, so a complete body is longer than its data.
                let decoded_length = rows * layout.row_bytes();
                bytes.strip_prefix(&HUFFMAN_HEADER).filter(|body| body.len() > decoded_length)?
            }
        };
        let body_start = end - body.len();
        let mut reader = BitReader { position: 8 * body_start };
        if encoding == SealedImageEncoding::Compact {
            // The header of a Huffman block ends in the middle of a byte.
            reader.consume(file, HUFFMAN_HEADER_TAIL)?;
        }
        Some(Segment { reader, end, unread_rows: rows })
    }

    fn read_stored_row(&mut self, file: &[u8], row: &mut [u8]) -> Option<()> {
        let scanline = file.get(self.reader.position / 8..)?;
        let samples = scanline.strip_prefix(&[FILTER_NONE])?.get(..2 * row.len())?;
        read_nibbles(samples, row);
        let scanline_bytes = size_of_val(&FILTER_NONE) + samples.len();
        self.reader.position += 8 * scanline_bytes;
        Some(())
    }

    /// Checks that the Huffman block ends after the last row, and that only an empty stored block follows.
    fn read_compact_trailer(&mut self, file: &[u8]) -> Option<()> {
        self.reader.consume(file, END_OF_BLOCK_CODE)?;
        self.reader.consume(file, STORED_BLOCK_START_BITS)?;
        let next_byte = self.reader.position.div_ceil(8);
        let rest = file.get(next_byte..self.end)?;
        if rest == EMPTY_BLOCK_LENGTH_FIELDS { Some(()) } else { None }
    }
}

/// Reads the first two chunks of a native file: the PNG header and the layout chunk.
fn read_native_layout(chunks: &mut PngChunkIter<'_>, limits: &ImageSizeLimits) -> Option<SealedImageLayout> {
    let header = chunks.next().filter(|chunk| chunk.kind == *b"IHDR")?;
    let (size, pixel_format) = header.data.split_first_chunk::<8>()?;
    let width = u32::from_be_bytes([size[0], size[1], size[2], size[3]]);
    let height = u32::from_be_bytes([size[4], size[5], size[6], size[7]]);
    if pixel_format != NATIVE_PIXEL_FORMAT || !WIDTHS.contains(&width) || limits.check_pixels(width, height).is_err() {
        return None;
    }

    let layout_chunk = chunks.next().filter(|chunk| chunk.kind == LAYOUT_CHUNK)?;
    let banner_rows = u32::from_be_bytes(layout_chunk.data.try_into().ok()?);
    if banner_rows >= height {
        return None;
    }
    Some(SealedImageLayout { width, banner_rows, data_rows: height - banner_rows })
}

/// Returns the file range of each segment. `chunks` must consist of `IDAT` chunks and a final `IEND`.
fn find_segments(mut chunks: PngChunkIter<'_>, layout: &SealedImageLayout) -> Option<Vec<Range<usize>>> {
    let mut idat_ranges = Vec::new();
    let mut chunk = chunks.next()?;
    while chunk.kind == *b"IDAT" {
        idat_ranges.push(chunk.data_start..chunk.data_start + chunk.data.len());
        chunk = chunks.next()?;
    }
    let is_last_chunk = chunks.next().is_none();
    if chunk.kind != *b"IEND" || !is_last_chunk {
        return None;
    }

    // The segments lie between the banner and the last `IDAT` chunk, which holds the checksum.
    idat_ranges.pop()?;
    let segment_count = (layout.data_rows as usize).div_ceil(layout.rows_per_segment());
    let banner_chunks = idat_ranges.len().checked_sub(segment_count)?;
    Some(idat_ranges.split_off(banner_chunks))
}

/// Returns whether a sealed image could be `width` pixels wide.
fn is_plausible_width(width: u32) -> bool {
    // `WIDTHS` is in ascending order, and has only multiples of 16.
    width >= WIDTHS[0] && width.is_multiple_of(16)
}

/// Returns the banner height in rows from the locator, a marker in the first 16 samples of every sealed image.
fn read_locator(samples: &[u8]) -> Option<u32> {
    let mut locator = [0; 8];
    read_nibbles(&samples[..16], &mut locator);
    let banner_rows = locator.strip_prefix(&LOCATOR_MAGIC)?;
    Some(u32::from_be_bytes(banner_rows.try_into().ok()?))
}

/// Divides the output `data` among the segments that supply it, and deducts those rows from their `unread_rows`.
fn assign_rows<'a>(
    segments: &'a mut [Segment],
    mut data: &'a mut [u8],
    row_bytes: usize,
) -> Option<Vec<RowAssignment<'a>>> {
    let mut assignments = Vec::new();
    for segment in segments.iter_mut().filter(|segment| segment.unread_rows > 0) {
        let length = data.len().min(segment.unread_rows * row_bytes);
        if length == 0 {
            break;
        }
        let output = data.split_off_mut(..length)?;
        segment.unread_rows -= length / row_bytes;
        assignments.push(RowAssignment { segment, rows: output.chunks_exact_mut(row_bytes) });
    }
    Some(assignments)
}

/// Decodes a group of segments together, one row of each at a time.
fn read_compact_rows(file: &[u8], group: &mut [RowAssignment<'_>]) -> Option<()> {
    while group.iter().any(|assignment| assignment.rows.len() > 0) {
        let mut next_rows = Vec::with_capacity(MAX_PARALLEL_SEGMENTS);
        for RowAssignment { segment, rows } in group.iter_mut() {
            let Some(data) = rows.next() else { continue };
            segment.reader.consume(file, FILTER_BYTE_CODE)?;
            next_rows.push(EncodedRow { reader: &mut segment.reader, data });
        }
        decode_rows(file, &mut next_rows)?;
    }

    for assignment in group {
        if assignment.segment.unread_rows == 0 {
            assignment.segment.read_compact_trailer(file)?;
        }
    }
    Some(())
}

/// Returns whether every chunk of a PNG file has a valid CRC.
pub(crate) fn has_valid_checksums(file: &[u8]) -> bool {
    PngChunkIter::new(file).all(|chunk| chunk.has_valid_crc())
}
