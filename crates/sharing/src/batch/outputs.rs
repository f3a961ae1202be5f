//! Saves the results of a batch under the names that [`NameAllocator`] chooses. The batch's inputs and earlier results
//! are *protected*: no chosen name replaces them, even with `--force`. Only a file that the user names can be an input.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::files::canonical;
use super::names::{NameAllocator, Occupant};
use crate::file_set::FileSet;
use crate::output_file::{OutputDestination, OutputWriteError, OverwritePolicy};

pub struct BatchOutputs {
    /// Empty for the current directory.
    directory: PathBuf,
    /// The file or pipe that the user named for the only result.
    explicit_destination: Option<OutputDestination>,
    overwrite: OverwritePolicy,
    allocator: Mutex<NameAllocator>,
    protected_files: Mutex<FileSet>,
}

impl BatchOutputs {
    /// Results go into `directory`, and replace none of `inputs`.
    pub fn new<'a>(
        directory: &Path,
        overwrite: OverwritePolicy,
        inputs: impl IntoIterator<Item = &'a Path>,
    ) -> BatchOutputs {
        let allocator = Mutex::new(NameAllocator::new(overwrite));
        let outputs = BatchOutputs {
            directory: directory.to_owned(),
            explicit_destination: None,
            overwrite,
            allocator,
            protected_files: Mutex::default(),
        };
        for input in inputs {
            outputs.protect(input);
        }
        outputs
    }

    /// For the result of a single input, which the caller saves by its whole path. It does not replace `input`.
    pub(crate) fn protecting_input(input: &Path, overwrite: OverwritePolicy) -> BatchOutputs {
        let current_directory = Path::new("");
        BatchOutputs::new(current_directory, overwrite, [input])
    }

    /// Sends the only result to `path` instead. That path never gets a number, so a conflict is an error.
    pub fn into_file(self, path: &Path) -> Result<BatchOutputs, OutputWriteError> {
        let explicit_destination = Some(OutputDestination::check_binary(path, self.overwrite)?);
        Ok(BatchOutputs { explicit_destination, ..self })
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn named(&self) -> Option<&OutputDestination> {
        self.explicit_destination.as_ref()
    }

    /// Saves a result as `name`, or under a numbered name.
    pub fn save(&self, name: &Path, bytes: &[u8]) -> Result<OutputDestination, OutputWriteError> {
        self.save_with(name, |destination| self.write(destination, bytes))
    }

    /// Writes a result to the destination that [`save_with`](Self::save_with) chose.
    pub(crate) fn write(
        &self,
        destination: &OutputDestination,
        bytes: &[u8],
    ) -> Result<OutputDestination, OutputWriteError> {
        let may_replace_input = matches!(self.explicit_destination, Some(OutputDestination::Replace(_)));
        if may_replace_input {
            // `publish` syncs the result first, so that a power loss cannot destroy both the input and the result.
            return destination.open()?.publish(bytes, destination);
        }
        destination.write(bytes)
    }

    /// Like [`save`](Self::save), but `write` writes to the chosen destination and returns the final one.
    pub(crate) fn save_with<E>(
        &self,
        name: &Path,
        write: impl FnOnce(&OutputDestination) -> Result<OutputDestination, E>,
    ) -> Result<OutputDestination, E> {
        if let Some(explicit_destination) = &self.explicit_destination {
            return write(explicit_destination);
        }
        // Hold the lock until the file is written and protected, so that no other result can get the same name.
        let mut allocator = self.allocator.lock();
        let path = allocator.allocate(&self.directory.join(name), |path| self.occupant(path));
        let written = write(&OutputDestination::for_default_name(path, self.overwrite))?;
        if let Some(written_path) = written.file() {
            self.protect(written_path);
        }
        Ok(written)
    }

    pub(crate) fn protect(&self, path: &Path) {
        if path.is_file() {
            self.protected_files.lock().insert(path);
        }
    }

    fn occupant(&self, path: &Path) -> Occupant {
        if path.symlink_metadata().is_err() {
            Occupant::Nothing
        } else if !path.is_file() || self.protected_files.lock().may_contain(path) {
            Occupant::Protected
        } else {
            Occupant::UnrelatedFile
        }
    }

    /// Returns a text that identifies the output options. A repeated command gets the same text, and uses it to find
    /// the results of its earlier run.
    pub(super) fn fingerprint(&self) -> String {
        // A batch with an explicit destination has no record. The other two fields are not options.
        let BatchOutputs { directory, overwrite, explicit_destination: _, allocator: _, protected_files: _ } = self;
        format!("{:?}, {overwrite:?}", canonical(directory))
    }
}
