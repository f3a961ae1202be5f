//! Writes results to files, pipes and stdout. Nothing is overwritten unasked, no partial file is left behind, but for a hidden one after
//! `kill -9`, and an existing file keeps its kind and its mode.

use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use image_cloud_base::fs::sync_name;
use thiserror::Error;

/// Why a result cannot be written to its destination.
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
    /// The reader of the pipe has closed it.
    #[error("nobody reads the result")]
    Closed,
}

/// Where a result goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sink {
    /// Standard output.
    Stdout,
    /// A pipe or a device, which is written into.
    Stream(PathBuf),
    /// A file that must not exist yet.
    New(PathBuf),
    /// The first of `a.png`, `a-2.png`, `a-3.png` and so on that does not exist.
    Numbered(PathBuf),
    /// A file that is replaced if it exists. If it is a symbolic link, the file that it points to is replaced.
    Replace(PathBuf),
}

/// Who may read a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    /// The user's usual permissions (umask). A file that replaces another one takes over the access rights of that one.
    Usual,
    /// The user alone.
    Private,
}

/// Whether existing files are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// No: they stay, and nothing is written.
    Refuse,
    /// Yes.
    Replace,
}

impl Sink {
    /// Checks before any work is done that the result can go where the user wants it.
    pub fn check(path: &Path, existing: Existing) -> Result<Sink, SinkError> {
        if ["-", "/dev/stdout"].iter().any(|stdout| path == Path::new(stdout)) {
            return Ok(Sink::Stdout);
        }
        // `metadata` follows links, so this is the kind of what they lead to.
        match fs::metadata(path).map(|there| there.file_type()) {
            Ok(kind) if kind.is_dir() => {
                return Err(SinkError::Directory { path: path.to_owned() });
            }
            Err(error) if error.kind() == ErrorKind::NotFound && !lies_in_a_directory(path) => {
                return Err(cannot_write(path)(error));
            }
            // Writing into a pipe or a terminal destroys nothing. Writing to a disk device destroys everything on it, so that needs
            // `Existing::Replace`.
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

    /// Like [`check`](Self::check), for results that do not belong in a terminal, such as a picture.
    pub fn check_picture(path: &Path, existing: Existing) -> Result<Sink, SinkError> {
        let sink = Sink::check(path, existing)?;
        if sink == Sink::Stdout && io::stdout().is_terminal() {
            return Err(SinkError::Terminal);
        }
        Ok(sink)
    }

    /// For a result whose name the user did not choose: if the file exists already, the result gets the next number.
    pub fn by_default(path: PathBuf, existing: Existing) -> Sink {
        match existing {
            Existing::Refuse => Sink::Numbered(path),
            Existing::Replace => Sink::Replace(path),
        }
    }

    /// Opens the destination, before something is spent on the content, such as a view.
    pub fn open(&self) -> Result<Draft, SinkError> {
        self.open_for(Access::Usual)
    }

    /// Like [`open`](Self::open), but only the user can read the file.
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

    /// Writes the whole result, or nothing, and says where it is now.
    pub fn write(&self, bytes: &[u8]) -> Result<Sink, SinkError> {
        self.open()?.finish(bytes, self, false)
    }

    /// Deletes a result that was just written as a new file. A result that has replaced another file stays, because the old content is
    /// gone.
    pub fn take_back(&self) {
        if let Sink::New(path) = self {
            // An error here is ignored: the caller already has another one to report.
            let _ = fs::remove_file(path);
        }
    }

    /// The path, if the result goes into a file.
    pub fn file(&self) -> Option<&Path> {
        match self {
            Sink::Stdout | Sink::Stream(_) => None,
            Sink::New(path) | Sink::Numbered(path) | Sink::Replace(path) => Some(path),
        }
    }

    /// The destination's name in messages.
    pub fn name(&self) -> String {
        match self {
            Sink::Stdout => "stdout".into(),
            Sink::Stream(path) | Sink::New(path) | Sink::Numbered(path) | Sink::Replace(path) => {
                path.display().to_string()
            }
        }
    }
}

/// An open destination whose content is not complete yet.
pub enum Draft {
    /// Standard output.
    Stdout,
    /// A pipe or a device.
    Stream(File),
    /// A file that gets its final name only when it is complete.
    File(Temporary),
}

/// A file under a temporary name, in the directory of its final one. If it is dropped unfinished, it is deleted.
pub struct Temporary {
    path: PathBuf,
    file: File,
    access: Access,
}

impl Draft {
    /// Writes a part of the content, for results that are never in memory as a whole. [`publish`](Self::publish) completes them.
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

    /// Writes the content, or the rest of it, and gives the file its final name. Both are durable when this returns.
    pub fn publish(self, bytes: &[u8], sink: &Sink) -> Result<Sink, SinkError> {
        self.finish(bytes, sink, true)
    }

    fn finish(self, bytes: &[u8], sink: &Sink, is_durable: bool) -> Result<Sink, SinkError> {
        match (self, sink) {
            (Draft::File(temporary), Sink::New(path) | Sink::Numbered(path) | Sink::Replace(path)) => {
                temporary.finish(bytes, sink, path, is_durable)
            }
            // The destination was a file when it was opened, and is a pipe now.
            (Draft::File(_), Sink::Stdout | Sink::Stream(_)) => sink.write(bytes),
            (mut draft, _) => draft.add(bytes, sink).map(|()| sink.clone()),
        }
    }
}

impl Temporary {
    fn beside(path: &Path, access: Access) -> Result<Temporary, SinkError> {
        // The name is random, because a killed program leaves its file behind. It is short, because the result's own name may already be as
        // long as a name can be.
        let temporary = path.with_file_name(format!(".image-cloud-{:016x}.part", rand::random::<u64>()));
        let mode = if access == Access::Private { 0o600 } else { 0o666 };
        let file = OpenOptions::new().create_new(true).write(true).mode(mode).open(&temporary);
        Ok(Temporary { path: temporary, file: file.map_err(cannot_write(path))?, access })
    }

    fn finish(mut self, bytes: &[u8], sink: &Sink, named: &Path, is_durable: bool) -> Result<Sink, SinkError> {
        let real = if let Sink::Replace(_) = sink { behind_links(named) } else { named.to_owned() };
        if real.parent() != self.path.parent() {
            // The default name is a link into another directory: start again there, with a copy of the content so far.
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

/// Gives a finished file the first of `a.png`, `a-2.png` and so on that is free, and takes its old name away.
///
/// # Errors
/// The system refuses; the file keeps its old name.
pub fn name_finished(file: &Path, wanted: &Path) -> Result<PathBuf, SinkError> {
    let name = take_next_name(file, wanted).map_err(cannot_write(wanted))?;
    // After a rename there is nothing to remove.
    let _ = fs::remove_file(file);
    Ok(name)
}

/// Gives the file the first numbered name that is free.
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

/// Gives the file this name, but never replaces a file that exists, even one created since the check. The file may keep its old name as
/// well.
fn take_free_name(file: &Path, name: &Path) -> io::Result<()> {
    match fs::hard_link(file, name) {
        Ok(()) => return Ok(()),
        // Some file systems have no hard links. There an empty file reserves the name.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) => {
            OpenOptions::new().create_new(true).write(true).open(name)?;
        }
        Err(error) => return Err(error),
    }
    fs::rename(file, name)
}

/// The default name for the locked picture of `original`.
pub fn locked_name(original: &Path) -> String {
    let stem = original.file_stem().map_or_else(String::new, |stem| stem.to_string_lossy().into_owned());
    fitting(&format!("locked_{stem}.png"))
}

/// `a.png`, `a-2.png`, `a-3.png`.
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

/// Shortens a file name so that every file system takes it, with room for a number. The limit is in bytes, and the extension stays.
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

/// Whether the user named a directory for the results. That is a directory that exists, or a path with a slash at its end, which is then
/// created.
pub fn is_directory(path: &Path) -> Result<bool, SinkError> {
    if !path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Ok(path.is_dir());
    }
    let cannot_make = |source| SinkError::Io { what: "make", path: path.to_owned(), source, instead: "directory" };
    fs::create_dir_all(path).map_err(cannot_make)?;
    Ok(true)
}

/// Follows symbolic links to the final path, whether a file is there or not.
fn behind_links(path: &Path) -> PathBuf {
    // The system follows no more links than this.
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

/// Gives the new file the group, the mode and, if possible, the owner of the old one. So nobody can read the new file who could not read
/// the old one.
fn copy_access(file: &File, old: &Metadata) -> io::Result<()> {
    let new = file.metadata()?;
    let mut mode = old.mode() & 0o777;
    if new.gid() != old.gid() && fchown(file, None, Some(old.gid())).is_err() {
        mode &= 0o707;
    }
    if new.uid() != old.uid() {
        // Only root may give files away.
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
