//! A disk that knows what was synced. It takes the events of a recording, and returns what a power cut may leave.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::recording::Event;

/// The contents of files, by their names below the recorded root.
pub type Files = BTreeMap<String, Vec<u8>>;

/// What becomes of data that was written and not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// All of it is lost.
    Lost,
    /// All of it is there.
    Kept,
    /// The data ends at some byte, and so does what was appended to the file.
    Cut,
    /// The data ends at some byte, but the file already has its full length.
    Blank,
    /// A block of the data is lost, and what follows it is there.
    Hole,
}

#[derive(Clone, Debug)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Truncate(usize),
}

/// Whether these are only zeros, which the log writes ahead of its frames. They are no frame themselves.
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

    /// How many bytes this change writes that can be missed. Zeros cannot: they are only written where nothing is.
    fn written(&self) -> usize {
        match self {
            Change::Write { bytes, .. } if !is_blank(bytes) => bytes.len(),
            Change::Write { .. } | Change::Truncate(_) => 0,
        }
    }

    /// Returns this change with only the first bytes that it writes.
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
            // A change of a file's length is a single step: it is done or not.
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

    /// Returns the content after this many unsynced bytes, with the changes of length before them.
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
    /// Changes of names, in order, that are not durable yet: their directory was not synced.
    namings: Vec<Naming>,
    /// Directories whose own names are not durable yet. Without its name, everything in a directory is lost.
    new_directories: BTreeSet<String>,
}

impl Disk {
    /// Returns a disk on which these files are durable.
    pub fn holding(files: &Files) -> Disk {
        let mut disk = Disk::default();
        for (name, content) in files {
            disk.names.insert(name.clone(), disk.files.len());
            disk.files.push(File { synced: content.clone(), pending: Vec::new() });
        }
        disk.synced_names = disk.names.clone();
        disk
    }

    /// Does what the recorded process did next.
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

    /// The files as every process sees them, even after the one that wrote them was killed.
    pub fn seen(&self) -> Files {
        self.names.iter().map(|(name, file)| (name.clone(), self.files[*file].seen())).collect()
    }

    /// Whether a power cut now would lose nothing.
    pub fn is_synced(&self) -> bool {
        self.namings.is_empty()
            && self.new_directories.is_empty()
            && self.names.values().all(|file| self.files[*file].pending.is_empty())
    }

    /// Returns what a power cut leaves. Changes of names survive in their order, as in a journal. The data of each file has its own fate.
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

/// Writes these files below `root`, and makes the directories that they and the program need.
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
