//! Input images for the load: eight photo-like images generated from the seed, or the user's own files.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use image_cloud_image::synthetic_photo::{EncodingError, photographs};
use image_cloud_image::{Format, Limits, capacity, probe};
use thiserror::Error;

/// An image file that the clients send.
#[derive(Clone, Debug)]
pub struct Picture {
    pub name: String,
    /// The media subtype, e.g. `jpeg`.
    pub format: &'static str,
    /// Width and height in pixels, as stored in the file. Zero if the format cannot be decoded.
    pub size: (u32, u32),
    /// Whether the image has enough capacity for the demo's label.
    pub takes_label: bool,
    /// The file contents.
    pub bytes: Bytes,
}

/// An error loading or generating the input images.
#[derive(Debug, Error)]
pub enum PictureError {
    #[error("cannot read --images {path}: {source}")]
    Directory { path: PathBuf, source: std::io::Error },
    #[error("--images {path} holds no picture ({skipped} other files); name a directory with pictures in it")]
    Empty { path: PathBuf, skipped: usize },
    #[error("--images {path} holds no picture that can be labelled; add a PNG, JPEG or WebP, or leave out --op label")]
    NoneToLabel { path: PathBuf },
    #[error("the pictures in --images {path} take more than {} MiB; use fewer or smaller ones", TOTAL_LIMIT_BYTES >> 20)]
    TooMuch { path: PathBuf },
    /// The encoder failed, which indicates a bug.
    #[error("cannot make the demo's pictures: {0}")]
    Encoding(#[from] EncodingError),
}

/// Limit on the combined size of the images, which are all held in memory.
const TOTAL_LIMIT_BYTES: u64 = 1 << 30;

/// Generates the eight test images for a seed.
///
/// # Errors
/// Returns only [`PictureError::Encoding`].
pub fn make(seed: u64) -> Result<Vec<Picture>, PictureError> {
    let made = photographs(seed)?.into_iter().zip(1..);
    Ok(made
        .map(|(photograph, number)| {
            let (format, extension) = if photograph.format == Format::Jpeg { ("jpeg", "jpg") } else { ("png", "png") };
            let (size, bytes) = (photograph.size, photograph.bytes.into());
            Picture { name: format!("demo-{number}.{extension}"), format, size, takes_label: true, bytes }
        })
        .collect())
}

/// Images loaded from the user's directory.
#[derive(Debug)]
pub struct OwnPictures {
    /// The images, sorted by file name.
    pub pictures: Vec<Picture>,
    /// Names of the files that are not images.
    pub skipped: Vec<String>,
}

/// Capacity required for the demo's label.
const LABEL_ROOM_BYTES: u64 = 64;

/// Loads every image in `directory` (not recursively), detecting images by content rather than by name. Label capacity
/// is checked only if `labels` is set, because that requires decoding each image.
///
/// # Errors
/// Fails if the directory cannot be read, contains no images, or exceeds the memory limit.
pub fn load(directory: &Path, labels: bool) -> Result<OwnPictures, PictureError> {
    let unreadable = |source| PictureError::Directory { path: directory.to_owned(), source };
    let mut paths = fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>())
        .map_err(unreadable)?;
    paths.sort();
    let mut own = OwnPictures { pictures: Vec::new(), skipped: Vec::new() };
    let mut total_bytes = 0;
    for path in paths.into_iter().filter(|path| path.is_file()) {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        total_bytes += fs::metadata(&path).map_or(0, |metadata| metadata.len());
        if total_bytes > TOTAL_LIMIT_BYTES {
            return Err(PictureError::TooMuch { path: directory.to_owned() });
        }
        match fs::read(&path).ok().and_then(|bytes| Some((Format::of(&bytes)?, bytes))) {
            Some((format, bytes)) => own.pictures.push(picture(name, format, bytes, labels)),
            None => own.skipped.push(name),
        }
    }
    if own.pictures.is_empty() {
        return Err(PictureError::Empty { path: directory.to_owned(), skipped: own.skipped.len() });
    }
    Ok(own)
}

fn picture(name: String, format: Format, bytes: Vec<u8>, labels: bool) -> Picture {
    let limits = Limits::default();
    let media_type = format.media_type();
    let has_room = || capacity(&bytes, &limits).is_ok_and(|capacity| capacity.label_bytes >= LABEL_ROOM_BYTES);
    Picture {
        name,
        format: media_type.strip_prefix("image/").unwrap_or(media_type),
        size: probe(&bytes, &limits).map_or((0, 0), |probe| (probe.width, probe.height)),
        takes_label: labels && has_room(),
        bytes: bytes.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_pictures_follow_the_seed_and_have_realistic_sizes() {
        let pictures = make(42).unwrap();
        assert_eq!(pictures.len(), 8);
        for (picture, again) in pictures.iter().zip(make(42).unwrap()) {
            assert!(picture.bytes == again.bytes, "{} differs between two runs of one seed", picture.name);
            let decoded = image::load_from_memory(&picture.bytes).unwrap();
            assert_eq!((decoded.width(), decoded.height()), picture.size);
            let kib = picture.bytes.len() >> 10;
            let expected = if picture.format == "jpeg" { 60..=420 } else { 200..=1536 };
            assert!(expected.contains(&kib), "{} {}: {kib} KiB", picture.name, picture.format);
        }
        assert!(make(43).unwrap()[0].bytes != pictures[0].bytes);
    }

    #[test]
    fn pictures_are_recognized_by_content_and_other_files_are_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let picture = &make(1).unwrap()[0];
        fs::write(directory.path().join("holiday.dat"), &picture.bytes).unwrap();
        fs::write(directory.path().join("iphone.heic"), b"\0\0\0\x18ftypheic\0\0\0\0mif1heic").unwrap();
        fs::write(directory.path().join("notes.png"), "no picture at all").unwrap();
        fs::create_dir(directory.path().join("more")).unwrap();
        let own = load(directory.path(), true).unwrap();
        let found = |number: usize| {
            let Picture { format, size, takes_label, .. } = own.pictures[number];
            (format, size, takes_label)
        };
        assert_eq!(own.pictures.len(), 2);
        assert_eq!([found(0), found(1)], [("jpeg", (640, 480), true), ("heic", (0, 0), false)]);
        assert_eq!(own.skipped, ["notes.png"]);
    }

    #[test]
    fn the_error_for_an_empty_or_missing_directory_names_the_flag() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("notes.txt"), "x").unwrap();
        for path in [directory.path().to_owned(), directory.path().join("missing")] {
            let error = load(&path, true).unwrap_err().to_string();
            assert!(error.contains("--images") && error.contains(&path.display().to_string()), "{error}");
        }
    }
}
