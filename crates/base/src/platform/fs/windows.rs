//! Files on Windows. `unix.rs` documents the interface.
//!
//! Windows has access lists instead of permission bits. This module translates between the two, using the text form of
//! access lists that [`sddl`] describes. Windows calls an access list a *DACL*, and stores it with the owner in a
//! *security descriptor*.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::windows::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{self, Component, Path, PathBuf, Prefix};
use std::time::SystemTime;

use windows_permissions::constants::SeObjectType::{self, SE_FILE_OBJECT, SE_KERNEL_OBJECT};
use windows_permissions::constants::SecurityInformation;
use windows_permissions::utilities::current_process_sid;
use windows_permissions::{LocalBox, SecurityDescriptor, wrappers};

use super::{
    FileId, FileKey, FileVersion, PRIVATE_DIRECTORY_MODE, PRIVATE_FILE_MODE, is_private_mode, path_from_environment,
    retry_while_in_use, sddl, xdg_data_home,
};

// Access rights. `READ_CONTROL` allows reading the security descriptor, and `WRITE_DAC` changing the access list.
const NO_EXTRA_ACCESS: u32 = 0;
const FILE_READ_ATTRIBUTES: u32 = 0x80;
const FILE_WRITE_ATTRIBUTES: u32 = 0x100;
const READ_CONTROL: u32 = 0x2_0000;
const WRITE_DAC: u32 = 0x4_0000;
const GENERIC_WRITE: u32 = 0x4000_0000;
const GENERIC_READ: u32 = 0x8000_0000;

const FILE_SHARE_DELETE: u32 = 0x4;
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x200_0000;

const ERROR_INVALID_FUNCTION: i32 = 1;
const ERROR_ACCESS_DENIED: i32 = 5;
const ERROR_SHARING_VIOLATION: i32 = 32;
const ERROR_NOT_SUPPORTED: i32 = 50;
const ERROR_INVALID_PARAMETER: i32 = 87;
const ERROR_DIR_NOT_EMPTY: i32 = 145;

/// Creating a directory and restricting it are two steps. An existing directory that is still empty is restricted too,
/// because the process that created it may not have reached the second step.
pub fn create_private_directories(path: &Path) -> io::Result<()> {
    let missing_parent = path.parent().filter(|parent| !parent.as_os_str().is_empty() && !parent.exists());
    if let Some(parent) = missing_parent {
        create_private_directories(parent)?;
    }
    fs::create_dir_all(path)?;
    if fs::read_dir(path)?.next().is_none() {
        // A failure is ignored. As on Unix, callers that depend on privacy check the directory's mode afterward.
        let _ = restrict_directory(path);
    }
    Ok(())
}

pub fn create_new_private_directory(path: &Path) -> io::Result<()> {
    fs::create_dir(path)?;
    let result = restrict_directory(path);
    if result.is_err() {
        let _ = fs::remove_dir(path);
    }
    result
}

/// A new file has its directory's access list until this function replaces that list. The file is opened without read
/// sharing, so that nobody else can open it in between.
pub fn create_private_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create_new(true).write(true).access_mode(GENERIC_READ | GENERIC_WRITE | WRITE_DAC);
    let mut file = options.share_mode(FILE_SHARE_DELETE).open(path)?;
    if let Err(error) = set_file_mode(&mut file, PRIVATE_FILE_MODE) {
        let _ = fs::remove_file(path);
        return Err(error);
    }
    Ok(file)
}

pub(crate) fn open_private_file(path: &Path) -> io::Result<File> {
    retry_while_in_use(|| open_or_create_private_file(path))
}

fn open_or_create_private_file(path: &Path) -> io::Result<File> {
    loop {
        let opened = OpenOptions::new().read(true).write(true).open(path);
        let is_missing = opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        // A dangling link can be neither opened nor created, so trying again would loop forever.
        if !is_missing || path.is_symlink() {
            return opened;
        }
        match create_private_file(path) {
            // This handle would keep other processes from opening the file. Close it, and open the file again.
            Ok(exclusive_handle) => drop(exclusive_handle),
            // Another process created the file first.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
}

pub(crate) fn restrict_directory(path: &Path) -> io::Result<()> {
    set_mode(path, PRIVATE_DIRECTORY_MODE)
}

pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    set_file_mode(&mut open_with_access(path, READ_CONTROL | WRITE_DAC)?, mode)
}

fn set_file_mode(file: &mut File, mode: u32) -> io::Result<()> {
    let list = sddl::access_list(&current_user()?, mode, file.metadata()?.is_dir());
    apply_access_list(file, &list, mode)
}

/// Sets an access list that corresponds to `mode`.
fn apply_access_list(file: &mut File, list: &str, mode: u32) -> io::Result<()> {
    write_dacl(file, SE_FILE_OBJECT, list)?;
    // Under Wine, the file may still not be private, because Wine adds the parent's entries even to a list that forbids
    // inheritance. It does not add them if the handle is treated as a kernel object.
    if is_private_mode(mode) && !is_private_mode(file_mode(file)?) {
        let _ = write_dacl(file, SE_KERNEL_OBJECT, list);
    }
    Ok(())
}

/// Returns the private mode if the access list is private, and otherwise a mode that admits everybody.
pub(crate) fn file_mode(file: &File) -> io::Result<u32> {
    // A pipe or the console stores nothing that another user could read later, so it counts as private.
    if !winapi_util::file::typ(file)?.is_disk() {
        return Ok(PRIVATE_FILE_MODE);
    }
    let descriptor = read_descriptor(file, SecurityInformation::Owner | SecurityInformation::Dacl)?;
    let is_private = sddl::is_private(&descriptor, &current_user()?);
    if file.metadata()?.is_dir() {
        Ok(if is_private { PRIVATE_DIRECTORY_MODE } else { 0o777 })
    } else {
        Ok(if is_private { PRIVATE_FILE_MODE } else { 0o666 })
    }
}

pub fn path_mode(path: &Path) -> io::Result<u32> {
    file_mode(&open_with_access(path, READ_CONTROL)?)
}

pub(crate) fn describe_mode(_mode: u32) -> String {
    "permissions".to_owned()
}

pub fn restrict_hint(path: &Path, mode: u32) -> String {
    icacls_hint(path, if mode == PRIVATE_DIRECTORY_MODE { sddl::Scope::Directory } else { sddl::Scope::File })
}

pub(crate) fn restrict_tree_hint(directory: &Path) -> String {
    icacls_hint(directory, sddl::Scope::Tree)
}

/// The commands work in both PowerShell and cmd.exe, in any language.
fn icacls_hint(path: &Path, scope: sddl::Scope) -> String {
    let information = SecurityInformation::Owner | SecurityInformation::Dacl;
    let descriptor = open_with_access(path, READ_CONTROL).and_then(|file| read_descriptor(&file, information));
    let (Ok(descriptor), Ok(user), Ok(sid)) = (descriptor, current_user(), current_process_sid()) else {
        return format!("remove other users under Properties > Security of {}", path.display());
    };
    sddl::restrict_hint(&descriptor, &user, &sid.to_string(), path, scope)
}

pub fn ownership_hint(path: &Path) -> Option<String> {
    if !path.exists() {
        return None;
    }
    let path = path.display();
    Some(format!("run this command as the user who owns {path}, or use a directory of your own"))
}

pub fn copy_permissions(source: &Path, _file: &File, path: &Path) -> io::Result<()> {
    let Ok(source_list) = read_dacl(source) else { return Ok(()) };
    // A network share may not allow setting a list, so set one only if necessary. Usually both files inherit the same.
    if !sddl::has_access_list(&source_list) || read_dacl(path)? == source_list {
        return Ok(());
    }
    let mut file = open_with_access(path, READ_CONTROL | WRITE_DAC)?;
    apply_access_list(&mut file, &source_list, path_mode(source)?)
}

fn read_dacl(path: &Path) -> io::Result<String> {
    let file = open_with_access(path, READ_CONTROL)?;
    read_descriptor(&file, SecurityInformation::Dacl)
}

/// Returns this process's user as SDDL writes it, which is an alias for some built-in accounts.
fn current_user() -> io::Result<String> {
    // Build a descriptor with the user as its owner (`O:`). Windows substitutes the alias when it converts that to text.
    let descriptor: LocalBox<SecurityDescriptor> = format!("O:{}", current_process_sid()?).parse()?;
    Ok(to_sddl(&descriptor, SecurityInformation::Owner)?.trim_start_matches("O:").to_owned())
}

/// Returns an empty descriptor if the file system does not have any.
fn read_descriptor(file: &File, information: SecurityInformation) -> io::Result<String> {
    match wrappers::GetSecurityInfo(file, SE_FILE_OBJECT, information) {
        Err(error) if is_unsupported(&error) => Ok(String::new()),
        Err(error) => Err(error),
        Ok(descriptor) => to_sddl(&descriptor, information),
    }
}

fn to_sddl(descriptor: &SecurityDescriptor, information: SecurityInformation) -> io::Result<String> {
    let text = wrappers::ConvertSecurityDescriptorToStringSecurityDescriptor(descriptor, information)?;
    Ok(text.to_string_lossy().into_owned())
}

/// Does nothing on a file system without access lists.
fn write_dacl(file: &mut File, object_type: SeObjectType, list: &str) -> io::Result<()> {
    let descriptor: LocalBox<SecurityDescriptor> = list.parse()?;
    // `D:P` starts a protected list, which inherits no entries from the parent directory.
    let inheritance =
        if list.starts_with("D:P") { SecurityInformation::ProtectedDacl } else { SecurityInformation::UnprotectedDacl };
    let information = SecurityInformation::Dacl | inheritance;
    // The `None` arguments leave the owner, the group and the audit list unchanged.
    match wrappers::SetSecurityInfo(file, object_type, information, None, None, descriptor.dacl(), None) {
        Err(error) if is_unsupported(&error) => Ok(()),
        result => result,
    }
}

pub fn file_id(path: &Path) -> io::Result<FileId> {
    let file = open_with_access(path, NO_EXTRA_ACCESS)?;
    open_file_id(&file, path)
}

pub(crate) fn open_file_id(file: &File, path: &Path) -> io::Result<FileId> {
    let information = winapi_util::file::information(file)?;
    let key = FileKey::from_windows_index(information.file_index(), path)?;
    Ok(FileId { device: information.volume_serial_number(), key })
}

pub fn file_version(path: &Path) -> io::Result<FileVersion> {
    let file = open_with_access(path, NO_EXTRA_ACCESS)?;
    let metadata = file.metadata()?;
    let id = open_file_id(&file, path)?;
    Ok(FileVersion { id, bytes: metadata.len(), changed_at: metadata.last_write_time().into() })
}

/// Decides by name, because opening a named pipe would use up its connection.
pub fn is_stream(path: &Path) -> bool {
    let Ok(path) = path::absolute(path) else { return false };
    let Some(Component::Prefix(prefix)) = path.components().next() else { return false };
    let Prefix::DeviceNS(device) = prefix.kind() else { return false };
    ["NUL", "CON", "CONOUT$", "PIPE"].iter().any(|name| device.eq_ignore_ascii_case(name))
}

pub fn read_exact_at(file: &File, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buffer.is_empty() {
        let count = file.seek_read(buffer, offset)?;
        if count == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        buffer = &mut buffer[count..];
        offset += count as u64;
    }
    Ok(())
}

pub fn write_all_at(file: &File, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
    while !bytes.is_empty() {
        let count = file.seek_write(bytes, offset)?;
        if count == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
        bytes = &bytes[count..];
        offset += count as u64;
    }
    Ok(())
}

pub fn sync_file(file: &File) -> io::Result<()> {
    file.sync_all()
}

pub fn sync_data(file: &File) -> io::Result<()> {
    file.sync_data()
}

/// NTFS can flush a directory that is open for writing. Other file systems, and network shares, may refuse.
pub fn try_sync_directory(path: &Path) -> io::Result<bool> {
    match open_with_access(path, GENERIC_WRITE).and_then(|directory| directory.sync_all()) {
        Err(error) if is_unsupported(&error) => Ok(false),
        // A directory that is in use is not synced. The result is still `true`, because it only says whether the file
        // system supports syncing directories.
        Err(error) if is_in_use(&error) => Ok(true),
        result => result.map(|()| true),
    }
}

const LOCK_FILE: &str = "data.lock";
pub const DIRECTORY_LOCK_FILE: Option<&str> = Some(LOCK_FILE);

/// Opens a lock file in the directory, because Windows cannot lock the directory itself.
pub fn open_directory_lock(path: &Path) -> io::Result<File> {
    open_private_file(&path.join(LOCK_FILE))
}

pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    retry_while_in_use(|| fs::rename(from, to))
}

pub fn remove_file(path: &Path) -> io::Result<()> {
    retry_while_in_use(|| fs::remove_file(path))
}

/// Returns `false`, because Windows cannot swap two names atomically.
pub fn exchange(_first: &Path, _second: &Path) -> io::Result<bool> {
    Ok(false)
}

/// Creates a junction (a directory link), because symbolic links need a privilege. The replacement is not atomic.
pub fn link_directory(target: &Path, link: &Path) -> io::Result<()> {
    // Remove the previous junction, if any. This deletes neither a junction's target nor a directory with contents.
    let _ = fs::remove_dir(link);
    let result = junction::create(link.with_file_name(target), link);
    if result.is_err() {
        let _ = fs::remove_dir(link);
    }
    result
}

#[expect(clippy::disallowed_methods, reason = "stands in for the file system's own clock")]
pub fn touch(path: &Path) -> io::Result<()> {
    open_with_access(path, FILE_WRITE_ATTRIBUTES)?.set_modified(SystemTime::now())
}

pub fn preallocate(_file: &File, _bytes: u64) {}

pub fn evict_from_cache(_file: &File) {}

pub fn user_data_directory() -> Option<PathBuf> {
    xdg_data_home().or_else(|| path_from_environment("LOCALAPPDATA"))
}

pub fn os_string_from_bytes(bytes: Vec<u8>) -> OsString {
    String::from_utf8_lossy(&bytes).into_owned().into()
}

/// Opens a file or directory with the given access rights, and the right to read its attributes.
fn open_with_access(path: &Path, access: u32) -> io::Result<File> {
    // Windows opens a directory only with the "backup semantics" flag.
    OpenOptions::new().access_mode(access | FILE_READ_ATTRIBUTES).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

/// Whether the error may only mean that a file is still open. Besides a sharing violation, Windows reports:
///
/// - "access denied" while a file is being deleted, or while a file in a directory to be renamed is open;
/// - "directory not empty" until the last handle of a deleted file in the directory is closed.
pub(super) fn is_in_use(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(ERROR_ACCESS_DENIED | ERROR_SHARING_VIOLATION | ERROR_DIR_NOT_EMPTY))
}

fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(ERROR_INVALID_FUNCTION | ERROR_NOT_SUPPORTED | ERROR_INVALID_PARAMETER))
}
