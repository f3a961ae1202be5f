//! Safe output to files, pipes and stdout. Files are overwritten only on request and keep their type and mode. No
//! partial file is left behind, except for a hidden temporary file after `kill -9`, which the next write to that
//! directory deletes.
//!
//! [`OutputDestination::check`] validates a path, and [`OutputDestination::open`] creates a temporary file next to it.
//! [`PendingOutputWriter::publish`] gives the complete file its final name. Pipes and stdout are written directly.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf, is_separator};

use image_cloud_base::fs::sync_parent_of_user_output;
use image_cloud_base::output::{StdoutError, write_result};
use image_cloud_base::platform::console::STDOUT_PATH;
use image_cloud_base::platform::fs::{
    copy_permissions, create_private_file, is_stream, remove_file, rename, sync_file,
};
use image_cloud_base::terminal::StandardStream;
use parking_lot::Mutex;
use thiserror::Error;

const TEMP_FILE_PREFIX: &str = ".image-cloud-";
const TEMP_FILE_SUFFIX: &str = ".part";
/// Between its prefix and suffix, a temporary file's name has a random `u64` in hexadecimal.
const TEMP_FILE_ID_DIGITS: usize = 16;

/// An error from writing to a destination.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OutputWriteError {
    /// A file system operation failed.
    #[error("cannot {what} {}: {source}; hint: choose another {instead}", .path.display())]
    Io {
        /// The operation that failed, as a verb, e.g. "write".
        what: &'static str,
        path: PathBuf,
        source: io::Error,
        /// The kind of path that the hint asks for: "file" or "directory".
        instead: &'static str,
    },
    #[error("{} already exists; hint: choose another file, or pass --force to overwrite it", .path.display())]
    Exists { path: PathBuf },
    #[error("{} is a directory; hint: specify a file path", .path.display())]
    Directory { path: PathBuf },
    #[error(
        "refusing to write binary output to a terminal; hint: specify a file, or pipe the output to another command"
    )]
    Terminal,
    /// The read end of the pipe was closed.
    #[error("broken pipe")]
    Closed,
}

/// An output destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputDestination {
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
enum OutputFilePermissions {
    /// Default permissions (umask), or those of the file being replaced.
    Umask,
    /// Owner only.
    Private,
}

/// Whether a file and its name are flushed to disk, so that they survive a power loss.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Buffered,
    Synced,
}

/// Whether to overwrite existing files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OverwritePolicy {
    /// Leave the existing file untouched.
    Refuse,
    /// Overwrite the existing file.
    Replace,
}

impl OutputDestination {
    /// Validates the destination before any work is done.
    pub fn check(path: &Path, overwrite: OverwritePolicy) -> Result<OutputDestination, OutputWriteError> {
        if path == Path::new("-") || path == Path::new(STDOUT_PATH) {
            return Ok(OutputDestination::Stdout);
        }
        // Writing to a pipe or terminal overwrites nothing, so it is always allowed.
        if is_stream(path) {
            return Ok(OutputDestination::Stream(path.to_owned()));
        }
        // `metadata` follows symlinks, so this is the target's file type.
        match fs::metadata(path) {
            Ok(metadata) => {
                if metadata.is_dir() {
                    return Err(OutputWriteError::Directory { path: path.to_owned() });
                }
                // A special file, such as a block device, is written in place, but only if overwriting is allowed.
                let is_special_file = !metadata.is_file();
                if is_special_file && overwrite == OverwritePolicy::Replace {
                    return Ok(OutputDestination::Stream(path.to_owned()));
                }
            }
            Err(error) => {
                let is_directory_missing = error.kind() == ErrorKind::NotFound && !parent_directory_exists(path);
                if is_directory_missing {
                    return Err(write_error(path, error));
                }
            }
        }

        match overwrite {
            OverwritePolicy::Replace => Ok(OutputDestination::Replace(path.to_owned())),
            // Unlike `exists`, `symlink_metadata` also finds a dangling symlink.
            OverwritePolicy::Refuse if path.symlink_metadata().is_ok() => Err(exists_error(path)),
            OverwritePolicy::Refuse => Ok(OutputDestination::New(path.to_owned())),
        }
    }

    /// Like [`check`](Self::check), but rejects a terminal. Use it for binary output such as images.
    pub fn check_binary(path: &Path, overwrite: OverwritePolicy) -> Result<OutputDestination, OutputWriteError> {
        let destination = OutputDestination::check(path, overwrite)?;
        if destination == OutputDestination::Stdout && StandardStream::Stdout.is_terminal() {
            return Err(OutputWriteError::Terminal);
        }
        Ok(destination)
    }

    /// Returns the destination for a default file name. The name gets a number if it is taken and overwriting is off.
    pub fn for_default_name(path: PathBuf, overwrite: OverwritePolicy) -> OutputDestination {
        match overwrite {
            OverwritePolicy::Refuse => OutputDestination::Numbered(path),
            OverwritePolicy::Replace => OutputDestination::Replace(path),
        }
    }

    /// Opens the destination. Call this before costly work, such as spending a view.
    pub fn open(&self) -> Result<PendingOutputWriter, OutputWriteError> {
        self.open_with_permissions(OutputFilePermissions::Umask)
    }

    /// Like [`open`](Self::open), but the file is readable only by its owner.
    pub fn open_private(&self) -> Result<PendingOutputWriter, OutputWriteError> {
        self.open_with_permissions(OutputFilePermissions::Private)
    }

    fn open_with_permissions(
        &self,
        permissions: OutputFilePermissions,
    ) -> Result<PendingOutputWriter, OutputWriteError> {
        match self {
            OutputDestination::Stdout => Ok(PendingOutputWriter::Stdout),
            OutputDestination::Stream(path) => {
                let file = OpenOptions::new().write(true).open(path).map_err(|error| write_error(path, error))?;
                Ok(PendingOutputWriter::Stream(file))
            }
            OutputDestination::New(path) | OutputDestination::Numbered(path) => {
                Ok(PendingOutputWriter::File(TempFile::create_next_to(path, permissions)?))
            }
            OutputDestination::Replace(path) => {
                Ok(PendingOutputWriter::File(TempFile::create_next_to(&resolve_symlinks(path), permissions)?))
            }
        }
    }

    /// Opens the destination and publishes `bytes` in one call, without an fsync. Returns the final destination.
    pub fn write(&self, bytes: &[u8]) -> Result<OutputDestination, OutputWriteError> {
        self.open()?.publish_buffered(bytes, self)
    }

    /// Deletes a newly created file. A file that replaced another is left in place, since the old contents cannot be
    /// restored.
    pub fn roll_back(&self) {
        if let OutputDestination::New(path) = self {
            // Best effort: the caller is already reporting another error.
            let _ = remove_file(path);
        }
    }

    /// The path, if the destination is a regular file.
    pub fn file(&self) -> Option<&Path> {
        match self {
            OutputDestination::Stdout | OutputDestination::Stream(_) => None,
            OutputDestination::New(path) | OutputDestination::Numbered(path) | OutputDestination::Replace(path) => {
                Some(path)
            }
        }
    }

    /// The destination's display name.
    pub fn name(&self) -> String {
        match self {
            OutputDestination::Stdout => "stdout".into(),
            OutputDestination::Stream(path)
            | OutputDestination::New(path)
            | OutputDestination::Numbered(path)
            | OutputDestination::Replace(path) => path.display().to_string(),
        }
    }
}

/// An open destination that has not been completely written yet. The methods take the destination again, because the
/// caller may learn the final name only after opening it.
pub enum PendingOutputWriter {
    /// Standard output.
    Stdout,
    /// A pipe or a device.
    Stream(File),
    /// A temporary file that is renamed on completion.
    File(TempFile),
}

/// A temporary file in the destination directory, deleted on drop unless it was published.
pub struct TempFile {
    path: PathBuf,
    file: File,
    permissions: OutputFilePermissions,
}

impl PendingOutputWriter {
    /// Appends a chunk of streamed output. Call [`publish`](Self::publish) to finish.
    pub fn write_chunk(&mut self, bytes: &[u8], destination: &OutputDestination) -> Result<(), OutputWriteError> {
        let result = match self {
            PendingOutputWriter::Stdout => match write_result(bytes) {
                Ok(()) => Ok(()),
                Err(StdoutError::Closed) => return Err(OutputWriteError::Closed),
                Err(StdoutError::Failed(error)) => Err(error),
            },
            PendingOutputWriter::Stream(file) | PendingOutputWriter::File(TempFile { file, .. }) => {
                file.write_all(bytes)
            }
        };
        result.map_err(|error| match error.kind() {
            ErrorKind::BrokenPipe => OutputWriteError::Closed,
            _ => write_error(Path::new(&destination.name()), error),
        })
    }

    /// Writes the remaining bytes and moves the file to its final name. Both steps are fsynced.
    pub fn publish(self, bytes: &[u8], destination: &OutputDestination) -> Result<OutputDestination, OutputWriteError> {
        self.publish_with_durability(bytes, destination, Durability::Synced)
    }

    /// Like [`publish`](Self::publish), but without waiting for the disk.
    pub(crate) fn publish_buffered(
        self,
        bytes: &[u8],
        destination: &OutputDestination,
    ) -> Result<OutputDestination, OutputWriteError> {
        self.publish_with_durability(bytes, destination, Durability::Buffered)
    }

    fn publish_with_durability(
        mut self,
        bytes: &[u8],
        destination: &OutputDestination,
        durability: Durability,
    ) -> Result<OutputDestination, OutputWriteError> {
        let PendingOutputWriter::File(temp_file) = self else {
            self.write_chunk(bytes, destination)?;
            return Ok(destination.clone());
        };
        let Some(requested_path) = destination.file() else {
            // The destination changed from a file to a pipe after it was opened.
            return destination.write(bytes);
        };
        // Replacing a symlink writes to its target, but errors show the path that the user requested.
        let target_path = match destination {
            OutputDestination::Replace(_) => resolve_symlinks(requested_path),
            _ => requested_path.to_owned(),
        };
        let mut temp_file = temp_file.move_next_to(&target_path, requested_path)?;
        temp_file.append_and_rename(bytes, destination, &target_path, durability).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => exists_error(requested_path),
            _ => write_error(requested_path, error),
        })
    }
}

impl TempFile {
    fn create_next_to(path: &Path, permissions: OutputFilePermissions) -> Result<TempFile, OutputWriteError> {
        remove_abandoned_temp_files(path);
        loop {
            // Do not build on the destination's name, because a prefix or suffix could make that name too long.
            let name = format!("{TEMP_FILE_PREFIX}{:016x}{TEMP_FILE_SUFFIX}", rand::random::<u64>());
            let temp_path = path.with_file_name(name);
            let file = match permissions {
                OutputFilePermissions::Umask => File::create_new(&temp_path),
                OutputFilePermissions::Private => create_private_file(&temp_path),
            };
            let file = file.map_err(|error| write_error(path, error))?;
            // The lock keeps other processes from deleting the file as abandoned. Where locks are unsupported, they
            // delete nothing, so a failure to lock is harmless.
            let is_locked = file.lock().is_ok();
            // Another process may have deleted the file just before it was locked. If so, try again with a new file.
            let was_deleted = is_locked && !temp_path.exists();
            if was_deleted {
                continue;
            }
            return Ok(TempFile { path: temp_path, file, permissions });
        }
    }

    /// Moves this file into the directory of `target_path`, unless it is already there.
    fn move_next_to(mut self, target_path: &Path, path_in_errors: &Path) -> Result<TempFile, OutputWriteError> {
        if target_path.parent() == self.path.parent() {
            return Ok(self);
        }
        // The final name was chosen after this file was created, and is a symlink into another directory. A rename
        // cannot cross file systems, so copy the contents.
        let mut copy = TempFile::create_next_to(target_path, self.permissions)?;
        self.file.rewind().map_err(|error| write_error(path_in_errors, error))?;
        io::copy(&mut self.file, &mut copy.file).map_err(|error| write_error(path_in_errors, error))?;
        Ok(copy)
    }

    /// Appends `bytes` and gives the file its final name. `target_path` must be in the file's directory.
    fn append_and_rename(
        &mut self,
        bytes: &[u8],
        destination: &OutputDestination,
        target_path: &Path,
        durability: Durability,
    ) -> io::Result<OutputDestination> {
        if matches!(destination, OutputDestination::Replace(_)) && self.permissions == OutputFilePermissions::Umask {
            copy_permissions(target_path, &self.file, &self.path)?;
        }
        self.file.write_all(bytes)?;
        if durability == Durability::Synced {
            sync_file(&self.file)?;
        }

        let final_destination = match destination {
            OutputDestination::Replace(_) => {
                rename(&self.path, target_path)?;
                destination.clone()
            }
            OutputDestination::Numbered(_) => {
                let path = claim_numbered_name(&self.path, target_path)?;
                OutputDestination::New(path)
            }
            _ => {
                claim_name(&self.path, target_path)?;
                destination.clone()
            }
        };
        if durability == Durability::Synced {
            sync_parent_of_user_output(target_path)?;
        }
        Ok(final_destination)
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // This removes an unpublished file, or the temporary name of one that was published as a hard link. After a
        // rename, there is nothing to remove.
        let _ = remove_file(&self.path);
    }
}

/// Deletes the temporary files of killed processes from the directory of `path`. Each process scans a directory once.
fn remove_abandoned_temp_files(path: &Path) {
    static SCANNED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let is_first_scan = SCANNED.lock().insert(directory.to_owned());
    if !is_first_scan {
        return;
    }
    let Ok(entries) = directory.read_dir() else { return };
    for entry in entries.flatten() {
        // A temporary file that can be locked is not in use.
        if is_temp_file_name(&entry.file_name().to_string_lossy())
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            && let Ok(file) = File::open(entry.path())
            && file.try_lock().is_ok()
        {
            // Best effort: the file may belong to another user.
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn is_temp_file_name(name: &str) -> bool {
    let Some(rest) = name.strip_prefix(TEMP_FILE_PREFIX) else { return false };
    let Some(id) = rest.strip_suffix(TEMP_FILE_SUFFIX) else { return false };
    id.len() == TEMP_FILE_ID_DIGITS && u64::from_str_radix(id, 16).is_ok()
}

/// Moves a completed file to the first unused name among `a.png`, `a-2.png`, etc.
///
/// # Errors
/// On failure, the file keeps its old name.
pub(crate) fn persist_numbered(file: &Path, target: &Path) -> Result<PathBuf, OutputWriteError> {
    let name = claim_numbered_name(file, target).map_err(|error| write_error(target, error))?;
    // The old name remains if the new one is a hard link. After a rename, there is nothing to remove.
    let _ = remove_file(file);
    Ok(name)
}

/// Gives the file the first unused numbered name.
fn claim_numbered_name(file: &Path, target: &Path) -> io::Result<PathBuf> {
    let mut number = 1;
    loop {
        let name = numbered_path(target, number);
        match claim_name(file, &name) {
            Ok(()) => return Ok(name),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Gives the file a new name without overwriting an existing file, even one created concurrently. The old name may
/// remain as a hard link.
fn claim_name(file: &Path, name: &Path) -> io::Result<()> {
    match fs::hard_link(file, name) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(error),
        // File systems without hard links report various errors.
        Err(_) => claim_name_by_rename(file, name),
    }
}

/// Reserves the name with an empty file, and then replaces that file.
fn claim_name_by_rename(file: &Path, name: &Path) -> io::Result<()> {
    File::create_new(name)?;
    let result = rename(file, name);
    if result.is_err() {
        let _ = remove_file(name);
    }
    result
}

/// Returns the default file name for the sealed (encrypted) version of `original`.
pub fn default_sealed_name(original: &Path) -> String {
    prefixed_png_name("locked_", original)
}

/// Names a PNG file after `original`. The name is also valid on Windows and on a USB stick.
pub fn prefixed_png_name(prefix: &str, original: &Path) -> String {
    let stem = original.file_stem().unwrap_or_default().to_string_lossy();
    let stem = replace_unportable_characters(&stem);
    truncate_file_name(&format!("{prefix}{stem}.png"))
}

/// Returns `path` with its file name spelled as [`default_sealed_name`] would. Earlier releases kept every character
/// of the original's name, and their files must still be recognized.
pub(super) fn with_portable_name(path: &Path) -> PathBuf {
    let Some(name) = path.file_name() else { return path.to_owned() };
    path.with_file_name(replace_unportable_characters(&name.to_string_lossy()))
}

/// Replaces the characters that Windows, FAT and exFAT forbid in a file name.
fn replace_unportable_characters(name: &str) -> String {
    let is_forbidden = |character: char| character.is_ascii_control() || r#"<>:"\|?*"#.contains(character);
    name.replace(is_forbidden, "_")
}

/// Adds a numeric suffix: `a.png`, `a-2.png`, `a-3.png`.
pub(crate) fn numbered_path(path: &Path, number: u32) -> PathBuf {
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
pub(crate) fn truncate_file_name(name: &str) -> String {
    const MAX_NAME_BYTES: usize = 240;
    const MAX_EXTENSION_BYTES: usize = 16;
    if name.len() <= MAX_NAME_BYTES {
        return name.to_owned();
    }
    let (stem, extension) = match name.rfind('.') {
        Some(dot) if name.len() - dot <= MAX_EXTENSION_BYTES => name.split_at(dot),
        _ => (name, ""),
    };
    let stem_end = stem.floor_char_boundary(MAX_NAME_BYTES - extension.len());
    format!("{}{extension}", &stem[..stem_end])
}

/// Returns whether `path` denotes an output directory: either an existing directory, or a path with a trailing slash,
/// which is created.
pub fn ensure_output_directory(path: &Path) -> Result<bool, OutputWriteError> {
    if !has_trailing_slash(path) {
        return Ok(path.is_dir());
    }
    let create_error =
        |source| OutputWriteError::Io { what: "create", path: path.to_owned(), source, instead: "directory" };
    fs::create_dir_all(path).map_err(create_error)?;
    Ok(true)
}

pub fn has_trailing_slash(path: &Path) -> bool {
    let last_byte = path.as_os_str().as_encoded_bytes().last();
    last_byte.is_some_and(|byte| is_separator(char::from(*byte)))
}

/// Resolves symbolic links, even if the final target does not exist.
fn resolve_symlinks(path: &Path) -> PathBuf {
    // Matches the kernel's limit.
    const MAX_SYMLINK_DEPTH: usize = 40;
    let mut path = path.to_owned();
    for _ in 0..MAX_SYMLINK_DEPTH {
        let Ok(target) = fs::read_link(&path) else { break };
        path = path.parent().unwrap_or(Path::new("")).join(target);
    }
    path
}

fn parent_directory_exists(path: &Path) -> bool {
    // An empty parent means the current directory.
    path.parent().is_none_or(|parent| parent.as_os_str().is_empty() || parent.is_dir())
}

fn write_error(path: &Path, source: io::Error) -> OutputWriteError {
    OutputWriteError::Io { what: "write", path: path.to_owned(), source, instead: "file" }
}

fn exists_error(path: &Path) -> OutputWriteError {
    OutputWriteError::Exists { path: path.to_owned() }
}

#[cfg(test)]
mod tests;
