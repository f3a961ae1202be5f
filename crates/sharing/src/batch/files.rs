//! Reads input files within the configured size limits. An *original* is an unencrypted image, and a *sealed* file is
//! an encrypted one.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use image_cloud_client::SealedImageFile;
use image_cloud_image::{ImageSizeLimits, has_sealed_prefix};
use image_cloud_protocol::id::ImageId;

use super::error::BatchError;
use crate::names::normalize_name;

/// The path that denotes stdin.
const STDIN: &str = "-";

/// One disk block, which holds the signature of every supported format.
const PREFIX_BYTES: u64 = 4096;

const BYTES_PER_MIB: u64 = 1 << 20;

/// Returns the sorted paths in a folder, without the hidden ones.
pub fn list_folder(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in folder.read_dir()? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") {
            paths.push(entry.path());
        }
    }
    paths.sort();
    Ok(paths)
}

/// Whether the path can be read only once, like a pipe or stdin.
pub fn is_pipe(path: &Path) -> bool {
    path == Path::new(STDIN) || path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Returns the file name that is stored inside a sealed image.
pub fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Reads enough leading bytes to detect the image format.
pub fn read_prefix(path: &Path) -> io::Result<Vec<u8>> {
    read_first_bytes(path, PREFIX_BYTES)
}

/// Reads an original image, or stdin for `-`.
pub fn read_original(path: &Path, limits: &ImageSizeLimits) -> Result<Bytes, BatchError> {
    read_up_to(path, limits.original_bytes, "limits.original_mib")
}

/// Reads any image, or stdin for `-`. The limit is the largest of those for originals, sealed files and labeled images.
pub fn read_any_image(path: &Path, limits: &ImageSizeLimits) -> Result<Bytes, BatchError> {
    let limit = limits.max_file_bytes();
    let setting = if limit == limits.sealed_bytes {
        "limits.sealed_mib"
    } else if limit == limits.original_bytes {
        "limits.original_mib"
    } else {
        "limits.megapixels"
    };
    read_up_to(path, limit, setting)
}

/// Reads a file that should be sealed, or stdin for `-`, without parsing it.
pub fn read_sealed_bytes(path: &Path, limits: &ImageSizeLimits) -> Result<Bytes, BatchError> {
    read_up_to(path, limits.sealed_bytes, "limits.sealed_mib")
}

pub fn read_sealed(path: &Path, limits: &ImageSizeLimits) -> Result<SealedImageFile, BatchError> {
    let bytes = read_sealed_bytes(path, limits)?;
    Ok(SealedImageFile::parse(bytes, limits.clone())?)
}

/// Returns the header of a *native* sealed file, i.e. one that no other software has re-encoded. That needs no decoding
/// of pixels. The result's `bytes` are empty. Returns `None` for any other file, or an unreadable one.
pub fn read_native_header(path: &Path, limits: &ImageSizeLimits) -> Option<SealedImageFile> {
    let prefix = read_prefix(path).ok()?;
    if !has_sealed_prefix(&prefix) {
        return None;
    }
    let file = read_sealed(path, limits).ok()?;
    Some(SealedImageFile { bytes: Bytes::new(), ..file })
}

/// Returns the file at `path` if it is `image`, and no damage is visible without the key.
pub fn read_intact(path: &Path, image: ImageId, limits: &ImageSizeLimits) -> Result<SealedImageFile, BatchError> {
    let file = read_sealed(path, limits)?;
    if file.image != image {
        return Err(BatchError::Moved { location: path.display().to_string() });
    }
    file.check()?;
    Ok(file)
}

/// Builds the error for a file that cannot be read.
pub fn unreadable(path: &Path, mut source: io::Error) -> BatchError {
    // A pattern such as `*.jpg` stays unexpanded if no file matches. Windows then rejects it as an invalid file name.
    if source.kind() == io::ErrorKind::InvalidFilename && path.to_string_lossy().contains(['*', '?']) {
        source = io::Error::new(io::ErrorKind::NotFound, "no files match");
    }
    BatchError::Unreadable { path: path.to_owned(), source }
}

/// Reads a file of at most `limit` bytes. `setting` is the configuration key that the error suggests raising.
fn read_up_to(path: &Path, limit: u64, setting: &'static str) -> Result<Bytes, BatchError> {
    // One extra byte reveals whether the file exceeds the limit.
    let result = if path == Path::new(STDIN) { read_stdin(limit + 1) } else { read_first_bytes(path, limit + 1) };
    let bytes = result.map_err(|error| unreadable(path, error))?;
    if bytes.len() as u64 > limit {
        return Err(BatchError::TooLarge { path: path.to_owned(), mebibytes: limit / BYTES_PER_MIB, setting });
    }
    Ok(bytes.into())
}

fn read_stdin(count: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    io::stdin().lock().take(count).read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub fn read_first_bytes(path: &Path, count: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let size = file.metadata()?.len().min(count);
    // The spare byte lets the last read see the end without growing the buffer.
    let mut bytes = Vec::with_capacity(size as usize + 1);
    file.take(count).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns a path with its directory canonicalized, so that different spellings compare equal. The file need not exist.
/// An empty path is the current directory.
pub fn canonical(path: &Path) -> PathBuf {
    let path = Path::new(".").join(path);
    let resolved = if let Some(parent) = path.parent()
        && let Some(name) = path.file_name()
    {
        parent.canonicalize().map(|parent| parent.join(name))
    } else {
        path.canonicalize()
    };
    resolved.unwrap_or(path)
}

/// Returns the directory that contains `path`, in canonical form as far as it exists. A folder that was moved
/// away thus keeps the path under which it was recorded, even behind a symbolic link.
pub fn directory_of(path: &Path) -> PathBuf {
    let mut directory = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    directory.pop();
    for ancestor in directory.ancestors() {
        if let Ok(mut canonical) = ancestor.canonicalize() {
            let missing_part = directory.components().skip(ancestor.components().count());
            canonical.extend(missing_part);
            return canonical;
        }
    }
    directory
}

/// Returns a file's name without its extension, for comparing it with the name of a sealed copy.
pub fn stem(path: &Path) -> String {
    normalize_name(&path.file_stem().unwrap_or_default().to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_size_limit_is_inclusive_and_names_its_setting() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.png");
        let limits =
            ImageSizeLimits { original_bytes: 1 << 20, sealed_bytes: 2 << 20, pixels: 1, ..ImageSizeLimits::default() };
        File::create(&path).unwrap().set_len(2 << 20).unwrap();
        assert_eq!(read_any_image(&path, &limits).unwrap().len(), 2 << 20);
        let error = read_original(&path, &limits).unwrap_err();
        assert!(matches!(error, BatchError::TooLarge { mebibytes: 1, setting: "limits.original_mib", .. }), "{error}");

        File::create(&path).unwrap().set_len(3 << 20).unwrap();
        let error = read_any_image(&path, &limits).unwrap_err();
        assert!(matches!(error, BatchError::TooLarge { mebibytes: 2, setting: "limits.sealed_mib", .. }), "{error}");
    }
}
