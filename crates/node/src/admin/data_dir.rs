//! A node's data directory. It is locked by one process at a time, belongs permanently to one node, and has a random
//! incarnation.
//!
//! ```text
//! data/node-1/
//!   lock            locked by the running process; contains its PID
//!   node.toml       format (the cluster version, from version 8), node ID, incarnation
//!   raft/           Raft log and snapshots
//!   raft.begun      the node has voted, so an empty log means the log was lost
//!   old-copy.toml   the data is stale, so the node stays out of the cluster
//! ```

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};

use image_cloud_base::config::newest_level;
use image_cloud_base::fs::{create_private_directory, sync_name};
use image_cloud_base::id::{Incarnation, MemberId, NodeId};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::log_tail::LogEnd;
use image_cloud_base::protocol::status::OldCopy;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::raft::log_tail;

/// The format number of cluster version 7. From version 8, the format number equals the cluster version, so that an
/// older binary can report the mismatch instead of treating the data as corrupt.
const FORMAT: u32 = 5;

const LOCK_FILE: &str = "lock";
const IDENTITY_FILE: &str = "node.toml";
const RAFT_DIRECTORY: &str = "raft";
const OLD_COPY_FILE: &str = "old-copy.toml";

/// Every entry that a node creates in its directory.
const OWN_ENTRIES: [&str; 7] =
    [LOCK_FILE, IDENTITY_FILE, "node.toml.new", RAFT_DIRECTORY, "raft.begun", OLD_COPY_FILE, "old-copy.toml.new"];

/// An open data directory. Its lock is released on drop or when the process exits.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    member: MemberId,
    level: AtomicU16,
    _lock: File,
}

/// An error accessing a data directory.
#[derive(Debug, Error)]
pub enum DataDirError {
    #[error("{path} is not the data directory of a node: name one, as in data/node-1")]
    NoDataDirectory { path: PathBuf },
    #[error(
        "{path} is in use by process {pid}: stop that node first (`cloud-node down` stops those that `cloud-node up` started)"
    )]
    AlreadyRunning {
        path: PathBuf,
        /// The PID from the lock file, or `?` if the file is empty.
        pid: String,
    },
    #[error("{path} belongs to node {id}: start node {id} with it, or give this node a directory of its own")]
    BelongsTo { path: PathBuf, id: NodeId },
    #[error("{path} is not the data directory of a node: it has no {IDENTITY_FILE}; name the right one with --data")]
    NotOurs { path: PathBuf },
    #[error("{path} holds {name}, which is not a node's: move it elsewhere first")]
    Foreign { path: PathBuf, name: String },
    #[error(
        "{path} is whole, but its cluster works like a later release (format {found}), which this program does not know: install the release \
         that wrote it, or a newer one"
    )]
    FormatTooNew { path: PathBuf, found: u32 },
    #[error(
        "{path} has format {found}, which this program does not read any more (it reads {FORMAT}): use the release that wrote it, or move \
         the directory away and begin with an empty one"
    )]
    FormatTooOld { path: PathBuf, found: u32 },
    #[error(
        "{path} is damaged ({what}): move the whole directory away, start the node with an empty one, and take it in with \
         `client members replace NODE ADDRESS`; do not restore a backup, as the cluster refuses older copies of a node's data"
    )]
    Corrupt { path: PathBuf, what: String },
    #[error("cannot {what} {path}: {error}")]
    Io { what: &'static str, path: PathBuf, error: io::Error },
    #[error("the system's random generator gave no bytes for the incarnation of {path}")]
    NoRandomness { path: PathBuf },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {
    format: u32,
    node: u16,
    incarnation: String,
}

/// Parsed first, so that a newer format is not mistaken for corruption.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

impl DataDir {
    /// Opens or creates the data directory of `node` and restricts it to its owner. A new directory gets a random
    /// incarnation, which is synced to disk along with the directory entries that lead to it.
    pub fn open(path: &Path, node: NodeId) -> Result<DataDir, DataDirError> {
        let io = |error| DataDirError::Io { what: "create", path: path.to_owned(), error };
        if !create_private_directory(path).map_err(io)? {
            log::warn!(
                "node {node}: other users of this machine can look into {}, where the key-value store lies: have its owner run \
                 `chmod 700 {0}`, or give the node a disk that keeps modes",
                path.display()
            );
        }
        let lock = lock(path)?;
        let identity_path = path.join(IDENTITY_FILE);
        let (member, level) = match fs::read_to_string(&identity_path) {
            Ok(text) => read_identity(path, &identity_path, &text, node)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if path.join(RAFT_DIRECTORY).exists() {
                    // A log without an identity must neither be deleted nor vote under a new identity.
                    return Err(DataDirError::Corrupt { path: identity_path, what: "it is missing".to_owned() });
                }
                (create_identity(path, node)?, Level::UNNAMED)
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(DataDirError::Corrupt { path: identity_path, what: "it is not text".to_owned() });
            }
            Err(error) => return Err(DataDirError::Io { what: "read", path: identity_path, error }),
        };
        Ok(DataDir { path: path.to_owned(), member, level: AtomicU16::new(level.0), _lock: lock })
    }

    /// Opens the data directory of `node` if it exists. Modifies only the lock file and the directory's permissions.
    ///
    /// # Errors
    /// Returns [`DataDirError::NotOurs`] if the directory has no identity file.
    pub fn open_existing(path: &Path, node: NodeId) -> Result<Option<DataDir>, DataDirError> {
        if !path.try_exists().map_err(|error| DataDirError::Io { what: "look for", path: path.to_owned(), error })? {
            return Ok(None);
        }
        if !path.join(IDENTITY_FILE).is_file() {
            return Err(DataDirError::NotOurs { path: path.to_owned() });
        }
        DataDir::open(path, node).map(Some)
    }

    /// Describes up to `limit` of the most recent log entries in a data directory. Read-only, and safe to call while
    /// the node is running.
    ///
    /// # Errors
    /// Fails if `path` is not a data directory, is unreadable or is corrupt.
    pub fn last_entries(path: &Path, last: usize, all: bool) -> Result<LogEnd, DataDirError> {
        let unreadable = |path: PathBuf| move |error| DataDirError::Io { what: "read", path, error };
        let identity = path.join(IDENTITY_FILE);
        let text = fs::read_to_string(&identity).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => DataDirError::NoDataDirectory { path: path.to_owned() },
            _ => unreadable(identity.clone())(error),
        })?;
        let (member, _) = read_any_identity(path, &identity, &text)?;
        let raft = path.join(RAFT_DIRECTORY);
        log_tail::of_directory(&raft, member.node, last, all).map_err(unreadable(raft))
    }

    /// Returns the member that owns the directory, or `None` if its identity cannot be read. Works while the directory
    /// is locked.
    pub fn member_at(path: &Path, node: NodeId) -> Option<MemberId> {
        let identity = path.join(IDENTITY_FILE);
        read_identity(path, &identity, &fs::read_to_string(&identity).ok()?, node).ok().map(|(member, _)| member)
    }

    /// Returns the total size of the files in the directory.
    ///
    /// # Errors
    /// Returns [`DataDirError::Foreign`] if the directory contains an entry that a node did not create, or
    /// [`DataDirError::Io`].
    pub fn size_bytes(&self) -> Result<u64, DataDirError> {
        let io = |error| DataDirError::Io { what: "read", path: self.path.clone(), error };
        for entry in fs::read_dir(&self.path).map_err(io)? {
            let name = entry.map_err(io)?.file_name().to_string_lossy().into_owned();
            if !OWN_ENTRIES.contains(&name.as_str()) {
                return Err(DataDirError::Foreign { path: self.path.clone(), name });
            }
        }
        size_of(&self.path).map_err(io)
    }

    /// Creates a staging directory for `node` next to its final `path`, so that a node never starts from an incomplete
    /// directory.
    pub fn create_beside(path: &Path, extension: &str, node: NodeId) -> Result<DataDir, DataDirError> {
        let new = path.with_extension(extension);
        // Clean up after an interrupted attempt.
        delete(&new)?;
        DataDir::open(&new, node)
    }

    /// Swaps the two directories. If the file system supports atomic exchange, both paths are valid at all times.
    pub fn swap_names(&self, other: &DataDir) -> Result<(), DataDirError> {
        let io = |what| move |error| DataDirError::Io { what, path: self.path.clone(), error };
        let io_in_place = io("put in its place");
        match renameat_with(CWD, &self.path, CWD, &other.path, RenameFlags::EXCHANGE) {
            // The file system has no atomic exchange, so fall back to three renames.
            Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {
                let aside = self.path.with_added_extension("aside");
                fs::rename(&other.path, &aside).map_err(&io_in_place)?;
                if let Err(error) = fs::rename(&self.path, &other.path) {
                    // Roll back the first rename. If that also fails, report the original error.
                    let _ = fs::rename(&aside, &other.path);
                    return Err(io_in_place(error));
                }
                fs::rename(&aside, &self.path).map_err(io_in_place)?;
            }
            swapped => swapped.map_err(|error| io_in_place(error.into()))?,
        }
        sync_name(&self.path).map_err(io("sync the parent of"))
    }

    /// Renames the directory and syncs its parent.
    pub fn rename(&self, to: &Path) -> Result<(), DataDirError> {
        let io = |what| move |error| DataDirError::Io { what, path: self.path.clone(), error };
        fs::rename(&self.path, to).map_err(io("move away"))?;
        sync_name(&self.path).map_err(io("sync the parent of"))
    }

    /// Deletes the directory. It is renamed first, so that a node cannot start from a partially deleted one.
    pub fn delete(self) -> Result<(), DataDirError> {
        let doomed = self.path.with_extension("deleted");
        // Clean up after an interrupted deletion.
        delete(&doomed)?;
        self.rename(&doomed)?;
        delete(&doomed)
    }

    /// Writes a marker that flags this directory's data as stale. The marker persists until the directory is deleted.
    pub fn mark_old_copy(&self, old_copy: OldCopy) -> Result<(), DataDirError> {
        let path = self.path.join(OLD_COPY_FILE);
        let io = |error| DataDirError::Io { what: "write", path: path.clone(), error };
        let text = toml::to_string(&old_copy).map_err(|error| io(io::Error::other(error)))?;
        let text = format!(
            "# This directory is an older copy of the node's data: its log ends at `has`, and it had confirmed `had`.\n{text}"
        );
        write_whole(&self.path, OLD_COPY_FILE, &text).map_err(io)
    }

    /// Reads the marker written by [`mark_old_copy`](Self::mark_old_copy), if any.
    pub fn old_copy(&self) -> Result<Option<OldCopy>, DataDirError> {
        let path = self.path.join(OLD_COPY_FILE);
        match fs::read_to_string(&path) {
            Ok(text) => match toml::from_str(&text) {
                Ok(old_copy) => Ok(Some(old_copy)),
                Err(error) => Err(DataDirError::Corrupt { path, what: error.message().to_owned() }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(DataDirError::Io { what: "read", path, error }),
        }
    }

    /// Returns the node ID and incarnation.
    pub fn member(&self) -> MemberId {
        self.member
    }

    /// Returns the last recorded cluster version.
    pub fn level(&self) -> Level {
        Level(self.level.load(Ordering::Relaxed))
    }

    /// Persists the cluster version. From then on, the directory may contain data that older binaries cannot read.
    pub fn note_level(&self, level: Level) -> Result<(), DataDirError> {
        write_identity(&self.path, self.member, format_of(level))?;
        self.level.store(level.0, Ordering::Relaxed);
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of the Raft log and snapshots.
    pub fn raft(&self) -> PathBuf {
        self.path.join(RAFT_DIRECTORY)
    }
}

fn delete(directory: &Path) -> Result<(), DataDirError> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(DataDirError::Io { what: "delete", path: directory.to_owned(), error })
        }
        _ => Ok(()),
    }
}

fn size_of(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        bytes += if entry.file_type()?.is_dir() { size_of(&entry.path())? } else { entry.metadata()?.len() };
    }
    Ok(bytes)
}

fn lock(path: &Path) -> Result<File, DataDirError> {
    let file_path = path.join(LOCK_FILE);
    let io = |what| {
        let path = file_path.clone();
        move |error| DataDirError::Io { what, path, error }
    };
    let mut file =
        OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&file_path).map_err(io("open"))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            // The PID is only used in the error message, so ignore read errors.
            let _ = Read::by_ref(&mut file).take(16).read_to_string(&mut pid);
            let pid = if pid.trim().is_empty() { "?".to_owned() } else { pid.trim().to_owned() };
            return Err(DataDirError::AlreadyRunning { path: path.to_owned(), pid });
        }
        Err(TryLockError::Error(error)) => return Err(io("lock")(error)),
    }
    file.set_len(0).map_err(io("write"))?;
    writeln!(file, "{}", std::process::id()).map_err(io("write"))?;
    Ok(file)
}

fn format_of(level: Level) -> u32 {
    if level == Level::UNNAMED { FORMAT } else { level.0.into() }
}

fn read_identity(
    path: &Path,
    identity_path: &Path,
    text: &str,
    node: NodeId,
) -> Result<(MemberId, Level), DataDirError> {
    let (member, level) = read_any_identity(path, identity_path, text)?;
    if member.node != node {
        return Err(DataDirError::BelongsTo { path: path.to_owned(), id: member.node });
    }
    Ok((member, level))
}

fn read_any_identity(path: &Path, identity_path: &Path, text: &str) -> Result<(MemberId, Level), DataDirError> {
    let corrupt = |what: String| DataDirError::Corrupt { path: identity_path.to_owned(), what };
    let Format { format } = toml::from_str(&format_line(text)).map_err(|_| corrupt("it has no format".to_owned()))?;
    if format > format_of(newest_level()) {
        return Err(DataDirError::FormatTooNew { path: path.to_owned(), found: format });
    }
    if format < FORMAT {
        return Err(DataDirError::FormatTooOld { path: path.to_owned(), found: format });
    }
    let identity: Identity = toml::from_str(text).map_err(|error| corrupt(error.message().to_owned()))?;
    let incarnation = identity.incarnation.parse().map_err(corrupt)?;
    let node = NodeId(identity.node);
    let level = if format == FORMAT { Level::UNNAMED } else { Level(format as u16) };
    Ok((MemberId { node, incarnation }, level))
}

/// Extracts only the `format` line, because a newer binary may have written other lines that this one cannot parse.
fn format_line(text: &str) -> String {
    text.lines().filter(|line| line.trim_start().starts_with("format")).take(1).collect()
}

fn create_identity(path: &Path, node: NodeId) -> Result<MemberId, DataDirError> {
    let mut random = [0; 8];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| DataDirError::NoRandomness { path: path.to_owned() })?;
    let member = MemberId { node, incarnation: Incarnation(u64::from_be_bytes(random)) };
    write_identity(path, member, FORMAT).map(|()| member)
}

fn write_identity(path: &Path, MemberId { node, incarnation }: MemberId, format: u32) -> Result<(), DataDirError> {
    let text = format!(
        "# The incarnation tells this directory from earlier ones of this node. The format rises when an upgrade is finished.\n\
         format = {format}\nnode = {node}\nincarnation = \"{incarnation}\"\n"
    );
    let io = |error| DataDirError::Io { what: "write", path: path.join(IDENTITY_FILE), error };
    write_whole(path, IDENTITY_FILE, &text).map_err(io)
}

/// Replaces a file atomically, so that a crash leaves either the old or the new contents.
fn write_whole(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    let temporary = directory.join(format!("{name}.new"));
    let mut file = File::create(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    let path = directory.join(name);
    fs::rename(&temporary, &path)?;
    sync_name(&path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use image_cloud_base::id::{LogPosition, Term};

    use super::*;

    #[test]
    fn a_directory_keeps_its_node_and_its_incarnation() {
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
    fn only_its_owner_can_look_into_a_directory() {
        let root = tempfile::tempdir().unwrap();
        let (data, path) = (root.path().join("data"), root.path().join("data/node-1"));
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        DataDir::open(&path, NodeId(1)).unwrap();
        assert_eq!((mode(&data), mode(&path)), (0o700, 0o700));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        DataDir::open(&path, NodeId(1)).unwrap();
        assert_eq!(mode(&path), 0o700);
    }

    #[test]
    fn a_directory_keeps_the_level() {
        let root = tempfile::tempdir().unwrap();
        let first = DataDir::open(root.path(), NodeId(1)).unwrap();
        assert_eq!(first.level(), Level::UNNAMED);
        let member = first.member();
        first.note_level(Level::NEWEST).unwrap();
        drop(first);
        let again = DataDir::open(root.path(), NodeId(1)).unwrap();
        assert_eq!((again.member(), again.level()), (member, Level::NEWEST));
    }

    #[test]
    fn two_processes_do_not_share_a_directory() {
        let root = tempfile::tempdir().unwrap();
        let _held = DataDir::open(root.path(), NodeId(1)).unwrap();
        match DataDir::open(root.path(), NodeId(1)) {
            Err(DataDirError::AlreadyRunning { pid, .. }) => assert_eq!(pid, std::process::id().to_string()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_mark_of_an_older_copy_stays_until_the_directory_is_deleted() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("node-1");
        let directory = DataDir::open(&path, NodeId(1)).unwrap();
        assert_eq!(directory.old_copy().unwrap(), None);
        let position = |term, length| LogPosition { term: Term(term), length };
        let old_copy = OldCopy { has: position(3, 70), had: position(4, 90) };
        directory.mark_old_copy(old_copy).unwrap();
        drop(directory);
        let directory = DataDir::open(&path, NodeId(1)).unwrap();
        assert_eq!(directory.old_copy().unwrap(), Some(old_copy));
        assert!(directory.size_bytes().unwrap() > 0, "nothing in it is a stranger's");
        directory.delete().unwrap();
        assert_eq!(DataDir::open(&path, NodeId(1)).unwrap().old_copy().unwrap(), None);
    }

    #[test]
    fn a_damaged_identity_is_reported_and_not_replaced() {
        let root = tempfile::tempdir().unwrap();
        let identity = root.path().join(IDENTITY_FILE);
        DataDir::open(root.path(), NodeId(1)).unwrap();

        for (text, expected) in [
            ("format = 99\nsomething = \"new\"\n", "format 99"),
            ("format = 1\nnode = 1\n", "format 1, which this program does not read"),
            ("format = 5\nnode = 1\n", "damaged"),
            ("format = 5\nnode = 1\nincarnation = \"xyz\"\n", "not an incarnation"),
            ("", "no format"),
        ] {
            fs::write(&identity, text).unwrap();
            let error = DataDir::open(root.path(), NodeId(1)).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }

        fs::remove_file(&identity).unwrap();
        fs::create_dir(root.path().join(RAFT_DIRECTORY)).unwrap();
        let error = DataDir::open(root.path(), NodeId(1)).unwrap_err();
        assert!(matches!(error, DataDirError::Corrupt { .. }), "{error}");
    }
}
