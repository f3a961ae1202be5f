//! A simulated disk that tracks unsynced data. It replays recorded events and produces the states that a power loss
//! could leave.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::recording::FileSystemEvent;

/// File contents, keyed by path relative to the recording root.
pub type FileContentsByPath = BTreeMap<String, Vec<u8>>;

/// The effect of a power loss on unsynced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsyncedDataFate {
    /// All unsynced data is lost.
    Lost,
    /// All unsynced data survives.
    Persisted,
    /// The write is torn at a random byte, and any appended length ends there too.
    Truncated,
    /// The write is torn at a random byte, but the file is zero-filled to its full length.
    ZeroFilled,
    /// One block is lost, but the data after it survives.
    Hole,
}

#[derive(Clone, Debug)]
enum FileWriteOp {
    Write { offset: usize, bytes: Vec<u8> },
    Truncate(usize),
}

/// Returns whether `bytes` is all zeros. The log preallocates with zeros, which are not a frame.
pub fn is_all_zeros(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

impl FileWriteOp {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            FileWriteOp::Write { offset, bytes } => {
                content.resize(content.len().max(offset + bytes.len()), 0);
                content[*offset..offset + bytes.len()].copy_from_slice(bytes);
            }
            FileWriteOp::Truncate(length) => content.resize(*length, 0),
        }
    }

    /// Returns the number of written bytes whose loss is observable. All-zero writes count as 0, because they only fill
    /// unused space.
    fn data_len(&self) -> usize {
        match self {
            FileWriteOp::Write { bytes, .. } if !is_all_zeros(bytes) => bytes.len(),
            FileWriteOp::Write { .. } | FileWriteOp::Truncate(_) => 0,
        }
    }

    /// Returns this operation limited to its first `length` bytes.
    fn prefix(&self, length: usize) -> FileWriteOp {
        match self {
            FileWriteOp::Write { offset, bytes } => {
                FileWriteOp::Write { offset: *offset, bytes: bytes[..length].to_vec() }
            }
            FileWriteOp::Truncate(_) => self.clone(),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct SimFile {
    synced: Vec<u8>,
    pending: Vec<FileWriteOp>,
}

impl SimFile {
    fn visible_content(&self) -> Vec<u8> {
        let mut content = self.synced.clone();
        self.pending.iter().for_each(|op| op.apply(&mut content));
        content
    }

    fn after_crash(&self, mode: UnsyncedDataFate, rng: &mut SmallRng) -> Vec<u8> {
        let unsynced_len: usize = self.pending.iter().map(FileWriteOp::data_len).sum();
        match mode {
            UnsyncedDataFate::Lost => self.synced.clone(),
            UnsyncedDataFate::Persisted => self.visible_content(),
            // A length change is atomic.
            _ if unsynced_len == 0 => {
                if rng.random_bool(0.5) {
                    self.visible_content()
                } else {
                    self.synced.clone()
                }
            }
            UnsyncedDataFate::Truncated => self.apply_prefix(rng.random_range(0..unsynced_len)),
            UnsyncedDataFate::ZeroFilled => {
                let mut content = self.apply_prefix(rng.random_range(0..unsynced_len));
                content.resize(self.visible_content().len(), 0);
                content
            }
            UnsyncedDataFate::Hole => {
                let Some(FileWriteOp::Write { offset, bytes }) =
                    self.pending.iter().rev().find(|write| write.data_len() > 0)
                else {
                    return self.visible_content();
                };
                let mut content = self.visible_content();
                let start = offset + rng.random_range(0..bytes.len());
                let end = (start + rng.random_range(1..=512)).min(offset + bytes.len()).min(content.len());
                let synced_byte = |position| self.synced.get(position).copied().unwrap_or(0);
                content[start..end].iter_mut().zip(start..).for_each(|(byte, position)| *byte = synced_byte(position));
                content
            }
        }
    }

    /// Returns the content after applying the first `bytes` unsynced bytes and any length changes that precede them.
    fn apply_prefix(&self, bytes: usize) -> Vec<u8> {
        let mut content = self.synced.clone();
        let mut remaining = bytes;
        for op in &self.pending {
            if op.data_len() > remaining {
                op.prefix(remaining).apply(&mut content);
                break;
            }
            remaining -= op.data_len();
            op.apply(&mut content);
        }
        content
    }
}

type InodesByPath = BTreeMap<String, usize>;

#[derive(Clone, Debug)]
enum DirectoryEntryOp {
    Create(String, usize),
    Rename(String, String),
    Remove(String),
}

impl DirectoryEntryOp {
    fn apply(&self, names: &mut InodesByPath) {
        match self {
            DirectoryEntryOp::Create(name, file) => drop(names.insert(name.clone(), *file)),
            DirectoryEntryOp::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            DirectoryEntryOp::Remove(name) => drop(names.remove(name)),
        }
    }

    fn directory(&self) -> &str {
        let (DirectoryEntryOp::Create(name, _) | DirectoryEntryOp::Rename(name, _) | DirectoryEntryOp::Remove(name)) =
            self;
        parent_dir(name)
    }
}

fn parent_dir(name: &str) -> &str {
    name.rsplit_once('/').map_or(".", |(directory, _)| directory)
}

#[derive(Clone, Debug, Default)]
pub struct SimFileSystem {
    files: Vec<SimFile>,
    names: InodesByPath,
    synced_names: InodesByPath,
    /// Creates, renames and removals, in order, whose directory has not been synced.
    pending_namespace_ops: Vec<DirectoryEntryOp>,
    /// Directories whose own entry is not yet durable. Losing the entry loses the directory's contents.
    unsynced_directories: BTreeSet<String>,
}

impl SimFileSystem {
    /// Creates a disk on which `files` are durable.
    pub fn from_files(files: &FileContentsByPath) -> SimFileSystem {
        let mut disk = SimFileSystem::default();
        for (name, content) in files {
            disk.names.insert(name.clone(), disk.files.len());
            disk.files.push(SimFile { synced: content.clone(), pending: Vec::new() });
        }
        disk.synced_names = disk.names.clone();
        disk
    }

    /// Replays one recorded event.
    pub fn apply(&mut self, event: &FileSystemEvent) {
        match event {
            FileSystemEvent::Create(name) => {
                self.push_namespace_op(DirectoryEntryOp::Create(name.clone(), self.files.len()));
                self.files.push(SimFile::default());
            }
            FileSystemEvent::CreateDirectory(name) => drop(self.unsynced_directories.insert(name.clone())),
            FileSystemEvent::Write { name, offset, bytes } => {
                self.push_data_op(name, FileWriteOp::Write { offset: *offset, bytes: bytes.clone() });
            }
            FileSystemEvent::Truncate { name, length } => self.push_data_op(name, FileWriteOp::Truncate(*length)),
            FileSystemEvent::Rename(from, to) => {
                self.push_namespace_op(DirectoryEntryOp::Rename(from.clone(), to.clone()));
            }
            FileSystemEvent::Remove(name) => self.push_namespace_op(DirectoryEntryOp::Remove(name.clone())),
            FileSystemEvent::Sync(name) => match self.names.get(name) {
                Some(&file) => {
                    let file = &mut self.files[file];
                    file.synced = file.visible_content();
                    file.pending.clear();
                }
                None => {
                    self.unsynced_directories.retain(|directory| parent_dir(directory) != name);
                    let (durable, pending) = std::mem::take(&mut self.pending_namespace_ops)
                        .into_iter()
                        .partition(|op| op.directory() == name);
                    self.pending_namespace_ops = pending;
                    let durable: Vec<DirectoryEntryOp> = durable;
                    durable.iter().for_each(|op| op.apply(&mut self.synced_names));
                }
            },
            FileSystemEvent::Mark(_) => {}
        }
    }

    fn push_namespace_op(&mut self, op: DirectoryEntryOp) {
        op.apply(&mut self.names);
        self.pending_namespace_ops.push(op);
    }

    fn push_data_op(&mut self, name: &str, op: FileWriteOp) {
        let file = self.names[name];
        self.files[file].pending.push(op);
    }

    /// Returns the files as seen through the page cache, which survives a process crash.
    pub fn visible_files(&self) -> FileContentsByPath {
        self.names.iter().map(|(name, file)| (name.clone(), self.files[*file].visible_content())).collect()
    }

    /// Returns whether all changes are durable.
    pub fn is_synced(&self) -> bool {
        self.pending_namespace_ops.is_empty()
            && self.unsynced_directories.is_empty()
            && self.names.values().all(|file| self.files[*file].pending.is_empty())
    }

    /// Returns the files that survive a power loss. Namespace operations persist in order, as in a journaling file
    /// system. Each file's data is damaged independently.
    pub fn after_power_loss(&self, mode: UnsyncedDataFate, rng: &mut SmallRng) -> FileContentsByPath {
        let surviving_ops = match mode {
            UnsyncedDataFate::Lost => 0,
            UnsyncedDataFate::Persisted => self.pending_namespace_ops.len(),
            _ => rng.random_range(0..=self.pending_namespace_ops.len()),
        };
        let mut names = self.synced_names.clone();
        self.pending_namespace_ops[..surviving_ops].iter().for_each(|op| op.apply(&mut names));
        if mode != UnsyncedDataFate::Persisted {
            names.retain(|name, _| {
                !self.unsynced_directories.iter().any(|directory| Path::new(name).starts_with(directory))
            });
        }
        names.iter().map(|(name, file)| (name.clone(), self.files[*file].after_crash(mode, rng))).collect()
    }
}

/// Writes `files` under `root`, creating their parent directories and `directories`.
pub fn write_files(root: &Path, files: &FileContentsByPath, directories: &[&str]) {
    for directory in directories {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    for (name, content) in files {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}
