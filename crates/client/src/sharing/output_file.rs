//! Safe output to files, pipes and stdout. Files are overwritten only on request and keep their type and mode. No
//! partial file is left behind, except for a hidden temporary file after `kill -9`, which the next write to that
//! directory deletes.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, IsTerminal, Seek, Write};
use std::path::{Path, PathBuf, is_separator};

use image_cloud_base::fs::sync_parent_of_user_output;
use image_cloud_base::output::{StdoutError, write_result};
use image_cloud_base::platform::console::STDOUT_PATH;
use image_cloud_base::platform::fs::{
    copy_permissions, create_private_file, is_stream, remove_file, rename, sync_file,
};
use parking_lot::Mutex;
use thiserror::Error;

const TEMP_FILE_PREFIX: &str = ".image-cloud-";
const TEMP_FILE_SUFFIX: &str = ".part";

/// An error from writing to a destination.
#[derive(Debug, Error)]
pub enum OutputWriteError {
    #[error("cannot {what} {}: {source}; hint: choose another {instead}", .path.display())]
    Io { what: &'static str, path: PathBuf, source: io::Error, instead: &'static str },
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

/// Whether to overwrite existing files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverwritePolicy {
    /// Leave the existing file untouched.
    Refuse,
    /// Overwrite the existing file.
    Replace,
}

impl OutputDestination {
    /// Validates the destination before any work is done.
    pub fn check(path: &Path, overwrite: OverwritePolicy) -> Result<OutputDestination, OutputWriteError> {
        if ["-", STDOUT_PATH].iter().any(|stdout| path == Path::new(stdout)) {
            return Ok(OutputDestination::Stdout);
        }
        // Writing to a pipe or terminal is harmless. Writing to a block device destroys its contents, so it requires
        // `OverwritePolicy::Replace`.
        if is_stream(path) {
            return Ok(OutputDestination::Stream(path.to_owned()));
        }
        // `metadata` follows symlinks, so this is the target's file type.
        match fs::metadata(path).map(|metadata| metadata.file_type()) {
            Ok(file_type) if file_type.is_dir() => {
                return Err(OutputWriteError::Directory { path: path.to_owned() });
            }
            Err(error) if error.kind() == ErrorKind::NotFound && !has_parent_directory(path) => {
                return Err(write_error(path)(error));
            }
            Ok(file_type) if !file_type.is_file() && overwrite == OverwritePolicy::Replace => {
                return Ok(OutputDestination::Stream(path.to_owned()));
            }
            _ => {}
        }
        match overwrite {
            OverwritePolicy::Replace => Ok(OutputDestination::Replace(path.to_owned())),
            OverwritePolicy::Refuse if path.symlink_metadata().is_ok() => Err(exists_error(path)),
            OverwritePolicy::Refuse => Ok(OutputDestination::New(path.to_owned())),
        }
    }

    /// Like [`check`](Self::check), but rejects a terminal. Use it for binary output such as images.
    pub fn check_binary(path: &Path, overwrite: OverwritePolicy) -> Result<OutputDestination, OutputWriteError> {
        let sink = OutputDestination::check(path, overwrite)?;
        if sink == OutputDestination::Stdout && io::stdout().is_terminal() {
            return Err(OutputWriteError::Terminal);
        }
        Ok(sink)
    }

    /// Creates a sink for a default file name, which gets a numeric suffix if it is taken and overwriting is off.
    pub fn for_default_name(path: PathBuf, overwrite: OverwritePolicy) -> OutputDestination {
        match overwrite {
            OverwritePolicy::Refuse => OutputDestination::Numbered(path),
            OverwritePolicy::Replace => OutputDestination::Replace(path),
        }
    }

    /// Opens the destination. Call this before costly work, such as spending a view.
    pub fn open(&self) -> Result<PendingOutputWriter, OutputWriteError> {
        self.open_with_access(OutputFilePermissions::Umask)
    }

    /// Like [`open`](Self::open), but the file is readable only by its owner.
    pub fn open_private(&self) -> Result<PendingOutputWriter, OutputWriteError> {
        self.open_with_access(OutputFilePermissions::Private)
    }

    fn open_with_access(&self, access: OutputFilePermissions) -> Result<PendingOutputWriter, OutputWriteError> {
        match self {
            OutputDestination::Stdout => Ok(PendingOutputWriter::Stdout),
            OutputDestination::Stream(path) => {
                let file = OpenOptions::new().write(true).open(path).map_err(write_error(path))?;
                Ok(PendingOutputWriter::Stream(file))
            }
            OutputDestination::New(path) | OutputDestination::Numbered(path) => {
                Ok(PendingOutputWriter::File(TempFile::create_next_to(path, access)?))
            }
            OutputDestination::Replace(path) => {
                Ok(PendingOutputWriter::File(TempFile::create_next_to(&resolve_symlinks(path), access)?))
            }
        }
    }

    /// Writes `bytes` atomically and returns the final destination.
    pub fn write(&self, bytes: &[u8]) -> Result<OutputDestination, OutputWriteError> {
        self.open()?.finish(bytes, self, false)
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

/// An open destination that has not been completely written yet.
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
    access: OutputFilePermissions,
}

impl PendingOutputWriter {
    /// Appends a chunk of streamed output. Call [`publish`](Self::publish) to finish.
    pub fn write_chunk(&mut self, bytes: &[u8], sink: &OutputDestination) -> Result<(), OutputWriteError> {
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
        result.map_err(pipe_or_write_error(Path::new(&sink.name())))
    }

    /// Writes the remaining bytes and moves the file to its final name. Both steps are fsynced.
    pub fn publish(self, bytes: &[u8], sink: &OutputDestination) -> Result<OutputDestination, OutputWriteError> {
        self.finish(bytes, sink, true)
    }

    fn finish(
        self,
        bytes: &[u8],
        sink: &OutputDestination,
        is_durable: bool,
    ) -> Result<OutputDestination, OutputWriteError> {
        match (self, sink) {
            (
                PendingOutputWriter::File(temp_file),
                OutputDestination::New(path) | OutputDestination::Numbered(path) | OutputDestination::Replace(path),
            ) => temp_file.finish(bytes, sink, path, is_durable),
            // The destination changed from a file to a pipe after it was opened.
            (PendingOutputWriter::File(_), OutputDestination::Stdout | OutputDestination::Stream(_)) => {
                sink.write(bytes)
            }
            (mut output, _) => output.write_chunk(bytes, sink).map(|()| sink.clone()),
        }
    }
}

impl TempFile {
    fn create_next_to(path: &Path, access: OutputFilePermissions) -> Result<TempFile, OutputWriteError> {
        remove_abandoned_temp_files(path);
        loop {
            // The name omits the final name, which may already be at the length limit.
            let name = format!("{TEMP_FILE_PREFIX}{:016x}{TEMP_FILE_SUFFIX}", rand::random::<u64>());
            let temp_path = path.with_file_name(name);
            let file = match access {
                OutputFilePermissions::Umask => File::create_new(&temp_path),
                OutputFilePermissions::Private => create_private_file(&temp_path),
            };
            let file = file.map_err(write_error(path))?;
            // The lock marks the file as in use. Another process may have deleted the file just before it was locked.
            if file.lock().is_err() || temp_path.exists() {
                return Ok(TempFile { path: temp_path, file, access });
            }
        }
    }

    fn finish(
        mut self,
        bytes: &[u8],
        sink: &OutputDestination,
        requested: &Path,
        is_durable: bool,
    ) -> Result<OutputDestination, OutputWriteError> {
        let target =
            if let OutputDestination::Replace(_) = sink { resolve_symlinks(requested) } else { requested.to_owned() };
        if target.parent() != self.path.parent() {
            // The default name is a symlink into another directory, so copy the partial contents to a temporary file
            // there.
            let mut relocated = TempFile::create_next_to(&target, self.access)?;
            let result = self.file.rewind().and_then(|()| io::copy(&mut self.file, &mut relocated.file));
            result.map_err(write_error(requested))?;
            self = relocated;
        }
        let mut commit = || {
            if let (OutputDestination::Replace(_), OutputFilePermissions::Umask) = (sink, self.access) {
                copy_permissions(&target, &self.file, &self.path)?;
            }
            self.file.write_all(bytes)?;
            if is_durable {
                sync_file(&self.file)?;
            }
            let destination = match sink {
                OutputDestination::Replace(_) => rename(&self.path, &target).map(|()| sink.clone())?,
                OutputDestination::Numbered(_) => OutputDestination::New(claim_numbered_name(&self.path, &target)?),
                _ => claim_name(&self.path, &target).map(|()| sink.clone())?,
            };
            if is_durable {
                sync_parent_of_user_output(&target)?;
            }
            Ok(destination)
        };
        commit().map_err(|error: io::Error| match error.kind() {
            ErrorKind::AlreadyExists => exists_error(requested),
            _ => write_error(requested)(error),
        })
    }
}

/// Deletes the temporary files of killed processes from the directory of `path`. Each process scans a directory once.
fn remove_abandoned_temp_files(path: &Path) {
    static SCANNED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !SCANNED.lock().insert(directory.to_owned()) {
        return;
    }
    for entry in directory.read_dir().into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let id = name.strip_prefix(TEMP_FILE_PREFIX).and_then(|rest| rest.strip_suffix(TEMP_FILE_SUFFIX));
        if id.is_some_and(|id| id.len() == 16 && u64::from_str_radix(id, 16).is_ok())
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            && let Ok(file) = File::open(entry.path())
            && file.try_lock().is_ok()
        {
            // Best effort: the file may belong to another user.
            let _ = fs::remove_file(entry.path());
        }
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // After a rename there is nothing to remove.
        let _ = remove_file(&self.path);
    }
}

/// Moves a completed file to the first unused name among `a.png`, `a-2.png`, etc.
///
/// # Errors
/// On failure, the file keeps its old name.
pub fn persist_numbered(file: &Path, target: &Path) -> Result<PathBuf, OutputWriteError> {
    let name = claim_numbered_name(file, target).map_err(write_error(target))?;
    // After a rename there is nothing to remove.
    let _ = remove_file(file);
    Ok(name)
}

/// Gives the file the first unused numbered name.
fn claim_numbered_name(file: &Path, target: &Path) -> io::Result<PathBuf> {
    let mut number = 1;
    loop {
        let name = numbered_path(target, number);
        match claim_name(file, &name) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            result => return result.map(|()| name),
        }
    }
}

/// Gives the file a new name without overwriting an existing file, even one created concurrently. The old name may
/// remain as a hard link.
fn claim_name(file: &Path, name: &Path) -> io::Result<()> {
    match fs::hard_link(file, name) {
        // File systems without hard links report various errors. Reserve the name with an empty file instead.
        Err(error) if error.kind() != ErrorKind::AlreadyExists => drop(File::create_new(name)?),
        result => return result,
    }
    rename(file, name).inspect_err(|_| _ = remove_file(name))
}

/// Returns the default file name for the sealed version of `original`.
pub fn default_sealed_name(original: &Path) -> String {
    let stem = original.file_stem().map_or_else(String::new, |stem| stem.to_string_lossy().into_owned());
    truncate_file_name(&format!("locked_{stem}.png"))
}

/// Adds a numeric suffix: `a.png`, `a-2.png`, `a-3.png`.
pub fn numbered_path(path: &Path, number: u32) -> PathBuf {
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
pub fn truncate_file_name(name: &str) -> String {
    const MAX_NAME_BYTES: usize = 240;
    const MAX_EXTENSION_BYTES: usize = 16;
    if name.len() <= MAX_NAME_BYTES {
        return name.to_owned();
    }
    let (stem, extension) = match name.rfind('.') {
        Some(dot) if name.len() - dot <= MAX_EXTENSION_BYTES => name.split_at(dot),
        _ => (name, ""),
    };
    format!("{}{extension}", &stem[..stem.floor_char_boundary(MAX_NAME_BYTES - extension.len())])
}

/// Returns whether `path` denotes an output directory: either an existing directory, or a path with a trailing slash,
/// which is created.
pub fn ensure_output_directory(path: &Path) -> Result<bool, OutputWriteError> {
    if !path.as_os_str().as_encoded_bytes().last().is_some_and(|byte| is_separator(char::from(*byte))) {
        return Ok(path.is_dir());
    }
    let create_error =
        |source| OutputWriteError::Io { what: "create", path: path.to_owned(), source, instead: "directory" };
    fs::create_dir_all(path).map_err(create_error)?;
    Ok(true)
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

fn has_parent_directory(path: &Path) -> bool {
    // An empty parent means the current directory.
    path.parent().is_none_or(|parent| parent.as_os_str().is_empty() || parent.is_dir())
}

fn write_error(path: &Path) -> impl FnOnce(io::Error) -> OutputWriteError {
    let path = path.to_owned();
    move |source| OutputWriteError::Io { what: "write", path, source, instead: "file" }
}

fn pipe_or_write_error(path: &Path) -> impl FnOnce(io::Error) -> OutputWriteError {
    let fallback = write_error(path);
    move |error| if error.kind() == ErrorKind::BrokenPipe { OutputWriteError::Closed } else { fallback(error) }
}

fn exists_error(path: &Path) -> OutputWriteError {
    OutputWriteError::Exists { path: path.to_owned() }
}

#[cfg(test)]
mod tests;
