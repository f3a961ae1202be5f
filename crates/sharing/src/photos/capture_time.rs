//! Reads and compares the times at which photos were taken.

use std::io::Cursor;

use exif::{DateTime, In, Tag, Value};
use serde::{Deserialize, Serialize};

/// When a photo was taken, by the camera's clock.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CaptureTime {
    pub second: String,
    /// Zero if the file has no fraction of a second.
    pub nanosecond: u32,
}

impl CaptureTime {
    /// Whether the time identifies a photo. Scanners and bursts give the same whole second to many.
    pub fn is_exact(&self) -> bool {
        self.nanosecond != 0
    }

    /// Some editors drop the fraction, so a missing one is no difference.
    pub fn differs_from(&self, other: &CaptureTime) -> bool {
        let are_both_exact = self.is_exact() && other.is_exact();
        if are_both_exact { self != other } else { self.second != other.second }
    }
}

/// Reads when a photo was taken. A file whose metadata cannot be parsed has no capture time.
pub fn capture_time(original: &[u8]) -> Option<CaptureTime> {
    let metadata = exif::Reader::new().read_from_container(&mut Cursor::new(original)).ok()?;
    let text = |tag| match &metadata.get_field(tag, In::PRIMARY)?.value {
        Value::Ascii(lines) => lines.first(),
        _ => None,
    };
    // A camera whose clock was never set writes zeros.
    let mut time = DateTime::from_ascii(text(Tag::DateTimeOriginal)?).ok().filter(|time| time.year > 0)?;
    if let Some(fraction) = text(Tag::SubSecTimeOriginal) {
        let _ = time.parse_subsec(fraction);
    }
    Some(CaptureTime { second: time.to_string(), nanosecond: time.nanosecond.unwrap_or(0) })
}
