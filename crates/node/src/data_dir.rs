//! A node's data directory. It is locked by one process at a time, belongs permanently to one node, and has a random
//! incarnation: a number that distinguishes this directory from the node's earlier ones.
//!
//! ```text
//! data/node-1/
//!   lock            locked by the running process; contains its PID
//!   node.toml       the identity: format number, node ID and incarnation
//!   raft/           Raft log and snapshots
//!   raft.begun      marks that the node has voted; if its log is then empty, the log was lost
//!   secrets/        the newest admin token that the node knows, and the keys that were retired before version 14
//!   old-copy.toml   marks the data as stale (it lacks acknowledged entries), which keeps the node out of the cluster
//! ```

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};

use image_cloud_base::config::max_supported_version;
use image_cloud_base::fs::{Staging, create_private_directory, replace_file, sync_parent_directory};
use image_cloud_base::platform::fs::{
    OPEN_FILES_PREVENT_DIRECTORY_RENAME, PRIVATE_DIRECTORY_MODE, exchange, is_displaced, is_file_manager_metadata,
    remove_dir_all, rename, restrict_hint,
};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{Incarnation, MemberId, NodeId};
use image_cloud_protocol::log_tail::LogTail;
use image_cloud_protocol::status::StaleData;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::raft::log_tail;

/// The format number of cluster version 7 ([`ClusterVersion::UNVERSIONED`]), as release 0.1.0 wrote it.
///
/// This is the only format number that differs from its cluster version. Because the format rises with the version, an
/// older binary reports newer data as too new instead of corrupt.
const LEGACY_FORMAT: u32 = 5;

const LOCK_FILE: &str = "lock";
const IDENTITY_FILE: &str = "node.toml";
const RAFT_DIRECTORY: &str = "raft";
const SECRETS_DIRECTORY: &str = "secrets";
const STALE_MARKER_FILE: &str = "old-copy.toml";

/// How much of the lock file is read to get the PID.
const MAX_PID_BYTES: u64 = 16;

/// Stands for a PID that cannot be read from the lock file.
pub(crate) const UNKNOWN_PID: &str = "?";

/// Every entry that a node creates in its directory.
const KNOWN_ENTRIES: [&str; 8] = [
    LOCK_FILE,
    IDENTITY_FILE,
    "node.toml.new",
    RAFT_DIRECTORY,
    "raft.begun",
    SECRETS_DIRECTORY,
    STALE_MARKER_FILE,
    "old-copy.toml.new",
];

/// An open data directory. Its lock is released on drop or when the process exits.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    member: MemberId,
    version: AtomicU16,
    /// The open lock file, or `None` once [`DataDir::unlock_for_rename`] has closed it.
    ///
    lock_file: Mutex<Option<File>>,
}

/// An error accessing a data directory.
#[derive(Debug, Error)]
pub enum DataDirError {
    #[error("{path} is not a node's data directory; hint: pass a data directory, e.g. data/node-1")]
    NoDataDirectory { path: PathBuf },
    #[error(
        "{path} is in use by {}; hint: stop it first (run `cloud-node down` if it was started by \
         `cloud-node up`)",
        describe_process(.pid)
    )]
    AlreadyRunning {
        path: PathBuf,
        /// The PID from the lock file, or `?` if the file is empty or, as on Windows, unreadable while locked.
        pid: String,
    },
    #[error(
        "{path} belongs to node {id}; hint: start node {id} with this directory, or use a separate directory for \
         this node"
    )]
    BelongsTo { path: PathBuf, id: NodeId },
    #[error(
        "{path} is not the data directory of a node ({IDENTITY_FILE} is missing); hint: pass the correct directory \
         with --data"
    )]
    NotOurs { path: PathBuf },
    #[error("{path} contains the unexpected entry {name}; hint: move it elsewhere first")]
    Foreign { path: PathBuf, name: String },
    #[error(
        "{path} is intact but uses format {found}, which is too new for this binary; hint: install the release that \
         wrote it, or a newer one"
    )]
    FormatTooNew { path: PathBuf, found: u32 },
    #[error(
        "{path} uses format {found}, which this binary no longer supports (oldest supported: {LEGACY_FORMAT}); hint: \
         use the release that wrote it, or move the directory aside and start with an empty one"
    )]
    FormatTooOld { path: PathBuf, found: u32 },
    #[error(
        "{path} is damaged ({what}); hint: move the whole directory aside, start the node with an empty one, and run \
         `client members replace NODE ADDRESS` (do not restore a copy of the directory, because the cluster rejects \
         stale data). If the other nodes cannot form a majority, keep the directory and see docs/backup.md instead"
    )]
    Corrupt { path: PathBuf, what: String },
    #[error("cannot {what} {path}: {error}")]
    Io { what: &'static str, path: PathBuf, error: io::Error },
    #[error("cannot generate a random incarnation for {path}")]
    NoRandomness { path: PathBuf },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredNodeIdentity {
    format: u32,
    node: u16,
    incarnation: String,
}

/// Parsed first, so that a newer format is not mistaken for corruption.
#[derive(Deserialize)]
struct DataDirFormatVersion {
    format: u32,
}

impl DataDir {
    /// Opens or creates the data directory of `node` and restricts it to its owner. A new directory gets a random
    /// incarnation, which is synced to disk along with the directory entries that lead to it.
    pub fn open(path: &Path, node: NodeId) -> Result<DataDir, DataDirError> {
        let io_error = |error| DataDirError::Io { what: "create", path: path.to_owned(), error };
        let is_private = create_private_directory(path).map_err(io_error)?;
        if !is_private {
            log::warn!(
                "node {node}: {} contains the key-value store and is accessible to other users of this machine; \
                 hint: as its owner, {}",
                path.display(),
                restrict_hint(path, PRIVATE_DIRECTORY_MODE)
            );
        }

        let lock_file = acquire_lock(path)?;
        let identity_path = path.join(IDENTITY_FILE);
        let (member, version) = match fs::read_to_string(&identity_path) {
            Ok(text) => parse_identity_for_node(path, &identity_path, &text, node)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if path.join(RAFT_DIRECTORY).exists() {
                    // A log without an identity must neither be deleted nor vote under a new identity.
                    return Err(DataDirError::Corrupt { path: identity_path, what: "file is missing".to_owned() });
                }
                (create_identity(path, node)?, ClusterVersion::UNVERSIONED)
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(DataDirError::Corrupt { path: identity_path, what: "not valid UTF-8".to_owned() });
            }
            Err(error) => return Err(DataDirError::Io { what: "read", path: identity_path, error }),
        };
        Ok(DataDir {
            path: path.to_owned(),
            member,
            version: AtomicU16::new(version.0),
            lock_file: Mutex::new(Some(lock_file)),
        })
    }

    /// Opens the data directory of `node` if it exists. Modifies only the lock file and the directory's permissions. A
    /// directory whose creation was interrupted counts as missing.
    ///
    /// # Errors
    /// Returns [`DataDirError::NotOurs`] if the directory has no identity file.
    pub(crate) fn open_existing(path: &Path, node: NodeId) -> Result<Option<DataDir>, DataDirError> {
        let io_error = |error| DataDirError::Io { what: "access", path: path.to_owned(), error };
        if !path.try_exists().map_err(io_error)? || is_unfinished(path) {
            return Ok(None);
        }
        if !path.join(IDENTITY_FILE).is_file() {
            return Err(DataDirError::NotOurs { path: path.to_owned() });
        }
        DataDir::open(path, node).map(Some)
    }

    /// Describes up to `limit` of the most recent log entries in a data directory. Read-only, and safe to call while
    /// the node is running. Entries that only advance the replicated clock are omitted unless `include_all` is set.
    ///
    /// # Errors
    /// Fails if `path` is not a data directory, is unreadable or is corrupt.
    pub fn last_entries(path: &Path, limit: usize, include_all: bool) -> Result<LogTail, DataDirError> {
        let identity_path = path.join(IDENTITY_FILE);
        let text = fs::read_to_string(&identity_path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => DataDirError::NoDataDirectory { path: path.to_owned() },
            _ => failed_to("read", &identity_path, error),
        })?;
        let (member, _) = parse_identity(path, &identity_path, &text)?;
        let raft_dir = path.join(RAFT_DIRECTORY);
        log_tail::tail_from_directory(&raft_dir, member.node, limit, include_all)
            .map_err(|error| failed_to("read", &raft_dir, error))
    }

    /// Describes the term and vote stored in a data directory, e.g. `term 3, vote for node 2 (elected leader)`.
    ///
    /// # Errors
    /// Fails if the log is missing, unreadable or corrupt.
    pub fn describe_vote(path: &Path) -> Result<String, DataDirError> {
        let path = path.join(RAFT_DIRECTORY);
        log_tail::describe_stored_vote(&path).map_err(|error| DataDirError::Io { what: "read", path, error })
    }

    /// Returns the member that owns the directory, or `None` if its identity cannot be read. Works while the directory
    /// is locked.
    pub(crate) fn member_at(path: &Path, node: NodeId) -> Option<MemberId> {
        let identity_path = path.join(IDENTITY_FILE);
        let text = fs::read_to_string(&identity_path).ok()?;
        let (member, _) = parse_identity_for_node(path, &identity_path, &text, node).ok()?;
        Some(member)
    }

    /// Returns the total size of the files in the directory.
    ///
    /// # Errors
    /// Returns [`DataDirError::Foreign`] if the directory contains an entry that a node did not create, or
    /// [`DataDirError::Io`].
    pub(crate) fn size_bytes(&self) -> Result<u64, DataDirError> {
        let io_error = |error| DataDirError::Io { what: "read", path: self.path.clone(), error };
        for entry in fs::read_dir(&self.path).map_err(io_error)? {
            let name = entry.map_err(io_error)?.file_name().to_string_lossy().into_owned();
            if !KNOWN_ENTRIES.contains(&name.as_str()) && !is_file_manager_metadata(&name) {
                return Err(DataDirError::Foreign { path: self.path.clone(), name });
            }
        }
        directory_size(&self.path).map_err(io_error)
    }

    /// Creates a staging directory for `node` next to its final `path`, so that a node never starts from an incomplete
    /// directory.
    pub(crate) fn create_beside(path: &Path, extension: &str, node: NodeId) -> Result<DataDir, DataDirError> {
        let temp_path = path.with_extension(extension);
        // Clean up after an interrupted attempt.
        remove_dir_if_exists(&temp_path)?;
        DataDir::open(&temp_path, node)
    }

    /// Swaps the two directories on disk. Afterwards, `self.path()` holds the files of `other`, and vice versa.
    ///
    /// If the file system supports atomic exchange, both paths are valid at all times.
    /// Otherwise a crash can leave `other` under the name of `self` plus `.aside`. On Windows, both locks are released.
    pub(crate) fn swap_names(&self, other: &DataDir) -> Result<(), DataDirError> {
        self.unlock_for_rename();
        other.unlock_for_rename();
        let was_exchanged =
            exchange(&self.path, &other.path).map_err(|error| failed_to("swap in", &self.path, error))?;
        if !was_exchanged {
            swap_by_renaming(&self.path, &other.path).map_err(|error| failed_to("swap in", &self.path, error))?;
        }
        sync_parent_directory(&self.path).map_err(|error| failed_to("sync the parent of", &self.path, error))
    }

    /// Renames the directory and syncs its parent. `to` must hold no data. On Windows, the lock is released.
    pub(crate) fn rename(&self, to: &Path) -> Result<(), DataDirError> {
        self.unlock_for_rename();
        // Remove what an interrupted start left at the target. If that fails, the rename reports the error.
        if !to.is_symlink() && is_unfinished(to) {
            let _ = remove_dir_all(to);
        }
        rename(&self.path, to).map_err(|error| failed_to("move", &self.path, error))?;
        sync_parent_directory(&self.path).map_err(|error| failed_to("sync the parent of", &self.path, error))
    }

    /// Closes the lock file on systems where an open file prevents renaming its directory. Giving up the lock is safe
    /// there: if a node starts in the meantime, its own open lock file makes the rename fail.
    fn unlock_for_rename(&self) {
        if OPEN_FILES_PREVENT_DIRECTORY_RENAME {
            *self.lock_file.lock() = None;
        }
    }

    /// Deletes the directory. It is renamed first, so that a node cannot start from a partially deleted one.
    pub(crate) fn delete(self) -> Result<(), DataDirError> {
        self.unlock_for_rename();
        let trash = move_to_trash(&self.path)?;
        // No node can find the directory now. Close the lock file, because NFS and FUSE cannot delete an open file.
        drop(self);
        remove_dir_if_exists(&trash)
    }

    /// Writes a marker that flags this directory's data as stale. The marker persists until the directory is deleted.
    pub(crate) fn mark_stale(&self, stale_data: StaleData) -> Result<(), DataDirError> {
        let path = self.path.join(STALE_MARKER_FILE);
        let io_error = |error| DataDirError::Io { what: "write", path: path.clone(), error };
        let fields = toml::to_string(&stale_data).map_err(|error| io_error(io::Error::other(error)))?;
        let text = format!(
            "# This directory holds stale data: its log ends at `has`, but the node previously acknowledged `had`.\n\
             {fields}"
        );
        replace_file(&path, Staging::Exclusive, text.as_bytes()).map_err(io_error)
    }

    /// Reads the marker written by [`mark_stale`](Self::mark_stale), if any.
    pub(crate) fn stale_data(&self) -> Result<Option<StaleData>, DataDirError> {
        let path = self.path.join(STALE_MARKER_FILE);
        match fs::read_to_string(&path) {
            Ok(text) => match toml::from_str(&text) {
                Ok(stale_data) => Ok(Some(stale_data)),
                Err(error) => Err(DataDirError::Corrupt { path, what: error.message().to_owned() }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(DataDirError::Io { what: "read", path, error }),
        }
    }

    /// Fails if the directory is no longer the one that this process locked.
    pub(crate) fn check_in_place(&self) -> Result<(), DataDirError> {
        let lock_file = self.lock_file.lock();
        if lock_file.as_ref().is_some_and(|file| is_displaced(file, &self.path.join(LOCK_FILE))) {
            let error = io::Error::other(
                "the directory or its lock file was deleted or moved while the node was running; hint: move it back \
                 if you still have it, then start the node again",
            );
            return Err(DataDirError::Io { what: "use", path: self.path.clone(), error });
        }
        Ok(())
    }

    /// Returns the node ID and incarnation.
    pub fn member(&self) -> MemberId {
        self.member
    }

    /// Returns the last recorded cluster version.
    pub(crate) fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion(self.version.load(Ordering::Relaxed))
    }

    /// Persists the cluster version. From then on, the directory may contain data that older binaries cannot read.
    pub fn set_cluster_version(&self, version: ClusterVersion) -> Result<(), DataDirError> {
        // In a directory that has replaced this one, the identity would let the node restart without its log and vote.
        self.check_in_place()?;
        write_identity(&self.path, self.member, format_for_version(version))?;
        self.version.store(version.0, Ordering::Relaxed);
        Ok(())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory in which the node records what it knows about the cluster's secrets.
    pub(crate) fn secrets(&self) -> PathBuf {
        self.path.join(SECRETS_DIRECTORY)
    }

    /// Returns the directory of the Raft log and snapshots.
    pub fn raft(&self) -> PathBuf {
        self.path.join(RAFT_DIRECTORY)
    }
}

/// Builds the error "cannot `what` `path`", where `what` is a verb.
fn failed_to(what: &'static str, path: &Path, error: io::Error) -> DataDirError {
    DataDirError::Io { what, path: path.to_owned(), error }
}

/// Describes the holder of a lock from the `pid` of [`DataDirError::AlreadyRunning`].
pub(crate) fn describe_process(pid: &str) -> String {
    if pid == UNKNOWN_PID { "another process".to_owned() } else { format!("process {pid}") }
}

/// Whether the directory's creation was interrupted: it holds only files that [`DataDir::open`] writes before the
/// identity file.
fn is_unfinished(path: &Path) -> bool {
    let is_temporary = |name: &str| matches!(name, LOCK_FILE | "node.toml.new") || is_file_manager_metadata(name);
    let Ok(mut entries) = fs::read_dir(path) else { return false };
    entries.all(|entry| entry.is_ok_and(|entry| is_temporary(&entry.file_name().to_string_lossy())))
}

/// The extension of a directory that is being deleted.
pub(crate) const TRASH_EXTENSION: &str = "deleted";

/// Deletes a directory, if it exists, and the remains of an interrupted attempt. Renames the directory first, so that
/// `path` never holds a partially deleted one. Symbolic links are not followed.
pub(crate) fn delete_directory(path: &Path) -> Result<(), DataDirError> {
    let trash = move_to_trash(path)?;
    remove_dir_if_exists(&trash)
}

/// Renames a directory, if it exists, in order to delete it. Returns the new path.
fn move_to_trash(path: &Path) -> Result<PathBuf, DataDirError> {
    let trash = path.with_added_extension(TRASH_EXTENSION);
    remove_dir_if_exists(&trash)?;
    match rename(path, &trash).and_then(|()| sync_parent_directory(path)) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed_to("delete", path, error)),
    }
    Ok(trash)
}

fn swap_by_renaming(first: &Path, second: &Path) -> io::Result<()> {
    let temp_path = first.with_added_extension("aside");
    rename(second, &temp_path)?;
    if let Err(error) = rename(first, second) {
        // Roll back the first rename. If that also fails, report the original error.
        let _ = rename(&temp_path, second);
        return Err(error);
    }
    rename(&temp_path, first)
}

fn remove_dir_if_exists(directory: &Path) -> Result<(), DataDirError> {
    match remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(DataDirError::Io { what: "delete", path: directory.to_owned(), error })
        }
        _ => Ok(()),
    }
}

fn directory_size(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        bytes += if entry.file_type()?.is_dir() { directory_size(&entry.path())? } else { entry.metadata()?.len() };
    }
    Ok(bytes)
}

fn acquire_lock(path: &Path) -> Result<File, DataDirError> {
    let file_path = path.join(LOCK_FILE);
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&file_path)
        .map_err(|error| failed_to("open", &file_path, error))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let pid = read_pid(&mut file);
            return Err(DataDirError::AlreadyRunning { path: path.to_owned(), pid });
        }
        Err(TryLockError::Error(error)) => return Err(failed_to("lock", &file_path, error)),
    }
    file.set_len(0).map_err(|error| failed_to("write", &file_path, error))?;
    writeln!(file, "{}", std::process::id()).map_err(|error| failed_to("write", &file_path, error))?;
    Ok(file)
}

fn read_pid(lock_file: &mut File) -> String {
    let mut text = String::new();
    // The PID is only used in an error message, so ignore read errors.
    let _ = lock_file.take(MAX_PID_BYTES).read_to_string(&mut text);
    let pid = text.trim();
    if pid.is_empty() { UNKNOWN_PID.to_owned() } else { pid.to_owned() }
}

fn format_for_version(version: ClusterVersion) -> u32 {
    if version == ClusterVersion::UNVERSIONED { LEGACY_FORMAT } else { version.0.into() }
}

fn parse_identity_for_node(
    path: &Path,
    identity_path: &Path,
    text: &str,
    node: NodeId,
) -> Result<(MemberId, ClusterVersion), DataDirError> {
    let (member, version) = parse_identity(path, identity_path, text)?;
    if member.node != node {
        return Err(DataDirError::BelongsTo { path: path.to_owned(), id: member.node });
    }
    Ok((member, version))
}

fn parse_identity(path: &Path, identity_path: &Path, text: &str) -> Result<(MemberId, ClusterVersion), DataDirError> {
    let corrupt = |reason: String| DataDirError::Corrupt { path: identity_path.to_owned(), what: reason };
    let DataDirFormatVersion { format } =
        toml::from_str(&extract_format_line(text)).map_err(|_| corrupt("no format field".to_owned()))?;
    if format > format_for_version(max_supported_version()) {
        return Err(DataDirError::FormatTooNew { path: path.to_owned(), found: format });
    }
    if format < LEGACY_FORMAT {
        return Err(DataDirError::FormatTooOld { path: path.to_owned(), found: format });
    }
    let identity: StoredNodeIdentity = toml::from_str(text).map_err(|error| corrupt(error.message().to_owned()))?;
    let incarnation = identity.incarnation.parse().map_err(corrupt)?;
    let node = NodeId(identity.node);
    let version = if format == LEGACY_FORMAT { ClusterVersion::UNVERSIONED } else { ClusterVersion(format as u16) };
    Ok((MemberId { node, incarnation }, version))
}

/// Extracts only the `format` line, because a newer binary may have written other lines that this one cannot parse.
fn extract_format_line(text: &str) -> String {
    text.lines().find(|line| line.trim_start().starts_with("format")).unwrap_or_default().to_owned()
}

fn create_identity(path: &Path, node: NodeId) -> Result<MemberId, DataDirError> {
    let mut random = [0; 8];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| DataDirError::NoRandomness { path: path.to_owned() })?;
    let member = MemberId { node, incarnation: Incarnation(u64::from_be_bytes(random)) };
    // A new node does not know its cluster's version yet. `set_cluster_version` raises the format later.
    write_identity(path, member, LEGACY_FORMAT)?;
    Ok(member)
}

fn write_identity(path: &Path, MemberId { node, incarnation }: MemberId, format: u32) -> Result<(), DataDirError> {
    let text = format!(
        "# The incarnation distinguishes this directory from the node's earlier ones. The format increases when an \
         upgrade is finished.\nformat = {format}\nnode = {node}\nincarnation = \"{incarnation}\"\n"
    );
    let io_error = |error| DataDirError::Io { what: "write", path: path.join(IDENTITY_FILE), error };
    replace_file(&path.join(IDENTITY_FILE), Staging::Exclusive, text.as_bytes()).map_err(io_error)
}

#[cfg(test)]
mod tests {
    use image_cloud_base::platform::fs::{path_mode, set_mode};
    use image_cloud_protocol::id::{LogPosition, Term};

    use super::*;

    #[test]
    fn node_id_and_incarnation_are_persisted() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data/node-1");
        let first = DataDir::open(&path, NodeId(1)).unwrap().member();
        assert_eq!(DataDir::open(&path, NodeId(1)).unwrap().member(), first);
        let error = DataDir::open(&path, NodeId(2)).unwrap_err();
        assert!(matches!(error, DataDirError::BelongsTo { id: NodeId(1), .. }), "{error}");
        fs::remove_dir_all(&path).unwrap();
        assert_ne!(DataDir::open(&path, NodeId(1)).unwrap().member(), first);
    }

    /// The log contains every key and value, and a directory from an earlier release may still be world-readable.
    #[test]
    fn directory_is_private_to_owner() {
        let root = tempfile::tempdir().unwrap();
        let (data, path) = (root.path().join("data"), root.path().join("data/node-1"));
        let mode = |path: &Path| path_mode(path).unwrap();
        DataDir::open(&path, NodeId(1)).unwrap();
        assert_eq!((mode(&data), mode(&path)), (0o700, 0o700));
        set_mode(&path, 0o755).unwrap();
        DataDir::open(&path, NodeId(1)).unwrap();
        assert_eq!(mode(&path), 0o700);
    }

    #[test]
    fn only_file_manager_metadata_is_not_an_unexpected_entry() {
        let root = tempfile::tempdir().unwrap();
        let directory = DataDir::open(root.path(), NodeId(1)).unwrap();
        for name in [".DS_Store", "._node.toml", "desktop.ini"] {
            fs::write(root.path().join(name), "").unwrap();
        }
        directory.size_bytes().unwrap();
        fs::write(root.path().join("notes.txt"), "").unwrap();
        assert!(matches!(directory.size_bytes(), Err(DataDirError::Foreign { name, .. }) if name == "notes.txt"));
    }

    #[test]
    fn cluster_version_is_persisted() {
        let root = tempfile::tempdir().unwrap();
        let first = DataDir::open(root.path(), NodeId(1)).unwrap();
        assert_eq!(first.cluster_version(), ClusterVersion::UNVERSIONED);
        let member = first.member();
        first.set_cluster_version(ClusterVersion::NEWEST).unwrap();
        drop(first);
        let reopened = DataDir::open(root.path(), NodeId(1)).unwrap();
        assert_eq!((reopened.member(), reopened.cluster_version()), (member, ClusterVersion::NEWEST));
    }

    #[test]
    #[cfg_attr(windows, ignore = "Windows cannot move a directory that has an open file")]
    fn identity_is_not_written_into_a_replaced_directory() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("node-1");
        let directory = DataDir::open(&path, NodeId(1)).unwrap();
        fs::rename(&path, root.path().join("moved")).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(directory.set_cluster_version(ClusterVersion::NEWEST).is_err());
        assert!(!path.join(IDENTITY_FILE).exists());
    }

    #[test]
    fn locked_directory_cannot_be_opened_twice() {
        let root = tempfile::tempdir().unwrap();
        let _guard = DataDir::open(root.path(), NodeId(1)).unwrap();
        match DataDir::open(root.path(), NodeId(1)) {
            Err(DataDirError::AlreadyRunning { pid, .. }) => {
                assert!(pid == std::process::id().to_string() || cfg!(windows) && pid == "?", "{pid}");
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn directories_are_swapped_and_renamed() {
        let root = tempfile::tempdir().unwrap();
        let [path, empty] = ["node-1", "empty"].map(|name| root.path().join(name));
        let old = DataDir::open(&path, NodeId(1)).unwrap();
        let new = DataDir::create_beside(&path, "new", NodeId(1)).unwrap();
        let members = || [old.path(), new.path()].map(|path| DataDir::member_at(path, NodeId(1)).unwrap());
        new.swap_names(&old).unwrap();
        assert_eq!(members(), [new.member(), old.member()]);
        swap_by_renaming(new.path(), old.path()).unwrap();
        assert_eq!(members(), [old.member(), new.member()]);
        swap_by_renaming(&root.path().join("missing"), old.path()).unwrap_err();
        assert_eq!(members(), [old.member(), new.member()], "a failed swap should be rolled back");

        fs::create_dir(&empty).unwrap();
        new.rename(&empty).unwrap();
        assert_eq!(DataDir::member_at(&empty, NodeId(1)), Some(new.member()));
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 2);
    }

    #[test]
    fn stale_marker_persists_until_directory_is_deleted() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("node-1");
        let directory = DataDir::open(&path, NodeId(1)).unwrap();
        assert_eq!(directory.stale_data().unwrap(), None);
        let position = |term, length| LogPosition { term: Term(term), length };
        let stale_data = StaleData { has: position(3, 70), had: position(4, 90) };
        directory.mark_stale(stale_data).unwrap();
        drop(directory);
        let directory = DataDir::open(&path, NodeId(1)).unwrap();
        assert_eq!(directory.stale_data().unwrap(), Some(stale_data));
        assert!(directory.size_bytes().unwrap() > 0, "the marker should not count as an unexpected entry");
        directory.delete().unwrap();
        assert_eq!(DataDir::open(&path, NodeId(1)).unwrap().stale_data().unwrap(), None);
    }

    #[test]
    fn corrupt_identity_is_reported_and_not_replaced() {
        let root = tempfile::tempdir().unwrap();
        let identity_path = root.path().join(IDENTITY_FILE);
        DataDir::open(root.path(), NodeId(1)).unwrap();

        for (text, expected) in [
            ("format = 99\nsomething = \"new\"\n", "format 99"),
            ("format = 1\nnode = 1\n", "format 1, which this binary no longer supports"),
            ("format = 5\nnode = 1\n", "damaged"),
            ("format = 5\nnode = 1\nincarnation = \"xyz\"\n", "not a valid incarnation"),
            ("", "no format"),
        ] {
            fs::write(&identity_path, text).unwrap();
            let error = DataDir::open(root.path(), NodeId(1)).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }

        fs::remove_file(&identity_path).unwrap();
        fs::create_dir(root.path().join(RAFT_DIRECTORY)).unwrap();
        let error = DataDir::open(root.path(), NodeId(1)).unwrap_err();
        assert!(matches!(error, DataDirError::Corrupt { .. }), "{error}");
    }
}
