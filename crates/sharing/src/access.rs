//! Lists what a name can open, and takes that away, for programs and the gallery. `client revoke` runs the same plans,
//! but reports each copy as soon as it is closed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures::{StreamExt, stream};
use image_cloud_client::api::new_request_id;
use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::user::UnixMillis;

use super::batch::{BatchError, BatchInputs, Scan, ScanOptions, Wanted};
use super::names::fold_name;
use super::permissions::MAX_CONCURRENT_QUERIES;
use super::photos::{AccessState, AppliedChange, CopyCache, PermissionChange, PermissionChanges, Photos};
use super::{RemovedGrantee, ShareError, ShareEvent, ShareEventFn, ShareWarning, SharingError, UserSession};
use crate::limits::configured_limits;

/// A photo that a user or a share link can open now.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenPhoto {
    /// The original's file name. If only links have the photo, it is the name that their visitors see.
    pub name: String,
    /// The encrypted image, for [`UserSession::revoke_images`].
    pub image: ImageId,
    /// The number of the share link that opens the photo, or `None` if the user does.
    pub link: Option<u64>,
    /// `None` for unlimited views.
    pub views_left: Option<u64>,
    pub expires: Option<UnixMillis>,
}

/// What a revocation has ended.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RevokeOutcome {
    /// One entry for each encrypted image that had views left.
    pub closed: Vec<ClosedPhoto>,
    /// The albums from which [`UserSession::revoke_all`] has removed the name.
    pub albums: Vec<String>,
    /// The numbers of the share links that it has withdrawn.
    pub links: Vec<u64>,
    pub warnings: Vec<ShareWarning>,
}

/// A photo that no longer opens for a user or a share link.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClosedPhoto {
    /// The original's file name. If only links have the photo, it is the name that their visitors see.
    pub name: String,
    pub image: ImageId,
    /// The number of the share link that opened the photo, or `None` if the user did.
    pub link: Option<u64>,
    /// Whether you did not name the photo, but it may be the same as one that you did.
    pub is_related: bool,
}

/// What a completed permission command has done.
pub struct CompletedChanges {
    pub applied: Vec<AppliedChange>,
    pub removed: RemovedGrantee,
    pub warnings: Vec<ShareWarning>,
}

impl UserSession {
    /// Lists your photos that the user and the share links called `name` can open now, sorted by file name.
    ///
    /// # Errors
    /// Fails if no user or active link has that name, or if the cluster is unavailable.
    pub async fn open_photos(&self, name: &str) -> Result<Vec<OpenPhoto>, ShareError> {
        let photos = Photos::open(self, &configured_limits(None)).await?;
        // A damaged record may describe an image that is open.
        if let Some(error) = photos.take_damage() {
            return Err(error.into());
        }
        let mut overview = photos.overview(&CopyCache::default(), BTreeMap::new(), usize::MAX).await?;
        let user = self.find_user(name).await?;
        let folded = fold_name(user.as_ref().map_or(name, |user| &user.name));
        overview.names.retain(|_, other| fold_name(other) == folded);
        if user.is_none() && overview.names.is_empty() {
            let detail = format!("no user or active share link is called {}", name.escape_debug());
            return Err(ShareError::InvalidInput { detail });
        }
        let mut open = Vec::new();
        for photo in &overview.photos {
            for access in photo.access.iter().filter(|access| access.state == AccessState::Open) {
                if overview.names.contains_key(&access.holder) {
                    open.push(OpenPhoto {
                        name: photo.name.clone(),
                        image: access.image.unwrap_or(photo.image),
                        link: overview.links.iter().find(|link| link.id == access.holder).map(|link| link.number),
                        views_left: access.left,
                        expires: access.expires,
                    });
                }
            }
        }
        open.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(open)
    }

    /// Takes photos away from the user and the share links called `name`, like `client revoke`. Each path is an original,
    /// an encrypted file, or a folder with its subfolders.
    ///
    /// This closes every version and copy of the photos, and photos that may be the same. Later shares
    /// [withhold](ShareWarning::Withheld) them, until you [restore](super::ShareRequest::restore) them.
    ///
    /// # Errors
    /// Fails if the name or a path is unknown, or if the cluster is unavailable. Whatever can be closed is closed even
    /// then, and repeating the call is safe.
    pub async fn revoke(&self, paths: &[impl AsRef<Path>], name: &str) -> Result<RevokeOutcome, ShareError> {
        let paths: Vec<PathBuf> = paths.iter().map(|path| path.as_ref().to_owned()).collect();
        let limits = configured_limits(None);
        let mut scan =
            Scan::new(&paths, ScanOptions { wanted: Wanted::Sealed, is_recursive: true, limits, store: None });
        let change = PermissionChange::Revoke { grantee: name.to_owned() };
        let restores = false;
        let changes = PermissionChanges::plan(self, &mut scan, change, restores).await?;
        let completed = changes.complete(&|_| ()).await?;
        let (_, failed_inputs) = BatchInputs::plan(scan);
        match failed_inputs.into_iter().next() {
            Some(input) => {
                Err(ShareError::InvalidInput { detail: format!("{}: {}", input.path.display(), input.error) })
            }
            None => Ok(completed.into()),
        }
    }

    /// Like [`revoke`](Self::revoke), for the photos of these encrypted images. Needs none of their files.
    pub async fn revoke_images(&self, images: &[ImageId], name: &str) -> Result<RevokeOutcome, ShareError> {
        let change = PermissionChange::Revoke { grantee: name.to_owned() };
        let changes = PermissionChanges::of_images(self, &configured_limits(None), images, change).await?;
        Ok(changes.complete(&|_| ()).await?.into())
    }

    /// Takes every photo away from the user and the share links called `name`, like `client revoke --all`. Also removes
    /// the name from your albums, and withdraws its links and offers.
    ///
    /// # Errors
    /// See [`revoke`](Self::revoke).
    pub async fn revoke_all(&self, name: &str) -> Result<RevokeOutcome, ShareError> {
        let change = PermissionChange::RevokeAll { grantee: name.to_owned() };
        let changes = PermissionChanges::of_images(self, &configured_limits(None), &[], change).await?;
        Ok(changes.complete(&|_| ()).await?.into())
    }
}

impl PermissionChanges<'_> {
    /// Applies all changes and ends the command. Every step runs before the first error is returned, so that as much
    /// access as possible ends.
    pub async fn complete(&self, on_event: &ShareEventFn<'_>) -> Result<CompletedChanges, ShareError> {
        let applied = self.apply_all(on_event).await;
        let updated = self.update_link_lists().await;
        let removed = if self.revokes_all() { self.remove_grantee().await } else { Ok(RemovedGrantee::default()) };
        let stored = self.photos.finish().await;

        let (applied, removed) = (applied?, removed?);
        updated?;
        stored.map_err(ShareError::RecordNotStored)?;
        if let Some(error) = self.photos.take_damage() {
            return Err(error.into());
        }
        let mut warnings: Vec<ShareWarning> = self.photos.take_warnings().into_iter().map(ShareWarning::from).collect();
        warnings
            .extend(removed.albums_elsewhere.iter().map(|album| ShareWarning::AlbumElsewhere { album: album.clone() }));
        if !self.withheld().is_empty() {
            warnings.push(ShareWarning::Withheld(self.withheld().to_vec()));
        }
        Ok(CompletedChanges { applied, removed, warnings })
    }

    async fn apply_all(&self, on_event: &ShareEventFn<'_>) -> Result<Vec<AppliedChange>, ShareError> {
        let total = self.count();
        let changes = (0..total).map(|index| self.apply(index, new_request_id()));
        let mut results = stream::iter(changes).buffered(MAX_CONCURRENT_QUERIES).enumerate();
        let mut applied = Vec::new();
        let mut first_error = None;
        while let Some((index, result)) = results.next().await {
            match result.map_err(ShareError::from) {
                Ok(change) => applied.extend(change.map(|change| self.with_original_name(change))),
                // Each remaining change would wait for a timeout.
                Err(error) if error.affects_all_images() => return Err(error),
                Err(error) => first_error = first_error.or(Some(error)),
            }
            on_event(ShareEvent::Progress { done: index + 1, total });
        }
        first_error.map_or(Ok(applied), Err)
    }

    /// A link's copy is named like a JPEG, whatever the original was.
    fn with_original_name(&self, change: AppliedChange) -> AppliedChange {
        let name = self.photos.read(|_, world| {
            let catalog = &world.catalog;
            catalog.link(change.response.image)?;
            let mut copies = catalog.copies(&catalog.contents(change.response.image));
            copies.find(|copy| catalog.link(*copy).is_none()).map(|copy| catalog.name(copy))
        });
        AppliedChange { name: name.unwrap_or(change.name), ..change }
    }
}

impl From<CompletedChanges> for RevokeOutcome {
    fn from(CompletedChanges { applied, removed, warnings }: CompletedChanges) -> RevokeOutcome {
        let describe = |change: AppliedChange| ClosedPhoto {
            name: change.name,
            image: change.response.image,
            link: change.link,
            is_related: change.is_related,
        };
        let closed = applied.into_iter().filter(|change| change.views_before > 0).map(describe).collect();
        RevokeOutcome { closed, albums: removed.albums, links: removed.links, warnings }
    }
}

impl From<BatchError> for ShareError {
    fn from(error: BatchError) -> ShareError {
        match error {
            BatchError::Sharing(error) => ShareError::Sharing(error),
            BatchError::NotTheOwner => ShareError::Sharing(SharingError::NotTheOwner),
            other => ShareError::InvalidInput { detail: other.to_string() },
        }
    }
}
