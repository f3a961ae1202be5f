//! Opens a sealed image by spending a view, either online or from a lease.

use std::path::{Path, PathBuf};

use image_cloud_base::id::{ImageId, NodeId, RequestId};
use image_cloud_base::identity::{UserPrivateKeys, ViewKey};
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::rights::{ImageRightsAction, ViewBalance};
use image_cloud_base::protocol::sharing_api::ImageRightsActionResponse;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::unix_millis;
use image_cloud_image::{ImageFileFormat, safe_file_name};

use super::output_file::{
    OutputDestination, OutputWriteError, OverwritePolicy, PendingOutputWriter, ensure_output_directory,
};
use super::{SealedImageFile, SharingError, UserSession};
use crate::api::{ClientError, Cluster, UserRequestSigner, new_request_id};
use crate::keystore::{RequestJournalEntry, UserIdentity, ViewLeaseStore};

/// The outcome of a view request.
pub enum ImageViewOutcome {
    /// The key was released.
    Released(ImageRightsActionResponse, ViewKey),
    /// The cluster denied the view. The error gives the reason.
    Denied(ClientError),
}

/// Requests and spends a view. Also returns the nodes that were tried, ending with the one that responded.
///
/// The view may have been spent even if this fails. Retry with the same ID to avoid being charged again. Also
/// reuse the ID after a denial, because a late copy of the request can spend a view that is granted afterwards.
pub async fn request_view<'a>(
    cluster: &Cluster,
    signer: &UserRequestSigner,
    secrets: impl Iterator<Item = &'a UserPrivateKeys>,
    file: &SealedImageFile,
    id: RequestId,
) -> (Vec<Option<NodeId>>, Result<ImageViewOutcome, SharingError>) {
    let (tried_nodes, result) =
        cluster.apply_rights_action_traced(signer, id, &file.request(ImageRightsAction::View)).await;
    let outcome = match result {
        Ok(response) => match file.unseal_view_key(signer, secrets, id, &response) {
            Some(view_key) => Ok(ImageViewOutcome::Released(response, view_key)),
            None => Err(SharingError::NoKeyInAnswer),
        },
        Err(error) if matches!(error.problem_code(), Some(ProblemCode::Denied | ProblemCode::WrongCluster)) => {
            Ok(ImageViewOutcome::Denied(error))
        }
        Err(error) => Err(error.into()),
    };
    (tried_nodes, outcome)
}

/// An unsealed image. Until [`close`](OpenedImage::close) is called, reopening it replays the same request and does not
/// spend another view.
pub struct OpenedImage {
    /// The exact bytes of the original.
    pub original: Vec<u8>,
    /// The key, media type and name of the original.
    pub released: ViewKey,
    /// The recipient's remaining right, or `None` for the owner, whose views are not counted.
    pub right: Option<ViewBalance>,
    entry: RequestJournalEntry,
}

impl OpenedImage {
    /// The ID of the view request.
    pub fn id(&self) -> RequestId {
        self.entry.id
    }

    /// Completes the view. Call this once the image has been saved or displayed. Opening it again then spends another
    /// view.
    pub fn close(self) -> Result<(), SharingError> {
        Ok(self.entry.close()?)
    }
}

/// The result of opening an image and saving it.
pub struct SavedImageView {
    /// Where the image was written.
    pub place: OutputDestination,
    /// The image size in bytes.
    pub bytes: usize,
    /// The recipient's remaining right, or `None` for the owner, whose views are not counted.
    pub right: Option<ViewBalance>,
}

/// The result of opening an image with a leased view and saving it.
pub struct SavedOfflineView {
    /// Where the image was written.
    pub place: OutputDestination,
    /// The image size in bytes.
    pub bytes: usize,
    /// The number of leased views remaining.
    pub left: u64,
}

impl UserSession {
    /// Spends a view and unseals the image.
    ///
    /// # Errors
    /// Returns [`SharingError::Denied`] if the user has no right to view it.
    pub async fn open_image(&self, file: &SealedImageFile) -> Result<OpenedImage, SharingError> {
        self.open_image_with_id(file, new_request_id()).await
    }

    /// Like [`open_image`](Self::open_image), with a caller-supplied request ID for idempotent retries. A pending or
    /// denied request for the image is resumed with its original ID. [`OpenedImage::id`] returns the ID that was used.
    pub async fn open_image_with_id(&self, file: &SealedImageFile, id: RequestId) -> Result<OpenedImage, SharingError> {
        let denied = |reason: String| SharingError::Denied { why: reason, cover: Ok(None) };
        let image_cluster = file.header.public.cluster_id;
        if image_cluster != self.signer().cluster {
            return Err(denied(format!("the image belongs to a different cluster ({image_cluster})")));
        }
        let entry = RequestJournalEntry::acquire(&self.identity, file.image, ImageRightsAction::View, id)?;
        // Retain the journal entry on error: the request may have committed with its response lost, and if the file is
        // corrupt, an intact copy can be opened without another view.
        let (_, outcome) = request_view(&self.cluster, self.signer(), self.identity.secrets(), file, entry.id).await;
        match outcome? {
            ImageViewOutcome::Released(response, view_key) => {
                Ok(OpenedImage { original: file.open(&view_key)?, released: view_key, right: response.right, entry })
            }
            ImageViewOutcome::Denied(error) => {
                entry.mark_denied()?;
                Err(denied(error.to_string()))
            }
        }
    }

    /// Whether a view may have been spent without the image being displayed. If so, reopening it is free.
    pub fn has_pending_view(&self, image: ImageId) -> Result<bool, SharingError> {
        Ok(RequestJournalEntry::has_pending_view(&self.identity, image)?)
    }

    /// Whether the last view was denied. If so, the image may open although no views are left.
    pub(crate) fn has_denied_view(&self, image: ImageId) -> Result<bool, SharingError> {
        Ok(RequestJournalEntry::has_denied_view(&self.identity, image)?)
    }

    /// Records that an opened image was displayed or saved. Opening it again spends another view.
    pub fn mark_seen(&self, image: ImageId) -> Result<(), SharingError> {
        if self.has_pending_view(image)? {
            RequestJournalEntry::acquire(&self.identity, image, ImageRightsAction::View, new_request_id())?.close()?;
        }
        Ok(())
    }

    /// Spends a view and saves the image. If access is denied, saves the Access Denied image instead.
    ///
    /// # Errors
    /// Returns [`SharingError::Denied`], with the path of the saved cover, if access is denied.
    pub async fn view(&self, prepared: PreparedImageView<'_>) -> Result<SavedImageView, SharingError> {
        let PreparedImageView { output, file, pending } = prepared;
        let opened = match self.open_image(file).await {
            Err(SharingError::Denied { why, .. }) => {
                return Err(SharingError::Denied { why, cover: output.write_cover(&file.bytes) });
            }
            opened => opened?,
        };
        let written = output.write(pending, &opened.original, &opened.released, &file.bytes);
        let destination = written.map_err(SharingError::NotKept)?;
        let viewed = SavedImageView { place: destination, bytes: opened.original.len(), right: opened.right };
        opened.close()?;
        Ok(viewed)
    }
}

/// Opens and saves an image using a leased view, without contacting the cluster.
pub fn view_offline(
    identity: &UserIdentity,
    prepared: PreparedImageView<'_>,
) -> Result<SavedOfflineView, SharingError> {
    let PreparedImageView { output, file, pending } = prepared;
    // Publish the file before spending the view, so that a full disk or missing hard link support does not cost a view.
    let mut written = None;
    let write_image = |view_key: &ViewKey| {
        let original = file.open(view_key)?;
        let destination = output.write(pending, &original, view_key, &file.bytes)?;
        written = Some(destination.clone());
        Ok::<_, SharingError>((destination, original.len()))
    };
    let result = ViewLeaseStore::open(identity)?.spend(file.image, UnixMillis(unix_millis()), write_image);
    let ((destination, bytes), left) = result.inspect_err(|_| written.iter().for_each(OutputDestination::roll_back))?;
    Ok(SavedOfflineView { place: destination, bytes, left })
}

/// How the output file is named.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OutputFileNaming {
    /// The path given by the user.
    Explicit,
    /// The default name with the original's extension.
    Default,
    /// The original file name. A denied view saves nothing.
    Original,
    /// The original file name. A denied view saves the cover under the default name.
    OriginalOrCover,
}

/// The destination of an opened image. The original name and extension are unknown until the image is unsealed.
pub struct ViewOutputTarget {
    /// For [`OutputFileNaming::Original`], the default name in the target directory.
    base_path: PathBuf,
    naming: OutputFileNaming,
    overwrite: OverwritePolicy,
    /// The path of the sealed input file.
    sealed_path: PathBuf,
}

/// An integrity-checked sealed image and an open destination, both prepared before a view is spent.
pub struct PreparedImageView<'a> {
    output: ViewOutputTarget,
    file: &'a SealedImageFile,
    pending: PendingOutputWriter,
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
            Some(directory) if ensure_output_directory(directory)? => {
                (directory.join(ViewOutputTarget::DEFAULT_STEM), OutputFileNaming::OriginalOrCover)
            }
            Some(file) => (file.to_owned(), OutputFileNaming::Explicit),
        };
        Ok(ViewOutputTarget { base_path, naming, overwrite, sealed_path: sealed_path.to_owned() })
    }

    /// Creates an output that uses the original file name in `directory`.
    pub fn with_original_name(directory: &Path, overwrite: OverwritePolicy, sealed_path: &Path) -> ViewOutputTarget {
        let base_path = directory.join(ViewOutputTarget::DEFAULT_STEM);
        ViewOutputTarget {
            base_path,
            naming: OutputFileNaming::Original,
            overwrite,
            sealed_path: sealed_path.to_owned(),
        }
    }

    /// Runs the checks that could otherwise fail after a view is spent.
    ///
    /// # Errors
    /// Fails if the sealed image is corrupt or the destination is not writable.
    pub fn prepare(self, file: &SealedImageFile) -> Result<PreparedImageView<'_>, SharingError> {
        file.check()?;
        self.check(&file.bytes)?;
        let pending = self.open_pending(&file.bytes)?;
        Ok(PreparedImageView { output: self, file, pending })
    }

    fn path(&self, extension: &str) -> PathBuf {
        if self.naming == OutputFileNaming::Explicit {
            self.base_path.clone()
        } else {
            self.base_path.with_extension(extension)
        }
    }

    /// Checks for conflicting files. The original's format is not known yet, so all extensions are checked.
    fn check(&self, sealed: &[u8]) -> Result<(), OutputWriteError> {
        let mut extensions = ImageFileFormat::ALL.iter().flat_map(|format| format.extensions());
        extensions.try_for_each(|extension| self.sink(extension, sealed).map(|_| ()))
    }

    fn open_pending(&self, sealed: &[u8]) -> Result<PendingOutputWriter, OutputWriteError> {
        self.sink("part", sealed)?.open()
    }

    fn sink(&self, extension: &str, sealed: &[u8]) -> Result<OutputDestination, OutputWriteError> {
        let path = self.path(extension);
        // Overwrite a cover that an earlier denial left, but never the sealed input or what may be the only copy of it.
        let is_cover = path.metadata().is_ok_and(|file| file.is_file() && file.len() == sealed.len() as u64)
            && std::fs::read(&path).is_ok_and(|contents| contents == sealed);
        if is_cover && self.sealed_path.is_file() && !self.is_sealed_input(&path) {
            return OutputDestination::check_binary(&path, OverwritePolicy::Replace);
        }
        if self.naming != OutputFileNaming::Explicit {
            return Ok(OutputDestination::for_default_name(path, self.overwrite));
        }
        OutputDestination::check_binary(&path, self.overwrite)
    }

    fn is_sealed_input(&self, path: &Path) -> bool {
        self.sealed_path.canonicalize().ok() == path.canonicalize().ok()
    }

    fn write(
        &self,
        pending: PendingOutputWriter,
        original: &[u8],
        view_key: &ViewKey,
        sealed: &[u8],
    ) -> Result<OutputDestination, OutputWriteError> {
        let sink = if matches!(self.naming, OutputFileNaming::Original | OutputFileNaming::OriginalOrCover) {
            let path = self.base_path.with_file_name(safe_file_name(&view_key.name, original));
            // Never overwrite the sealed input, even with `--force`.
            let overwrite = if self.is_sealed_input(&path) { OverwritePolicy::Refuse } else { self.overwrite };
            OutputDestination::for_default_name(path, overwrite)
        } else {
            self.sink(
                ImageFileFormat::detect(original).map_or("bin", |format| format.extension(&view_key.name)),
                sealed,
            )?
        };
        pending.publish(original, &sink)
    }

    /// Saves the Access Denied image (the sealed file itself) as a `.png`. Skipped for stdout and pipes, where it could
    /// be mistaken for the original, and for original-name outputs, because the name is unknown.
    fn write_cover(&self, sealed: &[u8]) -> Result<Option<String>, OutputWriteError> {
        if self.naming == OutputFileNaming::Original {
            return Ok(None);
        }
        save_cover(&self.path("png"), sealed)
    }
}

/// Saves a sealed file as the Access Denied image: at `requested` with the extension `.png`, or under a numbered name
/// if that file exists. Returns the name of the new file, or `None` if `requested` is a pipe or the image is already
/// there.
pub fn save_cover(requested: &Path, sealed: &[u8]) -> Result<Option<String>, OutputWriteError> {
    if OutputDestination::check(requested, OverwritePolicy::Replace)?.file().is_none() {
        return Ok(None);
    }
    let path = requested.with_extension("png");
    if path.is_file() && std::fs::read(&path).is_ok_and(|contents| contents == sealed) {
        // The file is a cover from an earlier denial, or the sealed input itself.
        return Ok(None);
    }
    // An existing file may be a previously opened image. `--force` allows overwriting it with the original, but not
    // with the cover.
    Ok(Some(OutputDestination::Numbered(path).write(sealed)?.name()))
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
        assert!(output("cat.jpg", OverwritePolicy::Refuse).check(COVER).is_err());
        assert!(output("cat.jpg", OverwritePolicy::Replace).check(COVER).is_ok());
        assert!(output("no/such/cat.jpg", OverwritePolicy::Refuse).open_pending(COVER).is_err());

        let new_file = output("dog.jpg", OverwritePolicy::Refuse);
        let pending = new_file.open_pending(COVER).unwrap();
        let view_key =
            ViewKey { data_key: [0; 32], media_type: "image/jpeg".to_owned(), name: "../holiday.jpg".to_owned() };
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2, "the temporary file should exist");
        new_file.write(pending, b"dog", &view_key, COVER).unwrap();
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
        assert!(output("locked.png", OverwritePolicy::Refuse).check(COVER).is_err());
        let retry = output("denied.png", OverwritePolicy::Refuse);
        retry.write(retry.open_pending(COVER).unwrap(), b"granted", &view_key, COVER).unwrap();
        assert_eq!(std::fs::read(directory.path().join("denied.png")).unwrap(), b"granted");
        let default_named =
            ViewOutputTarget { naming: OutputFileNaming::Default, ..output("cat", OverwritePolicy::Refuse) };
        std::fs::remove_file(directory.path().join("cat.jpg")).unwrap();
        std::fs::write(directory.path().join("cat.png"), "cover").unwrap();
        assert!(default_named.check(COVER).is_ok(), "a cover from an earlier denial should be replaceable");
        std::fs::write(directory.path().join("cat.png"), "mine").unwrap();
        assert!(default_named.check(COVER).is_ok(), "the image should get a numeric suffix");
        let original_named = ViewOutputTarget::with_original_name(
            directory.path(),
            OverwritePolicy::Refuse,
            &directory.path().join("locked.png"),
        );
        for name in ["holiday.jpg", "holiday-2.jpg"] {
            let destination = original_named
                .write(original_named.open_pending(COVER).unwrap(), b"\xff\xd8\xff", &view_key, COVER)
                .unwrap();
            assert_eq!(destination.file(), Some(directory.path().join(name).as_path()));
            std::fs::read(directory.path().join(name)).unwrap();
        }
        drop(output("cow.jpg", OverwritePolicy::Refuse).open_pending(COVER).unwrap());
        assert_eq!(
            std::fs::read_dir(directory.path()).unwrap().count(),
            7,
            "an unpublished temporary file should be deleted"
        );
    }
}
