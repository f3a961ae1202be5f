//! Parses the HEIF container (ISO/IEC 23008-12) of HEIC and AVIF files. Decoding the pixels needs an external program.

use std::iter;
use std::ops::Range;

/// Maximum size of a `meta` or `moov` box, which bounds the memory for parsing it. A 200-megapixel photo needs 40 KB.
pub(crate) const MAX_INDEX_BYTES: usize = 8 << 20;
const MAX_SIBLING_BOXES: usize = 1 << 16;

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
        let meta = MetaBox::parse(file, &find_box(file, 0..file.len(), b"meta")?)?;
        meta.primary_item.is_some().then_some(HeifFile { file, meta })
    }

    /// The width and height of the largest image in the file, before any rotation.
    pub fn max_dimensions(&self) -> (u32, u32) {
        let sizes =
            self.meta.properties(self.file).filter(|property| property.kind == *b"ispe").filter_map(|property| {
                let mut reader = FieldReader::new(self.file, property.body);
                reader.version()?;
                Some((reader.uint(4)? as u32, reader.uint(4)? as u32))
            });
        sizes.max_by_key(|&(width, height)| u64::from(width) * u64::from(height)).unwrap_or_default()
    }

    /// Whether the file has an alpha plane.
    pub fn has_alpha(&self) -> bool {
        self.meta.properties(self.file).filter(|property| property.kind == *b"auxC").any(|property| {
            let urn = self.file[property.body].get(4..).unwrap_or_default().split(|&byte| byte == 0).next();
            urn.is_some_and(|urn| urn.ends_with(b":auxid:1") || urn.ends_with(b":auxiliary:alpha"))
        })
    }

    /// The bodies of the primary image's `colr` boxes, or of all of them if it has none, as a grid of tiles may not. A gain
    /// map's color space does not apply to the primary image.
    pub(crate) fn primary_color_boxes(&self) -> Vec<&'a [u8]> {
        let indexes = self.meta.primary_property_indexes(self.file).unwrap_or_default();
        let colors = (1..).zip(self.meta.properties(self.file)).filter(|(_, property)| property.kind == *b"colr");
        let (primary, others): (Vec<_>, Vec<_>) = colors.partition(|(index, _)| indexes.contains(index));
        if primary.is_empty() { others } else { primary }.into_iter().map(|(_, color)| &self.file[color.body]).collect()
    }

    /// Whether the file also has an image sequence, such as an animation or a burst.
    pub fn has_sequence(&self) -> bool {
        find_box(self.file, 0..self.file.len(), b"moov").is_some()
    }

    /// The unmodified file.
    pub fn bytes(&self) -> &'a [u8] {
        self.file
    }

    /// Returns a copy that shows a decoder only the primary image, without its metadata, depth map or gain map.
    ///
    /// Otherwise libheif's tools would write one file per image, without saying which is the primary one. Older versions
    /// would also copy the EXIF orientation to pixels that are already rotated, and reject photos from iOS 18.
    pub fn isolate_primary_image(&self) -> Vec<u8> {
        const HIDDEN_FLAG: u8 = 1;
        let mut copy = self.file.to_vec();
        // Older versions reject a file whose major brand is that of a sequence, even if it has a still image.
        match self.file.get(4..12) {
            Some(b"ftypavis") => copy[8..12].copy_from_slice(b"avif"),
            Some(b"ftypmsf1" | b"ftyphevc") => copy[8..12].copy_from_slice(b"heic"),
            _ => {}
        }
        for item in self.meta.items.iter().filter(|item| Some(item.id) != self.meta.primary_item) {
            copy[item.flags_offset] |= HIDDEN_FLAG;
        }
        let has_alpha = self.has_alpha();
        let references = self.meta.child(b"iref").map_or(0..0, |iref| iref.body.start + 4..iref.body.end);
        for reference in boxes(self.file, references) {
            if !matches!((&reference.kind, has_alpha), (b"dimg", _) | (b"auxl" | b"prem", true)) {
                copy[reference.kind_range()].copy_from_slice(IGNORED_TYPE);
            }
        }
        copy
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
    pub fn kind_range(&self) -> Range<usize> {
        self.start + 4..self.start + 8
    }
}

/// Iterates over the boxes in `range`. Stops at the first incomplete one.
pub(crate) fn boxes(file: &[u8], mut range: Range<usize>) -> impl Iterator<Item = IsoBox> {
    let next_box = move || {
        let (start, mut reader) = (range.start, FieldReader::new(file, range.clone()));
        let (length, kind) = (reader.uint(4)?, reader.four_cc()?);
        let end = match length {
            0 => range.end,
            1 => start.checked_add(reader.uint(8)?)?,
            _ => start.checked_add(length)?,
        };
        range.start = end;
        (reader.range.start..=range.end).contains(&end).then_some(IsoBox { kind, start, body: reader.range.start..end })
    };
    iter::from_fn(next_box).take(MAX_SIBLING_BOXES)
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
    pub primary_item: Option<usize>,
}

impl MetaBox {
    pub fn parse(file: &[u8], meta: &IsoBox) -> Option<MetaBox> {
        if !(4..=MAX_INDEX_BYTES).contains(&meta.body.len()) {
            return None;
        }
        let children = boxes(file, meta.body.start + 4..meta.body.end).collect();
        let mut parsed = MetaBox { children, items: Vec::new(), primary_item: None };
        if let Some(pitm) = parsed.child(b"pitm") {
            let mut reader = FieldReader::new(file, pitm.body.clone());
            let version = reader.version()?;
            parsed.primary_item = Some(reader.uint(if version == 0 { 2 } else { 4 })?);
        }
        if let Some(iinf) = parsed.child(b"iinf") {
            let mut reader = FieldReader::new(file, iinf.body.clone());
            let version = reader.version()?;
            let _entry_count = reader.uint(if version == 0 { 2 } else { 4 })?;
            parsed.items = boxes(file, reader.range).filter_map(|entry| parse_item(file, &entry)).collect();
        }
        Some(parsed)
    }

    fn child(&self, kind: &[u8; 4]) -> Option<&IsoBox> {
        self.children.iter().find(|child| child.kind == *kind)
    }

    /// Iterates over the properties of all items.
    pub fn properties(&self, file: &[u8]) -> impl Iterator<Item = IsoBox> {
        let container = self.child(b"iprp").and_then(|iprp| find_box(file, iprp.body.clone(), b"ipco"));
        boxes(file, container.map_or(0..0, |container| container.body))
    }

    /// Returns the positions in [`properties`](Self::properties), counted from 1, of the primary item's properties.
    fn primary_property_indexes(&self, file: &[u8]) -> Option<Vec<usize>> {
        let mut reader = FieldReader::new(file, find_box(file, self.child(b"iprp")?.body.clone(), b"ipma")?.body);
        let (version, flags) = (reader.uint(1)?, reader.uint(3)?);
        // The highest bit of an index marks the property as essential.
        let (index_size, index_mask) = if flags & 1 == 0 { (1, 0x7f) } else { (2, 0x7fff) };
        for _ in 0..reader.uint(4)? {
            let id = reader.uint(if version == 0 { 2 } else { 4 })?;
            let indexes = (0..reader.uint(1)?).map(|_| Some(reader.uint(index_size)? & index_mask));
            let indexes = indexes.collect::<Option<_>>()?;
            if Some(id) == self.primary_item {
                return Some(indexes);
            }
        }
        None
    }

    /// Returns the location of all item data, as pairs of item ID and file range. Returns `None` if any data is
    /// truncated, or is stored in another file or item.
    pub fn extents(&self, file: &[u8]) -> Option<Vec<(usize, Range<usize>)>> {
        let Some(iloc) = self.child(b"iloc") else { return Some(Vec::new()) };
        let mut reader = FieldReader::new(file, iloc.body.clone());
        let (version, sizes) = (reader.version()?, reader.uint(2)?);
        let [offset_size, length_size, base_size, index_size] = [12, 8, 4, 0].map(|shift| (sizes >> shift) & 15);
        if !matches!(length_size, 4 | 8) {
            return None;
        }
        let id_size = if version < 2 { 2 } else { 4 };
        let mut extents = Vec::new();
        for _ in 0..reader.uint(id_size)? {
            let id = reader.uint(id_size)?;
            let construction_method = if version == 0 { 0 } else { reader.uint(2)? & 15 };
            let container = match (construction_method, reader.uint(2)?) {
                (0, 0) => 0..file.len(),
                (1, 0) => self.child(b"idat")?.body.clone(),
                _ => return None,
            };
            let base = container.start.checked_add(reader.uint(base_size)?)?;
            for _ in 0..reader.uint(2)? {
                let _index = reader.uint(if version == 0 { 0 } else { index_size })?;
                let start = base.checked_add(reader.uint(offset_size)?)?;
                let end = start.checked_add(reader.uint(length_size)?).filter(|&end| end <= container.end)?;
                extents.push((id, start..end));
            }
        }
        Some(extents)
    }
}

fn parse_item(file: &[u8], entry: &IsoBox) -> Option<Item> {
    let mut reader = FieldReader::new(file, entry.body.clone());
    let version = reader.version().filter(|&version| entry.kind == *b"infe" && version >= 2)?;
    let id = reader.uint(if version == 2 { 2 } else { 4 })?;
    let _protection_index = reader.uint(2)?;
    let kind_offset = reader.range.start;
    Some(Item { id, kind: reader.four_cc()?, kind_offset, flags_offset: entry.body.start + 3 })
}

/// Reads big-endian fields from a range of a file.
struct FieldReader<'a> {
    file: &'a [u8],
    /// The unread part.
    range: Range<usize>,
}

impl<'a> FieldReader<'a> {
    fn new(file: &'a [u8], range: Range<usize>) -> Self {
        FieldReader { file, range }
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let field = self.file.get(self.range.clone())?.get(..length)?;
        self.range.start += length;
        Some(field)
    }

    fn uint(&mut self, length: usize) -> Option<usize> {
        self.take(length)?.iter().try_fold(0_usize, |value, &byte| Some(value.checked_mul(256)? | usize::from(byte)))
    }

    fn four_cc(&mut self) -> Option<[u8; 4]> {
        self.take(4)?.try_into().ok()
    }

    /// Reads the version and flags that start a full box, and returns the version.
    fn version(&mut self) -> Option<u8> {
        Some(self.take(4)?[0])
    }
}
