//! Chooses the output file for a single opened image.
//!
//! If the view is denied, the *cover* is saved instead. The cover is a copy of the sealed (encrypted) file, which image
//! viewers display as an Access Denied image.

use std::path::{Path, PathBuf};

use image_cloud_base::identity::ViewKey;
use image_cloud_client::SealedImageFile;
use image_cloud_image::{ImageFileFormat, safe_file_name};

use super::SharingError;
use super::batch::BatchOutputs;
use super::file_set::may_be_same_file;
use super::output_file::{
    OutputDestination, OutputWriteError, OverwritePolicy, PendingOutputWriter, ensure_output_directory,
};

/// How the output file is named.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OutputFileNaming {
    /// The path given by the user.
    Explicit,
    /// The default name with the original's extension.
    Default,
    /// The original file name. A denied view saves the cover under the default name.
    Original,
}

/// The destination of an opened image. The original name and extension are unknown until the image is unsealed.
pub struct ViewOutputTarget {
    /// The path given by the user if naming is explicit. Otherwise, the default name in the target directory.
    base_path: PathBuf,
    naming: OutputFileNaming,
    overwrite: OverwritePolicy,
    /// The path of the sealed input file.
    sealed_path: PathBuf,
}

/// An integrity-checked sealed image and an open destination, both prepared before a view is spent.
pub struct PreparedImageView<'a> {
    pub(super) output: ViewOutputTarget,
    pub(super) file: &'a SealedImageFile,
    pub(super) writer: PendingOutputWriter,
}

impl ViewOutputTarget {
    /// The default output file name, without extension.
    const DEFAULT_STEM: &str = "viewable_image";

    /// Creates an output for `path`, which is either a file or a directory in which to use the original name.
    /// Defaults to the default name in the current directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(
        path: Option<&Path>,
        overwrite: OverwritePolicy,
        sealed_path: &Path,
    ) -> Result<ViewOutputTarget, OutputWriteError> {
        let (base_path, naming) = match path {
            None => (PathBuf::from(ViewOutputTarget::DEFAULT_STEM), OutputFileNaming::Default),
            Some(path) => {
                let is_directory = ensure_output_directory(path)?;
                if is_directory {
                    (path.join(ViewOutputTarget::DEFAULT_STEM), OutputFileNaming::Original)
                } else {
                    (path.to_owned(), OutputFileNaming::Explicit)
                }
            }
        };
        Ok(ViewOutputTarget { base_path, naming, overwrite, sealed_path: sealed_path.to_owned() })
    }

    /// Runs the checks that could otherwise fail after a view is spent.
    ///
    /// # Errors
    /// Fails if the sealed image is corrupt or the destination is not writable.
    pub fn prepare(self, file: &SealedImageFile) -> Result<PreparedImageView<'_>, SharingError> {
        file.check()?;
        let writer = self.open_writer(&file.bytes)?;
        Ok(PreparedImageView { output: self, file, writer })
    }

    /// Returns the output path with `extension`. An explicit path keeps its own extension.
    fn path_with_extension(&self, extension: &str) -> PathBuf {
        if self.naming == OutputFileNaming::Explicit {
            self.base_path.clone()
        } else {
            self.base_path.with_extension(extension)
        }
    }

    /// Returns the user's overwrite policy, except that an earlier cover at `path` may always be replaced.
    fn overwrite_policy_for(&self, path: &Path, sealed: &[u8]) -> OverwritePolicy {
        if self.is_earlier_cover(path, sealed) { OverwritePolicy::Replace } else { self.overwrite }
    }

    /// Validates the path given by the user. With `--force`, it may be the sealed input.
    fn check_explicit_path(&self, sealed: &[u8]) -> Result<OutputDestination, OutputWriteError> {
        let overwrite = self.overwrite_policy_for(&self.base_path, sealed);
        OutputDestination::check_binary(&self.base_path, overwrite)
    }

    /// Whether `path` holds the cover from an earlier denial, i.e. a second file with the contents of the input.
    fn is_earlier_cover(&self, path: &Path, sealed: &[u8]) -> bool {
        if !self.sealed_path.is_file() {
            // The input is a pipe, which may be fed from `path`. That file could then be the only copy of the image,
            // so it must not be replaced.
            return false;
        }
        has_contents(path, sealed) && !may_be_same_file(&self.sealed_path, path)
    }

    /// Opens the output, which proves that it is writable. A file gets its final name later, in [`write`](Self::write).
    fn open_writer(&self, sealed: &[u8]) -> Result<PendingOutputWriter, OutputWriteError> {
        if self.naming == OutputFileNaming::Explicit {
            return self.check_explicit_path(sealed)?.open();
        }
        // Only the directory is known so far. Opening a placeholder creates a temporary file in that directory, and
        // leaves `base_path` itself untouched.
        let placeholder = OutputDestination::New(self.base_path.clone());
        placeholder.open()
    }

    /// Saves the decrypted image under its final name.
    pub(super) fn write(
        &self,
        writer: PendingOutputWriter,
        original: &[u8],
        view_key: &ViewKey,
        sealed: &[u8],
    ) -> Result<OutputDestination, OutputWriteError> {
        let publish = |destination: &OutputDestination| writer.publish(original, destination);
        match self.naming {
            OutputFileNaming::Explicit => {
                let destination = self.check_explicit_path(sealed)?;
                publish(&destination)
            }
            OutputFileNaming::Default => {
                let extension = match ImageFileFormat::detect(original) {
                    Some(format) => format.extension(&view_key.name),
                    None => "bin",
                };
                let path = self.path_with_extension(extension);
                let overwrite = self.overwrite_policy_for(&path, sealed);
                BatchOutputs::protecting_input(&self.sealed_path, overwrite).save_with(&path, publish)
            }
            OutputFileNaming::Original => {
                let path = self.base_path.with_file_name(safe_file_name(&view_key.name, original));
                // Covers are not saved under the original name, so there is none to replace.
                BatchOutputs::protecting_input(&self.sealed_path, self.overwrite).save_with(&path, publish)
            }
        }
    }

    /// Saves the Access Denied image (the sealed file itself) as a `.png`. Skipped for stdout and pipes, where it could
    /// be mistaken for the original.
    pub(super) fn write_cover(&self, sealed: &[u8]) -> Result<Option<String>, OutputWriteError> {
        save_cover(&self.path_with_extension("png"), sealed)
    }
}

/// Saves a sealed file as the Access Denied image: at `requested` with the extension `.png`, or under a numbered name
/// if that file exists. Returns the name of the new file, or `None` if `requested` is a pipe or the image is already
/// there.
pub fn save_cover(requested: &Path, sealed: &[u8]) -> Result<Option<String>, OutputWriteError> {
    // `Replace` makes the check accept an existing file. Nothing is written.
    if OutputDestination::check(requested, OverwritePolicy::Replace)?.file().is_none() {
        return Ok(None);
    }
    let path = requested.with_extension("png");
    if has_contents(&path, sealed) {
        // The file is a cover from an earlier denial, or the sealed input itself.
        return Ok(None);
    }
    // An existing file may be an image that was opened earlier. A cover must not replace it, even with `--force`, so
    // the cover always gets an unused name.
    let written = OutputDestination::Numbered(path).write(sealed)?;
    Ok(Some(written.name()))
}

fn has_contents(path: &Path, contents: &[u8]) -> bool {
    let has_same_size = path.metadata().is_ok_and(|file| file.is_file() && file.len() == contents.len() as u64);
    has_same_size && std::fs::read(path).is_ok_and(|found| found == contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COVER: &[u8] = b"cover";

    #[test]
    fn output_is_checked_up_front_and_cover_is_saved_as_png() {
        let directory = tempfile::tempdir().unwrap();
        let output = |name: &str, overwrite| ViewOutputTarget {
            base_path: directory.path().join(name),
            naming: OutputFileNaming::Explicit,
            overwrite,
            sealed_path: directory.path().join("locked.png"),
        };
        std::fs::write(directory.path().join("cat.jpg"), "mine").unwrap();
        assert!(output("cat.jpg", OverwritePolicy::Refuse).open_writer(COVER).is_err());
        assert!(output("cat.jpg", OverwritePolicy::Replace).open_writer(COVER).is_ok());
        assert!(output("no/such/cat.jpg", OverwritePolicy::Refuse).open_writer(COVER).is_err());

        let new_file = output("dog.jpg", OverwritePolicy::Refuse);
        let writer = new_file.open_writer(COVER).unwrap();
        let view_key =
            ViewKey { data_key: [0; 32], media_type: "image/jpeg".to_owned(), name: "../holiday.jpg".to_owned() };
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2, "the temporary file should exist");
        new_file.write(writer, b"dog", &view_key, COVER).unwrap();
        new_file.write_cover(COVER).unwrap();
        assert_eq!(std::fs::read(directory.path().join("dog.jpg")).unwrap(), b"dog");
        assert_eq!(std::fs::read(directory.path().join("dog.png")).unwrap(), b"cover");
        let existing_output = output("dog.png", OverwritePolicy::Replace);
        std::fs::write(directory.path().join("dog.png"), "the original").unwrap();
        let cover = existing_output.write_cover(COVER).unwrap().expect("the cover should get a numeric suffix");
        assert!(cover.ends_with("dog-2.png") && std::fs::read(&cover).unwrap() == COVER, "{cover}");
        assert_eq!(std::fs::read(directory.path().join("dog.png")).unwrap(), b"the original");
        std::fs::remove_file(cover).unwrap();
        std::fs::write(directory.path().join("locked.png"), COVER).unwrap();
        std::fs::write(directory.path().join("denied.png"), COVER).unwrap();
        assert!(output("locked.png", OverwritePolicy::Refuse).open_writer(COVER).is_err());
        let retry = output("denied.png", OverwritePolicy::Refuse);
        retry.write(retry.open_writer(COVER).unwrap(), b"granted", &view_key, COVER).unwrap();
        assert_eq!(std::fs::read(directory.path().join("denied.png")).unwrap(), b"granted");
        let default_named =
            ViewOutputTarget { naming: OutputFileNaming::Default, ..output("cat", OverwritePolicy::Refuse) };
        std::fs::remove_file(directory.path().join("cat.jpg")).unwrap();
        std::fs::write(directory.path().join("cat.png"), "cover").unwrap();
        assert!(default_named.open_writer(COVER).is_ok(), "a cover from an earlier denial should be replaceable");
        std::fs::write(directory.path().join("cat.png"), "mine").unwrap();
        assert!(default_named.open_writer(COVER).is_ok(), "the image should get a numeric suffix");
        let original_named = ViewOutputTarget::new(
            Some(directory.path()),
            OverwritePolicy::Refuse,
            &directory.path().join("locked.png"),
        )
        .unwrap();
        for name in ["holiday.jpg", "holiday-2.jpg"] {
            let destination = original_named
                .write(original_named.open_writer(COVER).unwrap(), b"\xff\xd8\xff", &view_key, COVER)
                .unwrap();
            assert_eq!(destination.file(), Some(directory.path().join(name).as_path()));
            std::fs::read(directory.path().join(name)).unwrap();
        }
        drop(output("cow.jpg", OverwritePolicy::Refuse).open_writer(COVER).unwrap());
        assert_eq!(
            std::fs::read_dir(directory.path()).unwrap().count(),
            7,
            "an unpublished temporary file should be deleted"
        );
    }

    #[test]
    fn default_name_gets_the_extension_of_the_contents() {
        let directory = tempfile::tempdir().unwrap();
        let sealed_path = directory.path().join("locked.png");
        let mut output = ViewOutputTarget::new(None, OverwritePolicy::Refuse, &sealed_path).unwrap();
        output.base_path = directory.path().join(&output.base_path);
        let view_key = ViewKey { data_key: [0; 32], media_type: "image/png".to_owned(), name: "cat.jpeg".to_owned() };
        for (contents, name) in [(b"\xff\xd8\xff", "viewable_image.jpeg"), (b"cat", "viewable_image.bin")] {
            output.write(output.open_writer(COVER).unwrap(), contents, &view_key, COVER).unwrap();
            assert_eq!(std::fs::read(directory.path().join(name)).unwrap(), contents);
        }
    }
}
