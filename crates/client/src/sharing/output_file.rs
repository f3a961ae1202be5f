//! Safe output to files, pipes and stdout. Files are overwritten only on request and keep their type and mode. No
//! partial file is left behind, except for a hidden temporary file after `kill -9`.

use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use image_cloud_base::fs::sync_name;
use thiserror::Error;

/// An error from writing to a destination.
#[derive(Debug, Error)]
pub enum SinkError {
    #[error("cannot {what} {}: {source}; choose another {instead}", .path.display())]
    Io { what: &'static str, path: PathBuf, source: io::Error, instead: &'static str },
    #[error("{} exists; choose another file, or replace it with --force", .path.display())]
    Exists { path: PathBuf },
    #[error("{} is a directory; name a file", .path.display())]
    Directory { path: PathBuf },
    #[error("the result is no text for a terminal: name a file, or pipe the output into a program")]
    Terminal,
    /// The read end of the pipe was closed.
    #[error("nobody reads the result")]
    Closed,
}

/// An output destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sink {
    /// Standard output.
    Stdout,
    /// A pipe or device, written in place.
    Stream(PathBuf),
    /// A file that must not exist yet.
    New(PathBuf),
    /// The first unused name among `a.png`, `a-2.png`, `a-3.png`, etc.
    Numbered(PathBuf),
    /// A file that is replaced if it exists. Symbolic links are followed.
    Replace(PathBuf),
}

/// The permissions of a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    /// Default permissions (umask), or those of the file being replaced.
    Usual,
    /// Owner only.
    Private,
}

/// Whether to overwrite existing files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// Leave the existing file untouched.
    Refuse,
    /// Overwrite the existing file.
    Replace,
}

impl Sink {
    /// Validates the destination before any work is done.
    pub fn check(path: &Path, existing: Existing) -> Result<Sink, SinkError> {
        if ["-", "/dev/stdout"].iter().any(|stdout| path == Path::new(stdout)) {
            return Ok(Sink::Stdout);
        }
        // `metadata` follows symlinks, so this is the target's file type.
        match fs::metadata(path).map(|there| there.file_type()) {
            Ok(kind) if kind.is_dir() => {
                return Err(SinkError::Directory { path: path.to_owned() });
            }
            Err(error) if error.kind() == ErrorKind::NotFound && !lies_in_a_directory(path) => {
                return Err(cannot_write(path)(error));
            }
            // Writing to a pipe or terminal is harmless. Writing to a block device destroys its contents, so it
            // requires `Existing::Replace`.
            Ok(kind) if kind.is_fifo() || kind.is_char_device() => return Ok(Sink::Stream(path.to_owned())),
            Ok(kind) if !kind.is_file() && existing == Existing::Replace => return Ok(Sink::Stream(path.to_owned())),
            _ => {}
        }
        match existing {
            Existing::Replace => Ok(Sink::Replace(path.to_owned())),
            Existing::Refuse if path.symlink_metadata().is_ok() => Err(exists(path)),
            Existing::Refuse => Ok(Sink::New(path.to_owned())),
        }
    }

    /// Like [`check`](Self::check), but rejects a terminal. Use it for binary output such as images.
    pub fn check_picture(path: &Path, existing: Existing) -> Result<Sink, SinkError> {
        let sink = Sink::check(path, existing)?;
        if sink == Sink::Stdout && io::stdout().is_terminal() {
            return Err(SinkError::Terminal);
        }
        Ok(sink)
    }

    /// Creates a sink for a default file name, which gets a numeric suffix if it is taken and overwriting is off.
    pub fn by_default(path: PathBuf, existing: Existing) -> Sink {
        match existing {
            Existing::Refuse => Sink::Numbered(path),
            Existing::Replace => Sink::Replace(path),
        }
    }

    /// Opens the destination. Call this before costly work, such as spending a view.
    pub fn open(&self) -> Result<Draft, SinkError> {
        self.open_for(Access::Usual)
    }

    /// Like [`open`](Self::open), but the file is readable only by its owner.
    pub fn open_private(&self) -> Result<Draft, SinkError> {
        self.open_for(Access::Private)
    }

    fn open_for(&self, access: Access) -> Result<Draft, SinkError> {
        match self {
            Sink::Stdout => Ok(Draft::Stdout),
            Sink::Stream(path) => {
                let file = OpenOptions::new().write(true).open(path).map_err(cannot_write(path))?;
                Ok(Draft::Stream(file))
            }
            Sink::New(path) | Sink::Numbered(path) => Ok(Draft::File(Temporary::beside(path, access)?)),
            Sink::Replace(path) => Ok(Draft::File(Temporary::beside(&behind_links(path), access)?)),
        }
    }

    /// Writes `bytes` atomically and returns the final destination.
    pub fn write(&self, bytes: &[u8]) -> Result<Sink, SinkError> {
        self.open()?.finish(bytes, self, false)
    }

    /// Deletes a newly created file. A file that replaced another is left in place, since the old contents cannot be
    /// restored.
    pub fn take_back(&self) {
        if let Sink::New(path) = self {
            // Best effort: the caller is already reporting another error.
            let _ = fs::remove_file(path);
        }
    }

    /// The path, if the destination is a regular file.
    pub fn file(&self) -> Option<&Path> {
        match self {
            Sink::Stdout | Sink::Stream(_) => None,
            Sink::New(path) | Sink::Numbered(path) | Sink::Replace(path) => Some(path),
        }
    }

    /// The destination's display name.
    pub fn name(&self) -> String {
        match self {
            Sink::Stdout => "stdout".into(),
            Sink::Stream(path) | Sink::New(path) | Sink::Numbered(path) | Sink::Replace(path) => {
                path.display().to_string()
            }
        }
    }
}

/// An open destination that has not been completely written yet.
pub enum Draft {
    /// Standard output.
    Stdout,
    /// A pipe or a device.
    Stream(File),
    /// A temporary file that is renamed on completion.
    File(Temporary),
}

/// A temporary file in the destination directory, deleted on drop unless it was published.
pub struct Temporary {
    path: PathBuf,
    file: File,
    access: Access,
}

impl Draft {
    /// Appends a chunk of streamed output. Call [`publish`](Self::publish) to finish.
    pub fn add(&mut self, bytes: &[u8], sink: &Sink) -> Result<(), SinkError> {
        let written = match self {
            Draft::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(bytes).and_then(|()| stdout.flush())
            }
            Draft::Stream(file) | Draft::File(Temporary { file, .. }) => file.write_all(bytes),
        };
        written.map_err(closed_or_cannot_write(Path::new(&sink.name())))
    }

    /// Writes the remaining bytes and moves the file to its final name. Both steps are fsynced.
    pub fn publish(self, bytes: &[u8], sink: &Sink) -> Result<Sink, SinkError> {
        self.finish(bytes, sink, true)
    }

    fn finish(self, bytes: &[u8], sink: &Sink, is_durable: bool) -> Result<Sink, SinkError> {
        match (self, sink) {
            (Draft::File(temporary), Sink::New(path) | Sink::Numbered(path) | Sink::Replace(path)) => {
                temporary.finish(bytes, sink, path, is_durable)
            }
            // The destination changed from a file to a pipe after it was opened.
            (Draft::File(_), Sink::Stdout | Sink::Stream(_)) => sink.write(bytes),
            (mut draft, _) => draft.add(bytes, sink).map(|()| sink.clone()),
        }
    }
}

impl Temporary {
    fn beside(path: &Path, access: Access) -> Result<Temporary, SinkError> {
        // The name is random because a killed process leaves its file behind. It omits the final name, which may
        // already be at the length limit.
        let temporary = path.with_file_name(format!(".image-cloud-{:016x}.part", rand::random::<u64>()));
        let mode = if access == Access::Private { 0o600 } else { 0o666 };
        let file = OpenOptions::new().create_new(true).write(true).mode(mode).open(&temporary);
        Ok(Temporary { path: temporary, file: file.map_err(cannot_write(path))?, access })
    }

    fn finish(mut self, bytes: &[u8], sink: &Sink, named: &Path, is_durable: bool) -> Result<Sink, SinkError> {
        let real = if let Sink::Replace(_) = sink { behind_links(named) } else { named.to_owned() };
        if real.parent() != self.path.parent() {
            // The default name is a symlink into another directory, so copy the partial contents to a temporary file
            // there.
            let mut elsewhere = Temporary::beside(&real, self.access)?;
            let copied = File::open(&self.path).and_then(|mut begun| io::copy(&mut begun, &mut elsewhere.file));
            copied.map_err(cannot_write(named))?;
            self = elsewhere;
        }
        let mut finish = || {
            if let (Sink::Replace(_), Access::Usual, Ok(there)) = (sink, self.access, fs::metadata(&real)) {
                copy_access(&self.file, &there)?;
            }
            self.file.write_all(bytes)?;
            if is_durable {
                self.file.sync_all()?;
            }
            let place = match sink {
                Sink::Replace(_) => fs::rename(&self.path, &real).map(|()| sink.clone())?,
                Sink::Numbered(_) => Sink::New(take_next_name(&self.path, &real)?),
                _ => take_free_name(&self.path, &real).map(|()| sink.clone())?,
            };
            if is_durable {
                sync_name(&real)?;
            }
            Ok(place)
        };
        finish().map_err(|error: io::Error| match error.kind() {
            ErrorKind::AlreadyExists => exists(named),
            _ => cannot_write(named)(error),
        })
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // After a rename there is nothing to remove.
        let _ = fs::remove_file(&self.path);
    }
}

/// Moves a completed file to the first unused name among `a.png`, `a-2.png`, etc.
///
/// # Errors
/// On failure, the file keeps its old name.
pub fn name_finished(file: &Path, wanted: &Path) -> Result<PathBuf, SinkError> {
    let name = take_next_name(file, wanted).map_err(cannot_write(wanted))?;
    // After a rename there is nothing to remove.
    let _ = fs::remove_file(file);
    Ok(name)
}

/// Gives the file the first unused numbered name.
fn take_next_name(file: &Path, wanted: &Path) -> io::Result<PathBuf> {
    let mut number = 1;
    loop {
        let name = numbered(wanted, number);
        match take_free_name(file, &name) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            taken => return taken.map(|()| name),
        }
    }
}

/// Gives the file a new name without overwriting an existing file, even one created concurrently. The old name may
/// remain as a hard link.
fn take_free_name(file: &Path, name: &Path) -> io::Result<()> {
    match fs::hard_link(file, name) {
        Ok(()) => return Ok(()),
        // On file systems without hard links, reserve the name with an empty file.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) => {
            OpenOptions::new().create_new(true).write(true).open(name)?;
        }
        Err(error) => return Err(error),
    }
    fs::rename(file, name)
}

/// Returns the default file name for the sealed version of `original`.
pub fn locked_name(original: &Path) -> String {
    let stem = original.file_stem().map_or_else(String::new, |stem| stem.to_string_lossy().into_owned());
    fitting(&format!("locked_{stem}.png"))
}

/// Adds a numeric suffix: `a.png`, `a-2.png`, `a-3.png`.
pub fn numbered(path: &Path, number: u32) -> PathBuf {
    if number == 1 {
        return path.to_owned();
    }
    let mut name = path.file_stem().unwrap_or_default().to_owned();
    name.push(format!("-{number}"));
    if let Some(extension) = path.extension() {
        name.push(".");
        name.push(extension);
    }
    path.with_file_name(name)
}

/// Truncates a file name to a portable length in bytes, preserving the extension and leaving space for a numeric
/// suffix.
pub fn fitting(name: &str) -> String {
    const LONGEST: usize = 240;
    const LONGEST_EXTENSION: usize = 16;
    if name.len() <= LONGEST {
        return name.to_owned();
    }
    let (stem, extension) = match name.rfind('.') {
        Some(dot) if name.len() - dot <= LONGEST_EXTENSION => name.split_at(dot),
        _ => (name, ""),
    };
    format!("{}{extension}", &stem[..stem.floor_char_boundary(LONGEST - extension.len())])
}

/// Returns whether `path` denotes an output directory: either an existing directory, or a path with a trailing slash,
/// which is created.
pub fn is_directory(path: &Path) -> Result<bool, SinkError> {
    if !path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Ok(path.is_dir());
    }
    let cannot_make = |source| SinkError::Io { what: "make", path: path.to_owned(), source, instead: "directory" };
    fs::create_dir_all(path).map_err(cannot_make)?;
    Ok(true)
}

/// Resolves symbolic links, even if the final target does not exist.
fn behind_links(path: &Path) -> PathBuf {
    // Matches the kernel's limit.
    const MOST_LINKS: usize = 40;
    let mut path = path.to_owned();
    for _ in 0..MOST_LINKS {
        let Ok(to) = fs::read_link(&path) else { break };
        path = path.parent().unwrap_or(Path::new("")).join(to);
    }
    path
}

fn lies_in_a_directory(path: &Path) -> bool {
    // An empty parent means the current directory.
    path.parent().is_none_or(|parent| parent.as_os_str().is_empty() || parent.is_dir())
}

/// Copies the group, mode and, if possible, owner of the old file, so that replacing a file never widens access.
fn copy_access(file: &File, old: &Metadata) -> io::Result<()> {
    let new = file.metadata()?;
    let mut mode = old.mode() & 0o777;
    if new.gid() != old.gid() && fchown(file, None, Some(old.gid())).is_err() {
        mode &= 0o707;
    }
    if new.uid() != old.uid() {
        // Only root can change a file's owner.
        let _ = fchown(file, Some(old.uid()), None);
    }
    file.set_permissions(Permissions::from_mode(mode))
}

fn cannot_write(path: &Path) -> impl FnOnce(io::Error) -> SinkError {
    let path = path.to_owned();
    move |source| SinkError::Io { what: "write", path, source, instead: "file" }
}

fn closed_or_cannot_write(path: &Path) -> impl FnOnce(io::Error) -> SinkError {
    let cannot_write = cannot_write(path);
    move |error| if error.kind() == ErrorKind::BrokenPipe { SinkError::Closed } else { cannot_write(error) }
}

fn exists(path: &Path) -> SinkError {
    SinkError::Exists { path: path.to_owned() }
}

#[cfg(test)]
mod tests;
