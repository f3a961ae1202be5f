//! Reads and writes the chunks of PNG files (ISO/IEC 15948). The `png` crate decodes and encodes the pixels.

pub(crate) mod writer;

/// The first eight bytes of every PNG file.
pub(crate) const SIGNATURE: [u8; 8] = *b"\x89PNG\r\n\x1a\n";

/// A chunk of a PNG file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chunk<'a> {
    /// The four letters that name the kind of chunk.
    pub kind: [u8; 4],
    pub data: &'a [u8],
    /// Where the data begins in the file.
    pub start: usize,
    crc: [u8; 4],
}

impl Chunk<'_> {
    /// Whether the check sum is right.
    pub fn is_intact(&self) -> bool {
        crc(&self.kind, self.data) == self.crc
    }
}

/// Iterates over the chunks of a PNG file that begins with [`SIGNATURE`], up to the first incomplete one. Only the heads of the chunks are
/// read.
#[derive(Clone, Debug)]
pub(crate) struct Chunks<'a> {
    file: &'a [u8],
    at: usize,
}

impl<'a> Chunks<'a> {
    pub fn new(file: &'a [u8]) -> Self {
        Chunks { file, at: SIGNATURE.len() }
    }
}

impl<'a> Iterator for Chunks<'a> {
    type Item = Chunk<'a>;

    fn next(&mut self) -> Option<Chunk<'a>> {
        let (head, rest) = self.file.get(self.at..)?.split_first_chunk::<8>()?;
        let length = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let (data, rest) = rest.split_at_checked(length)?;
        let crc = *rest.first_chunk::<4>()?;
        let start = self.at + 8;
        self.at = start + length + 4;
        Some(Chunk { kind: [head[4], head[5], head[6], head[7]], data, start, crc })
    }
}

fn crc(kind: &[u8; 4], data: &[u8]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(kind);
    hasher.update(data);
    hasher.finalize().to_be_bytes()
}
