//! Removes metadata from a HEIC or AVIF file. No data moves: dropped boxes become `free` boxes, dropped items get an
//! unknown type, and their contents are zeroed. Rotation and color are item properties, which are retained.
//!
//! A file is a tree of *boxes*. The `meta` box lists the *items* (images, tiles and pieces of metadata) and their
//! *extents* (byte ranges). The `moov` box describes an image sequence, and `mdat` boxes hold the data of both. See
//! [`crate::heif`] for the other box types.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{embeds_jpeg_metadata, orientation_only, zero_outside};
use crate::heif::{IGNORED_TYPE, IsoBox, MAX_INDEX_BYTES, MetaBox, boxes, find_box};

/// The item types of coded and derived images.
const IMAGE_TYPES: [&[u8; 4]; 13] = [
    b"hvc1", b"hvt1", b"lhv1", b"av01", b"avc1", b"vvc1", b"jpeg", b"j2k1", b"unci", b"grid", b"iden", b"iovl", b"tmap",
];

/// Returns the file without metadata, or `None` if it is malformed or metadata could remain.
pub(super) fn strip(file: &[u8]) -> Option<Vec<u8>> {
    let top_level = top_level_boxes(file)?;
    let count = |kind: &[u8; 4]| top_level.iter().filter(|child| child.kind == *kind).count();
    let has_sequence = count(b"moov") > 0;
    let has_index = count(b"meta") > 0 || has_sequence;
    let has_duplicate_index = count(b"meta") > 1 || count(b"moov") > 1;
    let is_fragmented = count(b"moof") > 0;
    if !has_index || has_duplicate_index || is_fragmented {
        return None;
    }

    // Cut off whatever follows the last needed box.
    let file = &file[..top_level.last()?.body.end];
    let mut editor = Editor { file, retained: Vec::new(), erased: Vec::new(), patches: Vec::new(), has_jpeg: false };
    for child in &top_level {
        match &child.kind {
            b"ftyp" => editor.retain(child),
            b"meta" => editor.strip_meta(child)?,
            b"moov" => editor.strip_sequence(child)?,
            // The frames of a sequence are not items, so their extents are unknown here. Retain the whole box. The
            // metadata items in it are still removed, because erasing a range overrides retaining it.
            b"mdat" if has_sequence => editor.retain(child),
            // For a still image, `strip_items` retains the parts of the body that hold pixels.
            b"mdat" => editor.retain_header(child),
            _ => editor.turn_into_padding(child),
        }
    }
    editor.finish()
}

/// Returns the top-level boxes, up to the last one that the image needs.
fn top_level_boxes(file: &[u8]) -> Option<Vec<IsoBox>> {
    let mut top_level = Vec::new();
    for child in boxes(file, 0..file.len()) {
        // An `ftyp` box marks the start of a file, so a second one starts the video that a motion photo appends.
        let starts_appended_video = child.kind == *b"ftyp" && child.start > 0;
        if starts_appended_video {
            break;
        }
        top_level.push(child);
    }
    let last_needed = top_level.iter().rposition(|child| matches!(&child.kind, b"meta" | b"moov" | b"mdat"))?;
    top_level.truncate(last_needed + 1);
    Some(top_level)
}

/// Collects the edits to a file. [`Self::finish`] applies them in the order of these fields.
struct Editor<'a> {
    file: &'a [u8],
    /// Everything outside these ranges is zeroed.
    retained: Vec<Range<usize>>,
    /// Ranges that are zeroed even inside a retained range.
    erased: Vec<Range<usize>>,
    patches: Vec<Patch>,
    /// Whether an item is a JPEG, which may contain metadata of its own.
    has_jpeg: bool,
}

/// Bytes to write to the file after zeroing.
struct Patch {
    offset: usize,
    bytes: Vec<u8>,
}

impl Editor<'_> {
    fn retain(&mut self, child: &IsoBox) {
        self.retained.push(child.start..child.body.end);
    }

    fn retain_header(&mut self, child: &IsoBox) {
        self.retained.push(child.start..child.body.start);
    }

    /// Turns a box into a `free` (padding) box of the same length. Its body is not retained, and is therefore zeroed.
    fn turn_into_padding(&mut self, child: &IsoBox) {
        self.retain_header(child);
        self.patches.push(Patch { offset: child.kind_range().start, bytes: b"free".to_vec() });
    }

    fn strip_meta(&mut self, meta_box: &IsoBox) -> Option<()> {
        let meta = MetaBox::parse(self.file, meta_box)?;
        // Retain the header, and the four bytes of version and flags that follow it.
        self.retained.push(meta_box.start..meta_box.body.start + 4);
        for child in &meta.children {
            match &child.kind {
                // These boxes describe the items and their structure, but hold no item data.
                b"hdlr" | b"dinf" | b"pitm" | b"iloc" | b"iinf" | b"iref" | b"iprp" | b"grpl" => self.retain(child),
                b"idat" => self.retain_header(child),
                _ => self.turn_into_padding(child),
            }
        }
        // A `udes` property holds the user's title, description and tags.
        let descriptions = meta.properties(self.file).filter(|property| property.kind == *b"udes");
        self.erased.extend(descriptions.map(|description| description.body));
        self.strip_items(&meta)
    }

    /// Retains the data of the image items, and erases that of all other items.
    fn strip_items(&mut self, meta: &MetaBox) -> Option<()> {
        let image_ids: BTreeSet<usize> =
            meta.items.iter().filter(|item| IMAGE_TYPES.contains(&&item.kind)).map(|item| item.id).collect();
        let would_erase_primary = meta.primary_item_id.is_some_and(|primary| !image_ids.contains(&primary));
        if would_erase_primary {
            return None;
        }

        // Remember where each erased item starts, because a reduced `Exif` item is written back there.
        let mut first_extents = BTreeMap::new();
        for (id, extent) in meta.extents(self.file)? {
            if image_ids.contains(&id) {
                // A length of 0 means the rest of the file, which could include anything.
                if extent.is_empty() {
                    return None;
                }
                self.retained.push(extent);
            } else {
                first_extents.entry(id).or_insert_with(|| extent.clone());
                self.erased.push(extent);
            }
        }
        self.has_jpeg = meta.items.iter().any(|item| item.kind == *b"jpeg");

        // An `Exif` item gets its orientation back if possible. Every other erased item gets a type that readers ignore.
        for item in meta.items.iter().filter(|item| !image_ids.contains(&item.id)) {
            let exif_patch = match first_extents.remove(&item.id) {
                Some(extent) if item.kind == *b"Exif" => self.orientation_patch(extent),
                _ => None,
            };
            let patch = exif_patch.unwrap_or_else(|| Patch { offset: item.kind_offset, bytes: IGNORED_TYPE.to_vec() });
            self.patches.push(patch);
        }
        Some(())
    }

    /// Returns a patch that writes the orientation back to the erased `Exif` item in `extent`.
    fn orientation_patch(&self, extent: Range<usize>) -> Option<Patch> {
        let offset = extent.start;
        let bytes = reduce_exif_item(&self.file[extent])?;
        Some(Patch { offset, bytes })
    }

    /// Reduces a `moov` box to its header and the tracks.
    fn strip_sequence(&mut self, moov: &IsoBox) -> Option<()> {
        if moov.body.len() > MAX_INDEX_BYTES {
            return None;
        }
        self.retain_header(moov);
        for child in boxes(self.file, moov.body.clone()) {
            match &child.kind {
                b"mvhd" => self.retain(&child),
                b"trak" => self.strip_track(&child)?,
                _ => self.remove_from_sequence(&child)?,
            }
        }
        Some(())
    }

    fn strip_track(&mut self, track: &IsoBox) -> Option<()> {
        const HANDLER_TYPE_FIELD: Range<usize> = 8..12;

        let media = find_box(self.file, track.body.clone(), b"mdia")?;
        let handler = find_box(self.file, media.body, b"hdlr")?;
        let track_type = self.file[handler.body].get(HANDLER_TYPE_FIELD)?;
        // Accept only image, video, auxiliary video and sound tracks. Others may hold metadata, such as a GPS trace.
        if !matches!(track_type, b"pict" | b"vide" | b"auxv" | b"soun") {
            return None;
        }
        self.retain_header(track);
        for child in boxes(self.file, track.body.clone()) {
            match &child.kind {
                // The track's header, references, groups, edit list and media.
                b"tkhd" | b"tref" | b"trgr" | b"edts" | b"mdia" => self.retain(&child),
                _ => self.remove_from_sequence(&child)?,
            }
        }
        Some(())
    }

    /// Turns a box inside `moov` into padding. If it is a `meta` box, also erases its EXIF and XMP items, whose data
    /// would otherwise remain in the retained `mdat` box.
    fn remove_from_sequence(&mut self, child: &IsoBox) -> Option<()> {
        if child.kind == *b"meta" {
            let extents = MetaBox::parse(self.file, child)?.extents(self.file)?;
            self.erased.extend(extents.into_iter().map(|(_, extent)| extent));
        }
        self.turn_into_padding(child);
        Some(())
    }

    /// Applies the edits to a copy of the file. Returns `None` if an embedded JPEG still has metadata.
    fn finish(self) -> Option<Vec<u8>> {
        let mut output = self.file.to_vec();
        zero_outside(&mut output, self.retained);
        zero_inside(&mut output, self.erased);
        for Patch { offset, bytes } in self.patches {
            output[offset..offset + bytes.len()].copy_from_slice(&bytes);
        }
        if self.has_jpeg && embeds_jpeg_metadata(&output) {
            return None;
        }
        Some(output)
    }
}

/// Zeroes `ranges`. Each byte is written only once, even if many ranges overlap.
fn zero_inside(file: &mut [u8], mut ranges: Vec<Range<usize>>) {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut zeroed_until = 0;
    for range in ranges {
        if range.end <= zeroed_until {
            continue;
        }
        let start = range.start.max(zeroed_until);
        file[start..range.end].fill(0);
        zeroed_until = range.end;
    }
}

/// Reduces an `Exif` item to its orientation. Returns `None` if there is none, or if the result is longer than `item`.
fn reduce_exif_item(item: &[u8]) -> Option<Vec<u8>> {
    // The orientation is in the first EXIF directory, so only the start of the data is searched.
    const MAX_EXIF_BYTES: usize = 4 << 10;
    // An item starts with the 32-bit length of a prefix, then has that prefix, and then the EXIF data.
    const ITEM_HEADER: &[u8] = b"\0\0\0\x06Exif\0\0";

    let (prefix_length, rest) = item.split_first_chunk()?;
    let exif = rest.get(u32::from_be_bytes(*prefix_length) as usize..)?;
    let searched_bytes = exif.len().min(MAX_EXIF_BYTES);
    let orientation = orientation_only(&exif[..searched_bytes])?;
    let reduced = [ITEM_HEADER, &orientation].concat();
    if reduced.len() <= item.len() { Some(reduced) } else { None }
}
