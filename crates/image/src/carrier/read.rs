//! Reads sealed images. Files from this crate's writer take a fast path that reads the segments directly. Files
//! re-encoded by other software are fully decoded.

use std::ops::Range;
use std::slice::ChunksExactMut;

use image_cloud_base::protocol::job::SealedImageEncoding;

use crate::buffer_pool::BufferPool;
use crate::carrier::huffman::{
    BLOCK_HEADER, BLOCK_HEADER_BITS, BitReader, END_OF_BLOCK_CODE, EncodedRow, FILTER_BYTE_CODE, LANES,
    STORED_BLOCK_BITS, decode_rows,
};
use crate::carrier::{EMPTY_STORED_BLOCK, LAYOUT_CHUNK, SealedImageLayout};
use crate::carrier_layout::{LOCATOR_MAGIC, WIDTHS};
use crate::decode::decode;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
use crate::lsb::read_nibbles;
use crate::png::{PngChunkIter, SIGNATURE};
use crate::probe_header::probe;

/// A sealed image opened for reading.
#[derive(Debug)]
pub(crate) struct SealedImageReader<'a> {
    file: &'a [u8],
    pub layout: SealedImageLayout,
    /// The data encoding, or `None` if other software re-encoded the file.
    pub form: Option<SealedImageEncoding>,
    source: SealedPayloadSource,
}

#[derive(Debug)]
enum SealedPayloadSource {
    Segments(Vec<Segment>),
    /// The data extracted from a fully decoded image.
    Decoded(Vec<u8>),
}

/// The unread part of a segment.
#[derive(Debug)]
struct Segment {
    reader: BitReader,
    /// The offset of its end in the file.
    end: usize,
    rows: usize,
}

impl<'a> SealedImageReader<'a> {
    /// Recognizes a file from this crate's writer by its chunk structure, without decoding. Allocation is bounded by
    /// the file length. Checksums are skipped, because the sealed data is authenticated.
    pub fn parse_native(file: &'a [u8], limits: &ImageSizeLimits) -> Option<Self> {
        if !file.starts_with(&SIGNATURE) {
            return None;
        }
        let mut chunks = PngChunkIter::new(file);
        let header = chunks.next().filter(|chunk| chunk.kind == *b"IHDR")?;
        let (size, rest) = header.data.split_first_chunk::<8>()?;
        let width = u32::from_be_bytes([size[0], size[1], size[2], size[3]]);
        let height = u32::from_be_bytes([size[4], size[5], size[6], size[7]]);
        if rest != [8, 2, 0, 0, 0] || !WIDTHS.contains(&width) || limits.check_pixels(width, height).is_err() {
            return None;
        }
        let layout_chunk = chunks.next().filter(|chunk| chunk.kind == LAYOUT_CHUNK)?;
        let banner_rows = u32::from_be_bytes(layout_chunk.data.try_into().ok()?);
        let data_rows = height.checked_sub(banner_rows).filter(|&rows| rows > 0)?;
        let layout = SealedImageLayout { width, banner_rows, data_rows };

        let mut idat_ranges: Vec<(usize, usize)> = Vec::new();
        let mut has_ended = false;
        for chunk in chunks {
            match &chunk.kind {
                b"IDAT" if !has_ended => idat_ranges.push((chunk.start, chunk.start + chunk.data.len())),
                b"IEND" if !has_ended => has_ended = true,
                _ => return None,
            }
        }
        let segment_count = (data_rows as usize).div_ceil(layout.rows_per_segment());
        // The last chunk holds the checksum.
        idat_ranges.pop()?;
        let segments = idat_ranges.split_off(idat_ranges.len().checked_sub(segment_count).filter(|_| has_ended)?);
        let (first_offset, _) = *segments.first()?;
        let form =
            if *file.get(first_offset)? == 0 { SealedImageEncoding::Stored } else { SealedImageEncoding::Compact };
        let open = |(index, (start, end))| {
            let rows = layout.rows_per_segment().min(data_rows as usize - index * layout.rows_per_segment());
            Segment::open(file, start..end, rows, &layout, form)
        };
        let segments = segments.into_iter().enumerate().map(open).collect::<Option<_>>()?;
        Some(SealedImageReader { file, layout, form: Some(form), source: SealedPayloadSource::Segments(segments) })
    }

    /// Decodes a losslessly re-encoded file, and finds the locator in its samples.
    pub fn decode_reencoded(file: &'a [u8], limits: &ImageSizeLimits) -> Result<Self, ImageError> {
        match ImageFileFormat::detect(file) {
            Some(ImageFileFormat::Png | ImageFileFormat::WebP) => {}
            Some(_) => return Err(ImageError::NotSealed),
            None if file.is_empty() => return Err(ImageError::Empty),
            None => return Err(ImageError::NotALockedPicture),
        }
        let probe = probe(file, limits)?;
        if probe.animated || probe.width < WIDTHS[0] || !probe.width.is_multiple_of(16) {
            return Err(ImageError::NotSealed);
        }
        let decoded = decode(file, &probe, limits, &mut BufferPool::new(0))?.into_8_bit();
        let samples = match decoded.channels() {
            3 => decoded.samples,
            4 => decoded.samples.chunks_exact(4).flat_map(|pixel| [pixel[0], pixel[1], pixel[2]]).collect(),
            _ => return Err(ImageError::NotSealed),
        };
        let mut locator = [0; 8];
        read_nibbles(&samples[..16], &mut locator);
        let [a, b, c, d, e, f, g, h] = locator;
        let banner_rows = u32::from_be_bytes([e, f, g, h]);
        let (width, height) = (decoded.info.width, decoded.info.height);
        if [a, b, c, d] != LOCATOR_MAGIC || banner_rows >= height {
            return Err(ImageError::NotSealed);
        }
        let layout = SealedImageLayout { width, banner_rows, data_rows: height - banner_rows };
        let mut data = vec![0; layout.data_bytes()];
        read_nibbles(&samples[samples.len() - 2 * data.len()..], &mut data);
        Ok(SealedImageReader { file, layout, form: None, source: SealedPayloadSource::Decoded(data) })
    }

    /// Extends `prefix`, the data read so far, to at least `length` bytes. Returns `None` if a segment is not in the native
    /// format or the data is too short.
    pub fn read_prefix(&mut self, prefix: &mut Vec<u8>, length: usize) -> Option<()> {
        let (start, end) = (prefix.len(), length.next_multiple_of(self.layout.row_bytes()).max(prefix.len()));
        if end > self.layout.data_bytes() {
            return None;
        }
        prefix.resize(end, 0);
        self.read_rows(start, &mut prefix[start..])
    }

    /// Returns `length` bytes of data starting at offset `skip`, which must be within `prefix`.
    pub fn read_payload(
        mut self,
        prefix: &[u8],
        skip: usize,
        length: usize,
        scratch: &mut BufferPool,
    ) -> Option<Vec<u8>> {
        if skip.checked_add(length)? > self.layout.data_bytes() {
            return None;
        }
        // The data area is padded to complete rows, so it may be longer than the payload.
        let mut data = scratch.take(self.layout.data_bytes() - skip);
        let (known, unread) = data.split_at_mut(prefix.len() - skip);
        known.copy_from_slice(&prefix[skip..]);
        self.read_rows(prefix.len(), unread)?;
        data.truncate(length);
        Some(data)
    }

    /// Fills `data` with the next rows. `offset` is the number of bytes read so far.
    fn read_rows(&mut self, offset: usize, mut data: &mut [u8]) -> Option<()> {
        let (file, row_bytes) = (self.file, self.layout.row_bytes());
        let segments = match &mut self.source {
            SealedPayloadSource::Decoded(all) => {
                return all.get(offset..offset + data.len()).map(|rows| data.copy_from_slice(rows));
            }
            SealedPayloadSource::Segments(segments) => segments,
        };
        let mut parts = Vec::new();
        for segment in segments.iter_mut().filter(|segment| segment.rows > 0) {
            let part = data.split_off_mut(..data.len().min(segment.rows * row_bytes))?;
            if part.is_empty() {
                break;
            }
            segment.rows -= part.len() / row_bytes;
            parts.push((segment, part.chunks_exact_mut(row_bytes)));
        }
        if self.form == Some(SealedImageEncoding::Stored) {
            parts
                .into_iter()
                .try_for_each(|(segment, mut rows)| rows.try_for_each(|row| segment.read_stored_row(file, row)))
        } else {
            parts.chunks_mut(LANES).try_for_each(|group| read_compact_rows(file, group))
        }
    }
}

impl Segment {
    /// Checks the segment's length and block header.
    fn open(
        file: &[u8],
        range: Range<usize>,
        rows: usize,
        layout: &SealedImageLayout,
        form: SealedImageEncoding,
    ) -> Option<Segment> {
        let (end, bytes) = (range.end, file.get(range)?);
        let body = match form {
            SealedImageEncoding::Stored => {
                let length = rows * layout.raw_row_bytes();
                let [low, high] = (length as u16).to_le_bytes();
                bytes.strip_prefix(&[0, low, high, !low, !high]).filter(|body| body.len() == length)?
            }
            SealedImageEncoding::Compact => {
                bytes.strip_prefix(&BLOCK_HEADER).filter(|body| body.len() > rows * layout.row_bytes())?
            }
        };
        let mut reader = BitReader { position: 8 * (end - body.len()) };
        if form == SealedImageEncoding::Compact {
            reader.consume(file, BLOCK_HEADER_BITS)?;
        }
        Some(Segment { reader, end, rows })
    }

    fn read_stored_row(&mut self, file: &[u8], row: &mut [u8]) -> Option<()> {
        let samples = file.get(self.reader.position / 8..)?.strip_prefix(&[0])?.get(..2 * row.len())?;
        read_nibbles(samples, row);
        self.reader.position += 8 * (1 + samples.len());
        Some(())
    }

    fn read_compact_trailer(&mut self, file: &[u8]) -> Option<()> {
        self.reader.consume(file, END_OF_BLOCK_CODE)?;
        self.reader.consume(file, STORED_BLOCK_BITS)?;
        (file.get(self.reader.position.div_ceil(8)..self.end)? == EMPTY_STORED_BLOCK).then_some(())
    }
}

/// Decodes one row of each segment at a time.
fn read_compact_rows(file: &[u8], group: &mut [(&mut Segment, ChunksExactMut<'_, u8>)]) -> Option<()> {
    while group.iter().any(|(_, rows)| rows.len() > 0) {
        let mut next = Vec::with_capacity(LANES);
        for (segment, rows) in &mut *group {
            let Some(data) = rows.next() else { continue };
            segment.reader.consume(file, FILTER_BYTE_CODE)?;
            next.push(EncodedRow { reader: &mut segment.reader, data });
        }
        decode_rows(file, &mut next)?;
    }
    group
        .iter_mut()
        .filter(|(segment, _)| segment.rows == 0)
        .try_for_each(|(segment, _)| segment.read_compact_trailer(file))
}

/// Returns whether every chunk of a PNG file has a valid CRC.
pub(crate) fn has_valid_checksums(file: &[u8]) -> bool {
    PngChunkIter::new(file).all(|chunk| chunk.has_valid_crc())
}
