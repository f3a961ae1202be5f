//! What a new version or a repaired link copy inherits.

use super::*;

fn share() -> Changes {
    Changes {
        add_images: [image(0)].into(),
        set_recipients: [("bob".to_owned(), 3)].into(),
        set_links: vec![LinkRecipient { name: "Grandma".to_owned(), views: Some(3) }],
        ..Changes::default()
    }
}

fn replace() -> Changes {
    Changes { add_images: [image(1)].into(), replace_images: [(image(0), image(1))].into(), ..Changes::default() }
}

/// Returns a world whose first album shares one image, and the link's copy of it.
fn shared_world() -> (World, PermissionKey) {
    let mut world = World::default();
    run_edit(&mut world, 0, &share(), usize::MAX);
    world.ledger.links.values_mut().for_each(|link| link.until = UnixMillis(100));
    let (id, link) = world.albums[0].state.links.first_key_value().unwrap();
    let copy = (Holder::Link(*id), link.copies[&image(0)]);
    (world, copy)
}

/// Plans an edit at time 10.
fn plan_with_expiry(world: &World, changes: &Changes, images: &[ImageId], expiry: u64) -> Plan {
    let expiries = images.iter().map(|image| (*image, UnixMillis(expiry))).collect();
    plan(&world.albums[0], &CurrentRights { now: UnixMillis(10), expiries, ..world.current(0, changes) }, changes)
}

fn adds_copy(plan: &Plan) -> bool {
    plan.update_links.iter().any(|update| !update.images_to_copy.is_empty())
}

#[test]
fn replacement_of_an_expired_image_stays_closed() {
    let (world, _) = shared_world();
    let plan = plan_with_expiry(&world, &replace(), &[image(0)], 10);
    assert!(plan.grant.is_empty() && plan.offer[&image(1)].is_empty() && !adds_copy(&plan), "{plan:?}");
}

#[test]
fn replacement_of_a_permanently_expired_image_is_not_granted() {
    let (world, _) = shared_world();
    let current = CurrentRights { usable_images: [image(1)].into(), ..world.current(0, &replace()) };
    assert_eq!(plan(&world.albums[0], &current, &replace()).grant, []);
}

#[test]
fn replacement_inherits_a_future_expiry() {
    let (world, copy) = shared_world();
    let plan = plan_with_expiry(&world, &replace(), &[image(0), copy.1], 11);
    assert!(plan.grant.len() == 1 && adds_copy(&plan), "{plan:?}");
    assert_eq!((plan.expiries[&image(1)], plan.dropped_expiries[&image(1)]), (UnixMillis(11), UnixMillis(11)));
}

#[test]
fn lost_link_copy_is_repaired_unless_it_has_expired() {
    let (mut world, copy) = shared_world();
    world.ledger.lost.insert(copy.clone());
    assert!(!adds_copy(&plan_with_expiry(&world, &Changes::default(), &[copy.1], 10)));
    let plan = plan_with_expiry(&world, &Changes::default(), &[copy.1], 100);
    assert!(adds_copy(&plan) && plan.dropped_expiries.is_empty(), "{plan:?}");
}

#[test]
fn replacement_in_a_second_album_keeps_a_revocation() {
    let ((mut world, _), key) = (shared_world(), (Holder::User("bob".to_owned()), image(1)));
    run_edit(&mut world, 1, &share(), usize::MAX);
    run_edit(&mut world, 0, &replace(), usize::MAX);
    world.act(&key, Allowance::Revoked);
    let plan = plan(&world.albums[1], &world.current(1, &replace()), &replace());
    assert!(plan.grant.is_empty() && plan.offer[&image(1)].is_empty(), "{plan:?}");
}

#[test]
fn spent_link_copy_is_replaced_only_by_a_reset() {
    for changes in [replace(), Changes::default()] {
        let (mut world, copy) = shared_world();
        world.ledger.views.get_mut(&copy).unwrap().left = 0;
        world.ledger.lost.extend(changes.replace_images.is_empty().then_some(copy));
        run_edit(&mut world, 0, &changes, usize::MAX);
        assert_eq!(world.originals.len(), 1, "a copy was published");
        let reset = Changes { set_links: share().set_links, ..Changes::default() };
        run_edit(&mut world, 0, &reset, usize::MAX);
        assert_eq!(world.originals.len(), 2);
    }
}
