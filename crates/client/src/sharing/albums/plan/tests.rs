//! Runs seeded random edit sequences against a simulated cluster. Edits are interrupted at any step and repeated, and
//! are mixed with views, direct shares, manual revocations and images that cannot be read.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::sharing::albums::record::LinkState;

const USERS: [&str; 2] = ["bob", "carol"];
const LINK_NAMES: [&str; 2] = ["Grandma", "Uncle"];
const IMAGE_COUNT: u8 = 4;

fn image(number: u8) -> ImageId {
    ImageId([number; 32])
}

struct SimulatedLink {
    album: usize,
    number: u64,
    name: String,
    /// The original and the remaining views of each copy.
    copies: BTreeMap<ImageId, (ImageId, u64)>,
}

/// The cluster and the owner's disk.
#[derive(Default)]
struct World {
    views: BTreeMap<Access, ViewBalance>,
    offers: BTreeSet<Access>,
    links: BTreeMap<UserId, SimulatedLink>,
    albums: [AlbumRecord; 2],
    direct_shares: BTreeSet<Access>,
    unreadable: BTreeSet<ImageId>,
    last_id: u64,
    /// The number of writes until the running edit is interrupted.
    writes_left: usize,
    /// What the owner meant, tracked independently of the planner.
    shared_directly: BTreeSet<Access>,
    revoked_manually: BTreeSet<Access>,
    /// Grants that an edit asked for and that have not been applied yet.
    owed: BTreeSet<Access>,
}

impl World {
    fn next_id(&mut self) -> [u8; 32] {
        self.last_id += 1;
        let mut id = [0xff; 32];
        id[..8].copy_from_slice(&self.last_id.to_be_bytes());
        id
    }

    fn set_left(&mut self, access: &Access, left: u64) {
        let views = self.views.entry(access.clone()).or_default();
        views.granted += left.saturating_sub(views.left);
        (views.left, views.is_revoked) = (left, false);
        self.revoked_manually.remove(access);
    }

    fn revoke(&mut self, access: &Access) {
        if let Some(views) = self.views.get_mut(access) {
            (views.left, views.is_revoked) = (0, true);
        }
    }

    fn left(&self, access: &Access) -> u64 {
        self.views.get(access).map_or(0, |views| views.left)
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

    fn current(&self, album: usize) -> CurrentRights {
        let links = self.links.iter().filter(|(id, _)| self.albums[album].state.links.contains_key(id));
        let observe = |link: &SimulatedLink| CurrentLink {
            number: link.number,
            name: link.name.clone(),
            copies: link.copies.keys().copied().collect(),
        };
        CurrentRights {
            views: self.views.clone(),
            links: links.map(|(id, link)| (*id, observe(link))).collect(),
            other_albums: vec![self.albums[1 - album].clone()],
            direct_shares: self.direct_shares.clone(),
        }
    }

    /// Performs an edit in the executor's order. Returns the images that were reported as missing, or `None` if the
    /// edit was interrupted.
    fn edit(&mut self, album: usize, changes: &Changes) -> Option<BTreeSet<ImageId>> {
        let before = self.albums[album].clone();
        let plan = plan(&before, &self.current(album), changes);
        let (mut record, mut missing) = (plan.album, BTreeSet::new());
        self.write()?;
        self.direct_shares = plan.direct_shares;
        self.save(album, &record)?;
        for access in all_access(&record).into_iter().filter(|access| record.shares(access)) {
            let is_new = !before.shares(&access) || changes.remove_images.contains(&access.1);
            if is_new || changes.set_recipients.contains_key(&access.0) {
                self.owed.insert(access);
            }
        }
        for id in plan.close_links {
            self.write()?;
            self.links.remove(&id);
        }
        for (id, retained) in plan.prune_links {
            self.write()?;
            self.links.get_mut(&id).unwrap().copies.retain(|copy, _| retained.contains(copy));
        }
        for access in plan.revoke {
            self.write()?;
            assert!(!self.albums.iter().any(|album| album.shares(&access)), "revoked a shared image");
            assert!(!self.shared_directly.contains(&access), "revoked a direct share");
            self.revoke(&access);
            self.offers.remove(&access);
        }
        record.finish_removals();
        self.save(album, &record)?;
        for (access, views) in plan.grant {
            self.write()?;
            let is_owed_twice = self.albums[1 - album].shares(&access);
            assert!(self.owed.contains(&access), "changed views that no edit asked for");
            if !is_owed_twice {
                self.owed.remove(&access);
            }
            self.set_left(&access, views);
            record.finish_grant(&access);
        }
        for (image, recipients) in plan.offer {
            if self.unreadable.contains(&image) {
                missing.insert(image);
                continue;
            }
            for recipient in recipients {
                self.write()?;
                record.state.pending_offers.remove(&(recipient.clone(), image));
                self.offers.insert((recipient, image));
            }
        }
        self.save(album, &record)?;
        for update in plan.update_links {
            self.update_link(album, &mut record, update, &mut missing)?;
        }
        Some(missing)
    }

    fn update_link(
        &mut self,
        album: usize,
        record: &mut AlbumRecord,
        LinkUpdate { id, recipient, is_named, add }: LinkUpdate,
        missing: &mut BTreeSet<ImageId>,
    ) -> Option<()> {
        let (id, views) = (id.unwrap_or_else(|| UserId(self.next_id())), recipient.views.unwrap_or(u64::MAX));
        let state =
            record.state.links.entry(id).or_insert(LinkState { views: recipient.views, ..LinkState::default() });
        let mut copies = Vec::new();
        for image in add {
            if self.unreadable.contains(&image) {
                missing.insert(image);
            } else {
                let copy = ImageId(self.next_id());
                state.copies.insert(image, copy);
                copies.push((copy, (image, views)));
            }
        }
        self.save(album, record)?;
        self.write()?;
        let new_link = SimulatedLink { album, number: self.last_id, name: recipient.name, copies: BTreeMap::new() };
        let link = self.links.entry(id).or_insert(new_link);
        link.copies.values_mut().filter(|_| is_named).for_each(|(_, left)| *left = views);
        link.copies.extend(copies);
        record.list_link(link.number, id);
        self.save(album, record)
    }

    /// Returns the remaining views of each link's images.
    fn link_views(&self) -> BTreeMap<(UserId, ImageId), u64> {
        let links = self.links.iter();
        links.flat_map(|(id, link)| link.copies.values().map(move |(image, left)| ((*id, *image), *left))).collect()
    }

    /// Checks the rules after an edit that was not interrupted.
    fn check(&self, album: usize, changes: &Changes, missing: &BTreeSet<ImageId>) {
        let record = &self.albums[album];
        let images = &record.album.pictures;
        assert!(changes.add_images.is_subset(images));
        assert!(changes.remove_images.difference(&changes.add_images).all(|image| !images.contains(image)));
        let links: Vec<&SimulatedLink> = self.links.values().filter(|link| link.album == album).collect();
        for link in &links {
            let linked: BTreeSet<ImageId> = link.copies.values().map(|(image, _)| *image).collect();
            assert_eq!(linked.len(), link.copies.len(), "a link has an image twice");
            assert!(linked.is_subset(images), "a link opens a removed image");
            assert!(images.difference(&linked).all(|image| missing.contains(image)), "a link silently lacks an image");
            assert_eq!(links.iter().filter(|other| other.name == link.name).count(), 1, "a link was created twice");
        }
        if let Some(requested) = changes.set_links.last() {
            let link = links.iter().find(|link| link.name == requested.name).expect("the link should exist");
            assert!(link.copies.values().all(|(_, left)| *left == requested.views.unwrap_or(u64::MAX)));
        }
        for access in all_access(record).iter().filter(|access| !self.revoked_manually.contains(access)) {
            assert!(self.views.get(access).is_some_and(|views| !views.is_revoked), "a recipient has no views");
            assert!(self.offers.contains(access) || missing.contains(&access.1), "a recipient silently lacks an offer");
            assert!(changes.set_recipients.get(&access.0).is_none_or(|views| self.left(access) == *views));
        }
        for (access, _) in self.views.iter().filter(|(_, views)| views.left > 0) {
            let is_in_album = self.albums.iter().any(|album| album.covers(access));
            assert!(is_in_album || self.shared_directly.contains(access), "a removal left views behind");
        }
    }

    /// Lets somebody else act: a recipient spends a view, or the owner shares or revokes an image directly.
    fn interfere(&mut self, random: &mut StdRng) {
        let access = (pick(random, &USERS).to_owned(), image(random.random_range(0..IMAGE_COUNT)));
        match random.random_range(0..6) {
            0 => {
                self.set_left(&access, 2);
                self.shared_directly.insert(access.clone());
                if self.albums.iter().any(|album| album.covers(&access)) {
                    self.direct_shares.insert(access);
                }
            }
            1 if self.views.contains_key(&access) => {
                self.revoke(&access);
                self.revoked_manually.insert(access);
            }
            2 if !self.unreadable.remove(&access.1) => _ = self.unreadable.insert(access.1),
            3 => self.links.values_mut().flat_map(|link| link.copies.values_mut()).for_each(|(_, left)| *left /= 2),
            _ => _ = self.views.entry(access).and_modify(|views| views.left = views.left.saturating_sub(1)),
        }
        let ended: Vec<Access> = self.shared_directly.iter().filter(|access| self.left(access) == 0).cloned().collect();
        ended.iter().for_each(|access| _ = self.shared_directly.remove(access));
    }
}

fn pick<T: Copy>(random: &mut StdRng, items: &[T]) -> T {
    items[random.random_range(0..items.len())]
}

fn random_changes(random: &mut StdRng, world: &World, album: usize) -> Changes {
    let (record, mut changes) = (&world.albums[album], Changes::default());
    for _ in 0..random.random_range(0..4) {
        let (image, user) = (image(random.random_range(0..IMAGE_COUNT)), pick(random, &USERS).to_owned());
        let link = LinkRecipient { name: pick(random, &LINK_NAMES).to_owned(), views: pick(random, &[None, Some(5)]) };
        match random.random_range(0..8) {
            0 if record.album.pictures.contains(&image) => _ = changes.remove_images.insert(image),
            1 if record.album.readers.contains_key(&user) => _ = changes.remove_recipients.insert(user),
            2 => changes.remove_links.extend(world.current(album).links.into_keys().take(1)),
            3 => _ = changes.set_recipients.insert(user, random.random_range(1..4)),
            4 => changes.set_links.push(link),
            _ => _ = changes.add_images.insert(image),
        }
    }
    changes
}

/// Runs an edit, and checks that it changes only the link views that it names.
fn run_edit(world: &mut World, album: usize, changes: &Changes, writes: usize) {
    let (link_views, was_removed) = (world.link_views(), world.albums[album].state.removed_images.clone());
    let stale: BTreeSet<(UserId, ImageId)> = link_views
        .keys()
        .filter(|(id, image)| {
            world.albums[album].state.links.get(id).is_some_and(|link| !link.copies.contains_key(image))
        })
        .copied()
        .collect();
    world.writes_left = writes;
    let missing = world.edit(album, changes);
    for (key @ (id, image), left) in world.link_views() {
        let is_named = changes.set_links.iter().any(|link| link.name == world.links[&id].name);
        let is_added_again =
            changes.remove_images.contains(&image) || was_removed.contains(&image) || stale.contains(&key);
        assert!(is_named || is_added_again || link_views.get(&key).is_none_or(|before| *before == left));
    }
    if let Some(missing) = missing {
        world.check(album, changes, &missing);
    }
}

#[test]
fn random_edits_follow_the_rules() {
    for seed in 0..150 {
        println!("seed {seed}");
        let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::default());
        for _ in 0..30 {
            let album = random.random_range(0..2);
            let changes = random_changes(&mut random, &world, album);
            for _ in 0..random.random_range(1..3) {
                let writes = if random.random_bool(0.4) { random.random_range(0..14) } else { usize::MAX };
                run_edit(&mut world, album, &changes, writes);
                world.interfere(&mut random);
            }
        }
    }
}

#[test]
fn complete_album_needs_no_work() {
    let mut world = World::default();
    let changes = Changes {
        add_images: (0..=u8::MAX).map(image).collect(),
        set_recipients: [("bob".to_owned(), 3)].into(),
        set_links: vec![LinkRecipient { name: "Grandma".to_owned(), views: Some(3) }],
        ..Changes::default()
    };
    run_edit(&mut world, 0, &changes, usize::MAX);
    let add_again = Changes { add_images: changes.add_images, ..Changes::default() };
    let plan = plan(&world.albums[0], &world.current(0), &add_again);
    assert!(plan.revoke.is_empty() && plan.grant.is_empty() && plan.offer.is_empty(), "{plan:?}");
    assert!(plan.prune_links.is_empty() && plan.update_links.is_empty(), "{plan:?}");
}

#[test]
fn repeated_edit_applies_an_interrupted_preview_change() {
    let mut world = World::default();
    let changes = Changes {
        add_images: [image(0)].into(),
        set_links: vec![LinkRecipient { name: "Grandma".to_owned(), views: Some(3) }],
        ..Changes::default()
    };
    run_edit(&mut world, 0, &changes, usize::MAX);
    let changes = Changes { preview: Some(PreviewKind::Blurred), ..Changes::default() };
    let interrupted = plan(&world.albums[0], &world.current(0), &changes).album;
    assert_eq!(plan(&interrupted, &world.current(0), &changes).update_links.len(), 1);
}
