//! A simulated cluster and key store, and an executor that can be interrupted before any write.

use super::*;

/// What a backup contains.
#[derive(Clone, Default)]
pub struct Ledger {
    pub views: BTreeMap<PermissionKey, ViewBalance>,
    pub offers: BTreeSet<Access>,
    pub links: BTreeMap<UserId, CurrentLink>,
    pub lost: BTreeSet<PermissionKey>,
}

#[derive(Default)]
pub struct World {
    pub ledger: Ledger,
    pub backup: Ledger,
    pub albums: [AlbumRecord; 2],
    pub notes: BTreeMap<PermissionKey, ViewBalance>,
    pub direct_shares: BTreeSet<Access>,
    /// Whether the other album and the list of direct shares are unreadable.
    pub is_damaged: bool,
    pub unreadable: BTreeSet<ImageId>,
    /// Maps the links' copies to the album images.
    pub originals: BTreeMap<ImageId, ImageId>,
    pub last_id: u64,
    /// The number of writes until the running edit is interrupted.
    pub writes_left: usize,
    pub intent: Intent,
}

impl World {
    pub fn next_id(&mut self) -> [u8; 32] {
        self.last_id += 1;
        let mut id = [0xff; 32];
        id[..8].copy_from_slice(&self.last_id.to_be_bytes());
        id
    }

    pub fn left(&self, key: &PermissionKey) -> u64 {
        self.ledger.views.get(key).map_or(0, |views| views.left)
    }

    /// Replaces a link's copy with the album image.
    pub fn original(&self, (holder, image): &PermissionKey) -> PermissionKey {
        (holder.clone(), *self.originals.get(image).unwrap_or(image))
    }

    /// Changes a permission and notes the change, like `UserSession::act`.
    pub fn act(&mut self, key: &PermissionKey, allowance: Allowance) {
        let (actual, noted) = (self.ledger.views.get(key).copied(), self.notes.get(key).copied());
        if actual.is_none() && allowance == Allowance::Revoked {
            self.notes.insert(key.clone(), ViewBalance { left: 0, is_revoked: true, ..noted.unwrap_or_default() });
            return;
        }
        let balance = allowance.applied_to(actual.unwrap_or_default());
        self.ledger.views.insert(key.clone(), balance);
        if noted.is_some() || balance.is_revoked || balance.revoked > 0 {
            self.notes.insert(key.clone(), balance);
        }
    }

    /// Returns `None` if the edit is interrupted before this write.
    fn write(&mut self) -> Option<()> {
        self.writes_left = self.writes_left.checked_sub(1)?;
        Some(())
    }

    fn save(&mut self, album: usize, record: &AlbumRecord) -> Option<()> {
        self.write()?;
        self.albums[album] = record.clone();
        Some(())
    }

    pub fn current(&self, album: usize, changes: &Changes) -> CurrentRights {
        let AlbumRecord { album: members, state } = &self.albums[album];
        let mut links = self.ledger.links.clone();
        links.retain(|id, _| state.links.contains_key(id) || state.former_links.contains(id));
        let usable_images = &(&members.pictures | &changes.add_images) | &state.former_images;
        let is_observed = |(holder, image): &&PermissionKey| match holder {
            Holder::User(name) => {
                let is_recipient = members.readers.contains_key(name) || changes.set_recipients.contains_key(name);
                (is_recipient || state.former_recipients.contains(name)) && usable_images.contains(image)
            }
            Holder::Link(id) => links.contains_key(id),
        };
        let observe = |key: &PermissionKey| {
            let (actual, noted) = (self.ledger.views.get(key).copied(), self.notes.get(key).copied());
            (key.clone(), Permission { actual, noted })
        };
        let permissions = self.ledger.views.keys().chain(self.notes.keys()).filter(is_observed).map(observe).collect();
        let lost = self.ledger.lost.clone();
        let mut current = CurrentRights { permissions, usable_images, links, lost, ..CurrentRights::default() };
        if !self.is_damaged {
            current.other_albums = vec![self.albums[1 - album].clone()];
            current.direct_shares.clone_from(&self.direct_shares);
        }
        current
    }

    /// Performs an edit in the executor's two rounds. Returns the images that were reported as missing, or `None` if the
    /// edit did not finish.
    pub fn edit(&mut self, album: usize, changes: &Changes) -> Option<BTreeSet<ImageId>> {
        let (mut removals, mut rest) = (Changes::default(), changes.clone());
        std::mem::swap(&mut removals.remove_images, &mut rest.remove_images);
        std::mem::swap(&mut removals.remove_recipients, &mut rest.remove_recipients);
        std::mem::swap(&mut removals.remove_links, &mut rest.remove_links);
        self.restrict(album, &removals)?;
        if self.is_damaged {
            return None;
        }
        rest.replace_images.retain(|(old, _)| self.albums[album].album.pictures.contains(old));
        let plan = self.restrict(album, &rest)?;
        self.deliver(album, plan)
    }

    fn restrict(&mut self, album: usize, changes: &Changes) -> Option<Plan> {
        let before = self.albums[album].clone();
        let plan = plan(&before, &self.current(album, changes), changes);
        self.write()?;
        self.intent.add(&before, &plan.record, changes);
        if !self.is_damaged {
            self.notes.extend(plan.notes.iter().cloned());
            self.direct_shares.clone_from(&plan.direct_shares);
        }
        if self.writes_left == 0 {
            let added = recipient_image_pairs(&plan.record).into_iter().filter(|access| !before.covers(access));
            self.intent.unsettled.extend([0, 1]);
            self.intent.abandoned.extend(added.map(|access| user_key(&access)));
        }
        let mut record = plan.record.clone();
        self.save(album, &record)?;
        self.intent
            .dropped_offers
            .extend(before.state.pending_offers.iter().filter(|access| !record.shares(access)).cloned());
        self.intent.edit_links(&before, &record, changes);
        for id in &plan.close_links {
            self.write()?;
            self.ledger.links.remove(id);
            self.ledger.views.retain(|(holder, _), _| *holder != Holder::Link(*id));
        }
        for (key, allowance) in &plan.restrict {
            self.write()?;
            self.check_restriction(key, *allowance, &plan);
            self.act(key, *allowance);
        }
        self.ledger.offers.retain(|access| !plan.withdraw_offers.contains(access));
        self.ledger.lost.retain(|key| plan.withdraw_offers.iter().all(|access| user_key(access) != *key));
        self.check_removals(album);
        record.finish_removals();
        self.save(album, &record)?;
        Some(plan)
    }

    fn deliver(&mut self, album: usize, plan: Plan) -> Option<BTreeSet<ImageId>> {
        let (mut record, mut missing) = (self.albums[album].clone(), BTreeSet::new());
        for id in plan.prune_links {
            self.write()?;
            self.retain_copies(id, |copy| record.state.links[&id].copies.values().any(|other| other == copy));
        }
        for (key, views) in plan.grant {
            self.write()?;
            assert!(!self.intent.closed.contains(&self.original(&key)), "reopened a closed image");
            self.act(&key, Allowance::Views(views));
        }
        for (image, recipients) in plan.offer {
            if self.unreadable.contains(&image) {
                missing.insert(image);
                continue;
            }
            for access in recipients.into_iter().map(|recipient| (recipient, image)) {
                self.write()?;
                record.state.pending_offers.remove(&access);
                self.ledger.lost.remove(&user_key(&access));
                self.intent.dropped_offers.remove(&access);
                self.ledger.offers.insert(access);
            }
        }
        self.save(album, &record)?;
        for update in plan.update_links {
            missing.extend(update.images_to_copy.iter().filter(|image| self.unreadable.contains(image)));
            self.update_link(album, &mut record, &update)?;
        }
        Some(missing)
    }

    fn retain_copies(&mut self, id: UserId, keep: impl Fn(&ImageId) -> bool) {
        self.ledger.links.get_mut(&id).unwrap().copies.retain(&keep);
        self.ledger.views.retain(|(holder, copy), _| *holder != Holder::Link(id) || keep(copy));
    }

    fn update_link(&mut self, album: usize, record: &mut AlbumRecord, update: &LinkUpdate) -> Option<()> {
        let id = update.id.unwrap_or_else(|| UserId(self.next_id()));
        let (key, views) = (|copy: ImageId| (Holder::Link(id), copy), update.recipient.views.unwrap_or(MAX_VIEWS));
        let images: Vec<ImageId> =
            update.images_to_copy.iter().filter(|image| !self.unreadable.contains(image)).copied().collect();
        if (update.id.is_none() || update.replaces_list) && images.is_empty() && !update.images_to_copy.is_empty() {
            return Some(());
        }
        for image in &update.omitted {
            let was_closed = |link: &UserId| self.intent.closed.contains(&(Holder::Link(*link), *image));
            assert!(record.state.former_links.iter().any(was_closed), "a new link omits an open image");
            self.intent.close((Holder::Link(id), *image));
        }
        let state = record.state.links.entry(id).or_default();
        state.name = crate::sharing::names::fold_name(&update.recipient.name);
        state.allowances.extend(update.omitted.iter().map(|image| (*image, Allowance::Revoked)));
        state.views = update.recipient.views;
        state.copies.retain(|_, _| !update.replaces_list);
        let (full, mut added, mut limited) = (ViewBalance::with_views(views), Vec::new(), Vec::new());
        for image in images {
            assert!(!self.intent.closed.contains(&key(image)), "added a closed image to a link");
            let copy = ImageId(self.next_id());
            self.originals.insert(copy, image);
            state.copies.insert(image, copy);
            added.push(copy);
            if let Some(allowance) = state.allowances.get(&image).filter(|allowance| allowance.views() != views) {
                self.notes.insert(key(copy), allowance.applied_to(full));
                limited.push((copy, *allowance));
            }
        }
        let mut retained: BTreeSet<ImageId> = state.copies.values().copied().collect();
        self.save(album, record)?;
        self.write()?;
        let (number, name, copies) = (self.last_id, update.recipient.name.clone(), BTreeSet::new());
        let new_link = CurrentLink { number, name, until: UnixMillis(1), copies, is_withdrawn: false };
        let link = self.ledger.links.entry(id).or_insert(new_link);
        for copy in link.copies.iter().filter(|_| update.resets_views) {
            let balance = self.ledger.views.get_mut(&key(*copy)).unwrap();
            if balance.is_revoked {
                self.notes.insert(key(*copy), *balance);
                retained.remove(copy);
            }
            *balance = Allowance::Views(views).applied_to(*balance);
        }
        link.copies.extend(&added);
        record.list_link(link.number, id);
        self.ledger.views.extend(added.into_iter().map(|copy| (key(copy), full)));
        self.retain_copies(id, |copy| retained.contains(copy));
        for (copy, allowance) in limited {
            self.write()?;
            self.act(&key(copy), allowance);
        }
        self.save(album, record)
    }
}
