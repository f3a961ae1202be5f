//! A simulated disk that tracks unsynced data. It replays recorded events and produces the states that a power loss
//! could leave.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::recording::Event;

/// File contents, keyed by path relative to the recording root.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The effect of a power loss on unsynced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// All unsynced data is lost.
    Lost,
    /// All unsynced data survives.
    Kept,
    /// The write is torn at a random byte, and any appended length ends there too.
    Cut,
    /// The write is torn at a random byte, but the file is zero-filled to its full length.
    Blank,
    /// One block is lost, but the data after it survives.
    Hole,
}

#[derive(Clone, Debug)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Truncate(usize),
}

/// Returns whether `bytes` is all zeros. The log preallocates with zeros, which are not a frame.
pub fn is_blank(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

impl Change {
    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Change::Write { offset, bytes } => {
                content.resize(content.len().max(offset + bytes.len()), 0);
                content[*offset..offset + bytes.len()].copy_from_slice(bytes);
            }
            Change::Truncate(length) => content.resize(*length, 0),
        }
    }

    /// Returns the number of written bytes whose loss is observable. All-zero writes count as 0, because they only fill
    /// unused space.
    fn written(&self) -> usize {
        match self {
            Change::Write { bytes, .. } if !is_blank(bytes) => bytes.len(),
            Change::Write { .. } | Change::Truncate(_) => 0,
        }
    }

    /// Returns this operation limited to its first `length` bytes.
    fn first(&self, length: usize) -> Change {
        match self {
            Change::Write { offset, bytes } => Change::Write { offset: *offset, bytes: bytes[..length].to_vec() },
            Change::Truncate(_) => self.clone(),
        }
    }
}

#[derive(Clone, Debug, Default)]
struct File {
    synced: Vec<u8>,
    pending: Vec<Change>,
}

impl File {
    fn seen(&self) -> Vec<u8> {
        let mut content = self.synced.clone();
        self.pending.iter().for_each(|change| change.apply(&mut content));
        content
    }

    fn after(&self, fate: Fate, rng: &mut SmallRng) -> Vec<u8> {
        let all: usize = self.pending.iter().map(Change::written).sum();
        match fate {
            Fate::Lost => self.synced.clone(),
            Fate::Kept => self.seen(),
            // A length change is atomic.
            _ if all == 0 => {
                if rng.random_bool(0.5) {
                    self.seen()
                } else {
                    self.synced.clone()
                }
            }
            Fate::Cut => self.written_up_to(rng.random_range(0..all)),
            Fate::Blank => {
                let mut content = self.written_up_to(rng.random_range(0..all));
                content.resize(self.seen().len(), 0);
                content
            }
            Fate::Hole => {
                let Some(Change::Write { offset, bytes }) = self.pending.iter().rev().find(|write| write.written() > 0)
                else {
                    return self.seen();
                };
                let mut content = self.seen();
                let begin = offset + rng.random_range(0..bytes.len());
                let end = (begin + rng.random_range(1..=512)).min(offset + bytes.len()).min(content.len());
                let before = |at| self.synced.get(at).copied().unwrap_or(0);
                content[begin..end].iter_mut().zip(begin..).for_each(|(byte, at)| *byte = before(at));
                content
            }
        }
    }

    /// Returns the content after applying the first `bytes` unsynced bytes and any length changes that precede them.
    fn written_up_to(&self, bytes: usize) -> Vec<u8> {
        let mut content = self.synced.clone();
        let mut left = bytes;
        for change in &self.pending {
            if change.written() > left {
                change.first(left).apply(&mut content);
                break;
            }
            left -= change.written();
            change.apply(&mut content);
        }
        content
    }
}

type Names = BTreeMap<String, usize>;

#[derive(Clone, Debug)]
enum Naming {
    Create(String, usize),
    Rename(String, String),
    Remove(String),
}

impl Naming {
    fn apply(&self, names: &mut Names) {
        match self {
            Naming::Create(name, file) => drop(names.insert(name.clone(), *file)),
            Naming::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            Naming::Remove(name) => drop(names.remove(name)),
        }
    }

    fn directory(&self) -> &str {
        let (Naming::Create(name, _) | Naming::Rename(name, _) | Naming::Remove(name)) = self;
        directory_of(name)
    }
}

fn directory_of(name: &str) -> &str {
    name.rsplit_once('/').map_or(".", |(directory, _)| directory)
}

#[derive(Clone, Debug, Default)]
pub struct Disk {
    files: Vec<File>,
    names: Names,
    synced_names: Names,
    /// Creates, renames and removals, in order, whose directory has not been synced.
    namings: Vec<Naming>,
    /// Directories whose own entry is not yet durable. Losing the entry loses the directory's contents.
    new_directories: BTreeSet<String>,
}

impl Disk {
    /// Creates a disk on which `files` are durable.
    pub fn holding(files: &Files) -> Disk {
        let mut disk = Disk::default();
        for (name, content) in files {
            disk.names.insert(name.clone(), disk.files.len());
            disk.files.push(File { synced: content.clone(), pending: Vec::new() });
        }
        disk.synced_names = disk.names.clone();
        disk
    }

    /// Replays one recorded event.
    pub fn apply(&mut self, event: &Event) {
        match event {
            Event::Create(name) => {
                self.name(Naming::Create(name.clone(), self.files.len()));
                self.files.push(File::default());
            }
            Event::MakeDirectory(name) => drop(self.new_directories.insert(name.clone())),
            Event::Write { name, offset, bytes } => {
                self.change(name, Change::Write { offset: *offset, bytes: bytes.clone() });
            }
            Event::Truncate { name, length } => self.change(name, Change::Truncate(*length)),
            Event::Rename(from, to) => self.name(Naming::Rename(from.clone(), to.clone())),
            Event::Remove(name) => self.name(Naming::Remove(name.clone())),
            Event::Sync(name) => match self.names.get(name) {
                Some(&file) => {
                    let file = &mut self.files[file];
                    file.synced = file.seen();
                    file.pending.clear();
                }
                None => {
                    self.new_directories.retain(|new| directory_of(new) != name);
                    let (durable, rest) =
                        std::mem::take(&mut self.namings).into_iter().partition(|naming| naming.directory() == name);
                    self.namings = rest;
                    let durable: Vec<Naming> = durable;
                    durable.iter().for_each(|naming| naming.apply(&mut self.synced_names));
                }
            },
            Event::Mark(_) => {}
        }
    }

    fn name(&mut self, naming: Naming) {
        naming.apply(&mut self.names);
        self.namings.push(naming);
    }

    fn change(&mut self, name: &str, change: Change) {
        let file = self.names[name];
        self.files[file].pending.push(change);
    }

    /// Returns the files as seen through the page cache, which survives a process crash.
    pub fn seen(&self) -> Files {
        self.names.iter().map(|(name, file)| (name.clone(), self.files[*file].seen())).collect()
    }

    /// Returns whether all changes are durable.
    pub fn is_synced(&self) -> bool {
        self.namings.is_empty()
            && self.new_directories.is_empty()
            && self.names.values().all(|file| self.files[*file].pending.is_empty())
    }

    /// Returns the files that survive a power loss. Namespace operations persist in order, as in a journaling file
    /// system. Each file's data is damaged independently.
    pub fn after_power_cut(&self, fate: Fate, rng: &mut SmallRng) -> Files {
        let kept = match fate {
            Fate::Lost => 0,
            Fate::Kept => self.namings.len(),
            _ => rng.random_range(0..=self.namings.len()),
        };
        let mut names = self.synced_names.clone();
        self.namings[..kept].iter().for_each(|naming| naming.apply(&mut names));
        if fate != Fate::Kept {
            names.retain(|name, _| !self.new_directories.iter().any(|new| Path::new(name).starts_with(new)));
        }
        names.iter().map(|(name, file)| (name.clone(), self.files[*file].after(fate, rng))).collect()
    }
}

/// Writes `files` under `root`, creating their parent directories and `directories`.
pub fn write(root: &Path, files: &Files, directories: &[&str]) {
    for directory in directories {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    for (name, content) in files {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}
