//! Files on Linux and macOS. The comments here also document the interface that `windows.rs` implements.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{
    DirBuilderExt, FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, symlink,
};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, Timespec, Timestamps, UTIME_NOW, futimens, renameat_with};
use rustix::io::Errno;

use super::{
    FileId, FileKey, FileVersion, PRIVATE_DIRECTORY_MODE, PRIVATE_FILE_MODE, path_from_environment, xdg_data_home,
};

/// Creates a directory and any missing parents, accessible only to this user. The directory may already exist.
pub fn create_private_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY_MODE).create(path)
}

/// Creates a directory that only this user can access. Fails if it exists, or if its parent does not.
pub fn create_new_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(PRIVATE_DIRECTORY_MODE).create(path)
}

/// Creates a file that only this user can access, and opens it for reading and writing. Fails if it exists. On Windows,
/// the file cannot be opened again until the handle is dropped.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().create_new(true).read(true).write(true).mode(PRIVATE_FILE_MODE).open(path)
}

/// Opens a file for reading and writing. If it is missing, creates it accessible only to this user.
pub(crate) fn open_private_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).truncate(false).read(true).write(true).mode(PRIVATE_FILE_MODE).open(path)
}

/// The file that [`open_directory_lock`] creates in the directory, if it needs one.
pub const DIRECTORY_LOCK_FILE: Option<&str> = None;

/// Opens the file that callers lock in order to lock a directory. On Unix, that is the directory itself.
pub fn open_directory_lock(path: &Path) -> io::Result<File> {
    // If `path` is a named pipe instead of a directory, opening it would block. Opening `path/.` fails instead.
    File::open(path.join("."))
}

/// Revokes other users' access to a directory. Some file systems silently ignore this.
pub(crate) fn restrict_directory(path: &Path) -> io::Result<()> {
    set_mode(path, fs::metadata(path)?.mode() & !0o077)
}

/// Sets the permission bits. On Windows, any bit for the group or for others lets everybody read.
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Returns the permission bits. The setuid, setgid and sticky bits are left out, because even a private directory may
/// have one: it inherits the setgid bit, and `chmod 700` does not clear it.
pub(crate) fn file_mode(file: &File) -> io::Result<u32> {
    let metadata = file.metadata()?;
    // Nobody else can open an anonymous pipe, although macOS reports mode 0660.
    let is_anonymous_pipe = metadata.file_type().is_fifo() && metadata.nlink() == 0;
    Ok(if is_anonymous_pipe { PRIVATE_FILE_MODE } else { metadata.mode() & 0o777 })
}

/// Like [`file_mode`], for the path of a file or directory.
pub fn path_mode(path: &Path) -> io::Result<u32> {
    Ok(fs::metadata(path)?.mode() & 0o777)
}

/// Names the permissions in an error message.
pub(crate) fn describe_mode(mode: u32) -> String {
    format!("permissions {mode:04o}")
}

/// Tells the user how to give `path` a private `mode`.
pub fn restrict_hint(path: &Path, mode: u32) -> String {
    chmod_hint(&format!("{mode:o}"), path)
}

/// Tells the user how to make a directory and everything in it private.
pub(crate) fn restrict_tree_hint(directory: &Path) -> String {
    // Joining "" appends a slash, without which macOS would not follow a link to the directory.
    chmod_hint("-R go-rwx", &directory.join(""))
}

/// A file system without permissions ignores `chmod`. The mode does not reveal that, because it can be mounted with any.
fn chmod_hint(arguments: &str, path: &Path) -> String {
    format!(
        "run `chmod {arguments} {}` (on a file system without permissions, such as a USB stick or a Windows drive \
         under WSL, move the files to another disk first)",
        quote_path(path)
    )
}

fn quote_path(path: &Path) -> String {
    let text = path.to_string_lossy();
    // Only a NUL byte cannot be quoted, and no file has one in its name.
    shlex::try_quote(&text).unwrap_or_default().into_owned()
}

/// Tells the user how to gain access to `path`, or returns `None` if it cannot be inspected.
pub fn ownership_hint(path: &Path) -> Option<String> {
    let uid = fs::metadata(path).ok()?.uid();
    let path = quote_path(path);
    Some(format!("{path} is owned by user {uid}, so run this command as that user or run `sudo chown -R $USER {path}`"))
}

/// Copies the permissions of `source` to `file`, and also its owner and group if possible. Does nothing if `source` is
/// missing. `_path` is the path of `file`, which only Windows needs.
pub fn copy_permissions(source: &Path, file: &File, _path: &Path) -> io::Result<()> {
    let Ok(source_metadata) = fs::metadata(source) else { return Ok(()) };
    let file_metadata = file.metadata()?;
    let mut mode = source_metadata.mode() & 0o777;
    if file_metadata.gid() != source_metadata.gid() {
        let group_change = fchown(file, None, Some(source_metadata.gid()));
        if group_change.is_err() {
            // Clear the group's bits, which would otherwise give access to a different group.
            mode &= !0o070;
        }
    }
    if file_metadata.uid() != source_metadata.uid() {
        // Only root can change a file's owner.
        let _ = fchown(file, Some(source_metadata.uid()), None);
    }
    file.set_permissions(Permissions::from_mode(mode))
}

/// Identifies the file or directory at `path`, following symbolic links.
pub fn file_id(path: &Path) -> io::Result<FileId> {
    Ok(id_from_metadata(&fs::metadata(path)?))
}

/// Identifies an open file. Only Windows needs the path at which it was opened.
pub(crate) fn open_file_id(file: &File, _path: &Path) -> io::Result<FileId> {
    Ok(id_from_metadata(&file.metadata()?))
}

/// Returns the current version of the file at `path`.
pub fn file_version(path: &Path) -> io::Result<FileVersion> {
    let metadata = fs::metadata(path)?;
    let changed_at = i128::from(metadata.ctime()) * 1_000_000_000 + i128::from(metadata.ctime_nsec());
    Ok(FileVersion { id: id_from_metadata(&metadata), bytes: metadata.len(), changed_at })
}

fn id_from_metadata(metadata: &Metadata) -> FileId {
    FileId { device: metadata.dev(), key: FileKey::Index(metadata.ino()) }
}

/// Whether `path` is a pipe or a character device, such as a terminal.
pub fn is_stream(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_fifo() || metadata.file_type().is_char_device())
}

/// Fills `buffer` with the bytes at `offset`.
pub fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    file.read_exact_at(buffer, offset)
}

/// Writes all of `bytes` at `offset`.
pub fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)
}

/// Makes a file's contents and metadata durable. The file must be open for writing.
pub fn sync_file(file: &File) -> io::Result<()> {
    file.sync_all().or_else(|error| fall_back_to_fsync(file, error))
}

/// Like [`sync_file`], but may skip metadata that is not needed to read the contents.
pub fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data().or_else(|error| fall_back_to_fsync(file, error))
}

/// Makes the creation, renaming and removal of a directory's entries durable. Returns `false` if the file system cannot
/// sync directories, like some network shares and the shared folders of virtual machines.
pub fn try_sync_directory(path: &Path) -> io::Result<bool> {
    /// These errors mean that syncing is unsupported, not that a write was lost. On Linux, the last two are equal.
    const UNSUPPORTED: [Errno; 5] = [Errno::INVAL, Errno::BADF, Errno::NOSYS, Errno::NOTSUP, Errno::OPNOTSUPP];
    match sync_file(&File::open(path)?) {
        Ok(()) => Ok(true),
        Err(error) if Errno::from_io_error(&error).is_some_and(|code| UNSUPPORTED.contains(&code)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// On macOS, the standard library syncs with `F_FULLFSYNC`, which some volumes, such as network shares, do not support.
/// If `error` says so, this retries with a plain `fsync`. Any other error is returned, because a second attempt could
/// succeed although data was lost.
fn fall_back_to_fsync(file: &File, error: io::Error) -> io::Result<()> {
    match Errno::from_io_error(&error) {
        Some(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL) if cfg!(target_os = "macos") => Ok(rustix::fs::fsync(file)?),
        _ => Err(error),
    }
}

/// Like [`fs::rename`]. On Windows, waits briefly for other programs, such as virus scanners, to close the file.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

/// Like [`fs::remove_file`], and waits like [`rename`].
pub fn remove_file(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
}

/// Whether the error may only mean that a file is still open. NFS and FUSE give such a file a hidden name instead of
/// deleting it, so its directory is "not empty". On NFS, the hidden file is "busy".
pub(super) fn is_in_use(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::ResourceBusy)
}

/// Swaps two names atomically. Returns `false`, and changes nothing, if the file system cannot do that.
pub fn exchange(first: &Path, second: &Path) -> io::Result<bool> {
    match renameat_with(CWD, first, CWD, second, RenameFlags::EXCHANGE) {
        Ok(()) => Ok(true),
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Points `link` at the directory `target`, which is relative to the link's parent. Replaces an existing link.
pub fn link_directory(target: &Path, link: &Path) -> io::Result<()> {
    let temporary = link.with_added_extension(format!("{}.new", std::process::id()));
    symlink(target, &temporary)?;
    let result = fs::rename(&temporary, link);
    if result.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    result
}

/// Sets a file's modification time to the current time.
pub fn touch(path: &Path) -> io::Result<()> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    Ok(futimens(File::open(path)?, &Timestamps { last_access: now, last_modification: now })?)
}

/// Reserves disk space for an empty file without changing its length. Best effort, and only on Linux.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn preallocate(file: &File, bytes: u64) {
    // The range starts at offset 0, and `fallocate` rejects an empty one.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, bytes.max(1));
}

/// Drops a file from the page cache. Best effort, and only on Linux.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn evict_from_cache(file: &File) {
    // Offset 0 without a length means the entire file.
    #[cfg(target_os = "linux")]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

/// Returns the directory for the user's application data: `$XDG_DATA_HOME`, or else `~/.local/share` or, on Windows,
/// `%LOCALAPPDATA%`.
pub fn user_data_directory() -> Option<PathBuf> {
    xdg_data_home().or_else(|| Some(path_from_environment("HOME")?.join(".local/share")))
}

/// Converts bytes to a file name or argument. On Windows, invalid UTF-8 is replaced.
pub fn os_string_from_bytes(bytes: Vec<u8>) -> OsString {
    OsString::from_vec(bytes)
}
