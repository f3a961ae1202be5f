//! Ends what `revoke --all` ends besides views.

use std::collections::BTreeSet;

use image_cloud_protocol::inbox::InboxRequest;

use super::ShareError;
use super::albums::AlbumEdit;
use super::names::fold_name;
use super::photos::PermissionChanges;
use super::photos::entry::Route;
use super::photos::world::Holder;

/// What `revoke --all` has ended, besides views.
#[derive(Default)]
pub struct RemovedGrantee {
    pub albums: Vec<String>,
    pub links: Vec<u64>,
    pub offers: u64,
    /// The albums on the owner's other computers that still list the grantee.
    pub albums_elsewhere: BTreeSet<String>,
}

impl PermissionChanges<'_> {
    /// Completes `revoke --all`: removes the grantee from all albums, and withdraws the links and offers.
    pub async fn remove_grantee(&self) -> Result<RemovedGrantee, ShareError> {
        let (photos, session) = (&self.photos, self.photos.session);
        let (holders, albums) = photos.read(|_, world| (world.holders.clone(), world.albums.clone()));
        let mut removed = RemovedGrantee::default();
        photos.read(|record, _| {
            let gifts = record.gifts.iter().filter(|((_, holder), _)| holders.contains_key(holder));
            for route in gifts.flat_map(|(_, gift)| gift.numbers.keys()) {
                if let Route::Album(name) = route
                    && !albums.iter().any(|local| local.album.name == *name)
                {
                    removed.albums_elsewhere.insert(name.clone());
                }
            }
        });
        // The links and offers come first, because an album may be locked by a command that is giving.
        let links: Vec<_> = holders.keys().filter_map(|id| photos.link(*id)).collect();
        for link in &links {
            session.withdraw_share_link(link).await?;
            removed.links.push(link.number);
        }
        for offer in photos.open_offers().await? {
            if offer.to.is_some_and(|user| holders.contains_key(&user.id)) {
                session.send_inbox_request(&InboxRequest::Close { number: offer.number }).await?;
                removed.offers += 1;
            }
        }
        for record in albums {
            let is_recipient = |holder: &&Holder| {
                let is_user = !holder.is_link && record.album.readers.contains_key(&holder.name);
                is_user || record.state.waiting_links.contains_key(&fold_name(&holder.name))
            };
            let names: BTreeSet<String> =
                holders.values().filter(is_recipient).map(|holder| fold_name(&holder.name)).collect();
            let remove = Vec::from_iter(names);
            let has_link = links.iter().any(|link| record.state.links.contains_key(&link.id));
            if has_link || !remove.is_empty() {
                let edit = AlbumEdit { remove, limits: photos.limits.clone(), ..AlbumEdit::default() };
                if let Some(failure) = session.edit_album(&record.album.name, &edit, &|_| ()).await?.failures.pop() {
                    return Err(failure.error);
                }
                removed.albums.push(record.album.name);
            }
        }
        Ok(removed)
    }
}
