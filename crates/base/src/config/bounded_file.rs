//! Reads files with a size limit, because a mistyped path in a setting may lead to a video or a device.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use image_cloud_protocol::units::format::format_size;

/// Maximum size of a configuration or certificate file.
pub(super) const MAX_TEXT_FILE_BYTES: u64 = 1 << 20;

/// Reads a file of at most `max_bytes` bytes.
///
/// # Errors
/// Fails if the file is unreadable or larger.
pub fn read_bounded(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // One extra byte is enough to detect an oversized file.
    File::open(path)?.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let message = format!("the file is larger than {}", format_size(max_bytes));
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ClusterConfig;

    #[test]
    fn oversized_setting_file_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MAX_TEXT_FILE_BYTES + 1).unwrap();
        assert!(read_bounded(file.path(), MAX_TEXT_FILE_BYTES + 1).is_ok());
        assert!(ClusterConfig::load(Some(file.path())).unwrap_err().to_string().contains("is larger than"));
    }
}
