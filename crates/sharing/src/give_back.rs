//! Gives withheld photos back to a user or a share link, with the views that the owner took. Each photo returns the way
//! that it came, by the command that an owner would type:
//!
//! | The holder | The command |
//! |---|---|
//! | Is in an album with the photo | `album ALBUM PHOTO --to USER=VIEWS --restore`, or the same with `--link` |
//! | Is a user, and their copy's file is here | `share PHOTO --to USER=VIEWS --restore`, which offers it again |
//! | Otherwise | `quota PHOTO HOLDER --views VIEWS` |

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_client::SealedImageFile;
use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::{ImageAuditEntry, ImageRightsAction, MAX_VIEWS};

use super::albums::AlbumEdit;
use super::allowance::limit;
use super::permissions::MAX_CONCURRENT_QUERIES;
use super::photos::{Access, AccessState, Overview, OwnedPhoto, PermissionChange, PermissionChanges};
use super::{
    ImageSource, LinkRecipient, ShareError, ShareEventFn, ShareOutcome, ShareRequest, SharingError, UserSession,
};

/// Photos with the same way return in one command.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    /// `number` is the user's views in the album, or `None` for a link.
    Album {
        name: String,
        number: Option<u64>,
    },
    Share {
        number: u64,
    },
    Quota {
        views: u64,
    },
}

pub struct GiveBack<'a> {
    pub session: &'a UserSession,
    pub limits: &'a ImageSizeLimits,
    pub overview: &'a Overview,
    pub holder: UserId,
}

impl GiveBack<'_> {
    /// Gives back the withheld photos among those with one of `images`.
    pub async fn run(
        &self,
        images: &BTreeSet<ImageId>,
        on_event: &ShareEventFn<'_>,
    ) -> Result<ShareOutcome, ShareError> {
        let name = self.overview.names.get(&self.holder);
        let name = name.ok_or_else(|| SharingError::NoSuchUser { name: self.holder.to_string() })?;
        let selected =
            self.overview.photos.iter().filter(|photo| photo.copies.iter().any(|copy| images.contains(copy)));
        let is_withheld = |access: &&Access| access.holder == self.holder && access.state == AccessState::Withheld;
        let withheld: Vec<(&OwnedPhoto, &Access)> =
            selected.filter_map(|photo| Some((photo, photo.access.iter().find(is_withheld)?))).collect();
        let choices = withheld.iter().map(|(photo, access)| self.choose_way(name, photo, access));
        let choices: Vec<_> = stream::iter(choices).buffered(MAX_CONCURRENT_QUERIES).try_collect().await?;
        let mut by_way: BTreeMap<Way, Vec<(&OwnedPhoto, ImageId)>> = BTreeMap::new();
        for ((photo, _), choice) in withheld.into_iter().zip(choices) {
            if let Some((way, image)) = choice {
                by_way.entry(way).or_default().push((photo, image));
            }
        }
        let mut outcome = ShareOutcome::default();
        for (way, photos) in by_way {
            let part = self.give(name, way, &photos, on_event).await?;
            outcome.warnings.extend(part.warnings);
            outcome.failures.extend(part.failures);
        }
        Ok(outcome)
    }

    fn is_link(&self) -> bool {
        self.overview.links.iter().any(|link| link.id == self.holder)
    }

    /// Returns the way and its copy, or `None` if there are no views to give back.
    async fn choose_way(
        &self,
        name: &str,
        photo: &OwnedPhoto,
        access: &Access,
    ) -> Result<Option<(Way, ImageId)>, SharingError> {
        for album in &self.overview.albums {
            let Some(&member) = photo.albums.get(&album.album.name) else { continue };
            let has_newer_version = access.image.is_some_and(|held| photo.versions[&held] > photo.versions[&member]);
            let number = album.album.readers.get(name).copied().filter(|_| !self.is_link() && !has_newer_version);
            if number.is_some() || album.state.links.contains_key(&self.holder) {
                return Ok(Some((Way::Album { name: album.album.name.clone(), number }, member)));
            }
        }
        // The holder's own copy has the version and the expiry that were given.
        let Some(held) = access.image else { return Ok(None) };
        let taken = self.taken_views(held).await?;
        if taken == 0 {
            return Ok(None);
        }
        let way = if !self.is_link() && self.file(photo, held).is_some() {
            Way::Share { number: (taken + access.used_of_gift).min(MAX_VIEWS) }
        } else {
            Way::Quota { views: limit(Some(taken)).unwrap_or(MAX_VIEWS) }
        };
        Ok(Some((way, held)))
    }

    async fn taken_views(&self, image: ImageId) -> Result<u64, SharingError> {
        let entry = self.session.identity.current_or_retired_entry(image);
        let file = entry.and_then(|entry| SealedImageFile::from_catalog_entry(&entry, self.limits.clone()));
        let Some(file) = file else { return Ok(0) };
        let report = self.session.audit_report(&file).await?;
        let balance = report.rights.get(&self.holder).copied().unwrap_or_default();
        Ok(balance.revoked.saturating_sub(revoked_at_last_gift(&report.audit, self.holder, balance.is_revoked)))
    }

    async fn give(
        &self,
        name: &str,
        way: Way,
        photos: &[(&OwnedPhoto, ImageId)],
        on_event: &ShareEventFn<'_>,
    ) -> Result<ShareOutcome, ShareError> {
        let limits = self.limits.clone();
        let sources: Vec<ImageSource> = photos.iter().map(|(photo, image)| self.source(photo, *image)).collect();
        match way {
            Way::Album { name: album, number } => {
                let mut edit = AlbumEdit { add: sources, restore: true, limits, ..AlbumEdit::default() };
                match number {
                    Some(number) => edit.to.push((name.to_owned(), number)),
                    None => edit.links.push(LinkRecipient { name: name.to_owned(), views: None }),
                }
                self.session.edit_album(&album, &edit, on_event).await
            }
            Way::Share { number } => {
                let to = vec![(name.to_owned(), number)];
                let request = ShareRequest { to, restore: true, limits, ..ShareRequest::default() };
                self.session.share_with_events(&sources, &request, on_event).await
            }
            Way::Quota { views } => {
                let images: Vec<ImageId> = photos.iter().map(|(_, image)| *image).collect();
                let change = PermissionChange::Quota { grantee: self.holder.to_string(), views };
                let changes = PermissionChanges::of_images(self.session, &limits, &images, change).await?;
                Ok(ShareOutcome { warnings: changes.complete(on_event).await?.warnings, ..ShareOutcome::default() })
            }
        }
    }

    fn source(&self, photo: &OwnedPhoto, image: ImageId) -> ImageSource {
        ImageSource::own_copy(&photo.name, self.file(photo, image).unwrap_or_default())
    }

    fn file(&self, photo: &OwnedPhoto, image: ImageId) -> Option<PathBuf> {
        if image == photo.image {
            return photo.file.clone();
        }
        self.session.identity.current_or_retired_entry(image)?.file.filter(|path| path.is_file())
    }
}

/// Returns the holder's `revoked` counter after the owner last gave views. The counter only grows, so earlier
/// revocations must not be given back again. A quota of zero is a gift too, unless it is what took the photo away.
fn revoked_at_last_gift(audit: &[ImageAuditEntry], holder: UserId, is_revoked: bool) -> u64 {
    let is_gift = |entry: &&ImageAuditEntry| match entry.action {
        ImageRightsAction::Grant { user, .. } => user == holder,
        ImageRightsAction::SetQuota { user, left } => user == holder && (left > 0 || is_revoked),
        _ => false,
    };
    audit.iter().rfind(is_gift).and_then(|entry| entry.right).map_or(0, |balance| balance.revoked)
}
