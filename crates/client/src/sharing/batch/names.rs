//! Chooses the names of a batch's results. This is pure: the caller says what occupies a path.
//!
//! A result gets the first of `a.png`, `a-2.png`, `a-3.png`, … that is free, or that `--force` may replace. The batch's
//! own inputs and results are never replaced. They are recognized by file identity, which also covers links, and file
//! systems that ignore case.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::sharing::output_file::{OverwritePolicy, numbered_path};

/// What is at a path. `F` identifies a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant<F> {
    Nothing,
    File(F),
    /// A directory, a device or a broken link.
    Other,
}

pub struct NameAllocator<F> {
    overwrite: OverwritePolicy,
    protected_files: BTreeSet<F>,
    /// The last number given to each name, so that the next search for that name need not start at 1 again.
    last_numbers: BTreeMap<PathBuf, u32>,
}

impl<F: Ord> NameAllocator<F> {
    pub fn new(overwrite: OverwritePolicy) -> NameAllocator<F> {
        NameAllocator { overwrite, protected_files: BTreeSet::new(), last_numbers: BTreeMap::new() }
    }

    /// Adds an input or a result. Call this for each result before allocating the next name.
    pub fn protect(&mut self, file: F) {
        self.protected_files.insert(file);
    }

    /// Returns `wanted` or its next numbered variant that may be written. `occupant` reports what is at a path.
    pub fn allocate(&mut self, wanted: &Path, occupant: impl Fn(&Path) -> Occupant<F>) -> PathBuf {
        let mut number = self.last_numbers.get(wanted).copied().unwrap_or(0) + 1;
        loop {
            let path = numbered_path(wanted, number);
            if self.may_write(&occupant(&path)) {
                self.last_numbers.insert(wanted.to_owned(), number);
                return path;
            }
            number += 1;
        }
    }

    fn may_write(&self, occupant: &Occupant<F>) -> bool {
        match occupant {
            Occupant::Nothing => true,
            Occupant::File(file) => self.overwrite == OverwritePolicy::Replace && !self.protected_files.contains(file),
            Occupant::Other => false,
        }
    }
}

#[cfg(test)]
mod tests;
