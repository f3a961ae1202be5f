//! Runs seeded random edit sequences against a simulated cluster. Edits are interrupted at any step and repeated, and
//! are mixed with views, direct shares, manual revocations, edited images, restores, lost blobs and damaged records.

mod duplicates;
mod replacements;
mod rules;
mod world;

use image_cloud_base::protocol::rights::MAX_VIEWS;
use image_cloud_base::test_effort::quick_or_thorough;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::rules::Intent;
use self::world::World;
use super::*;

const USERS: [&str; 2] = ["bob", "carol"];
const LINK_NAMES: [&str; 2] = ["Grandma", "Uncle"];
const IMAGE_COUNT: u8 = 4;

fn image(number: u8) -> ImageId {
    ImageId([number; 32])
}

fn pick<T>(random: &mut StdRng, items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut items: Vec<T> = items.into_iter().collect();
    (!items.is_empty()).then(|| items.swap_remove(random.random_range(0..items.len())))
}

fn random_access(random: &mut StdRng, record: &AlbumRecord) -> Access {
    let images = (0..IMAGE_COUNT).map(image).chain(record.images());
    (pick(random, USERS).unwrap().to_owned(), pick(random, images).unwrap())
}

/// Lets something other than an album edit happen.
fn interfere(random: &mut StdRng, world: &mut World, album: usize) {
    let access = random_access(random, &world.albums[album]);
    let key = user_key(&access);
    let links = world.albums[album].state.links.iter();
    let copy = pick(random, links.flat_map(|(id, link)| link.copies.values().map(|copy| (Holder::Link(*id), *copy))));
    let either = copy.filter(|_| random.random_bool(0.5)).unwrap_or(key.clone());
    match random.random_range(0..12) {
        0 => {
            let views = random.random_range(1..6);
            world.act(&key, Allowance::Views(views));
            world.ledger.offers.insert(access.clone());
            world.ledger.lost.remove(&key);
            world.intent.closed.remove(&key);
            world.intent.direct.insert(key, views);
            if world.albums.iter().any(|album| album.covers(&access)) {
                world.direct_shares.insert(access);
            }
        }
        1 | 2 => {
            world.act(&either, Allowance::Revoked);
            world.intent.close(world.original(&either));
        }
        3 if !world.unreadable.remove(&access.1) => _ = world.unreadable.insert(access.1),
        4 if either != key || world.ledger.offers.contains(&access) => _ = world.ledger.lost.insert(either),
        5 => {
            world.backup = world.ledger.clone();
            // An offer that the backup missed looks like one that has expired, so no edit repeats it.
            let pending = world.albums.iter().flat_map(|album| album.state.pending_offers.iter().cloned());
            world.backup.offers.extend(pending.chain(world.intent.dropped_offers.iter().cloned()));
        }
        6 => {
            world.ledger = world.backup.clone();
            world.intent.unsettled.extend([0, 1]);
            world.intent.abandoned.iter().for_each(|key| _ = world.intent.direct.entry(key.clone()).or_default());
            for (key, views) in &mut world.intent.direct {
                *views = world.ledger.views.get(key).map_or(0, |balance| balance.left).min(*views);
            }
        }
        _ => {
            world.ledger.views.entry(either.clone()).and_modify(|views| views.left = views.left.saturating_sub(1));
            world.intent.direct.entry(either).and_modify(|views| *views = views.saturating_sub(1));
        }
    }
}

fn random_changes(random: &mut StdRng, world: &mut World, album: usize) -> Changes {
    let (record, mut changes) = (world.albums[album].clone(), Changes::default());
    for _ in 0..random.random_range(0..4) {
        let (user, image) = random_access(random, &record);
        let (name, views) = (pick(random, LINK_NAMES).unwrap().to_owned(), pick(random, [None, Some(5)]).unwrap());
        let is_member = record.images().any(|member| member == image);
        match random.random_range(0..10) {
            0 if is_member => _ = changes.remove_images.insert(image),
            1 if record.album.readers.contains_key(&user) => _ = changes.remove_recipients.insert(user),
            2 => changes.remove_links.extend(record.state.links.keys().take(1)),
            3 | 4 => _ = changes.set_recipients.insert(user, random.random_range(1..4)),
            5 => changes.set_links.push(LinkRecipient { name, views }),
            6 if is_member => _ = changes.replace_images.insert((image, ImageId(world.next_id()))),
            _ => _ = changes.add_images.insert(image),
        }
    }
    for (old, new) in &changes.replace_images {
        changes.add_images.remove(old);
        changes.add_images.insert(*new);
    }
    changes
}

/// Runs an edit that is interrupted after this many writes, and checks the rules.
fn run_edit(world: &mut World, album: usize, changes: &Changes, writes: usize) {
    // The executor resolves removals against the album.
    let (mut changes, members) = (changes.clone(), &world.albums[album].album);
    changes.remove_images.retain(|image| members.pictures.contains(image));
    changes.remove_recipients.retain(|name| members.readers.contains_key(name));
    let (before, was_settled) = (world.album_views(album), world.intent.unsettled.is_empty());
    world.writes_left = writes;
    world.intent.unsettled.insert(album);
    let Some(missing) = world.edit(album, &changes) else { return };
    world.check_deliveries(album, &changes, &missing);
    if was_settled {
        world.check_unnamed_views(album, &changes, &before);
    }
    if missing.is_empty() {
        world.intent.unsettled.remove(&album);
    }
}

fn run_seed(seed: u64) {
    let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::default());
    for _ in 0..30 {
        let album = random.random_range(0..2);
        let changes = random_changes(&mut random, &mut world, album);
        for _ in 0..random.random_range(1..3) {
            let writes = if random.random_bool(0.3) { random.random_range(0..16) } else { usize::MAX };
            world.is_damaged = random.random_bool(0.05);
            run_edit(&mut world, album, &changes, writes);
            interfere(&mut random, &mut world, album);
        }
    }
}

#[test]
fn random_edits_follow_the_rules() {
    for seed in 0..quick_or_thorough(40, 150) {
        println!("seed {seed}");
        run_seed(seed);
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
    let plan = plan(&world.albums[0], &world.current(0, &add_again), &add_again);
    assert!(!plan.restricts() && plan.notes.is_empty() && plan.grant.is_empty() && plan.offer.is_empty(), "{plan:?}");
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
    let current = world.current(0, &changes);
    let interrupted = plan(&world.albums[0], &current, &changes).record;
    assert_eq!(plan(&interrupted, &current, &changes).update_links.len(), 1);
}

#[test]
fn abandoned_edit_does_not_raise_the_views_of_a_later_one() {
    let (mut world, key) = (World::default(), (Holder::User("bob".to_owned()), image(0)));
    let share = |views| Changes {
        add_images: [image(0)].into(),
        set_recipients: [("bob".to_owned(), views)].into(),
        ..Changes::default()
    };
    world.act(&key, Allowance::Revoked);
    let abandoned = plan(&world.albums[0], &world.current(0, &share(30)), &share(30));
    world.notes.extend(abandoned.notes);
    run_edit(&mut world, 0, &share(3), usize::MAX);
    assert_eq!(world.left(&key), 3);
}

#[test]
fn lower_quota_keeps_only_the_unspent_views_that_another_album_grants() {
    let key = (Holder::User("bob".to_owned()), image(0));
    let set_quota = |views: u64| Changes { set_recipients: [("bob".to_owned(), views)].into(), ..Changes::default() };
    for (unspent, expected) in [(9, 5), (3, 3), (1, 2)] {
        let mut world = World::default();
        for (album, views) in [(0, 9), (1, 5)] {
            let share = Changes { add_images: [image(0)].into(), ..set_quota(views) };
            run_edit(&mut world, album, &share, usize::MAX);
        }
        assert_eq!(world.left(&key), 9);
        world.ledger.views.get_mut(&key).unwrap().left = unspent;
        run_edit(&mut world, 0, &set_quota(2), usize::MAX);
        assert_eq!(world.left(&key), expected, "{unspent} unspent views");
    }
}
