//! Reads the pictures that commands name, up to the configured size.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;
use image_cloud_client::sharing::output_file::Sink;
use image_cloud_image::{Format, Limits, begins_locked};

use crate::support::exit::{CommandError, Exit};

/// The path that stands for stdin.
const STDIN: &str = "-";

/// How many of a file's first bytes show what kind of picture it is.
const BEGINNING: u64 = 4096;

/// Reads an original picture, or stdin for `-`.
pub fn read_original(path: &Path, limits: &Limits) -> Result<Bytes, CommandError> {
    read_up_to(path, limits.original_bytes, "limits.original_mib")
}

/// Reads any picture, or stdin for `-`. Locked and labelled ones may be larger than originals.
pub fn read(path: &Path, limits: &Limits) -> Result<Bytes, CommandError> {
    read_up_to(path, limits.file_bytes(), "limits.sealed_mib")
}

/// Whether the path can be read only once, like a pipe or stdin.
pub fn is_pipe(path: &Path) -> bool {
    path == Path::new(STDIN) || path.metadata().is_ok_and(|there| !there.is_file() && !there.is_dir())
}

/// Opens a picture file. Returns it with its length.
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

/// The first bytes of a file, which show what kind of picture it is.
fn beginning_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut beginning = Vec::new();
    File::open(path)?.take(BEGINNING).read_to_end(&mut beginning)?;
    Ok(beginning)
}

/// What to add to the message about a file that was written, if its name promises another kind of picture.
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

/// Whether a file is meant, by its first bytes.
type Kind = fn(&[u8]) -> bool;

/// A picture that is not locked.
const ORIGINAL: Kind = |beginning| Format::of(beginning).is_some() && !begins_locked(beginning);

/// Returns the pictures that a user has named. A directory stands for the pictures in it: those of the first kind that is found there, in
/// the order of their names. A directory without any stays.
fn in_directories(named: &[PathBuf], kinds: &[Kind]) -> Vec<PathBuf> {
    let pictures = |path: &PathBuf| {
        let found = kinds.iter().map(|kind| in_directory(path, *kind)).find(|found| !found.is_empty());
        found.unwrap_or_else(|| vec![path.clone()])
    };
    named.iter().flat_map(pictures).collect()
}

/// The pictures that a user has named. Of a directory these are the ones that are not locked, or if it has none, the locked ones.
pub fn pictures_in(named: &[PathBuf]) -> Result<Vec<PathBuf>, CommandError> {
    let found = in_directories(named, &[ORIGINAL, begins_locked]);
    refuse_directories(&found, "picture")?;
    Ok(found)
}

/// Whether a file is a picture that is not locked.
pub fn is_original(path: &Path) -> bool {
    path.is_file() && beginning_of(path).is_ok_and(|beginning| ORIGINAL(&beginning))
}

/// Returns nothing if the path is no directory, or cannot be read.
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

/// Returns the locked pictures that a user has named, by file, directory or id.
pub fn locked(named: &[PathBuf]) -> Result<Vec<PathBuf>, CommandError> {
    let found = in_directories(named, &[begins_locked]);
    refuse_directories(&found, "locked picture")?;
    Ok(found)
}

/// Fails if [`in_directories`] has left a directory, because there is no such picture in it.
fn refuse_directories(found: &[PathBuf], what: &str) -> Result<(), CommandError> {
    match found.iter().find(|path| path.is_dir()) {
        Some(directory) => {
            Err(CommandError::new(Exit::Usage, format!("there is no {what} in the directory {}", directory.display())))
        }
        None => Ok(()),
    }
}

/// The picture that a command is about, by its place or by name: either is the first that somebody tries.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct PictureArgument {
    /// The picture; `-` for stdin
    #[arg(value_name = "FILE")]
    picture: Option<PathBuf>,
    /// The same by name
    #[arg(short, long, value_name = "FILE")]
    input: Option<PathBuf>,
}

impl PictureArgument {
    pub fn path(&self) -> &Path {
        self.picture.as_deref().or(self.input.as_deref()).expect("clap refuses a command line with neither")
    }
}

/// The same, of a command that takes several.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct PicturesArgument {
    /// One picture or more, or a directory with pictures; `-` for stdin
    #[arg(value_name = "FILE")]
    pictures: Vec<PathBuf>,
    /// The same by name
    #[arg(short, long, value_name = "FILE", num_args = 1..)]
    input: Vec<PathBuf>,
    /// What [`paths`](Self::paths) has found.
    #[arg(skip)]
    found: OnceLock<Vec<PathBuf>>,
}

impl PicturesArgument {
    fn named(&self) -> &[PathBuf] {
        if self.pictures.is_empty() { &self.input } else { &self.pictures }
    }

    /// The picture, if the user has named a single one and no directory.
    pub fn single(&self) -> Option<&Path> {
        match self.named() {
            [one] if !one.is_dir() => Some(one),
            _ => None,
        }
    }

    /// The pictures, at least one. Of a directory these are the ones that are not locked, or if it has none, the locked ones.
    pub fn paths(&self) -> &[PathBuf] {
        self.found.get_or_init(|| in_directories(self.named(), &[ORIGINAL, begins_locked]))
    }

    /// The pictures, for a command that is about locked ones.
    pub fn locked(&self) -> Result<Vec<PathBuf>, CommandError> {
        locked(self.named())
    }

    /// Fails if the only picture cannot be opened, before any call to the cluster. If there are several, the others can still be sent.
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
