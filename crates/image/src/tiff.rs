//! Reads the directories of a TIFF or BigTIFF file. EXIF data and most raw files have the same layout.
//!
//! Each page has a *directory*, whose entries describe the page and point to its pixels. An entry's *tag* tells what
//! its values mean. A *word* is 4 bytes, or 8 in BigTIFF.
//!
//! ```text
//! header     signature (word), offset of the first directory (word)
//! directory  number of entries, the entries, offset of the next directory or 0 (word)
//! entry      tag (2 bytes), type (2 bytes), number of values (word), the values or their offset (word)
//! ```

use std::ops::Range;

const TAG_BYTES: usize = 2;
const TYPE_BYTES: usize = 2;

pub(crate) struct Tiff<'a> {
    pub file: &'a [u8],
    is_big_endian: bool,
    pub word_bytes: usize,
}

#[derive(Clone, Copy)]
pub(crate) struct Entry {
    pub tag: usize,
    offset: usize,
}

/// The location of an entry's values in the file.
pub(crate) struct ValueLocation {
    pub range: Range<usize>,
    bytes_per_value: usize,
}

impl<'a> Tiff<'a> {
    pub fn new(file: &'a [u8]) -> Option<Tiff<'a>> {
        let word_bytes = match file.get(..4)? {
            b"II+\0" | b"MM\0+" => 8,
            // The byte order is usually followed by the number 42, but raw files have their own.
            [b'I', b'I', ..] | [b'M', b'M', ..] => 4,
            _ => return None,
        };
        Some(Tiff { file, is_big_endian: file[0] == b'M', word_bytes })
    }

    /// Reads the second word of the header.
    pub fn first_directory_offset(&self) -> Option<usize> {
        self.word_at(self.word_bytes)
    }

    /// Iterates over the entries of the directory at `offset`. Stops at the end of the file.
    pub fn entries(&self, offset: usize) -> impl Iterator<Item = Entry> {
        let count = self.uint_at(offset, self.directory_header_bytes()).unwrap_or(0);
        (0..count).map_while(move |index| {
            let entry = self.checked_range(self.entry_offset(offset, index), self.entry_bytes())?;
            Some(Entry { tag: self.uint_at(entry.start, TAG_BYTES)?, offset: entry.start })
        })
    }

    /// Returns where an entry of the directory at `offset` starts.
    pub fn entry_offset(&self, offset: usize, index: usize) -> usize {
        offset + self.directory_header_bytes() + index * self.entry_bytes()
    }

    /// Reads the last word of the directory at `offset`. Returns `None` if the directory is truncated.
    pub fn next_directory_offset(&self, offset: usize) -> Option<usize> {
        let count = self.uint_at(offset, self.directory_header_bytes()).filter(|count| *count < self.file.len())?;
        self.word_at(self.entry_offset(offset, count))
    }

    pub fn encode_directory(&self, entries: &[Entry], next_offset: usize) -> Vec<u8> {
        let mut bytes = self.encode_uint(entries.len(), self.directory_header_bytes());
        for entry in entries {
            bytes.extend_from_slice(&self.file[entry.offset..entry.offset + self.entry_bytes()]);
        }
        bytes.extend(self.encode_uint(next_offset, self.word_bytes));
        bytes
    }

    /// Returns `None` if the entry's type is unknown.
    pub fn bytes_per_value(&self, entry: Entry) -> Option<usize> {
        match self.uint_at(entry.offset + TAG_BYTES, TYPE_BYTES)? {
            1 | 2 | 6 | 7 => Some(1),              // BYTE, ASCII, SBYTE, UNDEFINED
            3 | 8 => Some(2),                      // SHORT, SSHORT
            4 | 9 | 11 | 13 => Some(4),            // LONG, SLONG, FLOAT, IFD
            5 | 10 | 12 | 16 | 17 | 18 => Some(8), // RATIONAL, SRATIONAL, DOUBLE, LONG8, SLONG8, IFD8
            _ => None,
        }
    }

    /// Returns `None` if the type is unknown, or the values are outside the file.
    pub fn locate_values(&self, entry: Entry) -> Option<ValueLocation> {
        let count_field = entry.offset + TAG_BYTES + TYPE_BYTES;
        let value_field = count_field + self.word_bytes;
        let bytes_per_value = self.bytes_per_value(entry)?;
        let length = self.word_at(count_field)?.checked_mul(bytes_per_value)?;
        // Values that fit in a word are stored in the entry itself.
        let offset = if length <= self.word_bytes { value_field } else { self.word_at(value_field)? };
        Some(ValueLocation { range: self.checked_range(offset, length)?, bytes_per_value })
    }

    /// Reads an entry's values as integers.
    pub fn integers(&self, entry: Entry) -> Option<impl Iterator<Item = usize>> {
        let ValueLocation { range, bytes_per_value } = self.locate_values(entry)?;
        let offsets = range.step_by(bytes_per_value);
        Some(offsets.map_while(move |offset| self.uint_at(offset, bytes_per_value)))
    }

    pub fn first_integer(&self, entry: Entry) -> Option<usize> {
        self.integers(entry)?.next()
    }

    /// Reads an entry that points to a directory. Some programs give it the type and length of that directory's bytes.
    pub fn pointer(&self, entry: Entry) -> Option<usize> {
        let single_value = self.locate_values(entry).filter(|values| values.range.len() == values.bytes_per_value);
        match single_value {
            Some(values) => self.uint_at(values.range.start, values.bytes_per_value),
            None => self.word_at(entry.offset + self.entry_bytes() - self.word_bytes),
        }
    }

    /// Returns the size of a directory's first field, the number of entries.
    fn directory_header_bytes(&self) -> usize {
        let is_big_tiff = self.word_bytes == 8;
        if is_big_tiff { 8 } else { 2 }
    }

    fn entry_bytes(&self) -> usize {
        TAG_BYTES + TYPE_BYTES + 2 * self.word_bytes
    }

    /// Returns the range of `length` bytes at `offset`, if it lies within the file.
    pub fn checked_range(&self, offset: usize, length: usize) -> Option<Range<usize>> {
        let end = offset.checked_add(length)?;
        if end <= self.file.len() { Some(offset..end) } else { None }
    }

    fn word_at(&self, offset: usize) -> Option<usize> {
        self.uint_at(offset, self.word_bytes)
    }

    /// Reads an unsigned integer of `length` bytes in the file's byte order.
    fn uint_at(&self, offset: usize, length: usize) -> Option<usize> {
        let bytes = &self.file[self.checked_range(offset, length)?];
        let mut value: usize = 0;
        for index in 0..length {
            let byte = if self.is_big_endian { bytes[index] } else { bytes[length - 1 - index] };
            value = value.checked_mul(256)? | usize::from(byte);
        }
        Some(value)
    }

    fn encode_uint(&self, value: usize, length: usize) -> Vec<u8> {
        let mut bytes = (value as u64).to_le_bytes()[..length].to_vec();
        if self.is_big_endian {
            bytes.reverse();
        }
        bytes
    }
}
