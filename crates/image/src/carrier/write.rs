//! Writes the PNG file of a sealed image. Its `IDAT` chunks form one zlib stream: the banner, then the data in
//! *segments* of complete rows, and finally the checksum of all scanlines.
//!
//! Each nibble of data becomes one sample (color value). A segment is either *stored* (uncompressed) or *compact*
//! (Huffman-coded). See [`crate::carrier`] for the file layout.

use image_cloud_protocol::job::SealedImageEncoding;
use simd_adler32::Adler32;

use crate::buffer_pool::BufferPool;
use crate::carrier::huffman::{
    BitWriter, END_OF_BLOCK_CODE, FILTER_BYTE_CODE, HUFFMAN_HEADER, HUFFMAN_HEADER_TAIL, STORED_BLOCK_START_BITS,
    encode_row,
};
use crate::carrier::{EMPTY_BLOCK_LENGTH_FIELDS, LAYOUT_CHUNK, SealedImageLayout};
use crate::cover::CompressedBanner;
use crate::lsb::write_nibbles;
use crate::png::writer::PngWriter;

/// The first byte of a stored (uncompressed) DEFLATE block, which tells whether the block ends the stream.
const STORED_BLOCK_START: u8 = 0;
const FINAL_STORED_BLOCK_START: u8 = 1;
/// The first byte of an unfiltered PNG scanline.
const FILTER_NONE: u8 = 0;

/// Upper bounds on the headers and trailers of a segment, and of the file as a whole.
const SEGMENT_OVERHEAD_BYTES: usize = 128;
const FILE_OVERHEAD_BYTES: usize = 256;

/// Returns an upper bound on the size of a file that holds random data, such as ciphertext.
pub(crate) fn max_file_bytes(
    layout: &SealedImageLayout,
    banner: &CompressedBanner,
    encoding: SealedImageEncoding,
) -> usize {
    let segment_count = (layout.data_rows as usize).div_ceil(layout.rows_per_segment());
    let encoded_bytes = match encoding {
        SealedImageEncoding::Stored => layout.data_rows as usize * layout.scanline_bytes(),
        SealedImageEncoding::Compact => {
            // The Huffman code adds 1/64 on average, and filter bytes at most 1/1024. Together they stay below 1/50.
            let expansion = layout.data_bytes() / 50;
            // Before each segment, the writer reserves room for the worst case. That is 5 bits per nibble, or a
            // quarter more than the data.
            let worst_case_reserve = layout.segment_bytes() / 4;
            layout.data_bytes() + expansion + worst_case_reserve
        }
    };
    encoded_bytes + SEGMENT_OVERHEAD_BYTES * segment_count + banner.chunk.len() + FILE_OVERHEAD_BYTES
}

/// Writes the carrier image for `data`, which must fill the data area exactly.
pub(crate) fn write_carrier(
    data: &[u8],
    layout: &SealedImageLayout,
    banner: &CompressedBanner,
    encoding: SealedImageEncoding,
    pool: &mut BufferPool,
) -> Vec<u8> {
    debug_assert_eq!(data.len(), layout.data_bytes());
    let mut writer = PngWriter::new(pool.take(max_file_bytes(layout, banner, encoding)));
    writer.write_header(layout.width, layout.height());
    writer.write_chunk(&LAYOUT_CHUNK, &banner.rows.to_be_bytes());
    writer.put(&banner.chunk);

    // The data continues the banner's zlib stream, and therefore its checksum.
    let mut checksum = Adler32::from_checksum(banner.checksum);
    let mut scanline = vec![0; layout.scanline_bytes()];
    for segment in data.chunks(layout.segment_bytes()) {
        match encoding {
            SealedImageEncoding::Stored => write_stored_segment(segment, layout, &mut writer, &mut checksum),
            SealedImageEncoding::Compact => {
                write_compact_segment(segment, layout, &mut writer, &mut checksum, &mut scanline);
            }
        }
    }

    // End the zlib stream with an empty final block and the checksum.
    let chunk = writer.begin_chunk(b"IDAT");
    writer.put(&[FINAL_STORED_BLOCK_START]);
    writer.put(&EMPTY_BLOCK_LENGTH_FIELDS);
    writer.put(&checksum.finish().to_be_bytes());
    writer.end_chunk(chunk);
    writer.write_chunk(b"IEND", &[]);
    writer.finish()
}

/// Writes a segment as a chunk with one stored block.
fn write_stored_segment(segment: &[u8], layout: &SealedImageLayout, writer: &mut PngWriter, checksum: &mut Adler32) {
    let rows = segment.len() / layout.row_bytes();
    let length = rows * layout.scanline_bytes();

    let chunk = writer.begin_chunk(b"IDAT");
    // A stored block declares its length twice, the second time inverted.
    let declared_length = length as u16;
    writer.put(&[STORED_BLOCK_START]);
    writer.put(&declared_length.to_le_bytes());
    writer.put(&(!declared_length).to_le_bytes());

    let scanlines = writer.next_slice(length);
    write_scanlines(segment, layout, scanlines);
    checksum.write(scanlines);
    writer.end_chunk(chunk);
}

/// Writes a segment as a chunk with one Huffman block and an empty stored block. `scanline` is scratch space.
fn write_compact_segment(
    segment: &[u8],
    layout: &SealedImageLayout,
    writer: &mut PngWriter,
    checksum: &mut Adler32,
    scanline: &mut [u8],
) {
    let chunk = writer.begin_chunk(b"IDAT");
    writer.put(&HUFFMAN_HEADER);
    // The code of a 4-bit nibble takes at most 5 bits, and the filter code of a row takes less than a byte.
    let max_sample_bytes = segment.len() * 5 / 4;
    let max_filter_bytes = layout.rows_per_segment();
    // This covers the codes before and after the rows, and the spare bytes that the bit writer needs.
    let margin_bytes = 16;
    let max_length = max_sample_bytes + max_filter_bytes + margin_bytes;
    writer.put_with(max_length, |output| {
        let mut bits = BitWriter::default();
        // These are the bits of the block header that do not fill a whole byte.
        bits.put_code(output, HUFFMAN_HEADER_TAIL);
        for row in segment.chunks_exact(layout.row_bytes()) {
            bits.put_code(output, FILTER_BYTE_CODE);
            encode_row(row, &mut bits, output);
            // The checksum covers the uncompressed scanline. Compute it now, while the row is in the CPU cache.
            write_scanlines(row, layout, scanline);
            checksum.write(scanline);
        }
        bits.put_code(output, END_OF_BLOCK_CODE);
        // Start the empty stored block, which makes the segment end on a byte boundary.
        bits.put_code(output, STORED_BLOCK_START_BITS);
        // `put_with` needs the number of bytes written.
        bits.position.div_ceil(8)
    });
    writer.put(&EMPTY_BLOCK_LENGTH_FIELDS);
    writer.end_chunk(chunk);
}

/// Expands rows of data into PNG scanlines, each a filter byte followed by samples.
fn write_scanlines(data: &[u8], layout: &SealedImageLayout, output: &mut [u8]) {
    let rows = data.chunks_exact(layout.row_bytes());
    let scanlines = output.chunks_exact_mut(layout.scanline_bytes());
    for (row, scanline) in rows.zip(scanlines) {
        scanline[0] = FILTER_NONE;
        write_nibbles(&mut scanline[1..], row);
    }
}
