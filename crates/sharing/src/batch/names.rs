//! Chooses the names of a batch's results. This is pure: the caller says what occupies a path.
//!
//! A result gets the first of `a.png`, `a-2.png`, `a-3.png`, … that is free, or that `--force` may replace. The batch's
//! own inputs and results are never replaced.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::output_file::{OverwritePolicy, numbered_path};

/// What is at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant {
    Nothing,
    /// A file that `--force` may replace.
    UnrelatedFile,
    /// An input or a result of the batch, a directory, a device or a broken link.
    Protected,
}

pub struct NameAllocator {
    overwrite: OverwritePolicy,
    /// The last number given to each name, so that the next search for that name need not start at 1 again.
    last_numbers: BTreeMap<PathBuf, u32>,
}

impl NameAllocator {
    pub fn new(overwrite: OverwritePolicy) -> NameAllocator {
        NameAllocator { overwrite, last_numbers: BTreeMap::new() }
    }

    /// Returns `wanted` or its next numbered variant that may be written. `occupant` reports what is at a path.
    pub fn allocate(&mut self, wanted: &Path, occupant: impl Fn(&Path) -> Occupant) -> PathBuf {
        let mut number = self.last_numbers.get(wanted).copied().unwrap_or(0) + 1;
        loop {
            let path = numbered_path(wanted, number);
            if self.may_write(occupant(&path)) {
                self.last_numbers.insert(wanted.to_owned(), number);
                return path;
            }
            number += 1;
        }
    }

    fn may_write(&self, occupant: Occupant) -> bool {
        match occupant {
            Occupant::Nothing => true,
            Occupant::UnrelatedFile => self.overwrite == OverwritePolicy::Replace,
            Occupant::Protected => false,
        }
    }
}

#[cfg(test)]
mod tests;
