//! Reads sealed images. Files from this crate's writer take a fast path that reads the segments directly. Files
//! re-encoded by other software are fully decoded.

use image_cloud_base::protocol::job::SealedImageEncoding;

use crate::buffer_pool::BufferPool;
use crate::carrier::huffman::{
    BLOCK_HEADER, BLOCK_HEADER_BITS, END_OF_BLOCK_CODE, FILTER_BYTE_CODE, HuffmanTables, MAX_PAIR_BITS, tables,
};
use crate::carrier::{EMPTY_STORED_BLOCK, LAYOUT_CHUNK, SealedImageLayout};
use crate::carrier_layout::{LOCATOR_MAGIC, WIDTHS};
use crate::decode::decode;
use crate::error::ImageError;
use crate::file_format::ImageFileFormat;
use crate::limits::ImageSizeLimits;
use crate::lsb::read_nibbles;
use crate::png::writer::HuffmanCode;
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
    /// The start and end offset of each segment in the file.
    Segments(Vec<(usize, usize)>),
    /// The data extracted from a fully decoded image.
    Decoded(Vec<u8>),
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
        let container =
            SealedImageReader { file, layout, form: Some(form), source: SealedPayloadSource::Segments(Vec::new()) };
        let has_valid_lengths = segments.iter().enumerate().all(|(index, &(start, end))| {
            let bytes = container.segment_bytes(index);
            match form {
                SealedImageEncoding::Stored => end - start == 5 + bytes / layout.row_bytes() * layout.raw_row_bytes(),
                SealedImageEncoding::Compact => end - start > bytes,
            }
        });
        has_valid_lengths.then_some(SealedImageReader { source: SealedPayloadSource::Segments(segments), ..container })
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

    /// Returns the number of data bytes in segment `index`.
    fn segment_bytes(&self, index: usize) -> usize {
        let offset = index * self.layout.segment_bytes();
        self.layout.segment_bytes().min(self.layout.data_bytes() - offset)
    }

    /// Returns at least the first `length` bytes of data, rounded up to complete segments. Returns `None` if a segment
    /// is not in the native format or the data is too short.
    pub fn read_prefix(&self, length: usize) -> Option<Vec<u8>> {
        match &self.source {
            SealedPayloadSource::Decoded(data) => data.get(..length).map(<[u8]>::to_vec),
            SealedPayloadSource::Segments(segments) => {
                let segment_count = length.div_ceil(self.layout.segment_bytes());
                let mut data =
                    vec![0; (0..segment_count.min(segments.len())).map(|index| self.segment_bytes(index)).sum()];
                self.read_segments(segments.get(..segment_count)?, &mut data)?;
                (data.len() >= length).then_some(data)
            }
        }
    }

    /// Returns `length` bytes of data starting at offset `skip`. `prefix` must be the result of [`Self::read_prefix`]
    /// for at least `skip` bytes, and is not decoded again.
    pub fn read_payload(self, prefix: &[u8], skip: usize, length: usize) -> Option<Vec<u8>> {
        if skip.checked_add(length)? > self.layout.data_bytes() {
            return None;
        }
        match self.source {
            SealedPayloadSource::Decoded(mut data) => {
                data.truncate(skip + length);
                data.drain(..skip);
                Some(data)
            }
            SealedPayloadSource::Segments(ref segments) => {
                let segments_read = prefix.len().div_ceil(self.layout.segment_bytes());
                // The data area is padded to complete rows, so it may be longer than the payload.
                let prefix_payload_len = prefix.len() - skip;
                let mut data = vec![0; prefix_payload_len + self.layout.data_bytes() - prefix.len()];
                data[..prefix_payload_len].copy_from_slice(&prefix[skip..]);
                self.read_segments(&segments[segments_read..], &mut data[prefix_payload_len..])?;
                data.truncate(length);
                Some(data)
            }
        }
    }

    /// Decodes consecutive segments. Only the last one may be partial.
    fn read_segments(&self, segments: &[(usize, usize)], data: &mut [u8]) -> Option<()> {
        let size = self.layout.segment_bytes();
        if self.form == Some(SealedImageEncoding::Stored) {
            return segments
                .iter()
                .zip(data.chunks_mut(size))
                .try_for_each(|(segment, data)| self.read_stored_segment(*segment, data));
        }
        let (mut segments, mut data) = (segments, data);
        segments = self.read_groups::<8>(segments, &mut data)?;
        segments = self.read_groups::<4>(segments, &mut data)?;
        segments = self.read_groups::<2>(segments, &mut data)?;
        segments = self.read_groups::<1>(segments, &mut data)?;
        // The image's last segment may be partial.
        segments.first().map_or(Some(()), |last| self.read_compact_segments(tables(), [*last], [data]))
    }

    /// Decodes full segments in groups of `N`, and returns the remaining segments.
    fn read_groups<'s, const N: usize>(
        &self,
        segments: &'s [(usize, usize)],
        data: &mut &mut [u8],
    ) -> Option<&'s [(usize, usize)]> {
        let size = self.layout.segment_bytes();
        let mut segments = segments;
        while let Some((group, rest)) = segments.split_first_chunk::<N>()
            && data.len() >= N * size
        {
            let (group_data, remaining_data) = std::mem::take(data).split_at_mut(N * size);
            let mut parts = group_data.chunks_exact_mut(size);
            self.read_compact_segments(tables(), *group, std::array::from_fn(|_| parts.next().unwrap_or_default()))?;
            (segments, *data) = (rest, remaining_data);
        }
        Some(segments)
    }

    fn read_stored_segment(&self, (start, end): (usize, usize), data: &mut [u8]) -> Option<()> {
        let (block_header, raw) = self.file.get(start..end)?.split_first_chunk::<5>()?;
        let length = u16::try_from(raw.len()).ok()?;
        let [l0, l1] = length.to_le_bytes();
        if *block_header != [0, l0, l1, !l0, !l1] {
            return None;
        }
        let rows = raw.chunks_exact(self.layout.raw_row_bytes()).zip(data.chunks_exact_mut(self.layout.row_bytes()));
        for (raw, row) in rows {
            if raw[0] != 0 {
                return None;
            }
            read_nibbles(&raw[1..], row);
        }
        Some(())
    }

    /// Decodes `N` equally sized segments, interleaved.
    fn read_compact_segments<const N: usize>(
        &self,
        tables: &HuffmanTables,
        segments: [(usize, usize); N],
        mut data: [&mut [u8]; N],
    ) -> Option<()> {
        let file = self.file;
        let mut readers = segments.map(|(start, _)| BitReader { position: 8 * (start + BLOCK_HEADER.len()) });
        for (reader, (start, _)) in readers.iter_mut().zip(segments) {
            if file.get(start..start + BLOCK_HEADER.len())? != BLOCK_HEADER
                || !reader.consume_code(file, BLOCK_HEADER_BITS)?
            {
                return None;
            }
        }
        let row_bytes = self.layout.row_bytes();
        for row in 0..data[0].len() / row_bytes {
            for reader in &mut readers {
                if !reader.consume_code(file, FILTER_BYTE_CODE)? {
                    return None;
                }
            }
            for offset in (row * row_bytes..(row + 1) * row_bytes).step_by(4) {
                for (reader, data) in readers.iter_mut().zip(&mut data) {
                    let bytes = reader.read_four_bytes(file, &tables.decode_table)?;
                    *data.get_mut(offset..)?.first_chunk_mut::<4>()? = bytes;
                }
            }
        }
        for (reader, (_, end)) in readers.iter_mut().zip(segments) {
            // A segment ends with the end-of-block code, the three header bits of an empty stored block, and that
            // block's byte-aligned trailer.
            let is_end = reader.consume_code(file, END_OF_BLOCK_CODE)?
                && reader.consume_code(file, HuffmanCode { bits: 0, length: 3 })?;
            let trailer_start = reader.position.div_ceil(8);
            if !is_end
                || trailer_start + EMPTY_STORED_BLOCK.len() != end
                || file.get(trailer_start..end)? != EMPTY_STORED_BLOCK
            {
                return None;
            }
        }
        Some(())
    }
}

/// Returns whether every chunk of a PNG file has a valid CRC.
pub(crate) fn has_valid_checksums(file: &[u8]) -> bool {
    PngChunkIter::new(file).all(|chunk| chunk.has_valid_crc())
}

/// An LSB-first bit reader. It stores only its position, so that many readers fit in registers.
#[derive(Clone, Copy, Debug)]
struct BitReader {
    /// Bit offset in the file.
    position: usize,
}

impl BitReader {
    /// Returns at least the next 57 bits.
    #[inline(always)]
    fn peek(self, file: &[u8]) -> Option<u64> {
        let next = file.get(self.position / 8..)?.first_chunk::<8>()?;
        Some(u64::from_le_bytes(*next) >> (self.position % 8))
    }

    /// Consumes as many bits as `code` has, and returns whether they matched it.
    #[inline(always)]
    fn consume_code(&mut self, file: &[u8], code: HuffmanCode) -> Option<bool> {
        let matches = self.peek(file)? & ((1 << code.length) - 1) == u64::from(code.bits);
        self.position += usize::from(code.length);
        Some(matches)
    }

    /// Decodes eight samples (at most 40 bits) into four data bytes.
    #[inline(always)]
    fn read_four_bytes(&mut self, file: &[u8], pairs: &[u16; 1 << MAX_PAIR_BITS]) -> Option<[u8; 4]> {
        let mut bits = self.peek(file)?;
        let (mut bytes, mut consumed_bits) = ([0; 4], 0u32);
        for byte in &mut bytes {
            let entry = pairs[bits as usize % (1 << MAX_PAIR_BITS)];
            *byte = (entry >> 8) as u8;
            bits >>= entry & 63;
            // The low six bits accumulate the code lengths. The upper bits accumulate garbage, which is masked off
            // below.
            consumed_bits += u32::from(entry);
        }
        self.position += (consumed_bits & 63) as usize;
        Some(bytes)
    }
}
