//! Writes sealed images.

use image_cloud_base::protocol::job::SealedImageEncoding;
use simd_adler32::Adler32;

use crate::buffer_pool::BufferPool;
use crate::carrier::huffman::{
    BLOCK_HEADER, BLOCK_HEADER_BITS, BitWriter, END_OF_BLOCK_CODE, FILTER_BYTE_CODE, STORED_BLOCK_BITS, encode_row,
};
use crate::carrier::{EMPTY_STORED_BLOCK, LAYOUT_CHUNK, SealedImageLayout};
use crate::cover::CompressedBanner;
use crate::lsb::write_nibbles;
use crate::png::writer::PngWriter;

/// Returns an upper bound on the size of a file that holds random data, such as ciphertext.
pub(crate) fn max_file_bytes(
    layout: &SealedImageLayout,
    banner: &CompressedBanner,
    form: SealedImageEncoding,
) -> usize {
    let segment_count = (layout.data_rows as usize).div_ceil(layout.rows_per_segment());
    let data_bytes = match form {
        SealedImageEncoding::Stored => layout.data_rows as usize * layout.raw_row_bytes(),
        // The code adds 1/64 on average, and filter bytes at most 1/1024. The writer needs room for one worst-case segment.
        SealedImageEncoding::Compact => layout.data_bytes() + layout.data_bytes() / 50 + layout.segment_bytes() / 4,
    };
    data_bytes + 128 * segment_count + banner.chunk.len() + 256
}

/// Writes the carrier image for `data`, which must fill the data area exactly.
pub(crate) fn write_carrier(
    data: &[u8],
    layout: &SealedImageLayout,
    banner: &CompressedBanner,
    form: SealedImageEncoding,
    scratch: &mut BufferPool,
) -> Vec<u8> {
    debug_assert_eq!(data.len(), layout.data_bytes());
    let mut writer = PngWriter::new(scratch.take(max_file_bytes(layout, banner, form)));
    writer.write_header(layout.width, layout.height());
    writer.write_chunk(&LAYOUT_CHUNK, &banner.rows.to_be_bytes());
    writer.put(&banner.chunk);
    let mut checksum = Adler32::from_checksum(banner.checksum);
    let mut raw = vec![0; layout.raw_row_bytes()];
    for segment in data.chunks(layout.segment_bytes()) {
        let raw_bytes = segment.len() / layout.row_bytes() * layout.raw_row_bytes();
        match form {
            SealedImageEncoding::Stored => {
                write_stored_block(raw_bytes, &mut writer, &mut checksum, |raw| write_scanlines(segment, layout, raw));
            }
            SealedImageEncoding::Compact => write_compact_segment(segment, layout, &mut writer, |row| {
                write_scanlines(row, layout, &mut raw);
                checksum.write(&raw);
            }),
        }
    }
    let chunk = writer.begin_chunk(b"IDAT");
    writer.put(&[1]);
    writer.put(&EMPTY_STORED_BLOCK);
    writer.put(&checksum.finish().to_be_bytes());
    writer.end_chunk(chunk);
    writer.write_chunk(b"IEND", &[]);
    writer.finish()
}

/// Writes a chunk containing one stored block of `length` ≤ 65,535 bytes, produced by `fill`.
fn write_stored_block(length: usize, writer: &mut PngWriter, checksum: &mut Adler32, fill: impl FnOnce(&mut [u8])) {
    let chunk = writer.begin_chunk(b"IDAT");
    let block_len = length as u16;
    writer.put(&[0]);
    writer.put(&block_len.to_le_bytes());
    writer.put(&(!block_len).to_le_bytes());
    let raw = writer.next_slice(length);
    fill(raw);
    checksum.write(raw);
    writer.end_chunk(chunk);
}

/// Expands a segment into PNG scanlines, each a filter byte followed by samples.
fn write_scanlines(segment: &[u8], layout: &SealedImageLayout, raw: &mut [u8]) {
    for (row, raw) in segment.chunks_exact(layout.row_bytes()).zip(raw.chunks_exact_mut(layout.raw_row_bytes())) {
        raw[0] = 0;
        write_nibbles(&mut raw[1..], row);
    }
}

/// Calls `on_row` while each row is in the cache.
fn write_compact_segment(
    segment: &[u8],
    layout: &SealedImageLayout,
    writer: &mut PngWriter,
    mut on_row: impl FnMut(&[u8]),
) {
    let chunk = writer.begin_chunk(b"IDAT");
    writer.put(&BLOCK_HEADER);
    // A nibble takes at most 5 bits, and each other code less than a byte.
    writer.put_with(segment.len() * 5 / 4 + layout.rows_per_segment() + 16, |output| {
        let mut bits = BitWriter::default();
        bits.put_code(output, BLOCK_HEADER_BITS);
        for row in segment.chunks_exact(layout.row_bytes()) {
            bits.put_code(output, FILTER_BYTE_CODE);
            encode_row(row, &mut bits, output);
            on_row(row);
        }
        bits.put_code(output, END_OF_BLOCK_CODE);
        bits.put_code(output, STORED_BLOCK_BITS);
        bits.position.div_ceil(8)
    });
    writer.put(&EMPTY_STORED_BLOCK);
    writer.end_chunk(chunk);
}
