//! Opens several images, and resumes after an interruption.
//!
//! The cluster charges each request ID only once, so a stored ID opens its image again for free. Until the image is
//! saved, the ID is in the request journal, where any command can use it. Then the batch *collects* the view: the ID
//! moves to the batch's record (its progress file), where only a rerun of this batch can use it.

use std::path::{Path, PathBuf};

use image_cloud_base::identity::ViewKey;
use image_cloud_base::time::unix_millis;
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::{RequestJournalEntry, UserIdentity, ViewLeaseStore};
use image_cloud_image::safe_file_name;
use image_cloud_protocol::id::{ImageId, RequestId};
use image_cloud_protocol::rights::{ImageRightsAction, ViewBalance};
use image_cloud_protocol::user::UnixMillis;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OnceCell};
use tokio::task::unconstrained;

use super::batch::{BatchError, BatchInputs, BatchOutputs, BatchRecord, FromFile, PlannedImage, SavedFile, Turn};
use super::output_file::{OutputDestination, PendingOutputWriter};
use super::view::{ImageViewOutcome, request_view, spend_leased_view};
pub use super::view::{ViewedImage, ViewsLeft};
use super::view_output::PreparedImageView;
use super::{SharingError, UserSession};

/// The user who opens the images, and how their views are counted.
pub enum Viewer {
    /// The cluster counts the views.
    Online(Box<UserSession>),
    /// Uses leased views without contacting the cluster.
    Offline(Box<UserIdentity>),
}

impl Viewer {
    /// Opens a single image.
    pub async fn view(&self, prepared: PreparedImageView<'_>) -> Result<ViewedImage, SharingError> {
        match self {
            Viewer::Online(session) => {
                let saved = session.view(prepared).await?;
                Ok(ViewedImage {
                    output: saved.destination,
                    bytes: saved.bytes,
                    left: ViewsLeft::InCluster(saved.right),
                })
            }
            Viewer::Offline(identity) => {
                let PreparedImageView { output, file, writer } = prepared;
                spend_leased_view(identity, file, |original, key| {
                    Ok(output.write(writer, original, key, &file.bytes)?)
                })
            }
        }
    }

    fn identity(&self) -> &UserIdentity {
        match self {
            Viewer::Online(session) => &session.identity,
            Viewer::Offline(identity) => identity,
        }
    }
}

/// Saves each image under its original name.
pub struct ViewBatch<'a> {
    viewer: &'a Viewer,
    inputs: &'a BatchInputs,
    outputs: &'a BatchOutputs,
    record: BatchRecord<RecordedView>,
    /// The queue in which images wait to lock their journal entries. This mutex is first in, first out.
    lock_queue: Mutex<()>,
}

/// An image's entry in the batch's record.
#[derive(Clone, Serialize, Deserialize)]
struct RecordedView {
    file: SavedFile,
    payment: Payment,
    /// Whether the view now belongs to this batch, because the image was saved.
    is_collected: bool,
}

/// How a view was spent: by a request to the cluster, or from a lease (views reserved for offline use).
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Payment {
    Request { id: RequestId, right: Option<ViewBalance> },
    Lease,
}

/// An image that is ready to be saved.
struct DecryptedImage<'a> {
    image: ImageId,
    original: &'a [u8],
    key: &'a ViewKey,
    payment: Payment,
}

impl<'a> ViewBatch<'a> {
    pub fn open(viewer: &'a Viewer, inputs: &'a BatchInputs, outputs: &'a BatchOutputs) -> Result<Self, SharingError> {
        let command = match viewer {
            Viewer::Online(_) => "view",
            Viewer::Offline(_) => "view --offline",
        };
        let record = BatchRecord::<RecordedView>::open(&viewer.identity().directory, command, inputs, Some(outputs))?;
        // Keep this run from overwriting the results of the earlier one.
        for earlier in record.earlier_results() {
            earlier.file.protect_from_overwrite(outputs);
        }
        Ok(ViewBatch { viewer, inputs, outputs, record, lock_queue: Mutex::new(()) })
    }

    pub fn is_resumed(&self) -> bool {
        self.record.is_resumed()
    }

    pub fn has_pending_images(&self) -> bool {
        self.record.has_pending_images()
    }

    /// Opens and saves one image. Waiting for its `turn` saves the images in input order, so that every run picks the
    /// same file names.
    pub async fn view(&self, image: &PlannedImage, turn: Turn) -> Result<FromFile<ViewedImage>, BatchError> {
        let result = self.view_first_intact_file(image, &turn).await;
        // Count the image as finished, unless its error leaves it for the next run.
        self.record.count_if_finished(result)
    }

    /// The inputs may have several copies of the image. They share one journal entry, because locking it a second time
    /// would break the order of the locks.
    async fn view_first_intact_file(
        &self,
        image: &PlannedImage,
        turn: &Turn,
    ) -> Result<FromFile<ViewedImage>, BatchError> {
        let journal_entry = OnceCell::new();
        let view_file = async |_: &Path, file: SealedImageFile| Ok(self.view_file(&file, &journal_entry, turn).await?);
        let viewed = self.inputs.try_files(image, view_file).await?;
        if let Some(journal_entry) = journal_entry.into_inner() {
            journal_entry.close()?;
        }
        Ok(viewed)
    }

    /// Takes the first of these ways that is possible:
    /// 1. Keep the file that an earlier run saved, if that file is intact.
    /// 2. Save the image again for free, if an earlier run collected the view.
    /// 3. Spend a view.
    async fn view_file(
        &self,
        file: &SealedImageFile,
        journal_entry: &OnceCell<RequestJournalEntry>,
        turn: &Turn,
    ) -> Result<ViewedImage, SharingError> {
        let earlier = self.record.earlier_result(&file.image.to_string());
        if let Some(earlier) = earlier
            && let Some((output, contents)) = earlier.file.read_if_intact(self.outputs)
        {
            return self.finish_earlier_view(file.image, earlier.clone(), output, contents.len());
        }

        // Check that the input is intact and the directory is writable before spending a view. The output name is a
        // placeholder, because the original name is unknown until the image is decrypted.
        file.check()?;
        let writer = OutputDestination::Numbered(self.outputs.directory().join("viewable_image")).open()?;
        if let Some(earlier) = earlier
            && earlier.is_collected
        {
            return self.save_again(file, earlier.payment, writer, turn).await;
        }
        match self.viewer {
            Viewer::Online(session) => {
                let journal_entry = journal_entry.get_or_try_init(|| self.lock_in_input_order(session, file)).await?;
                self.view_online(session, file, journal_entry, writer, turn).await
            }
            Viewer::Offline(identity) => self.view_from_lease(identity, file, writer),
        }
    }

    /// An image keeps its lock until all earlier images are saved. If it took the lock ahead of one of them, two commands
    /// with opposite orders could wait for each other forever.
    async fn lock_in_input_order(
        &self,
        session: &UserSession,
        file: &SealedImageFile,
    ) -> Result<RequestJournalEntry, SharingError> {
        // Images start in input order, and get here without yielding. `unconstrained` keeps tokio from making one yield
        // before it has joined the queue.
        let _head_of_queue = unconstrained(self.lock_queue.lock()).await;
        session.begin_view(file, new_request_id()).await
    }

    async fn view_online(
        &self,
        session: &UserSession,
        file: &SealedImageFile,
        journal_entry: &RequestJournalEntry,
        writer: PendingOutputWriter,
        turn: &Turn,
    ) -> Result<ViewedImage, SharingError> {
        let (key, right) = session.spend_view(file, journal_entry).await?;
        let original = file.open(&key)?;
        turn.wait().await;
        let payment = Payment::Request { id: journal_entry.id, right };
        let decrypted = DecryptedImage { image: file.image, original: &original, key: &key, payment };
        let (output, recorded) = self.record_and_save(&decrypted, writer)?;
        self.mark_collected(file.image, recorded)?;
        Ok(ViewedImage { output, bytes: original.len(), left: ViewsLeft::InCluster(right) })
    }

    /// Needs no `Turn`: offline views never wait, so they already finish in input order.
    fn view_from_lease(
        &self,
        identity: &UserIdentity,
        file: &SealedImageFile,
        writer: PendingOutputWriter,
    ) -> Result<ViewedImage, SharingError> {
        let mut view_to_collect = None;
        let saved = spend_leased_view(identity, file, |original, key| {
            let decrypted = DecryptedImage { image: file.image, original, key, payment: Payment::Lease };
            let (output, recorded) = self.record_and_save(&decrypted, writer)?;
            view_to_collect = Some(recorded);
            Ok(output)
        })?;
        // The leased view is spent only after the closure returns, so it cannot be collected earlier.
        if let Some(recorded) = view_to_collect {
            self.mark_collected(file.image, recorded)?;
        }
        Ok(saved)
    }

    /// Saves an image whose earlier file is missing or has changed, without paying again.
    async fn save_again(
        &self,
        file: &SealedImageFile,
        payment: Payment,
        writer: PendingOutputWriter,
        turn: &Turn,
    ) -> Result<ViewedImage, SharingError> {
        let key = match (self.viewer, payment) {
            (Viewer::Online(session), Payment::Request { id, .. }) => repeat_request(session, file, id).await?,
            // Online and offline runs have separate records, so this is an offline run that paid from a lease.
            _ => {
                let leases = ViewLeaseStore::open(self.viewer.identity())?;
                leases.key(file.image, UnixMillis(unix_millis()))?
            }
        };
        let original = file.open(&key)?;
        turn.wait().await;
        let decrypted = DecryptedImage { image: file.image, original: &original, key: &key, payment };
        let (output, recorded) = self.record_and_save(&decrypted, writer)?;
        self.finish_earlier_view(file.image, recorded, output, original.len())
    }

    /// Completes the steps that an earlier run may have missed after it saved the image: collecting the view, and
    /// removing its ID from the request journal.
    fn finish_earlier_view(
        &self,
        image: ImageId,
        recorded: RecordedView,
        output: OutputDestination,
        bytes: usize,
    ) -> Result<ViewedImage, SharingError> {
        let identity = self.viewer.identity();
        let payment = recorded.payment;
        if !recorded.is_collected {
            self.mark_collected(image, recorded)?;
        }
        let left = match payment {
            Payment::Request { id, right } => {
                RequestJournalEntry::close_if_pending(identity, image, ImageRightsAction::View, id)?;
                ViewsLeft::InCluster(right)
            }
            Payment::Lease => {
                let leases = ViewLeaseStore::open(identity)?;
                ViewsLeft::Leased(leases.views_left(image, UnixMillis(unix_millis()))?)
            }
        };
        Ok(ViewedImage { output, bytes, left })
    }

    /// Adds the image to the batch's record, and then writes its file.
    fn record_and_save(
        &self,
        decrypted: &DecryptedImage<'_>,
        writer: PendingOutputWriter,
    ) -> Result<(OutputDestination, RecordedView), SharingError> {
        let DecryptedImage { image, original, key, payment } = *decrypted;
        let record_key = image.to_string();
        // A view that an earlier run collected stays collected when its image is saved again.
        let is_collected = self.record.earlier_result(&record_key).is_some_and(|earlier| earlier.is_collected);
        let mut recorded = RecordedView { file: SavedFile::of(original), payment, is_collected };
        let name = PathBuf::from(safe_file_name(&key.name, original));
        let output = self.outputs.save_with(&name, |destination| {
            recorded.file.set_destination(destination);
            self.record.append(&record_key, &recorded)?;
            writer.publish(original, destination).map_err(SharingError::NotKept)
        })?;
        Ok((output, recorded))
    }

    /// Durably records that the image was saved, so that its view now belongs to this batch.
    fn mark_collected(&self, image: ImageId, recorded: RecordedView) -> Result<(), SharingError> {
        let recorded = RecordedView { is_collected: true, ..recorded };
        Ok(self.record.append_durably(&image.to_string(), &recorded)?)
    }
}

/// Gets the key of a view that was already spent. The cluster denies it if the owner has revoked access since.
async fn repeat_request(session: &UserSession, file: &SealedImageFile, id: RequestId) -> Result<ViewKey, SharingError> {
    let (_tried_nodes, outcome) =
        request_view(&session.cluster, session.signer(), session.identity.secrets(), file, id).await;
    match outcome? {
        ImageViewOutcome::Released(_, key) => Ok(key),
        ImageViewOutcome::Denied(error) => Err(SharingError::Denied { why: error.to_string(), cover: Ok(None) }),
    }
}
