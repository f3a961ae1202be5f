//! Input images for the load: eight photo-like images generated from the seed, or the user's own files.
//!
//! A job either seals (encrypts) an image or labels it. A *label* is a list of user names and a view quota that is
//! embedded in the image, so an image can be labeled only if it has enough capacity.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use image_cloud_image::seal::sanitize_name;
use image_cloud_image::synthetic_photo::{EncodingError, generate_photos};
use image_cloud_image::{ImageFileFormat, ImageSizeLimits, capacity, has_sealed_prefix, probe};
use thiserror::Error;

use super::request_plan::OperationMix;

/// An image file that the clients send.
#[derive(Clone, Debug)]
pub struct InputImage {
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
pub enum InputImageError {
    #[error("cannot read --images {path}: {source}")]
    Directory { path: PathBuf, source: std::io::Error },
    #[error(
        "--images {path} contains no images ({skipped} other files); hint: specify a directory that contains images"
    )]
    Empty { path: PathBuf, skipped: usize },
    #[error(
        "--images {path} contains no images that can be labeled; hint: add a PNG, JPEG or WebP file, or omit --op label"
    )]
    NoneToLabel { path: PathBuf },
    #[error("the images in --images {path} exceed {} MiB in total; hint: use fewer or smaller images", MAX_TOTAL_BYTES >> 20)]
    TooMuch { path: PathBuf },
    /// The encoder failed, which indicates a bug.
    #[error("cannot generate the test images: {0}")]
    Encoding(#[from] EncodingError),
}

/// Limit on the combined size of the images, which are all held in memory.
const MAX_TOTAL_BYTES: u64 = 1 << 30;

/// Generates the eight test images for a seed.
///
/// # Errors
/// Returns only [`InputImageError::Encoding`].
pub fn generate(seed: u64) -> Result<Vec<InputImage>, InputImageError> {
    let mut images = Vec::new();
    for (index, photo) in generate_photos(seed)?.into_iter().enumerate() {
        let (format, extension) = if photo.format == ImageFileFormat::Jpeg { ("jpeg", "jpg") } else { ("png", "png") };
        images.push(InputImage {
            name: format!("demo-{}.{extension}", index + 1),
            format,
            size: photo.size,
            takes_label: true,
            bytes: photo.bytes.into(),
        });
    }
    Ok(images)
}

/// Capacity required for the demo's label.
const MIN_LABEL_CAPACITY_BYTES: u64 = 64;

/// Loads the images that a run can use, and passes each other file's name and the reason to `on_skipped`.
pub(crate) fn load_usable(
    directory: &Path,
    mix: OperationMix,
    limits: &ImageSizeLimits,
    on_skipped: &mut dyn FnMut(String, &'static str),
) -> Result<Vec<InputImage>, InputImageError> {
    let paths =
        sorted_files(directory).map_err(|source| InputImageError::Directory { path: directory.to_owned(), source })?;
    let mut images = Vec::new();
    let mut memory_budget = MAX_TOTAL_BYTES;
    for path in &paths {
        // Nodes reject names with control characters, and terminals would interpret them.
        let name = path.file_name().unwrap_or_default().to_string_lossy().replace(char::is_control, "?");
        match read_image(path, sanitize_name(&name), mix, limits, memory_budget) {
            Ok(image) => {
                memory_budget -= image.bytes.len() as u64;
                images.push(image);
            }
            Err(reason) => on_skipped(name, reason),
        }
    }
    if !images.is_empty() {
        return Ok(images);
    }

    let path = directory.to_owned();
    if mix.only_labels() {
        Err(InputImageError::NoneToLabel { path })
    } else {
        Err(InputImageError::Empty { path, skipped: paths.len() })
    }
}

fn sorted_files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        paths.push(entry?.path());
    }
    paths.sort();
    paths.retain(|path| path.is_file());
    Ok(paths)
}

/// Reads an image of at most `memory_budget` bytes, or returns the reason to skip the file.
fn read_image(
    path: &Path,
    name: String,
    mix: OperationMix,
    limits: &ImageSizeLimits,
    memory_budget: u64,
) -> Result<InputImage, &'static str> {
    /// Enough bytes to detect any format, including HEIF, whose header has a variable length.
    const PREFIX_BYTES: u64 = 4096;
    let unreadable = |_| "unreadable";
    let file = File::open(path).map_err(unreadable)?;
    let file_size = file.metadata().map_err(unreadable)?.len();

    // Check the type and size first, so that an unusable file is not read in full.
    let mut bytes = Vec::new();
    let mut prefix = (&file).take(file_size.min(PREFIX_BYTES));
    prefix.read_to_end(&mut bytes).map_err(unreadable)?;
    let media_type = ImageFileFormat::detect(&bytes).ok_or("not an image")?.media_type();
    if has_sealed_prefix(&bytes) {
        return Err("already encrypted");
    }
    if file_size > limits.original_bytes {
        return Err("over the size limit");
    }
    if file_size > memory_budget {
        return Err("beyond the first 1 GiB of images");
    }

    let unread = file_size - bytes.len() as u64;
    bytes.reserve_exact(unread as usize);
    file.take(unread).read_to_end(&mut bytes).map_err(unreadable)?;

    // Finding the capacity decodes the image, so it is skipped unless the run labels images.
    let takes_label =
        mix.labels() && capacity(&bytes, limits).is_ok_and(|capacity| capacity.label_bytes >= MIN_LABEL_CAPACITY_BYTES);
    if mix.only_labels() && !takes_label {
        return Err("cannot be labeled");
    }
    let size = probe(&bytes, limits).map_or((0, 0), |probe| (probe.width, probe.height));
    Ok(InputImage { name, format: media_type.trim_start_matches("image/"), size, takes_label, bytes: bytes.into() })
}

#[cfg(test)]
mod tests {
    use image_cloud_base::test_effort::is_thorough;

    use super::*;

    fn small_jpeg() -> Vec<u8> {
        image_cloud_image::test_images::generate(1, 2).unwrap().file
    }

    #[derive(Debug)]
    struct Loaded {
        images: Vec<InputImage>,
        skipped: Vec<String>,
    }

    fn load(directory: &Path, mix: OperationMix) -> Result<Loaded, InputImageError> {
        let mut skipped = Vec::new();
        let images = load_usable(directory, mix, &ImageSizeLimits::default(), &mut |name, _| skipped.push(name))?;
        Ok(Loaded { images, skipped })
    }

    #[test]
    fn generated_images_are_deterministic_with_realistic_sizes() {
        let images = generate(42).unwrap();
        assert_eq!(images.len(), 8);
        for input in &images {
            let decoded = image::load_from_memory(&input.bytes).unwrap();
            assert_eq!((decoded.width(), decoded.height()), input.size);
            let kib = input.bytes.len() >> 10;
            let expected = if input.format == "jpeg" { 60..=420 } else { 200..=1536 };
            assert!(expected.contains(&kib), "{} {}: {kib} KiB", input.name, input.format);
        }
        // `synthetic_photo` checks this with small images.
        if is_thorough() {
            for (input, regenerated) in images.iter().zip(generate(42).unwrap()) {
                assert!(input.bytes == regenerated.bytes, "{} differs between two runs with the same seed", input.name);
            }
            assert!(generate(43).unwrap()[0].bytes != images[0].bytes);
        }
    }

    #[test]
    fn names_are_those_that_an_encrypted_image_returns() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("\u{200e}photo.jpg"), small_jpeg()).unwrap();
        assert_eq!(load(directory.path(), OperationMix::Seal).unwrap().images[0].name, "photo.jpg");
    }

    #[test]
    fn images_are_detected_by_content_and_other_files_skipped() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("holiday.dat"), small_jpeg()).unwrap();
        fs::write(directory.path().join("iphone.heic"), b"\0\0\0\x18ftypheic\0\0\0\0mif1heic").unwrap();
        fs::write(directory.path().join("notes.png"), "not an image").unwrap();
        fs::create_dir(directory.path().join("more")).unwrap();
        fs::write(directory.path().join("sealed.png"), include_bytes!("../../../../fuzz/seeds/image/compact.png"))
            .unwrap();
        for (name, prefix) in [("oversized.jpg", &b"\xff\xd8\xff"[..]), ("video.mp4", b"\0\0\0\x10ftypmp42\0\0\0\0")] {
            fs::write(directory.path().join(name), prefix).unwrap();
            File::options().write(true).open(directory.path().join(name)).unwrap().set_len(65 << 20).unwrap();
        }
        let loaded = load(directory.path(), OperationMix::Mix).unwrap();
        let properties = |number: usize| {
            let InputImage { format, size, takes_label, .. } = loaded.images[number];
            (format, size, takes_label)
        };
        assert_eq!(loaded.images.len(), 2);
        assert_eq!([properties(0), properties(1)], [("jpeg", (640, 480), true), ("heic", (0, 0), false)]);
        assert_eq!(loaded.skipped, ["notes.png", "oversized.jpg", "sealed.png", "video.mp4"]);
    }

    #[test]
    #[cfg_attr(windows, ignore = "needs control characters in file names")]
    fn control_characters_in_file_names_are_replaced() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("two\nlines.heic"), b"\0\0\0\x18ftypheic\0\0\0\0mif1heic").unwrap();
        fs::write(directory.path().join("\x1b[31m.txt"), "not an image").unwrap();
        let loaded = load(directory.path(), OperationMix::Seal).unwrap();
        assert_eq!(loaded.images[0].name, "two?lines.heic");
        assert_eq!(loaded.skipped, ["?[31m.txt"]);
    }

    #[test]
    fn empty_or_missing_directory_error_names_flag() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("notes.txt"), "x").unwrap();
        for path in [directory.path().to_owned(), directory.path().join("missing")] {
            let error = load(&path, OperationMix::Mix).unwrap_err().to_string();
            assert!(error.contains("--images") && error.contains(&path.display().to_string()), "{error}");
        }
    }
}
