//! The planned images of a command, and access to their files.
//!
//! An image is either an original or sealed (encrypted). Several input files may hold the same sealed image. They are
//! tried in order, so that an intact file makes up for a damaged one.
//!
//! The *scan* lists what the arguments refer to, and the *plan* selects the images from that list. The *catalog* is the
//! owner's local record of the images that they sealed, with the header and the file path of each.
//!
//! A *late pipe* follows another image, and is read only when its turn comes. The plan therefore lacks its ID.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use image_cloud_client::SealedImageFile;
use image_cloud_image::{ImageError, ImageSizeLimits};
use image_cloud_protocol::id::ImageId;

use super::error::BatchError;
use super::files::{canonical, is_pipe, read_intact, read_sealed};
use super::other_kind::{mark_labeled_files, read_sealed_argument};
use super::plan::{EntryKind, FailedInput, Plan, PlannedImage, SkipReason, SkippedFile, Wanted, plan};
use super::scan::{Scan, ScanOptions};
use crate::SharingError;

pub struct BatchInputs {
    pub images: Vec<PlannedImage>,
    pub skipped: Vec<SkippedFile>,
    failed_paths: Vec<PathBuf>,
    arguments: Vec<PathBuf>,
    has_folder: bool,
    /// The arguments that stay the same when the command is repeated. See [`may_be_earlier_output`].
    fingerprint_arguments: Vec<PathBuf>,
    /// Supplies the options, headers and catalog. Its `entries` are empty, because planning has consumed them.
    scan: Scan,
}

/// The result of [`BatchInputs::try_files`].
pub struct FromFile<T> {
    pub value: T,
    /// The file or ID that was used.
    pub input: String,
    /// One warning for each damaged file that was tried before.
    pub warnings: Vec<String>,
}

impl BatchInputs {
    /// Plans a scan. Also returns the inputs that have already failed.
    pub fn plan(mut scan: Scan) -> (BatchInputs, Vec<FailedInput>) {
        let entries = std::mem::take(&mut scan.entries);
        let mut arguments = Vec::new();
        let mut fingerprint_arguments = Vec::new();
        let mut has_folder = false;
        // An entry that was not found in a folder is an argument.
        for argument in entries.iter().filter(|entry| entry.folder.is_none()) {
            arguments.push(argument.path.clone());
            if !may_be_earlier_output(&argument.kind, scan.options.wanted) {
                fingerprint_arguments.push(argument.path.clone());
            }
            if matches!(argument.kind, EntryKind::Folder) {
                has_folder = true;
            }
        }

        let Plan { images, mut skipped, mut failed } = plan(entries, scan.options.wanted);
        let images = scan.planned_images.take().unwrap_or(images);
        for input in &mut failed {
            explain_not_sealed(input, &scan.options.limits);
        }
        mark_labeled_files(&mut skipped, &scan.options.limits);
        let failed_paths = failed.iter().map(|input| input.path.clone()).collect();
        (BatchInputs { images, skipped, failed_paths, arguments, has_folder, fingerprint_arguments, scan }, failed)
    }

    /// Whether the user named one image, rather than a folder or a list.
    pub fn is_single(&self) -> bool {
        !self.has_folder && self.arguments.len() == 1 && self.images.len() <= 1
    }

    /// Whether a file of the image is an argument, and was not just found in a folder.
    pub fn is_named(&self, image: &PlannedImage) -> bool {
        !self.has_folder || image.files.iter().chain([&image.path]).any(|file| self.arguments.contains(file))
    }

    /// Returns the number of images and failed inputs.
    pub fn total(&self) -> usize {
        self.images.len() + self.failed_paths.len()
    }

    pub fn limits(&self) -> &ImageSizeLimits {
        &self.scan.options.limits
    }

    /// Returns the indexes of the images that may wait for a pipe.
    pub fn pipe_readers(&self) -> BTreeSet<usize> {
        if self.scan.options.wanted == Wanted::Originals {
            return (0..self.images.len()).filter(|index| is_pipe(&self.images[*index].path)).collect();
        }
        // Any damaged image looks for an intact copy in the late pipes.
        match self.images.iter().rposition(|image| image.id.is_none()) {
            Some(last_pipe) => (0..=last_pipe).collect(),
            None => BTreeSet::new(),
        }
    }

    /// Returns a sealed image's ID. That of a pipe is known once the pipe has been read.
    pub fn id(&self, image: &PlannedImage) -> Option<ImageId> {
        image.id.or_else(|| self.scan.pipes.image(&image.path))
    }

    /// Describes a late pipe as skipped, if it has turned out to hold another input's image.
    pub fn as_duplicate(&self, image: &PlannedImage) -> Option<SkippedFile> {
        if image.id.is_some() {
            return None;
        }
        let id = self.id(image)?;
        let is_planned = self.images.iter().any(|other| other.id == Some(id));
        let mut earlier_images = self.images.iter().take_while(|other| *other != image);
        let is_duplicate = is_planned || earlier_images.any(|other| self.id(other) == Some(id));
        is_duplicate.then(|| SkippedFile { path: image.path.clone(), reason: SkipReason::Duplicate, image: Some(id) })
    }

    /// Returns a sealed image's header, which is enough for all requests about its permissions.
    pub fn header(&self, image: &PlannedImage) -> Result<SealedImageFile, BatchError> {
        let Some(id) = image.id else { return self.read_late_pipe(image) };
        if let Some(header) = self.scan.headers.get(&id) {
            return Ok(header.clone());
        }
        let record = self.scan.catalog.get(&id).ok_or_else(|| BatchError::UnknownId { prefix: id.to_string() })?;
        let header = SealedImageFile::from_catalog_entry(record, self.limits().clone());
        header.ok_or_else(|| BatchError::ModifiedRecord { name: record.name.clone() })
    }

    /// Calls `open` with each file of a sealed image, until one is not damaged.
    ///
    /// # Errors
    /// If every file is damaged, returns the error of the first.
    pub async fn try_files<T>(
        &self,
        image: &PlannedImage,
        open: impl AsyncFn(&Path, SealedImageFile) -> Result<T, BatchError>,
    ) -> Result<FromFile<T>, BatchError> {
        let id = match image.id {
            Some(id) => id,
            None => self.read_late_pipe(image)?.image,
        };
        let own_files = self.files_of(image);
        let other_pipes = self.late_pipes().filter(|pipe| !own_files.contains(pipe));
        let mut damaged_files = Vec::new();
        let mut first_error = None;
        for path in own_files.iter().chain(other_pipes) {
            if !own_files.contains(path) {
                // All other files are damaged, so it is worth waiting for a pipe that may hold an intact copy.
                self.scan.pipes.load(path, self.limits());
                if self.scan.pipes.image(path) != Some(id) {
                    continue;
                }
            }
            let result = match self.read(image, path) {
                Ok(file) => open(path, file).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(value) => {
                    let warning = |bad: &PathBuf| format!("{} is damaged; used {}", bad.display(), path.display());
                    let warnings = damaged_files.iter().map(warning).collect();
                    // The image's label names its first file, so a fallback file is named by its own path.
                    let input = if damaged_files.is_empty() { image.label() } else { path.display().to_string() };
                    return Ok(FromFile { value, input, warnings });
                }
                Err(error) if error.is_bad_file() => {
                    damaged_files.push(path.clone());
                    if first_error.is_none() {
                        first_error = Some(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        // Without an error, there was no file to try: the sealed image was never written to a regular file.
        Err(first_error.unwrap_or_else(|| BatchError::Moved { location: "a pipe".to_owned() }))
    }

    /// Returns the path to share. If several files hold a sealed image, picks the first intact one.
    pub fn best_path<'a>(&self, image: &'a PlannedImage) -> &'a Path {
        if let Some(id) = image.id
            && image.files.len() > 1
            && let Some(path) = image.files.iter().find(|path| read_intact(path, id, self.limits()).is_ok())
        {
            return path;
        }
        &image.path
    }

    /// Returns the files that no output may replace.
    pub fn files(&self) -> impl Iterator<Item = &Path> {
        let files = self.images.iter().flat_map(|image| self.files_of(image));
        files.chain(&self.failed_paths).chain(&self.arguments).map(PathBuf::as_path)
    }

    /// Returns a text that identifies the inputs. A repeated command gets the same text, and uses it to find the
    /// results of its earlier run.
    pub(super) fn fingerprint(&self) -> String {
        let arguments: BTreeSet<PathBuf> = self.fingerprint_arguments.iter().map(|path| canonical(path)).collect();
        // The command determines `wanted`. The limits and the store can make an input fail, but change no result.
        let ScanOptions { is_recursive, wanted: _, limits: _, store: _ } = &self.scan.options;
        format!("{arguments:?}, recursive: {is_recursive}")
    }

    /// Returns the input files that hold an image. If there are none, e.g. because the user gave an ID, returns the
    /// file that was written when the image was sealed.
    fn files_of<'a>(&'a self, image: &'a PlannedImage) -> &'a [PathBuf] {
        match image.id.and_then(|id| self.scan.catalog.get(&id)) {
            Some(record) if image.files.is_empty() => record.file.as_slice(),
            _ => &image.files,
        }
    }

    fn late_pipes(&self) -> impl Iterator<Item = &PathBuf> {
        self.images.iter().filter(|image| image.id.is_none()).map(|image| &image.path)
    }

    /// Fails for a duplicate, so that no image is paid for twice.
    fn read_late_pipe(&self, image: &PlannedImage) -> Result<SealedImageFile, BatchError> {
        if self.scan.options.wanted == Wanted::Originals {
            return Err(ImageError::NotSealed.into());
        }
        let contents = self.scan.pipes.read(&image.path, self.limits());
        let file = contents.map_err(|error| BatchError::LatePipe(Box::new(error)))?;
        if self.as_duplicate(image).is_some() { Err(BatchError::Duplicate) } else { Ok(file) }
    }

    fn read(&self, image: &PlannedImage, path: &Path) -> Result<SealedImageFile, BatchError> {
        if self.scan.pipes.image(path).is_some() {
            return self.scan.pipes.read(path, self.limits());
        }
        let moved = || BatchError::Moved { location: path.display().to_string() };
        let is_path_from_catalog = image.files.is_empty();
        let file = match read_sealed(path, self.limits()) {
            Ok(file) => file,
            // The catalog's path is out of date.
            Err(_) if is_path_from_catalog => return Err(moved()),
            Err(error) => return Err(error),
        };
        let holds_same_image = Some(file.image) == image.id;
        if holds_same_image { Ok(file) } else { Err(moved()) }
    }
}

/// Whether the command produces files of this kind. When the command is repeated, a pattern such as `trip/*` also
/// matches the first run's results, so such arguments must not affect the fingerprint.
fn may_be_earlier_output(kind: &EntryKind, wanted: Wanted) -> bool {
    match wanted {
        Wanted::Originals => matches!(kind, EntryKind::Sealed { .. } | EntryKind::Damaged(_)),
        Wanted::Sealed => matches!(kind, EntryKind::Original { .. }),
    }
}

/// Replaces a general "not sealed" error with a specific one, e.g. that the file is empty, labeled, an archive, or a
/// recompressed copy. Finding that out takes a full decode, which the scan avoids.
fn explain_not_sealed(input: &mut FailedInput, limits: &ImageSizeLimits) {
    if matches!(input.error, BatchError::Sharing(SharingError::Image(ImageError::NotSealed)))
        && input.path.is_file()
        && let Err(error) = read_sealed_argument(&input.path, limits)
    {
        input.error = error;
    }
}
