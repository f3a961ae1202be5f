//! File helpers that work on every operating system.

use std::fs::{self, File};
use std::io::Write;
use std::path::{MAIN_SEPARATOR, Path, PathBuf};

use image_cloud_base::platform::fs::{create_private_file, path_mode, set_mode};

/// How the commands start that errors suggest for making a file or a directory private.
pub const RESTRICT_FILE_COMMAND: &str = if cfg!(windows) { "icacls" } else { "chmod 600" };
pub const RESTRICT_DIRECTORY_COMMAND: &str = if cfg!(windows) { "icacls" } else { "chmod 700" };

/// Creates or replaces a file that only this user can read.
pub fn write_private(path: &Path, contents: impl AsRef<[u8]>) {
    let _ = fs::remove_file(path);
    create_private_file(path).unwrap().write_all(contents.as_ref()).unwrap();
}

/// Lets every user read a file or directory.
pub fn make_world_readable(path: &Path) {
    set_mode(path, if path.is_dir() { 0o755 } else { 0o644 }).unwrap();
}

/// Creates a directory, and returns its path.
pub fn create_dir(parent: &Path, name: &str) -> PathBuf {
    let path = parent.join(name);
    fs::create_dir(&path).unwrap();
    path
}

/// Copies a directory tree, including its permissions.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
            copy_permissions(&entry.path(), &target);
        }
    }
    copy_permissions(from, to);
}

/// On Windows, a copy has the access list of its directory instead of the original's.
fn copy_permissions(from: &Path, to: &Path) {
    set_mode(to, path_mode(from).unwrap()).unwrap();
}

/// Returns the total size in bytes of the files under `directory`, tolerating concurrent deletions.
pub fn directory_size(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).unwrap().filter_map(Result::ok);
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => directory_size(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(size).sum()
}

/// Writes to the start of a file without truncating it, because a node may have it memory-mapped.
pub fn overwrite_in_place(path: &Path, bytes: &[u8]) {
    File::options().create(true).truncate(false).write(true).open(path).unwrap().write_all(bytes).unwrap();
}

/// Replaces the system's path separator with `/`, so that assertions on output hold on Windows too.
pub fn with_forward_slashes(text: &str) -> String {
    text.replace(MAIN_SEPARATOR, "/")
}
