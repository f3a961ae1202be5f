//! Reads the balances that a plan depends on. The ledger lists a copy only after its first use, so any other copy costs
//! a request of its own.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::{ClientError, new_request_id};
use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::sharing_api::OwnedImage;

use super::Photos;
use super::entry::Contents;
use super::record::Record;
use super::world::{CopyState, World};
use crate::SharingError;
use crate::owned_images::is_unusable;
use crate::permissions::MAX_CONCURRENT_QUERIES;

/// How much a command must know of the copies of its photos.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    Balances,
    /// Only what was taken away, which the ledger's list shows.
    Revocations,
}

impl Photos<'_> {
    /// Observes the copies of these photos, and the revocations of related ones.
    pub(crate) async fn observe<'c>(
        &self,
        contents: impl IntoIterator<Item = &'c Contents>,
        detail: Detail,
    ) -> Result<(), SharingError> {
        let (own, mut wanted) = self.read(|record, world| {
            let photos = record.photos_of(contents);
            let concerned = |photos| -> BTreeSet<ImageId> {
                let copies = world.copies_of(record, photos).into_iter();
                copies
                    .filter(|image| world.catalog.link(*image).is_none_or(|link| world.holders.contains_key(&link)))
                    .collect()
            };
            let related = if world.holders.is_empty() { BTreeSet::new() } else { record.related(&photos) };
            (concerned(&photos), concerned(&related))
        });
        wanted.extend(&own);
        let notes = self.session.identity.permission_notes(|image| wanted.contains(&image));
        self.note_damage(notes.error);

        let mut states = BTreeMap::new();
        // The ledger keeps the balances of a link that has ended.
        let has_ended = |image: &ImageId| {
            self.read(|_, world| world.catalog.link(*image).is_some_and(|link| !world.links.contains_key(&link)))
        };
        states.extend(wanted.extract_if(.., has_ended).map(|image| (image, None)));
        // A few copies are asked for at once, instead of listing all of the owner's.
        if wanted.len() > MAX_CONCURRENT_QUERIES {
            let mut listed = BTreeMap::new();
            for owned in self.list_ledger().await?.into_iter().filter(|owned| wanted.contains(&owned.image)) {
                listed.insert(owned.image, Some(CopyState::listed(owned)));
            }
            let files = listed.keys().filter_map(|image| self.header(*image));
            // A removal must not fail for this.
            let retired = self.session.with_retired_key(files).await.unwrap_or_default();
            listed.extend(retired.into_iter().map(|image| (image, None)));
            let has_holders = self.read(|_, world| !world.holders.is_empty());
            wanted.retain(|image| match listed.get(image) {
                Some(Some(state)) => self.read(|record, world| needs_terms(record, world, *image, state)),
                Some(None) => false,
                None => has_holders && detail == Detail::Balances && own.contains(image),
            });
            states.append(&mut listed);
        }
        let queries = wanted.into_iter().map(async |image| Ok::<_, ClientError>((image, self.query(image).await?)));
        let mut responses = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
        while let Some(response) = responses.next().await {
            states.extend([response?]);
        }
        self.update(|world| {
            world.states.extend(states);
            world.notes.extend(notes.readable.into_iter().map(|(image, holder, note)| ((image, holder), note)));
        });
        Ok(())
    }

    pub(super) async fn list_ledger(&self) -> Result<Vec<OwnedImage>, ClientError> {
        self.session.cluster.images(self.session.signer(), new_request_id()).await
    }

    pub(super) fn header(&self, image: ImageId) -> Option<SealedImageFile> {
        self.read(|_, world| SealedImageFile::from_catalog_entry(world.catalog.get(image)?, self.limits.clone()))
    }

    /// Asks for one copy. Returns `None` if it is not the user's, or can never open again.
    pub(super) async fn query(&self, image: ImageId) -> Result<Option<CopyState>, ClientError> {
        let Some(file) = self.header(image) else {
            let list = self.headerless.get_or_try_init(|| self.list_ledger()).await?;
            let owned = list.iter().find(|owned| owned.image == image).cloned();
            return Ok(Some(owned.map_or(CopyState { is_unknown: true, ..CopyState::default() }, CopyState::listed)));
        };
        match self.session.current_rights(&file).await {
            Ok(info) => Ok(info.owned.map(|owned| CopyState {
                expires: info.expires,
                rights: owned.rights,
                terms: Some(owned.terms),
                is_unknown: false,
            })),
            Err(error) if is_unusable(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Whether it takes the copy's terms to explain its expiry, or to find the number of a gift that the log lacks.
fn needs_terms(record: &Record, world: &World, image: ImageId, state: &CopyState) -> bool {
    if let Some(link) = world.catalog.link(image) {
        return state.expires != world.links.get(&link).map(|link| link.until);
    }
    let is_unrecorded =
        |holder| !record.gifts.contains_key(&(image, holder)) && !record.old_copies.contains(&(image, holder));
    let has_unrecorded_gift =
        world.holders.keys().any(|holder| state.rights.contains_key(holder) && is_unrecorded(*holder));
    let is_in_album = || world.albums.iter().any(|album| album.album.images.contains(&image));
    state.expires.is_some() || (has_unrecorded_gift && !is_in_album())
}
