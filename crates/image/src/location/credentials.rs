//! Finds the location in content credentials (C2PA), which repeat EXIF data under the names of XMP. They are erased as a
//! whole, because they are signed, and any change to the file makes them invalid.

use memchr::memmem;

use super::findings::Findings;

pub fn scan(data: &[u8], findings: &mut Findings) {
    if findings.spend(data.len()).is_some() && memmem::find(data, b"exif:GPSLatitude").is_some() {
        findings.note_location();
    }
    findings.zero(0..data.len());
}
