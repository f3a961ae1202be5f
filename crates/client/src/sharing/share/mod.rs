//! Shares images with users and through share links. The CLI and the gallery call [`UserSession::share`], and albums
//! run the same steps through [`Sharer`].

mod earlier_access;
mod edited_file;
mod error;
mod link;
mod offer;
mod outcome;
mod request;
pub(super) mod restored_access;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::user::User;
use image_cloud_base::task::spawn_blocking;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

pub(super) use earlier_access::EarlierAccess;
pub(super) use edited_file::{EditedFile, OtherFile};
pub use error::ShareError;
pub(super) use error::quote;
pub(super) use link::LinkDraft;
pub(super) use offer::{SealedImage, SealedImageIndex};
pub use outcome::{
    AlbumRemoval, LinkChange, SentOffer, ShareEvent, ShareEventFn, ShareFailure, ShareOutcome, ShareWarning,
    SharedImage, SharedLink,
};
pub use request::{ClusterStorage, ImageSource, LinkRecipient, ShareRequest, parse_display_name};

use super::batch::{BatchOutputs, run_in_order};
use super::output_file::OverwritePolicy;
use super::{SharingError, UserSession};

impl UserSession {
    /// Shares images: creates the requested links, then encrypts each image locally and offers it to the recipients.
    /// If the request has only links, no encrypted file is written. An image that was shared before is reused.
    /// If the share gives back access that the owner had taken away, [`ShareOutcome::warnings`] says so.
    ///
    /// An image that cannot be shared does not affect the others. It is listed in [`ShareOutcome::failures`].
    ///
    /// # Errors
    /// Fails without changing anything if a recipient or a link is invalid.
    pub async fn share(&self, images: &[ImageSource], request: &ShareRequest) -> Result<ShareOutcome, ShareError> {
        self.share_with_events(images, request, &|_| ()).await
    }

    /// Like [`share`](Self::share), but also reports progress and each result as soon as it is available.
    pub async fn share_with_events(
        &self,
        images: &[ImageSource],
        request: &ShareRequest,
        on_event: &ShareEventFn<'_>,
    ) -> Result<ShareOutcome, ShareError> {
        let images: Vec<ImageSource> = ImageSource::distinct(images).into_iter().cloned().collect();
        let sharer = Sharer::new(self, request, on_event);
        let recipients = sharer.validate_recipients().await?;
        let links = sharer.draft_links(images.len()).await?;

        let catalog = self.identity.readable_catalog_entries();
        let earlier = EarlierAccess::new(self, &catalog.readable, &request.limits);

        let mut result = sharer.create_links(links, &images, &earlier).await;
        let has_only_links = !request.links.is_empty() && recipients.is_empty();
        if result.is_ok() && !has_only_links {
            result = sharer.seal_and_offer(&images, &recipients, catalog, &earlier).await;
        }
        Ok(sharer.finish(result))
    }
}

/// The steps of sharing, and the outcome so far.
pub(super) struct Sharer<'a> {
    pub session: &'a UserSession,
    pub request: &'a ShareRequest,
    on_event: &'a ShareEventFn<'a>,
    outcome: Mutex<ShareOutcome>,
    outputs: BatchOutputs,
    /// Images with the same output path take turns holding its lock.
    output_path_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// The existing sealed (encrypted) files that have been matched to an input for reuse. Each is matched only once,
    /// so that two identical inputs do not end up with the same sealed file.
    claimed_for_reuse: Mutex<BTreeSet<ImageId>>,
    /// The sealed image that was found at each path, so that a file is not read once per input with a similar name.
    found_images: Mutex<BTreeMap<PathBuf, Option<ImageId>>>,
}

impl<'a> Sharer<'a> {
    pub fn new(session: &'a UserSession, request: &'a ShareRequest, on_event: &'a ShareEventFn<'a>) -> Sharer<'a> {
        let current_directory = Path::new("");
        // No file is ever overwritten, so the inputs need no protection.
        let protected_inputs = [];
        Sharer {
            session,
            request,
            on_event,
            outcome: Mutex::default(),
            outputs: BatchOutputs::new(current_directory, OverwritePolicy::Refuse, protected_inputs),
            output_path_locks: Mutex::default(),
            claimed_for_reuse: Mutex::default(),
            found_images: Mutex::default(),
        }
    }

    /// Looks up the requested recipients, and returns them with their view quotas.
    pub async fn validate_recipients(&self) -> Result<Vec<(User, u64)>, ShareError> {
        // `resolve_recipients` rejects unknown, banned and duplicate recipients. It returns only their IDs, so the loop
        // below fetches the full user records.
        let quotas = self.session.resolve_recipients(&self.request.to).await?;
        if quotas.contains_key(&self.session.identity.user()) {
            return Err(ShareError::OwnerAsRecipient);
        }
        let mut recipients = Vec::new();
        for (name, views) in &self.request.to {
            let user = self.session.get_user(name).await?;
            if let Some(warning) = ShareWarning::for_recipient(&user) {
                self.warn(warning);
            }
            recipients.push((user, *views));
        }
        Ok(recipients)
    }

    /// Calls `work` for a few items at a time, and passes the results to `report` in order.
    ///
    /// # Errors
    /// Stops at an error that affects all items, so that the remaining ones do not each wait for a timeout.
    pub async fn report_each<'i, T, R>(
        &self,
        items: &'i [T],
        work: impl AsyncFn(&'i T) -> Result<R, ShareError>,
        mut report: impl FnMut(&'i T, Result<R, ShareError>),
    ) -> Result<(), ShareError> {
        let report_or_stop = |index: usize, result: Result<R, ShareError>| {
            match result {
                Err(error) if error.affects_all_images() => return ControlFlow::Break(error),
                result => report(&items[index], result),
            }
            (self.on_event)(ShareEvent::Progress { done: index + 1, total: items.len() });
            ControlFlow::Continue(())
        };
        let no_network_throttle = None;
        match run_in_order(items.len(), no_network_throttle, |index, _turn| work(&items[index]), report_or_stop).await {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(error) => Err(error),
        }
    }

    /// Like [`report_each`](Self::report_each), but returns one result per item. The outer error is one that
    /// affects all items.
    pub async fn for_each<'i, T, R>(
        &self,
        items: &'i [T],
        work: impl AsyncFn(&'i T) -> Result<R, ShareError>,
    ) -> Result<Vec<Result<R, ShareError>>, ShareError> {
        let mut results = Vec::new();
        self.report_each(items, work, |_, result| results.push(result)).await?;
        Ok(results)
    }

    /// Waits for the earlier images with the same output path, so that their files get numeric suffixes in input order.
    /// Hold the guard until the sealed file is saved.
    pub async fn lock_output_path(&self, source: &ImageSource) -> OwnedMutexGuard<()> {
        let path_lock = self.output_path_locks.lock().entry(source.destination.name()).or_default().clone();
        path_lock.lock_owned().await
    }

    /// Reports a warning, unless it was reported before.
    pub fn warn(&self, warning: ShareWarning) {
        if !self.outcome.lock().warnings.contains(&warning) {
            (self.on_event)(ShareEvent::Warning(&warning));
            self.outcome.lock().warnings.push(warning);
        }
    }

    /// Records a failure. `image` is `None` if the failure does not concern a single image.
    pub fn fail(&self, image: Option<String>, error: ShareError) {
        if let Some(image) = &image {
            (self.on_event)(ShareEvent::ImageFailed { image, reason: &error.to_string() });
        }
        self.outcome.lock().failures.push(ShareFailure { image, error });
    }

    pub fn report_image(&self, image: SharedImage) {
        for warning in &image.warnings {
            self.warn(warning.clone());
        }
        (self.on_event)(ShareEvent::Image(&image));
        self.outcome.lock().images.push(image);
    }

    pub fn report_link(&self, link: SharedLink) {
        for warning in &link.warnings {
            self.warn(warning.clone());
        }
        (self.on_event)(ShareEvent::Link(&link));
        self.outcome.lock().links.push(link);
    }

    pub fn report_removal(&self, removal: AlbumRemoval) {
        (self.on_event)(ShareEvent::Removal(&removal));
        self.outcome.lock().removals.push(removal);
    }

    /// Returns the outcome. If `result` is an error, the work stopped early.
    pub fn finish(self, result: Result<(), ShareError>) -> ShareOutcome {
        if let Err(error) = result {
            self.fail(None, error);
        }
        self.outcome.into_inner()
    }
}

/// Runs file I/O or image processing on another thread, so that it overlaps with other images and with uploads.
async fn blocking<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> R {
    spawn_blocking(work).await.unwrap_or_else(|error| resume_unwind(error.into_panic()))
}

/// Whether the cluster rejected the request for a reason that a retry cannot change.
fn is_rejection(error: &SharingError) -> bool {
    error.problem_code().is_some_and(|code| !code.is_retryable())
}
