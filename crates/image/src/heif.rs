//! Parses the HEIF container (ISO/IEC 23008-12) of HEIC and AVIF files. Decoding the pixels needs an external program.
//!
//! A file is a tree of *boxes*, each with a length and a four-character type. Its images, tiles and pieces of metadata
//! are *items*, and the *primary* item is the image to display. These boxes matter here:
//!
//! ```text
//! ftyp        the brands, which name the file's format
//! meta        the index of the items
//!   pitm      the ID of the primary item
//!   iinf      the ID, type and flags of each item, in one `infe` box each
//!   iloc      the extents (byte ranges) that hold each item's data
//!   idat      item data that is stored within the index
//!   iref      references between items
//!   iprp
//!     ipco    properties, such as size (`ispe`), color (`colr`) and the role of an auxiliary image (`auxC`)
//!     ipma    which item has which properties
//! moov        the index of an image sequence
//! ```

use std::iter;
use std::ops::Range;

/// Maximum size of a `meta` or `moov` box, which bounds the memory for parsing it. A 200-megapixel photo needs 40 KB.
pub(crate) const MAX_INDEX_BYTES: usize = 8 << 20;
const MAX_SIBLING_BOXES: usize = 1 << 16;

/// The body of many boxes starts with a version byte and three bytes of flags.
const VERSION_AND_FLAGS_BYTES: usize = 4;

/// A type for items and references that readers do not know, and therefore ignore.
pub(crate) const IGNORED_TYPE: &[u8; 4] = b"skip";

/// The header of a HEIC or AVIF file.
#[derive(Debug)]
pub struct HeifFile<'a> {
    file: &'a [u8],
    meta: MetaBox,
}

impl<'a> HeifFile<'a> {
    /// Returns `None` if the file is malformed or has no still image.
    pub fn parse(file: &'a [u8]) -> Option<HeifFile<'a>> {
        let meta_box = find_box(file, 0..file.len(), b"meta")?;
        let meta = MetaBox::parse(file, &meta_box)?;
        if meta.primary_item_id.is_some() { Some(HeifFile { file, meta }) } else { None }
    }

    /// The width and height of the largest image in the file, before any rotation.
    pub fn max_dimensions(&self) -> (u32, u32) {
        let size_boxes = self.meta.properties(self.file).filter(|property| property.kind == *b"ispe");
        let sizes = size_boxes.filter_map(|ispe| parse_dimensions(self.file, &ispe));
        sizes.max_by_key(|&(width, height)| u64::from(width) * u64::from(height)).unwrap_or_default()
    }

    /// Whether the file has an alpha plane.
    pub fn has_alpha(&self) -> bool {
        let mut properties = self.meta.properties(self.file);
        properties.any(|property| property.kind == *b"auxC" && declares_alpha(&self.file[property.body]))
    }

    /// Returns the bodies of the primary image's `colr` boxes. Other images, such as an HDR gain map, may have a
    /// different color space.
    ///
    /// If the primary image has no such box, returns those of all other images. That is because a grid of tiles may
    /// declare its color space only on the tiles.
    pub(crate) fn primary_color_boxes(&self) -> Vec<&'a [u8]> {
        let primary_indexes = self.meta.primary_property_indexes(self.file).unwrap_or_default();
        let mut primary = Vec::new();
        let mut others = Vec::new();
        for (index, property) in (1..).zip(self.meta.properties(self.file)) {
            if property.kind != *b"colr" {
                continue;
            }
            let body = &self.file[property.body];
            if primary_indexes.contains(&index) {
                primary.push(body);
            } else {
                others.push(body);
            }
        }
        if primary.is_empty() { others } else { primary }
    }

    /// Whether the file also has an image sequence, such as an animation or a burst.
    pub fn has_sequence(&self) -> bool {
        find_box(self.file, 0..self.file.len(), b"moov").is_some()
    }

    /// The unmodified file.
    pub fn bytes(&self) -> &'a [u8] {
        self.file
    }

    /// Returns a copy in which a decoder sees only the primary image, without its metadata, depth map or gain map.
    ///
    /// The decoder is one of libheif's tools. Given the whole file, it would write one output per image, without saying
    /// which is the primary one. Older libheif versions would also copy the EXIF orientation to pixels that are already
    /// rotated, and reject photos from iOS 18.
    pub fn isolate_primary_image(&self) -> Vec<u8> {
        const HIDDEN_FLAG: u8 = 1;
        const TYPE_AND_MAJOR_BRAND: Range<usize> = 4..12;
        const MAJOR_BRAND: Range<usize> = 8..12;

        let mut copy = self.file.to_vec();
        // The major brand is the first one in `ftyp`. Older libheif versions reject the major brands of sequences, so
        // replace them with those of still images.
        match self.file.get(TYPE_AND_MAJOR_BRAND) {
            Some(b"ftypavis") => copy[MAJOR_BRAND].copy_from_slice(b"avif"),
            Some(b"ftypmsf1" | b"ftyphevc") => copy[MAJOR_BRAND].copy_from_slice(b"heic"),
            _ => {}
        }

        for item in self.meta.items.iter().filter(|item| Some(item.id) != self.meta.primary_item_id) {
            copy[item.flags_offset] |= HIDDEN_FLAG;
        }

        self.disable_unneeded_references(&mut copy);
        copy
    }

    /// In a `copy` of the file, disables the references between items that decoding the primary image does not need.
    fn disable_unneeded_references(&self, copy: &mut [u8]) {
        let Some(iref) = self.meta.child(b"iref") else { return };
        let has_alpha = self.has_alpha();
        for reference in boxes(self.file, iref.body_after_flags()) {
            let is_needed = match &reference.kind {
                // This reference links a derived image, such as a grid, to its inputs.
                b"dimg" => true,
                // These references attach an auxiliary image, and mark colors as premultiplied by alpha.
                b"auxl" | b"prem" => has_alpha,
                _ => false,
            };
            if !is_needed {
                copy[reference.kind_range()].copy_from_slice(IGNORED_TYPE);
            }
        }
    }
}

/// A box of an ISO base media file. All positions are file offsets.
#[derive(Clone, Debug)]
pub(crate) struct IsoBox {
    pub kind: [u8; 4],
    pub start: usize,
    pub body: Range<usize>,
}

impl IsoBox {
    /// Returns the location of the box's type, which follows its four-byte length.
    pub fn kind_range(&self) -> Range<usize> {
        self.start + 4..self.start + 8
    }

    fn body_after_flags(&self) -> Range<usize> {
        self.body.start + VERSION_AND_FLAGS_BYTES..self.body.end
    }
}

/// Iterates over the boxes in `range`. Stops at the first incomplete one.
pub(crate) fn boxes(file: &[u8], mut range: Range<usize>) -> impl Iterator<Item = IsoBox> {
    iter::from_fn(move || next_box(file, &mut range)).take(MAX_SIBLING_BOXES)
}

/// Parses the first box in `unread`, and advances that range past it.
fn next_box(file: &[u8], unread: &mut Range<usize>) -> Option<IsoBox> {
    const EXTENDS_TO_END: usize = 0;
    const HAS_64_BIT_LENGTH: usize = 1;

    let start = unread.start;
    let mut reader = FieldReader::new(file, unread.clone());
    let length = reader.read_uint(4)?;
    let kind = reader.read_four_cc()?;
    let end = match length {
        EXTENDS_TO_END => unread.end,
        HAS_64_BIT_LENGTH => start.checked_add(reader.read_uint(8)?)?,
        _ => start.checked_add(length)?,
    };
    unread.start = end;

    let body_start = reader.unread.start;
    if end < body_start || end > unread.end {
        return None;
    }
    Some(IsoBox { kind, start, body: body_start..end })
}

pub(crate) fn find_box(file: &[u8], range: Range<usize>, kind: &[u8; 4]) -> Option<IsoBox> {
    boxes(file, range).find(|child| child.kind == *kind)
}

/// An image, a tile or a piece of metadata.
#[derive(Debug)]
pub(crate) struct Item {
    pub id: usize,
    pub kind: [u8; 4],
    pub kind_offset: usize,
    /// The offset of the lowest byte of the item's flags.
    flags_offset: usize,
}

/// The index of a file's items.
#[derive(Debug)]
pub(crate) struct MetaBox {
    pub children: Vec<IsoBox>,
    pub items: Vec<Item>,
    pub primary_item_id: Option<usize>,
}

impl MetaBox {
    pub fn parse(file: &[u8], meta: &IsoBox) -> Option<MetaBox> {
        if !(VERSION_AND_FLAGS_BYTES..=MAX_INDEX_BYTES).contains(&meta.body.len()) {
            return None;
        }
        let children = boxes(file, meta.body_after_flags()).collect();
        let mut parsed = MetaBox { children, items: Vec::new(), primary_item_id: None };
        if let Some(pitm) = parsed.child(b"pitm") {
            let mut reader = FieldReader::new(file, pitm.body.clone());
            let version = reader.read_version()?;
            let id_bytes = if version == 0 { 2 } else { 4 };
            parsed.primary_item_id = Some(reader.read_uint(id_bytes)?);
        }
        if let Some(iinf) = parsed.child(b"iinf") {
            let mut reader = FieldReader::new(file, iinf.body.clone());
            let version = reader.read_version()?;
            let count_bytes = if version == 0 { 2 } else { 4 };
            let _entry_count = reader.read_uint(count_bytes)?;
            parsed.items = boxes(file, reader.unread).filter_map(|entry| parse_item(file, &entry)).collect();
        }
        Some(parsed)
    }

    fn child(&self, kind: &[u8; 4]) -> Option<&IsoBox> {
        self.children.iter().find(|child| child.kind == *kind)
    }

    /// Iterates over the properties of all items.
    pub fn properties(&self, file: &[u8]) -> impl Iterator<Item = IsoBox> {
        let container = self.child(b"iprp").and_then(|iprp| find_box(file, iprp.body.clone(), b"ipco"));
        let body = container.map(|ipco| ipco.body).unwrap_or_default();
        boxes(file, body)
    }

    /// Returns the positions in [`properties`](Self::properties), counted from 1, of the primary item's properties.
    fn primary_property_indexes(&self, file: &[u8]) -> Option<Vec<usize>> {
        const WIDE_INDEXES_FLAG: usize = 1;

        let iprp = self.child(b"iprp")?;
        let ipma = find_box(file, iprp.body.clone(), b"ipma")?;
        let mut reader = FieldReader::new(file, ipma.body);
        let version = reader.read_uint(1)?;
        let flags = reader.read_uint(3)?;
        let id_bytes = if version == 0 { 2 } else { 4 };
        let has_wide_indexes = flags & WIDE_INDEXES_FLAG != 0;
        let index_bytes = if has_wide_indexes { 2 } else { 1 };
        // The mask removes the highest bit, which marks the property as essential.
        let index_mask = if has_wide_indexes { 0x7fff } else { 0x7f };

        let item_count = reader.read_uint(4)?;
        for _ in 0..item_count {
            let id = reader.read_uint(id_bytes)?;
            let property_count = reader.read_uint(1)?;
            let mut indexes = Vec::new();
            for _ in 0..property_count {
                indexes.push(reader.read_uint(index_bytes)? & index_mask);
            }
            if Some(id) == self.primary_item_id {
                return Some(indexes);
            }
        }
        None
    }

    /// Returns the location of all item data, as pairs of item ID and file range. Returns `None` if any data is
    /// truncated, or is stored in another file or item.
    pub fn extents(&self, file: &[u8]) -> Option<Vec<(usize, Range<usize>)>> {
        // An item's construction method tells what its offsets are relative to.
        const RELATIVE_TO_FILE: usize = 0;
        const RELATIVE_TO_IDAT: usize = 1;

        let Some(iloc) = self.child(b"iloc") else { return Some(Vec::new()) };
        let mut reader = FieldReader::new(file, iloc.body.clone());
        let format = ExtentFormat::read(&mut reader)?;

        let mut extents = Vec::new();
        let item_count = reader.read_uint(format.count_bytes)?;
        for _ in 0..item_count {
            let id = reader.read_uint(format.id_bytes)?;
            let construction_method =
                if format.has_construction_method { reader.read_uint(2)? & 0x0f } else { RELATIVE_TO_FILE };
            let data_reference = reader.read_uint(2)?;
            let is_in_another_file = data_reference != 0;
            if is_in_another_file {
                return None;
            }
            let container = match construction_method {
                RELATIVE_TO_FILE => 0..file.len(),
                RELATIVE_TO_IDAT => self.child(b"idat")?.body.clone(),
                _ => return None,
            };
            let base_offset = reader.read_uint(format.base_offset_bytes)?;
            let base = container.start.checked_add(base_offset)?;

            let extent_count = reader.read_uint(2)?;
            for _ in 0..extent_count {
                let _index = reader.read_uint(format.index_bytes)?;
                let offset = reader.read_uint(format.offset_bytes)?;
                let start = base.checked_add(offset)?;
                let length = reader.read_uint(format.length_bytes)?;
                let end = start.checked_add(length)?;
                if end > container.end {
                    return None;
                }
                extents.push((id, start..end));
            }
        }
        Some(extents)
    }
}

/// The fields that the entries of an `iloc` box have, and their sizes. A field of size 0 is absent.
struct ExtentFormat {
    has_construction_method: bool,
    count_bytes: usize,
    id_bytes: usize,
    offset_bytes: usize,
    length_bytes: usize,
    base_offset_bytes: usize,
    index_bytes: usize,
}

impl ExtentFormat {
    /// Reads the start of an `iloc` box.
    fn read(reader: &mut FieldReader<'_>) -> Option<ExtentFormat> {
        let version = reader.read_version()?;
        // Each of these four nibbles gives the size of one field.
        let sizes = reader.read_uint(2)?;
        let format = ExtentFormat {
            has_construction_method: version > 0,
            count_bytes: if version < 2 { 2 } else { 4 },
            id_bytes: if version < 2 { 2 } else { 4 },
            offset_bytes: (sizes >> 12) & 0x0f,
            length_bytes: (sizes >> 8) & 0x0f,
            base_offset_bytes: (sizes >> 4) & 0x0f,
            index_bytes: if version == 0 { 0 } else { sizes & 0x0f },
        };
        // Without a length field, an extent would have no explicit end. That form is not supported.
        if matches!(format.length_bytes, 4 | 8) { Some(format) } else { None }
    }
}

/// Parses an `infe` box. Returns `None` for versions before 2, which have no item type.
fn parse_item(file: &[u8], entry: &IsoBox) -> Option<Item> {
    let mut reader = FieldReader::new(file, entry.body.clone());
    let version = reader.read_version()?;
    if entry.kind != *b"infe" || version < 2 {
        return None;
    }
    let flags_offset = entry.body.start + VERSION_AND_FLAGS_BYTES - 1;
    let id_bytes = if version == 2 { 2 } else { 4 };
    let id = reader.read_uint(id_bytes)?;
    let _protection_index = reader.read_uint(2)?;
    let kind_offset = reader.unread.start;
    let kind = reader.read_four_cc()?;
    Some(Item { id, kind, kind_offset, flags_offset })
}

fn parse_dimensions(file: &[u8], ispe: &IsoBox) -> Option<(u32, u32)> {
    let mut reader = FieldReader::new(file, ispe.body.clone());
    let _version = reader.read_version()?;
    let width = reader.read_uint(4)? as u32;
    let height = reader.read_uint(4)? as u32;
    Some((width, height))
}

/// Whether the body of an `auxC` box, which holds a zero-terminated URN, names the alpha plane of HEIC or AVIF.
fn declares_alpha(body: &[u8]) -> bool {
    let fields = body.get(VERSION_AND_FLAGS_BYTES..).unwrap_or_default();
    let urn = fields.split(|&byte| byte == 0).next().unwrap_or_default();
    urn.ends_with(b":auxid:1") || urn.ends_with(b":auxiliary:alpha")
}

/// Reads big-endian fields from a range of a file.
struct FieldReader<'a> {
    file: &'a [u8],
    unread: Range<usize>,
}

impl<'a> FieldReader<'a> {
    fn new(file: &'a [u8], range: Range<usize>) -> Self {
        FieldReader { file, unread: range }
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let field = self.file.get(self.unread.clone())?.get(..length)?;
        self.unread.start += length;
        Some(field)
    }

    /// Reads an unsigned integer of `length` bytes.
    fn read_uint(&mut self, length: usize) -> Option<usize> {
        let mut value: usize = 0;
        for &byte in self.take(length)? {
            value = value.checked_mul(256)? | usize::from(byte);
        }
        Some(value)
    }

    /// Reads a four-character code.
    fn read_four_cc(&mut self) -> Option<[u8; 4]> {
        self.take(4)?.try_into().ok()
    }

    /// Reads the version and flags at the start of a box's body, and returns the version.
    fn read_version(&mut self) -> Option<u8> {
        Some(self.take(VERSION_AND_FLAGS_BYTES)?[0])
    }
}
