//! Opens a sealed (encrypted) image by spending a view, either online or from a lease (views reserved for offline use).
//!
//! The cluster charges each request ID only once. The request journal keeps the ID on disk until the image has been
//! saved or displayed, so that an interrupted view can be retried for free.
//!
//! The ID is also kept after a denial. The network may delay a duplicate of the denied request until the owner has
//! granted more views. That duplicate then spends a view, and only a retry with the same ID can use it.

use image_cloud_base::identity::{UserPrivateKeys, ViewKey};
use image_cloud_base::time::unix_millis;
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::{ClientError, Cluster, UserRequestSigner, new_request_id};
use image_cloud_client::keystore::{RequestJournalEntry, UserIdentity, ViewLeaseStore};
use image_cloud_protocol::id::{ImageId, NodeId, RequestId};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::rights::{ImageRightsAction, ViewBalance};
use image_cloud_protocol::sharing_api::ImageRightsActionResponse;
use image_cloud_protocol::user::UnixMillis;

use super::output_file::OutputDestination;
use super::view_output::PreparedImageView;
use super::{SharingError, UserSession};

/// The outcome of a view request.
pub enum ImageViewOutcome {
    /// The cluster allowed the view and sent the image's key.
    Released(ImageRightsActionResponse, ViewKey),
    /// The cluster denied the view. The error gives the reason.
    Denied(ClientError),
}

/// Requests and spends a view. Also returns the nodes that were tried, ending with the one that responded.
///
/// The view may have been spent even if this fails. Retry with the same ID to avoid being charged again. Also
/// reuse the ID after a denial.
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
        Err(error) if matches!(error.member_problem_code(), Some(ProblemCode::Denied | ProblemCode::WrongCluster)) => {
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
    /// The recipient's view counters, or `None` for the owner, whose views are not counted.
    pub right: Option<ViewBalance>,
    journal_entry: RequestJournalEntry,
}

impl OpenedImage {
    /// The ID of the view request.
    pub fn id(&self) -> RequestId {
        self.journal_entry.id
    }

    /// Completes the view. Call this once the image has been saved or displayed. Opening it again then spends another
    /// view.
    pub fn close(self) -> Result<(), SharingError> {
        Ok(self.journal_entry.close()?)
    }
}

/// The result of opening an image and saving it.
pub struct SavedImageView {
    /// Where the image was written.
    pub destination: OutputDestination,
    /// The image size in bytes.
    pub bytes: usize,
    /// The recipient's view counters, or `None` for the owner, whose views are not counted.
    pub right: Option<ViewBalance>,
}

/// An image that has been opened and saved.
pub struct ViewedImage {
    pub output: OutputDestination,
    pub bytes: usize,
    pub left: ViewsLeft,
}

#[derive(Clone, Copy, Debug)]
pub enum ViewsLeft {
    /// `None` for the owner, whose views are not counted.
    InCluster(Option<ViewBalance>),
    Leased(u64),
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
        let journal_entry = self.begin_view(file, id).await?;
        let (view_key, right) = self.spend_view(file, &journal_entry).await?;
        let original = file.open(&view_key)?;
        Ok(OpenedImage { original, released: view_key, right, journal_entry })
    }

    /// Returns the locked journal entry for a view of the image. A new entry gets the ID `id`.
    pub(super) async fn begin_view(
        &self,
        file: &SealedImageFile,
        id: RequestId,
    ) -> Result<RequestJournalEntry, SharingError> {
        let image_cluster = file.header.public.cluster_id;
        if image_cluster != self.signer().cluster {
            return Err(denied(format!("the image belongs to a different cluster ({image_cluster})")));
        }
        Ok(RequestJournalEntry::acquire_async(&self.identity, file.image, ImageRightsAction::View, id).await?)
    }

    /// Sends the request of `journal_entry`, and returns the image's key and the user's balance.
    ///
    /// Leave the entry open after an error, because the view may already be spent: the response may be lost, or the file
    /// may turn out to be corrupt. A retry is then free.
    pub(super) async fn spend_view(
        &self,
        file: &SealedImageFile,
        journal_entry: &RequestJournalEntry,
    ) -> Result<(ViewKey, Option<ViewBalance>), SharingError> {
        let (_tried_nodes, outcome) =
            request_view(&self.cluster, self.signer(), self.identity.secrets(), file, journal_entry.id).await;
        match outcome? {
            ImageViewOutcome::Released(response, view_key) => Ok((view_key, response.right)),
            ImageViewOutcome::Denied(error) => {
                journal_entry.mark_denied()?;
                Err(denied(error.to_string()))
            }
        }
    }

    /// Whether a view may have been spent without the image being displayed. If so, reopening it is free.
    pub fn has_pending_view(&self, image: ImageId) -> Result<bool, SharingError> {
        Ok(RequestJournalEntry::has_pending_view(&self.identity, image)?)
    }

    /// Whether the last view request was denied. A delayed copy of that request may have spent a view that was granted
    /// later. In that case, retrying the request opens the image even if no views are left.
    #[doc(hidden)]
    pub fn has_denied_view(&self, image: ImageId) -> Result<bool, SharingError> {
        Ok(RequestJournalEntry::has_denied_view(&self.identity, image)?)
    }

    /// Records that an opened image was displayed or saved. Opening it again spends another view.
    pub fn mark_seen(&self, image: ImageId) -> Result<(), SharingError> {
        if self.has_pending_view(image)? {
            // `acquire` returns the pending entry, so the new ID goes unused.
            let journal_entry =
                RequestJournalEntry::acquire(&self.identity, image, ImageRightsAction::View, new_request_id())?;
            journal_entry.close()?;
        }
        Ok(())
    }

    /// Spends a view and saves the image. If access is denied, saves the cover (the Access Denied image) instead.
    ///
    /// # Errors
    /// Returns [`SharingError::Denied`], with the path of the saved cover, if access is denied.
    pub async fn view(&self, prepared: PreparedImageView<'_>) -> Result<SavedImageView, SharingError> {
        let PreparedImageView { output, file, writer } = prepared;
        let opened = match self.open_image(file).await {
            Err(SharingError::Denied { why, .. }) => {
                let cover = output.write_cover(&file.bytes);
                return Err(SharingError::Denied { why, cover });
            }
            Err(error) => return Err(error),
            Ok(opened) => opened,
        };
        let written = output.write(writer, &opened.original, &opened.released, &file.bytes);
        let destination = written.map_err(SharingError::NotKept)?;
        let viewed = SavedImageView { destination, bytes: opened.original.len(), right: opened.right };
        opened.close()?;
        Ok(viewed)
    }
}

/// Builds the error for a denied view for which no Access Denied image (`cover`) was saved.
fn denied(reason: String) -> SharingError {
    SharingError::Denied { why: reason, cover: Ok(None) }
}

/// Unseals an image with its leased key and passes it to `save`. The view is spent only after that, so that a full disk
/// does not cost a view. If the view cannot be spent, the saved file is rolled back.
pub(super) fn spend_leased_view(
    identity: &UserIdentity,
    file: &SealedImageFile,
    save: impl FnOnce(&[u8], &ViewKey) -> Result<OutputDestination, SharingError>,
) -> Result<ViewedImage, SharingError> {
    let leases = ViewLeaseStore::open(identity)?;
    // `spend` runs the closure, and then deducts the view. If the deduction fails, `spend` returns only the error, so
    // the saved file is remembered here.
    let mut file_to_roll_back = None;
    let result = leases.spend(file.image, UnixMillis(unix_millis()), |key| {
        let original = file.open(key)?;
        let destination = save(&original, key)?;
        file_to_roll_back = Some(destination.clone());
        Ok((destination, original.len()))
    });
    match result {
        Ok(((output, bytes), views_left)) => Ok(ViewedImage { output, bytes, left: ViewsLeft::Leased(views_left) }),
        Err(error) => {
            if let Some(destination) = file_to_roll_back {
                destination.roll_back();
            }
            Err(error)
        }
    }
}
