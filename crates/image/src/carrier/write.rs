//! Writes sealed images.

use image_cloud_base::protocol::job::SealForm;
use simd_adler32::Adler32;

use crate::buffer_pool::Scratch;
use crate::carrier::huffman::{END, FILTER, HEAD, HEAD_BITS, tables};
use crate::carrier::{EMPTY_STORED, LAYOUT_CHUNK, Layout};
use crate::cover::Banner;
use crate::lsb::write_nibbles;
use crate::png::writer::Sink;

/// Returns an upper bound on the output file size.
pub(crate) fn bound(layout: &Layout, banner: &Banner, form: SealForm) -> usize {
    let segments = (layout.data_rows as usize).div_ceil(layout.rows_per_segment());
    let data = match form {
        SealForm::Stored => layout.data_rows as usize * layout.raw_row_bytes(),
        // A nibble takes at most 5 bits, and a filter byte takes 6.
        SealForm::Compact => layout.data_bytes() * 5 / 4 + layout.data_rows as usize,
    };
    data + 128 * segments + banner.chunk.len() + 256
}

/// Writes the carrier image for `data`, which must fill the data area exactly.
pub(crate) fn write(data: &[u8], layout: &Layout, banner: &Banner, form: SealForm, scratch: &mut Scratch) -> Vec<u8> {
    debug_assert_eq!(data.len(), layout.data_bytes());
    let mut sink = Sink::new(scratch.take(bound(layout, banner, form)));
    sink.header(layout.width, layout.height());
    sink.chunk(&LAYOUT_CHUNK, &banner.rows.to_be_bytes());
    sink.put(&banner.chunk);
    let mut check_sum = Adler32::from_checksum(banner.check_sum);
    let mut raw = vec![0; layout.rows_per_segment() * layout.raw_row_bytes()];
    for segment in data.chunks(layout.segment_bytes()) {
        let raw_bytes = segment.len() / layout.row_bytes() * layout.raw_row_bytes();
        match form {
            SealForm::Stored => stored_block(raw_bytes, &mut sink, &mut check_sum, |raw| rows(segment, layout, raw)),
            SealForm::Compact => {
                let raw = &mut raw[..raw_bytes];
                rows(segment, layout, raw);
                check_sum.write(raw);
                compact_segment(segment, layout, &mut sink);
            }
        }
    }
    let chunk = sink.open(b"IDAT");
    sink.put(&[1]);
    sink.put(&EMPTY_STORED);
    sink.put(&check_sum.finish().to_be_bytes());
    sink.close(chunk);
    sink.chunk(b"IEND", &[]);
    sink.finish()
}

/// Writes a chunk containing one stored block of `length` ≤ 65,535 bytes, produced by `fill`.
fn stored_block(length: usize, sink: &mut Sink, check_sum: &mut Adler32, fill: impl FnOnce(&mut [u8])) {
    let chunk = sink.open(b"IDAT");
    let announced = length as u16;
    sink.put(&[0]);
    sink.put(&announced.to_le_bytes());
    sink.put(&(!announced).to_le_bytes());
    let raw = sink.space(length);
    fill(raw);
    check_sum.write(raw);
    sink.close(chunk);
}

/// Expands a segment into PNG scanlines, each a filter byte followed by samples.
fn rows(segment: &[u8], layout: &Layout, raw: &mut [u8]) {
    for (row, raw) in segment.chunks_exact(layout.row_bytes()).zip(raw.chunks_exact_mut(layout.raw_row_bytes())) {
        raw[0] = 0;
        write_nibbles(&mut raw[1..], row);
    }
}

fn compact_segment(segment: &[u8], layout: &Layout, sink: &mut Sink) {
    let tables = tables();
    let chunk = sink.open(b"IDAT");
    sink.put(&HEAD);
    sink.put_bits(HEAD_BITS.bits.into(), HEAD_BITS.length.into());
    for row in segment.chunks_exact(layout.row_bytes()) {
        sink.put_bits(FILTER.bits.into(), FILTER.length.into());
        sink.put_codes(row, &tables.codes);
    }
    // The end-of-block code, followed by the three header bits of an empty stored block.
    sink.put_bits(END.bits.into(), u32::from(END.length) + 3);
    sink.align();
    sink.put(&EMPTY_STORED);
    sink.close(chunk);
}
