//! Removes metadata from a HEIC or AVIF file. No data moves: dropped boxes become `free` boxes, dropped items get an
//! unknown type, and their contents are zeroed. Rotation and color are item properties, which are retained.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{embeds_jpeg_metadata, orientation_only, zero_outside};
use crate::heif::{IGNORED_TYPE, IsoBox, MAX_INDEX_BYTES, MetaBox, boxes, find_box};

/// The item types of coded and derived images.
const IMAGE_TYPES: [&[u8; 4]; 13] = [
    b"hvc1", b"hvt1", b"lhv1", b"av01", b"avc1", b"vvc1", b"jpeg", b"j2k1", b"unci", b"grid", b"iden", b"iovl", b"tmap",
];

pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    // A second `ftyp` box starts an appended video.
    let mut top_level: Vec<IsoBox> =
        boxes(file, 0..file.len()).take_while(|child| child.start == 0 || child.kind != *b"ftyp").collect();
    top_level.truncate(top_level.iter().rposition(|child| matches!(&child.kind, b"meta" | b"moov" | b"mdat"))? + 1);
    let count = |kind: &[u8; 4]| top_level.iter().filter(|child| child.kind == *kind).count();
    if count(b"meta") > 1 || count(b"moov") > 1 || count(b"meta") + count(b"moov") == 0 || count(b"moof") > 0 {
        return None;
    }
    let has_sequence = count(b"moov") == 1;
    let file = &file[..top_level.last()?.body.end];
    let mut editor = Editor { file, retained: Vec::new(), erased: Vec::new(), patches: Vec::new(), has_jpeg: false };
    for child in &top_level {
        match &child.kind {
            b"ftyp" => editor.retain(child),
            b"meta" => editor.strip_meta(child)?,
            b"moov" => editor.strip_movie(child)?,
            // The frames of a sequence are not items, so only the metadata items can be erased.
            b"mdat" if has_sequence => editor.retain(child),
            b"mdat" => editor.retain_header(child),
            _ => editor.discard(child),
        }
    }
    editor.finish()
}

/// Collects the edits to a file.
struct Editor<'a> {
    file: &'a [u8],
    /// Everything outside these ranges is zeroed.
    retained: Vec<Range<usize>>,
    /// Ranges that are zeroed even inside a retained range.
    erased: Vec<Range<usize>>,
    /// Offsets and the bytes to write there after zeroing.
    patches: Vec<(usize, Vec<u8>)>,
    has_jpeg: bool,
}

impl Editor<'_> {
    fn retain(&mut self, child: &IsoBox) {
        self.retained.push(child.start..child.body.end);
    }

    fn retain_header(&mut self, child: &IsoBox) {
        self.retained.push(child.start..child.body.start);
    }

    fn discard(&mut self, child: &IsoBox) {
        self.retain_header(child);
        self.patches.push((child.kind_range().start, b"free".to_vec()));
    }

    fn strip_meta(&mut self, meta_box: &IsoBox) -> Option<()> {
        let meta = MetaBox::parse(self.file, meta_box)?;
        self.retained.push(meta_box.start..meta_box.body.start + 4);
        for child in &meta.children {
            match &child.kind {
                b"hdlr" | b"dinf" | b"pitm" | b"iloc" | b"iinf" | b"iref" | b"iprp" | b"grpl" => self.retain(child),
                b"idat" => self.retain_header(child),
                _ => self.discard(child),
            }
        }
        let descriptions = meta.properties(self.file).filter(|property| property.kind == *b"udes");
        self.erased.extend(descriptions.map(|description| description.body));
        let images: BTreeSet<usize> =
            meta.items.iter().filter(|item| IMAGE_TYPES.contains(&&item.kind)).map(|item| item.id).collect();
        if meta.primary_item.is_some_and(|primary| !images.contains(&primary)) {
            return None;
        }
        let mut first_extents = BTreeMap::new();
        for (id, extent) in meta.extents(self.file)? {
            if !images.contains(&id) {
                first_extents.entry(id).or_insert_with(|| extent.clone());
                self.erased.push(extent);
            } else if extent.is_empty() {
                // A length of 0 means the rest of the file, which could include anything.
                return None;
            } else {
                self.retained.push(extent);
            }
        }
        self.has_jpeg = meta.items.iter().any(|item| item.kind == *b"jpeg");
        for item in meta.items.iter().filter(|item| !images.contains(&item.id)) {
            let extent = first_extents.remove(&item.id).filter(|_| item.kind == *b"Exif");
            let exif = extent.and_then(|extent| Some((extent.start, reduce_exif_item(&self.file[extent])?)));
            self.patches.push(exif.unwrap_or_else(|| (item.kind_offset, IGNORED_TYPE.to_vec())));
        }
        Some(())
    }

    fn strip_movie(&mut self, movie: &IsoBox) -> Option<()> {
        if movie.body.len() > MAX_INDEX_BYTES {
            return None;
        }
        self.retain_header(movie);
        for child in boxes(self.file, movie.body.clone()) {
            match &child.kind {
                b"mvhd" => self.retain(&child),
                b"trak" => self.strip_track(&child)?,
                _ => self.discard_with_items(&child)?,
            }
        }
        Some(())
    }

    fn strip_track(&mut self, track: &IsoBox) -> Option<()> {
        let media = find_box(self.file, track.body.clone(), b"mdia")?;
        let handler = find_box(self.file, media.body, b"hdlr")?;
        // Other tracks may hold timed metadata, such as a GPS trace.
        if !matches!(self.file[handler.body].get(8..12)?, b"pict" | b"vide" | b"auxv" | b"soun") {
            return None;
        }
        self.retain_header(track);
        for child in boxes(self.file, track.body.clone()) {
            match &child.kind {
                b"tkhd" | b"tref" | b"trgr" | b"edts" | b"mdia" => self.retain(&child),
                _ => self.discard_with_items(&child)?,
            }
        }
        Some(())
    }

    /// Discards a box of a sequence. A `meta` box there refers to the sequence's own EXIF and XMP items.
    fn discard_with_items(&mut self, child: &IsoBox) -> Option<()> {
        if child.kind == *b"meta" {
            let extents = MetaBox::parse(self.file, child)?.extents(self.file)?;
            self.erased.extend(extents.into_iter().map(|(_, extent)| extent));
        }
        self.discard(child);
        Some(())
    }

    fn finish(mut self) -> Option<Vec<u8>> {
        let mut output = self.file.to_vec();
        zero_outside(&mut output, self.retained);
        // Sorted, so that overlapping ranges are zeroed only once.
        self.erased.sort_unstable_by_key(|range| range.start);
        let mut position = 0;
        for range in self.erased {
            let start = position.max(range.start);
            position = position.max(range.end);
            output[start..position].fill(0);
        }
        for (offset, bytes) in self.patches {
            output[offset..offset + bytes.len()].copy_from_slice(&bytes);
        }
        (!self.has_jpeg || !embeds_jpeg_metadata(&output)).then_some(output)
    }
}

/// Returns a replacement for an `Exif` item that has only the orientation, if there is one and it fits.
fn reduce_exif_item(item: &[u8]) -> Option<Vec<u8>> {
    // Bounds the search. The orientation is in the first directory.
    const MAX_EXIF_BYTES: usize = 4 << 10;
    let (header_offset, rest) = item.split_first_chunk()?;
    let exif = rest.get(u32::from_be_bytes(*header_offset) as usize..)?;
    let reduced = [&b"\0\0\0\x06Exif\0\0"[..], &orientation_only(&exif[..exif.len().min(MAX_EXIF_BYTES)])?].concat();
    (reduced.len() <= item.len()).then_some(reduced)
}
