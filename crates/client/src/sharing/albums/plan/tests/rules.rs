//! Tracks what the owner meant, independently of the planner, and checks the simulated cluster against it.

use super::*;

#[derive(Default)]
pub struct Intent {
    /// The album images that the owner revoked or removed.
    pub closed: BTreeSet<PermissionKey>,
    pub closed_links: BTreeSet<UserId>,
    /// The unspent views of each direct share that is not revoked.
    pub direct: BTreeMap<PermissionKey, u64>,
    /// What an edit noted before it was interrupted. Views that a restore brings back then count as a direct share.
    pub abandoned: BTreeSet<PermissionKey>,
    /// Offers that an album had not sent when it stopped sharing the image. The other album does not take them over.
    pub dropped_offers: BTreeSet<Access>,
    /// The albums with work left over from an interruption, a failure or a restore.
    pub unsettled: BTreeSet<usize>,
}

impl Intent {
    pub fn close(&mut self, key: PermissionKey) {
        self.direct.remove(&key);
        self.abandoned.remove(&key);
        self.closed.insert(key);
    }

    /// Adding an image or a recipient opens the image, unless it replaces a closed one.
    pub fn add(&mut self, before: &AlbumRecord, after: &AlbumRecord, changes: &Changes) {
        for access in
            recipient_image_pairs(after).iter().filter(|access| after.shares(access) && !before.shares(access))
        {
            let mut replaced = changes.old_versions_of(access.1).map(|old| (access.0.clone(), old));
            if replaced.any(|old| before.shares(&old) && self.closed.contains(&user_key(&old))) {
                self.closed.insert(user_key(access));
            } else {
                self.closed.remove(&user_key(access));
            }
        }
    }

    pub fn edit_links(&mut self, before: &AlbumRecord, after: &AlbumRecord, changes: &Changes) {
        self.closed_links.extend(&changes.remove_links);
        for link in before.state.links.keys().chain(&before.state.former_links).map(|id| Holder::Link(*id)) {
            for (old, new) in &changes.replace_images {
                if !before.album.pictures.contains(new) && self.closed.contains(&(link.clone(), *old)) {
                    self.closed.insert((link.clone(), *new));
                }
            }
            after.state.removed_images.iter().for_each(|image| _ = self.closed.remove(&(link.clone(), *image)));
        }
    }
}

impl World {
    pub fn check_restriction(&mut self, key: &PermissionKey, allowance: Allowance, plan: &Plan) {
        let Holder::User(name) = &key.0 else { return };
        if self.is_damaged {
            // The executor warns about these images.
            let reported = plan.differences.get(&(Difference::Excess, key.0.clone()));
            assert!(self.left(key) == 0 || reported.is_some_and(|images| images.contains(&key.1)));
        } else {
            let direct = self.intent.direct.get(key).copied().unwrap_or(0);
            assert!(allowance.views() >= direct, "lowered a direct share");
            let is_shared = self.albums.iter().any(|album| album.shares(&(name.clone(), key.1)));
            let may_revoke = !is_shared || self.intent.closed.contains(key);
            assert!(allowance != Allowance::Revoked || may_revoke, "revoked a shared image");
        }
        if allowance == Allowance::Revoked {
            self.intent.close(key.clone());
        }
    }

    /// Checks that nothing closed opens after the part of an edit that revokes access.
    pub fn check_removals(&self, album: usize) {
        let record = &self.albums[album];
        for key in self.current(album, &Changes::default()).permissions.keys().filter(|key| self.left(key) > 0) {
            let original = self.original(key);
            assert!(!self.intent.closed.contains(&original), "a closed image opens");
            match &key.0 {
                Holder::User(name) => {
                    let access = (name.clone(), key.1);
                    let is_shared = self.albums.iter().any(|album| album.shares(&access));
                    let is_kept = is_shared || self.intent.direct.contains_key(key);
                    assert!(is_kept || !record.covers(&access), "a removal left views behind");
                }
                Holder::Link(id) => {
                    assert!(!self.intent.closed_links.contains(id), "a closed link opens");
                    assert!(record.images().any(|image| image == original.1), "a link opens a removed image");
                }
            }
        }
    }

    /// Checks an edit that finished, except for the `missing` images.
    pub fn check_deliveries(&self, album: usize, changes: &Changes, missing: &BTreeSet<ImageId>) {
        self.check_removals(album);
        let (record, current) = (&self.albums[album], self.current(album, &Changes::default()));
        let is_due = |key: &PermissionKey| !missing.contains(&key.1) && !self.intent.closed.contains(key);
        assert!(changes.add_images.is_subset(&record.album.pictures));
        let superseded = changes.superseded_images();
        let mut removed = changes.remove_images.difference(&changes.add_images).chain(&superseded);
        assert!(removed.all(|image| !record.album.pictures.contains(image)));
        for (id, link) in &current.links {
            assert_eq!(current.links.values().filter(|other| other.name == link.name).count(), 1, "a duplicate link");
            let request = changes.set_links.iter().rfind(|request| request.name == link.name);
            for key in record.images().map(|image| (Holder::Link(*id), image)).filter(is_due) {
                let copies = link.copies.iter().filter(|copy| self.originals[copy] == key.1);
                let copies: Vec<PermissionKey> = copies.map(|copy| (Holder::Link(*id), *copy)).collect();
                let is_spent = record.state.links[id].allowances.get(&key.1) == Some(&Allowance::Views(0));
                if copies.is_empty() && is_spent && request.is_none() {
                    continue;
                }
                assert!(copies.len() == 1 && !self.ledger.lost.contains(&copies[0]), "a link lacks an image");
                assert!(current.permission(&copies[0]).is_active(), "a link's image is revoked");
                if let Some(request) = request {
                    let left = self.left(&copies[0]);
                    assert!(request.views.map_or(left > MAX_VIEWS / 2, |views| left == views), "a link was not reset");
                }
            }
        }
        for access in recipient_image_pairs(record).iter().filter(|access| is_due(&user_key(access))) {
            let key = user_key(access);
            let is_offered = (self.ledger.offers.contains(access) && !self.ledger.lost.contains(&key))
                || self.albums[1 - album].state.pending_offers.contains(access)
                || self.intent.dropped_offers.contains(access);
            let is_spent = self.left(&key) == 0 && current.intended(access) == Some(Allowance::Views(0));
            assert!(is_spent || (self.left(&key) > 0 && is_offered), "a recipient lacks an image");
            if let Some(views) = changes.set_recipients.get(&access.0) {
                let has_more = self.intent.direct.contains_key(&key) || self.albums[1 - album].shares(access);
                assert!(self.left(&key) == *views || (has_more && self.left(&key) > *views), "views were not set");
            }
        }
        let again = plan(record, &current, &Changes::default());
        assert!(!again.restricts(), "{again:?}");
        let delivers = !(again.grant.is_empty() && again.offer.is_empty() && again.update_links.is_empty());
        assert!(!delivers || !missing.is_empty(), "{again:?}");
    }

    /// Returns each holder's remaining views of the album's images.
    pub fn album_views(&self, album: usize) -> BTreeMap<PermissionKey, u64> {
        let (record, current) = (&self.albums[album], self.current(album, &Changes::default()));
        let is_member = |(holder, image): &&PermissionKey| match holder {
            Holder::User(name) => record.shares(&(name.clone(), *image)),
            Holder::Link(id) => current.links[id].copies.contains(image),
        };
        // Unlimited views are not counted.
        let views = |key| (self.original(key), self.left(key).min(MAX_VIEWS / 2));
        current.permissions.keys().filter(is_member).map(views).collect()
    }

    /// Checks that an edit changed only the views that it names, and that a replacement inherited them.
    pub fn check_unnamed_views(&self, album: usize, changes: &Changes, before: &BTreeMap<PermissionKey, u64>) {
        for ((holder, image), left) in self.album_views(album) {
            let is_named = match &holder {
                Holder::User(name) => changes.set_recipients.contains_key(name),
                Holder::Link(id) => changes.set_links.iter().any(|link| link.name == self.ledger.links[id].name),
            };
            let views_before = |image: &ImageId| before.get(&(holder.clone(), *image));
            let strictest = changes.old_versions_of(image).min_by_key(views_before);
            let old = strictest.filter(|_| views_before(&image).is_none()).unwrap_or(image);
            if !is_named && !changes.remove_images.contains(&old) {
                assert!(before.get(&(holder, old)).is_none_or(|before| *before == left), "changed unnamed views");
            }
        }
    }
}
