//! Input image arguments: expands directories and reads files within the configured size limits.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;
use image_cloud_client::sharing::output_file::Sink;
use image_cloud_image::{Format, Limits, begins_locked};

use crate::support::exit::{CommandError, Exit};

/// The path that denotes stdin.
const STDIN: &str = "-";

/// The number of leading bytes used to detect the image format.
const BEGINNING: u64 = 4096;

/// Reads an original image, or stdin for `-`.
pub fn read_original(path: &Path, limits: &Limits) -> Result<Bytes, CommandError> {
    read_up_to(path, limits.original_bytes, "limits.original_mib")
}

/// Reads any image, or stdin for `-`. Sealed and labeled images have a higher size limit than originals.
pub fn read(path: &Path, limits: &Limits) -> Result<Bytes, CommandError> {
    read_up_to(path, limits.file_bytes(), "limits.sealed_mib")
}

/// Whether the path can be read only once, like a pipe or stdin.
pub fn is_pipe(path: &Path) -> bool {
    path == Path::new(STDIN) || path.metadata().is_ok_and(|there| !there.is_file() && !there.is_dir())
}

/// Opens an image file and returns it with its length.
fn open(path: &Path) -> Result<(File, u64), CommandError> {
    let cannot_read =
        |error| CommandError::file(format!("cannot read {}", path.display()), &error, "name a picture file");
    let file = File::open(path).map_err(cannot_read)?;
    let metadata = file.metadata().map_err(cannot_read)?;
    if metadata.is_dir() {
        let text = format!("{} is a directory; name a picture file", path.display());
        return Err(CommandError::new(Exit::Usage, text));
    }
    Ok((file, metadata.len()))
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
        .map_err(|error| CommandError::file(format!("cannot read {}", path.display()), &error, "try again"))?;
    if bytes.len() as u64 > limit {
        let mebibytes = limit >> 20;
        let text = format!(
            "{} has more than {mebibytes} MiB; use a smaller file, or raise {setting} in the configuration",
            path.display()
        );
        return Err(CommandError::new(Exit::Failed, text));
    }
    Ok(bytes.into())
}

/// Reads enough leading bytes to detect the image format.
fn beginning_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut beginning = Vec::new();
    File::open(path)?.take(BEGINNING).read_to_end(&mut beginning)?;
    Ok(beginning)
}

/// Returns a message suffix if the written file's extension does not match its format.
pub fn remark_on_name(written: &Sink) -> String {
    let remark = || {
        let path = written.file()?;
        let extension = path.extension()?.to_str()?;
        let format = Format::of(&beginning_of(path).ok()?)?;
        let fits = format.extensions().iter().any(|own| own.eq_ignore_ascii_case(extension));
        (!fits).then(|| format!("; it is a {format}, though its name ends in .{extension}"))
    };
    remark().unwrap_or_default()
}

/// A predicate on a file's leading bytes.
type Kind = fn(&[u8]) -> bool;

/// Matches images that are not sealed.
const ORIGINAL: Kind = |beginning| Format::of(beginning).is_some() && !begins_locked(beginning);

/// Replaces each directory with its sorted matches for the first filter that matches any file. Directories with no
/// matches are left in the list.
fn in_directories(named: &[PathBuf], kinds: &[Kind]) -> Vec<PathBuf> {
    let pictures = |path: &PathBuf| {
        let found = kinds.iter().map(|kind| in_directory(path, *kind)).find(|found| !found.is_empty());
        found.unwrap_or_else(|| vec![path.clone()])
    };
    named.iter().flat_map(pictures).collect()
}

/// Expands the input paths. A directory yields its unsealed images or, if it has none, its sealed ones.
pub fn pictures_in(named: &[PathBuf]) -> Result<Vec<PathBuf>, CommandError> {
    let found = in_directories(named, &[ORIGINAL, begins_locked]);
    refuse_directories(&found, "picture")?;
    Ok(found)
}

/// Whether the file is an image that is not sealed.
pub fn is_original(path: &Path) -> bool {
    path.is_file() && beginning_of(path).is_ok_and(|beginning| ORIGINAL(&beginning))
}

/// Lists the matching files in a directory. Returns an empty list if `path` is not a readable directory.
fn in_directory(path: &Path, kind: Kind) -> Vec<PathBuf> {
    let is_meant = |path: &PathBuf| {
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        !is_hidden && path.is_file() && beginning_of(path).is_ok_and(|beginning| kind(&beginning))
    };
    let entries = path.read_dir().into_iter().flatten();
    let mut found: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).filter(is_meant).collect();
    found.sort();
    found
}

/// Expands input paths (files, directories or IDs) to sealed images.
pub fn locked(named: &[PathBuf]) -> Result<Vec<PathBuf>, CommandError> {
    let found = in_directories(named, &[begins_locked]);
    refuse_directories(&found, "locked picture")?;
    Ok(found)
}

/// Fails if [`in_directories`] left a directory unexpanded because nothing in it matched.
fn refuse_directories(found: &[PathBuf], what: &str) -> Result<(), CommandError> {
    match found.iter().find(|path| path.is_dir()) {
        Some(directory) => {
            Err(CommandError::new(Exit::Usage, format!("there is no {what} in the directory {}", directory.display())))
        }
        None => Ok(()),
    }
}

/// One input image, given positionally or with `--input`.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct PictureArgument {
    /// Input image, or `-` for stdin
    #[arg(value_name = "FILE")]
    picture: Option<PathBuf>,
    /// Input image (alternative to the positional argument)
    #[arg(short, long, value_name = "FILE")]
    input: Option<PathBuf>,
}

impl PictureArgument {
    pub fn path(&self) -> &Path {
        self.picture.as_deref().or(self.input.as_deref()).expect("clap refuses a command line with neither")
    }
}

/// One or more input images, given positionally or with `--input`.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct PicturesArgument {
    /// Input images or directories, or `-` for stdin
    #[arg(value_name = "FILE")]
    pictures: Vec<PathBuf>,
    /// Input images (alternative to the positional arguments)
    #[arg(short, long, value_name = "FILE", num_args = 1..)]
    input: Vec<PathBuf>,
    /// The cached result of [`paths`](Self::paths).
    #[arg(skip)]
    found: OnceLock<Vec<PathBuf>>,
}

impl PicturesArgument {
    fn named(&self) -> &[PathBuf] {
        if self.pictures.is_empty() { &self.input } else { &self.pictures }
    }

    /// Returns the input if it is a single path and not a directory.
    pub fn single(&self) -> Option<&Path> {
        match self.named() {
            [one] if !one.is_dir() => Some(one),
            _ => None,
        }
    }

    /// Returns the expanded inputs, which are never empty. A directory yields its unsealed images or, if it has none,
    /// its sealed ones.
    pub fn paths(&self) -> &[PathBuf] {
        self.found.get_or_init(|| in_directories(self.named(), &[ORIGINAL, begins_locked]))
    }

    /// Returns the inputs of a command that operates on sealed images.
    pub fn locked(&self) -> Result<Vec<PathBuf>, CommandError> {
        locked(self.named())
    }

    /// Fails early, before contacting the cluster, if the only input cannot be opened. With several inputs, the others
    /// can still be processed.
    pub fn check(&self) -> Result<(), CommandError> {
        refuse_directories(self.paths(), "picture")?;
        match self.paths() {
            [one] if !is_pipe(one) => open(one).map(drop),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_cannot_be_read_say_so_with_their_code() {
        let (directory, limits) = (tempfile::tempdir().unwrap(), Limits::default());
        assert_eq!(read(&directory.path().join("no/such.png"), &limits).unwrap_err().exit, Exit::NotFound);
        assert_eq!(read(directory.path(), &limits).unwrap_err().exit, Exit::Usage);
    }
}
