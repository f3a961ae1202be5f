//! Loads an album, with its recipients, links and balances.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use image_cloud_client::keystore::CatalogEntry;
use image_cloud_image::seal::sanitize_name;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::User;

use crate::ShareError;
use crate::album_record::{AlbumRecord, LinkState};
use crate::batch::stem;
use crate::photos::entry::{Contents, Route};
use crate::photos::plan::AlbumChanges;
use crate::photos::{Detail, Photos};
use crate::share::{Execution, Sharer};

/// An album that is edited or compared with the cluster.
pub struct AlbumContext<'a> {
    pub execution: Execution<'a>,
    pub exists: bool,
}

impl<'a> AlbumContext<'a> {
    /// `new_users` are the recipients that the edit names.
    pub async fn load(
        sharer: &'a Sharer<'a>,
        photos: &'a Photos<'a>,
        (mut record, exists): (AlbumRecord, bool),
        new_users: Vec<User>,
    ) -> Result<AlbumContext<'a>, ShareError> {
        let session = sharer.session;
        photos.note_damage(session.album_store().direct_shares().err());
        let mut users = new_users;
        for name in record.album.readers.keys().chain(&record.state.former_recipients) {
            // A user may no longer exist, e.g. after a restore.
            users.extend(session.find_user(name).await?);
        }
        let execution = Execution::new(sharer, photos, users);
        for &image in record.album.images.iter().chain(&record.state.former_images) {
            if photos.read(|_, world| world.catalog.get(image).is_none()) {
                photos.entry_or(CatalogEntry::unknown(image));
            }
        }
        let context = AlbumContext { execution, exists };
        context.claim_unrecorded_links(&mut record).await?;
        photos.update(|world| {
            let ids = record.state.links.keys().chain(&record.state.former_links);
            let active: Vec<String> = ids.filter_map(|id| world.link_name(*id)).collect();
            let names = active.iter().chain(record.state.ended_links.keys()).chain(record.state.waiting_links.keys());
            names.for_each(|name| world.add_links_named(name));
            if let Some(stored) = world.albums.iter_mut().find(|stored| stored.album.name == record.album.name) {
                stored.clone_from(&record);
            }
        });
        *context.execution.album.lock() = Some(record);
        photos.see(&mut [])?;
        Ok(context)
    }

    pub fn record(&self) -> AlbumRecord {
        self.execution.album.lock().clone().unwrap_or_default()
    }

    /// Returns an edit that changes nothing. Its plan consists of repairs.
    pub fn no_changes(&self) -> AlbumChanges {
        let users = self.execution.users.values().filter(|user| !user.is_expelled);
        AlbumChanges {
            album: self.record(),
            users: users.map(|user| (user.name.clone(), user.id)).collect(),
            ..AlbumChanges::default()
        }
    }

    /// Observes the album's images and inputs. Former images count too, because a restore can reopen them.
    pub async fn observe(&mut self) -> Result<(), ShareError> {
        let photos = self.execution.photos;
        let AlbumRecord { album, state } = self.record();
        let route = Route::Album(album.name.clone());
        let mut contents: Vec<Contents> = self.execution.inputs.iter().map(|input| input.contents.clone()).collect();
        photos.read(|record, world| {
            let link_copies = state.links.keys().filter_map(|id| world.links.get(id)).flat_map(|link| &link.copies);
            let images = album.images.iter().chain(&state.former_images).chain(link_copies);
            contents.extend(images.map(|image| world.catalog.contents(*image)));
            let gifts = record.gifts.values().filter(|gift| gift.numbers.contains_key(&route));
            contents.extend(gifts.map(|gift| gift.contents.clone()));
        });
        photos.observe(&contents, Detail::Balances).await?;
        if !album.readers.is_empty() || !state.links.is_empty() {
            self.observe_lost_images().await?;
        }
        Ok(())
    }

    /// Finds the link copies and the offers whose stored image the cluster has lost.
    async fn observe_lost_images(&mut self) -> Result<(), ShareError> {
        let photos = self.execution.photos;
        // An edit may revoke access, so it must not fail for this. The next edit repairs what this one misses.
        let shares = photos.session.cluster.lost_shares(photos.session.signer()).await.unwrap_or_default().shares;
        let mut lost_offers: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        let offer_numbers: BTreeSet<u64> =
            shares.iter().filter(|share| !share.is_link).map(|share| share.number).collect();
        if !offer_numbers.is_empty() {
            for offer in photos.open_offers().await?.into_iter().filter(|offer| offer_numbers.contains(&offer.number)) {
                if let Some(user) = offer.to {
                    lost_offers.entry((offer.image, user.id)).or_default().push(offer.number);
                }
            }
        }
        photos.update(|world| {
            world.lost = lost_offers.keys().copied().collect();
            for (id, link) in &world.links {
                let lost = shares.iter().filter(|share| share.number == link.number).flat_map(|share| &share.images);
                world.lost.extend(lost.map(|copy| (*copy, *id)));
            }
        });
        self.execution.lost_offers = lost_offers;
        Ok(())
    }

    /// Reconstructs the state of the links that release 0.2.0 made, which recorded only their numbers.
    async fn claim_unrecorded_links(&self, record: &mut AlbumRecord) -> Result<(), ShareError> {
        let photos = self.execution.photos;
        let links: Vec<(UserId, u64)> =
            photos.read(|_, world| world.links.iter().map(|(id, link)| (*id, link.number)).collect());
        for (id, number) in links {
            let is_recorded = record.state.links.contains_key(&id) || record.state.former_links.contains(&id);
            if !is_recorded && photos.session.album_store().claim_link_for_album(&record.album, number, id)? {
                let views = record.album.links.get(&number).and_then(|listed| listed.views);
                let copies = self.match_copies(record, id).await?;
                record.state.links.insert(id, LinkState { views, copies, ..LinkState::default() });
            }
        }
        Ok(())
    }

    /// Maps the album's images to a link's copies of them, by name and contents. If an image's contents are unknown and
    /// its file is missing, the name decides.
    async fn match_copies(&self, record: &AlbumRecord, link: UserId) -> Result<BTreeMap<ImageId, ImageId>, ShareError> {
        let photos = self.execution.photos;
        let key_of = |image: ImageId| {
            let entry = photos.entry_or(CatalogEntry::unknown(image));
            (stem(Path::new(&sanitize_name(&entry.name))), entry.original)
        };
        let mut unmatched: BTreeMap<_, Vec<ImageId>> = BTreeMap::new();
        for &image in &record.album.images {
            if key_of(image).1.is_none()
                && let Ok((file, path)) = self.execution.read_copy(image).await
            {
                photos.identify_file(&file, "", path).await?;
            }
            unmatched.entry(key_of(image)).or_default().push(image);
        }
        let mut copies = Vec::from_iter(photos.link(link).map(|link| link.rights).unwrap_or_default());
        // Revoked copies go last, so that an image is matched with an active copy if it has one.
        copies.sort_by_key(|(_, balance)| balance.is_revoked);
        let mut matched = BTreeMap::new();
        for (copy, _) in copies {
            let (name, original) = key_of(copy);
            let image =
                [original, None].into_iter().find_map(|original| unmatched.get_mut(&(name.clone(), original))?.pop());
            matched.extend(image.map(|image| (image, copy)));
        }
        Ok(matched)
    }
}
