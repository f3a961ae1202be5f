//! Shares images with users and through share links. The CLI and the gallery call [`UserSession::share`], and albums
//! run the same steps through [`Sharer`].

mod encryption;
mod error;
mod execution;
mod link;
mod offer;
mod outcome;
mod request;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_protocol::id::UserId;
use image_cloud_protocol::user::User;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

pub use error::ShareError;
pub(super) use execution::Execution;
pub use outcome::{
    AlbumRemoval, LinkChange, SentOffer, ShareEvent, ShareEventFn, ShareFailure, ShareOutcome, ShareWarning,
    SharedImage, SharedLink,
};
pub use request::{ClusterStorage, ImageSource, LinkRecipient, ShareRequest, parse_display_name};

use super::batch::{BatchOutputs, run_in_order};
use super::output_file::OverwritePolicy;
use super::photos::plan::Command;
use super::photos::{Detail, Photos};
use super::{SharingError, UserSession, blocking};

const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

impl UserSession {
    /// Shares images: creates the requested links, then encrypts each image locally and offers it to the recipients.
    /// If the request has only links, no encrypted file is written. An image that was shared before is reused.
    ///
    /// Users get no photo's location, unless [`ShareRequest::keep_location`] is set.
    ///
    /// A repeat adds no views. A photo that you took away from a recipient is [withheld](ShareWarning::Withheld), unless
    /// [`ShareRequest::restore`] is set. Waits while another share or album edit of this user runs.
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
        let images = ImageSource::distinct(images);
        let sharer = Sharer::new(self, request, on_event);
        let recipients = sharer.validate_recipients().await?;
        let _lock = sharer.wait_for_other_commands().await?;
        let photos = Photos::open(self, &request.limits).await?;
        photos.start_giving()?;
        for link in &request.links {
            sharer.new_link(link, photos.now()).await?.check_room(images.len())?;
            photos.update(|world| world.add_links_named(&link.name));
        }

        let users: Vec<(UserId, u64)> = recipients.iter().map(|(user, views)| (user.id, *views)).collect();
        let mut execution = Execution::new(&sharer, &photos, recipients.into_iter().map(|(user, _)| user));
        let share = async {
            execution.read_inputs(&images, &BTreeSet::new()).await?;
            if execution.inputs.is_empty() && !images.is_empty() {
                return Ok(());
            }
            photos.observe(execution.inputs.iter().map(|input| &input.contents), Detail::Balances).await?;
            photos.start_giving()?;
            photos.read_earlier_files(&execution.inputs)?;
            let expiry = request.expiry(photos.now());
            let command = Command::Share {
                users: &users,
                links: &request.links,
                expiry,
                restores: request.restore,
                keeps_location: request.keep_location,
            };
            let mut plan = photos.plan(&command, &execution.inputs);
            while !plan.to_clean.is_empty() {
                execution.make_stand_ins(&plan).await?;
                plan = photos.plan(&command, &execution.inputs);
            }
            execution.restrict(&mut plan).await?;
            execution.give_all(&plan).await
        };
        let result = share.await;
        photos.finish_giving().await;
        Ok(sharer.finish(&photos, result))
    }
}

/// The steps of sharing, and the outcome so far.
pub(super) struct Sharer<'a> {
    pub session: &'a UserSession,
    pub request: &'a ShareRequest,
    on_event: &'a ShareEventFn<'a>,
    outcome: Mutex<ShareOutcome>,
    reported_failures: Mutex<BTreeSet<(Option<String>, String)>>,
    outputs: BatchOutputs,
    /// Images with the same output path take turns holding its lock.
    output_path_locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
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
            reported_failures: Mutex::default(),
            outputs: BatchOutputs::new(current_directory, OverwritePolicy::Refuse, protected_inputs),
            output_path_locks: Mutex::default(),
        }
    }

    /// Takes the lock that lets one share or album edit run at a time. Two of them could each give a photo's views.
    pub async fn wait_for_other_commands(&self) -> Result<File, ShareError> {
        let mut has_warned = false;
        loop {
            if let Some(lock) = self.session.album_store().try_lock_albums()? {
                return Ok(lock);
            }
            if !std::mem::replace(&mut has_warned, true) {
                (self.on_event)(ShareEvent::Waiting);
            }
            tokio::time::sleep(LOCK_RETRY_DELAY).await;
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
        let reads_pipe = |_| false;
        let start = |index: usize, _turn| work(&items[index]);
        match run_in_order(items.len(), no_network_throttle, reads_pipe, start, report_or_stop).await {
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
        // There can be one per input, and each is new.
        let is_unique = matches!(warning, ShareWarning::SamePhoto { .. });
        if is_unique || !self.outcome.lock().warnings.contains(&warning) {
            (self.on_event)(ShareEvent::Warning(&warning));
            self.outcome.lock().warnings.push(warning);
        }
    }

    /// Records a failure. `image` is `None` if the failure does not concern a single image.
    pub fn fail(&self, image: Option<String>, error: ShareError) {
        // An image can fail for its links, and again for its users.
        if !self.reported_failures.lock().insert((image.clone(), error.to_string())) {
            return;
        }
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
    pub fn finish(&self, photos: &Photos<'_>, result: Result<(), ShareError>) -> ShareOutcome {
        for warning in photos.take_warnings() {
            self.warn(warning.into());
        }
        if let Err(error) = result {
            self.fail(None, error);
        }
        std::mem::take(&mut self.outcome.lock())
    }
}

/// Whether the cluster rejected the request for a reason that a retry cannot change.
pub(super) fn is_rejection(error: &SharingError) -> bool {
    error.problem_code().is_some_and(|code| !code.is_retryable())
}
