//! Input image arguments: reads files within the configured size limits.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;
use image_cloud_client::sharing::output_file::OutputDestination;
use image_cloud_image::{ImageFileFormat, ImageSizeLimits, has_sealed_prefix};

use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::wildcards;

/// The path that denotes stdin.
const STDIN: &str = "-";

/// The number of leading bytes used to detect the image format.
const SIGNATURE_BYTES: u64 = 4096;

/// Reads an original image, or stdin for `-`.
pub fn read_original(path: &Path, limits: &ImageSizeLimits) -> Result<Bytes, CommandError> {
    read_up_to(path, limits.original_bytes, "limits.original_mib")
}

/// Reads any image, or stdin for `-`. Sealed and labeled images have a higher size limit than originals.
pub fn read(path: &Path, limits: &ImageSizeLimits) -> Result<Bytes, CommandError> {
    read_up_to(path, limits.max_file_bytes(), "limits.sealed_mib")
}

/// Whether the path can be read only once, like a pipe or stdin.
pub fn is_pipe(path: &Path) -> bool {
    path == Path::new(STDIN) || path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
}

/// Opens an image file and returns it with its length.
fn open(path: &Path) -> Result<(File, u64), CommandError> {
    // Checked first, because Windows reports opening a directory as denied access.
    if path.is_dir() {
        let message = format!("{} is a directory; hint: specify an image file", path.display());
        return Err(CommandError::new(CliExitCode::Usage, message));
    }
    let read_error = |error: io::Error| {
        CommandError::from_io(format!("cannot read {}", path.display()), &error, "specify an image file")
    };
    let file = File::open(path).map_err(|error| match error.kind() {
        // Windows rejects a pattern without matches as an invalid name.
        io::ErrorKind::InvalidFilename if wildcards::is_pattern(path) => {
            read_error(io::Error::new(io::ErrorKind::NotFound, "no files match"))
        }
        _ => read_error(error),
    })?;
    let bytes = file.metadata().map_err(read_error)?.len();
    Ok((file, bytes))
}

fn read_up_to(path: &Path, limit: u64, setting: &str) -> Result<Bytes, CommandError> {
    let (reader, size): (Box<dyn Read>, u64) = if path == Path::new(STDIN) {
        (Box::new(io::stdin().lock()), 0)
    } else {
        let (file, size) = open(path)?;
        (Box::new(file), size.min(limit))
    };
    let mut bytes = Vec::with_capacity(size as usize + 1);
    reader
        .take(limit + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| CommandError::from_io(format!("cannot read {}", path.display()), &error, "try again"))?;
    if bytes.len() as u64 > limit {
        let mebibytes = limit >> 20;
        let message = format!(
            "{} is larger than {mebibytes} MiB; hint: use a smaller file, or raise {setting} in the configuration",
            path.display()
        );
        return Err(CommandError::new(CliExitCode::Failure, message));
    }
    Ok(bytes.into())
}

/// Reads enough leading bytes to detect the image format.
fn read_prefix(path: &Path) -> io::Result<Vec<u8>> {
    let mut prefix = Vec::new();
    File::open(path)?.take(SIGNATURE_BYTES).read_to_end(&mut prefix)?;
    Ok(prefix)
}

/// Returns a warning if the written file's extension does not match its format.
pub fn extension_warning(sink: &OutputDestination) -> Option<String> {
    let path = sink.file()?;
    let extension = path.extension()?.to_str()?;
    let format = ImageFileFormat::detect(&read_prefix(path).ok()?)?;
    let is_match = format.extensions().iter().any(|known| known.eq_ignore_ascii_case(extension));
    (!is_match).then(|| format!("{}: the format is {format}, but the extension is .{extension}", path.display()))
}

/// Whether the file is an image that is not sealed.
pub fn is_original(path: &Path) -> bool {
    let is_original = |prefix: Vec<u8>| ImageFileFormat::detect(&prefix).is_some() && !has_sealed_prefix(&prefix);
    path.is_file() && read_prefix(path).is_ok_and(is_original)
}

/// Whether the file is a sealed image.
pub fn is_sealed(path: &Path) -> bool {
    path.is_file() && read_prefix(path).is_ok_and(|prefix| has_sealed_prefix(&prefix))
}

/// Expands input paths (files, directories or IDs) to sealed images.
pub fn collect_sealed(paths: &[PathBuf]) -> Result<Vec<PathBuf>, CommandError> {
    let mut files = Vec::new();
    for path in paths {
        if !path.is_dir() {
            files.push(path.clone());
            continue;
        }
        let is_hidden = |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        let entries = path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
        let mut sealed: Vec<PathBuf> = entries.filter(|path| !is_hidden(path) && is_sealed(path)).collect();
        if sealed.is_empty() {
            let message = format!("no encrypted images found in directory {}", path.display());
            return Err(CommandError::new(CliExitCode::Usage, message));
        }
        sealed.sort();
        files.extend(sealed);
    }
    Ok(files)
}

/// Fails early, before contacting the cluster, if the only input cannot be opened. With several inputs, the others can
/// still be processed.
pub fn check_single_input(paths: &[PathBuf]) -> Result<(), CommandError> {
    match paths {
        [path] if !is_pipe(path) => open(path).map(drop),
        _ => Ok(()),
    }
}

/// One or more input images, given positionally or with `--input`.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct InputImagesArgument {
    /// Input images or directories, or `-` for stdin
    #[arg(value_name = "FILE")]
    images: Vec<PathBuf>,
    /// Input images (alternative to the positional arguments)
    #[arg(short, long, value_name = "FILE", num_args = 1..)]
    input: Vec<PathBuf>,
    /// Expanded once, so that a pattern never matches the command's own output.
    #[arg(skip)]
    expanded: OnceLock<Vec<PathBuf>>,
}

impl InputImagesArgument {
    /// Returns the files and directories as given, with wildcards expanded.
    pub fn raw_paths(&self) -> &[PathBuf] {
        self.expanded.get_or_init(|| wildcards::expand(if self.images.is_empty() { &self.input } else { &self.images }))
    }

    /// Returns the input if it is a single path and not a directory.
    pub fn single(&self) -> Option<&Path> {
        match self.raw_paths() {
            [path] if !path.is_dir() => Some(path),
            _ => None,
        }
    }

    /// Returns the inputs of a command that operates on sealed images.
    pub fn sealed_paths(&self) -> Result<Vec<PathBuf>, CommandError> {
        collect_sealed(self.raw_paths())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_paths_map_to_exit_codes() {
        let (directory, limits) = (tempfile::tempdir().unwrap(), ImageSizeLimits::default());
        assert_eq!(read(&directory.path().join("no/such.png"), &limits).unwrap_err().exit, CliExitCode::NotFound);
        assert_eq!(read(&directory.path().join("*.png"), &limits).unwrap_err().exit, CliExitCode::NotFound);
        assert_eq!(read(directory.path(), &limits).unwrap_err().exit, CliExitCode::Usage);
    }
}
