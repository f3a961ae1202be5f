//! Gathers the facts for an overview of all the owner's photos (`overview.rs`).
//!
//! One request lists the copies that the ledger has. An unused copy, and the last views of a used one, each cost a
//! request of their own, so a [`CopyCache`] keeps those answers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use futures::{StreamExt, TryStreamExt, stream};
use image_cloud_client::api::{ClientError, new_request_id};
use image_cloud_client::keystore::CatalogEntry;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::rights::{ImageRightsAction, ViewBalance};
use image_cloud_protocol::sharing_api::OwnedImage;
use image_cloud_protocol::user::UnixMillis;
use parking_lot::Mutex;

use super::overview::{OwnedPhoto, describe_photos};
use super::record::{Holding, Record};
use super::world::{CopyState, Holder};
use super::{Photos, see};
use crate::album_record::AlbumRecord;
use crate::owned_images::is_unusable;
use crate::permissions::MAX_CONCURRENT_QUERIES;
use crate::{DecryptedShareLink, SharingError};

/// Who can open which of the owner's photos.
pub struct Overview {
    pub photos: Vec<OwnedPhoto>,
    /// The names of all other users who are not banned, and of the active links.
    pub names: BTreeMap<UserId, String>,
    pub links: Vec<DecryptedShareLink>,
    pub albums: Vec<AlbumRecord>,
    /// The number of copies that were not asked for. Their views come from the owner's log, and lack the last view.
    pub unchecked: usize,
}

#[derive(Default)]
pub struct CopyCache(Mutex<BTreeMap<ImageId, CopyFacts>>);

#[derive(Clone, Default)]
struct CopyFacts {
    /// The copy's state until its first use. `None` if it can never open.
    initial: Option<CopyState>,
    /// The number of audit entries from which `last_views` was read.
    entries: u64,
    last_views: BTreeMap<UserId, UnixMillis>,
}

impl Photos<'_> {
    /// Describes all photos, with at most `max_queries` requests for single copies. `found` has the encrypted files that
    /// are not where the catalog says.
    pub async fn overview(
        &self,
        cache: &CopyCache,
        found: BTreeMap<ImageId, PathBuf>,
        max_queries: usize,
    ) -> Result<Overview, SharingError> {
        let listed: BTreeMap<ImageId, OwnedImage> =
            self.list_ledger().await?.into_iter().map(|owned| (owned.image, owned)).collect();
        for &image in listed.keys() {
            if self.read(|_, world| world.catalog.get(image).is_none()) {
                self.entry_or(CatalogEntry::unknown(image));
            }
        }
        self.add_every_holder().await?;
        let mut images: Vec<ImageId> = self.read(|_, world| world.catalog.entries().map(|entry| entry.image).collect());
        images.retain(|image| self.read(|_, world| world.is_in_use(*image)));
        let retired = self.session.with_retired_key(images.iter().filter_map(|image| self.header(*image))).await?;
        images.retain(|image| !retired.contains(image));

        let outdated: Vec<ImageId> =
            images.iter().copied().filter(|image| self.needs_query(cache, *image, listed.get(image))).collect();
        let queries = outdated.iter().take(max_queries).map(|image| self.refresh_facts(cache, *image));
        stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES).try_collect::<()>().await?;

        let facts = cache.0.lock();
        let mut states = BTreeMap::new();
        let mut last_views: BTreeMap<Holding, UnixMillis> = BTreeMap::new();
        for image in images {
            let state = match (listed.get(&image), facts.get(&image)) {
                (Some(owned), _) => Some(CopyState::listed(owned.clone())),
                (None, Some(facts)) => facts.initial.clone(),
                (None, None) => Some(self.read(|record, _| state_from_log(record, image))),
            };
            states.insert(image, state);
            for (&viewer, &at) in facts.get(&image).into_iter().flat_map(|facts| &facts.last_views) {
                last_views.insert((image, viewer), at);
            }
        }
        self.update(|world| {
            let recorded = world.catalog.entries().filter_map(|entry| Some((entry.image, entry.file.clone()?)));
            world.files = found;
            world.files.extend(recorded.filter(|(_, path)| path.is_file()));
            world.states = states;
        });

        let links = self.links();
        let record = self.record_of_every_copy();
        Ok(self.read(|_, world| Overview {
            photos: describe_photos(&record, world, &last_views),
            names: world.holders.iter().map(|(id, holder)| (*id, holder.name.clone())).collect(),
            links,
            albums: world.albums.clone(),
            unchecked: outdated.len().saturating_sub(max_queries),
        }))
    }

    /// Returns the copies of the other photos that close together with these.
    pub fn related_copies(&self, images: &[ImageId]) -> Vec<ImageId> {
        let record = self.record_of_every_copy();
        self.read(|_, world| {
            let contents: Vec<_> = images.iter().map(|image| world.catalog.contents(*image)).collect();
            let photos: BTreeSet<_> = record.photos_of(&contents);
            world.copies_of(&record, &record.related(&photos))
        })
    }

    /// Returns the record as it will be once a command has seen the copies of earlier releases. Logs nothing.
    fn record_of_every_copy(&self) -> Record {
        self.read(|record, world| {
            let mut complete = record.clone();
            for entry in see::unrecorded_places(record, world) {
                complete.apply(entry);
            }
            complete
        })
    }

    async fn add_every_holder(&self) -> Result<(), ClientError> {
        let session = self.session;
        let mut users = session.cluster.users(Some(session.signer()), new_request_id()).await?;
        users.retain(|user| !user.is_expelled && user.id != session.identity.user());
        self.update(|world| {
            for user in users {
                world.holders.insert(user.id, Holder { name: user.name, is_link: false });
            }
            for (id, link) in &world.links {
                world.holders.insert(*id, Holder { name: link.name.clone(), is_link: true });
            }
        });
        Ok(())
    }

    fn needs_query(&self, cache: &CopyCache, image: ImageId, listed: Option<&OwnedImage>) -> bool {
        let known_entries = cache.0.lock().get(&image).map(|facts| facts.entries);
        let Some(owned) = listed else { return known_entries.is_none() };
        // A link has only one time, which comes with the list of links.
        let is_for_users = self.read(|_, world| world.catalog.link(image).is_none());
        let was_viewed = owned.rights.values().any(|balance| balance.spent + balance.leased > 0);
        is_for_users && was_viewed && known_entries != Some(owned.entries)
    }

    async fn refresh_facts(&self, cache: &CopyCache, image: ImageId) -> Result<(), ClientError> {
        let mut facts = CopyFacts::default();
        let report = match self.header(image) {
            Some(file) => self.session.cluster.audit_report(self.session.signer(), &file).await,
            None => Ok(None),
        };
        match report {
            Ok(Some(report)) => {
                let terms = report.terms;
                let rights = terms.rights.iter().map(|(user, views)| (*user, ViewBalance::with_views(*views)));
                facts.initial =
                    Some(CopyState { expires: terms.expires, rights: rights.collect(), ..CopyState::default() });
                facts.entries = report.audit.len() as u64;
                for entry in report.audit {
                    if matches!(entry.action, ImageRightsAction::View | ImageRightsAction::Lease { .. }) {
                        facts.last_views.insert(entry.by, entry.at);
                    }
                }
            }
            Err(error) if !is_unusable(&error) => return Err(error),
            Ok(None) | Err(_) => {}
        }
        cache.0.lock().insert(image, facts);
        Ok(())
    }
}

/// Returns the views that an unused copy has, if the log is complete.
fn state_from_log(record: &Record, image: ImageId) -> CopyState {
    let gifts = record.gifts.range((image, UserId([0; 32]))..=(image, UserId([u8::MAX; 32])));
    let rights = gifts.map(|((_, holder), gift)| (*holder, ViewBalance::with_views(gift.number()))).collect();
    CopyState { rights, ..CopyState::default() }
}
