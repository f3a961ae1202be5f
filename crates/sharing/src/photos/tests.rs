//! Checks the three promises on generated histories, with the real planner and steps and a model of the ledger.
//!
//! Any command may crash between two effects, and is then repeated. A revocation may run between two effects of a
//! command that gives. Recipients view, lease and return in between. Some commands ask for the location, and no other
//! may offer it to a user who does not have that copy.

mod owner;
mod relations;

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::user::UnixMillis;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};

use self::owner::{Action, Owner, PATHS, USERS};
use super::entry::Contents;
use super::overview::AccessState;
use super::record::Holding;

/// What the owner may expect for one user and one photo.
#[derive(Clone, Default)]
struct Expected {
    /// The versions that must not open.
    closed: BTreeSet<Contents>,
    /// Whether anything was ever taken away, so that a photo may be withheld.
    was_taken: bool,
    /// Whether it was shared outside the album.
    is_direct: bool,
    /// The highest number, and the views that were given besides.
    number: u64,
    extra: u64,
    /// The views that were spent or leased, and those that a return has refunded.
    used: u64,
    refunded: u64,
    /// The time from `--expires`.
    ends_at: Option<UnixMillis>,
}

struct History {
    owner: Owner,
    random: StdRng,
    /// The versions of each photo, oldest first.
    versions: Vec<Vec<Contents>>,
    expected: BTreeMap<(usize, UserId), Expected>,
    /// The photos with a future expiry.
    expiries: BTreeMap<usize, UnixMillis>,
    leases: Vec<Holding>,
    /// The offers before the latest action, whose own are in the owner.
    earlier_offers: BTreeSet<Holding>,
    steps: Vec<String>,
}

/// The first two photos have the same name, and are therefore related.
fn with_related(photo: usize) -> Vec<usize> {
    if photo < 2 { vec![0, 1] } else { vec![photo] }
}

impl History {
    fn new(seed: u64) -> History {
        let mut history = History {
            owner: Owner::new(),
            random: StdRng::seed_from_u64(seed),
            versions: vec![Vec::new(); PATHS.len()],
            expected: BTreeMap::new(),
            expiries: BTreeMap::new(),
            leases: Vec::new(),
            earlier_offers: BTreeSet::new(),
            steps: vec![format!("seed {seed}")],
        };
        // As an earlier release would, half of the histories start with copies that have the location.
        history.owner.keeps_location = seed % 2 == 1;
        for photo in 0..PATHS.len() {
            history.edit(photo);
            let share = Action::Share { photo, user: USERS[0], number: 2, lifetime: None, restores: false };
            history.allow(share);
            history.owner.run(share, [0; 16], usize::MAX).unwrap();
        }
        history
    }

    fn expected(&mut self, photo: usize, user: UserId) -> &mut Expected {
        self.expected.entry((photo, user)).or_default()
    }

    fn photo_of(&self, (image, _): Holding) -> usize {
        let contents = self.owner.world.catalog.contents(image);
        self.versions.iter().position(|versions| versions.contains(&contents)).unwrap()
    }

    fn edit(&mut self, photo: usize) {
        let contents = Contents::from_bytes(&self.random.random::<[u8; 8]>());
        self.owner.disk.insert(photo, contents.clone());
        self.versions[photo].push(contents.clone());
        for user in USERS {
            let expected = self.expected(photo, user);
            if !expected.closed.is_empty() {
                expected.closed.insert(contents.clone());
            }
        }
    }

    fn expect_closed(&mut self, photo: usize, user: UserId) {
        for photo in with_related(photo) {
            let versions = self.versions[photo].clone();
            let expected = self.expected(photo, user);
            expected.closed.extend(versions);
            expected.was_taken = true;
        }
    }

    /// Notes what an action may give, before any of it arrives.
    fn allow(&mut self, action: Action) {
        let now = self.owner.world.now;
        let (photo, user, restores) = match action {
            Action::Share { photo, user, restores, .. } => (photo, user, restores),
            Action::Grant { photo, user } => (photo, user, true),
            Action::Album { photo, user, .. } | Action::Approve { photo, user, .. } => (photo, user, false),
            Action::Revoke { .. } | Action::Expire { .. } | Action::Remove { .. } | Action::Quota(_) => return,
        };
        let current = self.owner.disk[&photo].clone();
        let expected = self.expected(photo, user);
        if restores {
            expected.closed.remove(&current);
        }
        match action {
            Action::Share { number, .. } => {
                expected.number = expected.number.max(number);
                expected.is_direct = true;
            }
            Action::Grant { .. } | Action::Approve { .. } => expected.extra += 1,
            _ => {}
        }
        // An album gives its recipients every photo. Once `--expires` has passed, sharing starts afresh.
        for ((other_photo, other_user), expected) in &mut self.expected {
            if let Action::Album { number, .. } = action
                && *other_user == user
            {
                expected.number = expected.number.max(number);
            }
            let is_concerned = matches!(action, Action::Album { .. }) || (*other_photo, *other_user) == (photo, user);
            if is_concerned && expected.ends_at.is_some_and(|end| end <= now) {
                expected.extra += expected.used;
            }
        }
        if let Action::Share { lifetime: Some(lifetime), .. } = action {
            let ends_at = &mut self.expected(photo, user).ends_at;
            *ends_at = ends_at.or(Some(UnixMillis(now.0 + lifetime)));
        }
    }

    /// Runs an action until it completes. It may crash, and another command may revoke its photo meanwhile.
    fn perform(&mut self, action: Action) {
        self.steps.push(format!("{action:?}"));
        self.allow(action);
        let mut rival = None;
        if let Action::Share { photo, user, restores: false, .. }
        | Action::Album { photo, user, .. }
        | Action::Approve { photo, user, .. } = action
            && self.random.random_bool(0.15)
        {
            rival = Some((photo, user));
            self.owner.rival = Some((self.random.random_range(0..10), Action::Revoke { photo, user }));
            self.steps.push(format!("  rival {:?}", self.owner.rival));
        }
        let request = self.random.random();
        loop {
            let fuel = if self.random.random_bool(0.4) { self.random.random_range(0..12) } else { usize::MAX };
            if self.owner.run(action, request, fuel).is_ok() {
                break;
            }
            self.steps.push(format!("  crashed after {fuel}"));
            if self.random.random_bool(0.5) {
                self.use_a_view();
            }
            // The owner may also give up, and do something else.
            if rival.is_none()
                && matches!(action, Action::Share { .. } | Action::Album { .. })
                && self.random.random_bool(0.3)
            {
                self.steps.push("  not repeated".to_owned());
                return;
            }
        }
        if let Some((photo, user)) = rival.filter(|_| self.owner.rival.take().is_none()) {
            self.expect_closed(photo, user);
        }
        self.expect_result(action);
    }

    fn expect_result(&mut self, action: Action) {
        let now = self.owner.world.now;
        if let Action::Expire { photo, .. } = action {
            self.expiries.retain(|other, _| !with_related(photo).contains(other));
        }
        match action {
            Action::Revoke { photo, user } => self.expect_closed(photo, user),
            Action::Expire { photo, delay: 0 } => USERS.into_iter().for_each(|user| self.expect_closed(photo, user)),
            Action::Expire { photo, delay } => {
                // A later `expire` lifts an earlier one, but only for its own contents.
                let current = self.owner.disk[&photo].clone();
                for user in USERS {
                    self.expected(photo, user).closed.remove(&current);
                }
                self.expiries.insert(photo, UnixMillis(now.0 + delay));
            }
            Action::Remove { photo } => USERS.into_iter().for_each(|user| self.assert_removed(photo, user)),
            Action::Share { photo, user, number, restores, .. } => {
                let expected = self.expected(photo, user);

                if !expected.was_taken {
                    self.assert_arrived(photo, user, number);
                } else if restores {
                    self.assert_arrived(photo, user, 0);
                }
                self.assert_repeat_changes_nothing(action);
            }
            Action::Album { photo, user, number } => {
                if !self.expected(photo, user).was_taken {
                    self.assert_arrived(photo, user, number);
                }
                self.assert_repeat_changes_nothing(action);
            }
            Action::Grant { .. } | Action::Approve { .. } | Action::Quota(_) => {}
        }
    }

    fn assert_arrived(&mut self, photo: usize, user: UserId, number: u64) {
        let owed = number.saturating_sub(self.expected(photo, user).used);
        let owner = &self.owner;
        let copies = owner.world.catalog.copies(&owner.disk[&photo]);
        let is_offered = |holding| owner.offers.contains(&holding) || self.earlier_offers.contains(&holding);
        let has_location_if_asked = |image| !owner.keeps_location || !owner.world.catalog.is_cleaned(image);
        let offered = copies
            .filter(|image| is_offered((*image, user)) && owner.can_open(*image) && has_location_if_asked(*image));
        let views = offered.map(|image| owner.views((image, user))).max();
        assert!(
            views.is_some_and(|views| views >= owed),
            "promise 3: {views:?} of {owed} views\n{}",
            self.steps.join("\n")
        );
    }

    fn assert_removed(&mut self, photo: usize, user: UserId) {
        for related in with_related(photo) {
            self.expected(related, user).was_taken = true;
        }
        let expected = self.expected(photo, user);
        let has_other_share = expected.is_direct || expected.extra > 0;
        let mut copies = self.versions[photo].iter().flat_map(|contents| self.owner.world.catalog.copies(contents));
        let is_closed = copies.all(|image| self.owner.views((image, user)) == 0);
        assert!(is_closed || has_other_share, "promise 1: a removed photo opens\n{}", self.steps.join("\n"));
    }

    fn assert_repeat_changes_nothing(&mut self, action: Action) {
        let before = self.owner.balances();
        self.owner.run(action, [0; 16], usize::MAX).unwrap();
        assert_eq!(self.owner.balances(), before, "a repeat changes the ledger\n{}", self.steps.join("\n"));
    }

    fn use_a_view(&mut self) {
        let open = self.owner.balances().into_keys().filter(|holding| self.owner.views(*holding) > 0);
        let Some(holding) = open.choose(&mut self.random) else { return };
        let is_lease = self.random.random_bool(0.3);
        self.steps.push(format!("  view of image {} by {}, lease: {is_lease}", holding.0.0[0], holding.1.0[0]));
        self.owner.spend(holding, is_lease);
        self.leases.extend(is_lease.then_some(holding));
        self.expected(self.photo_of(holding), holding.1).used += 1;
    }

    fn pass_time(&mut self) {
        self.owner.world.now.0 += 60;
        self.steps.push(format!("time {}", self.owner.world.now.0));
        let now = self.owner.world.now;
        let passed: Vec<usize> = self.expiries.extract_if(.., |_, at| *at <= now).map(|(photo, _)| photo).collect();
        for photo in passed {
            USERS.into_iter().for_each(|user| self.expect_closed(photo, user));
        }
    }

    fn step(&mut self) {
        let random = &mut self.random;
        let photo = random.random_range(0..PATHS.len());
        let user = *[USERS[0], USERS[0], USERS[1]].choose(random).unwrap();
        let number = random.random_range(1..4);
        let action = match random.random_range(0..24) {
            0..=3 => Action::Share { photo, user, number, lifetime: None, restores: false },
            4 => Action::Share { photo, user, number, lifetime: Some(100), restores: false },
            5 | 6 => Action::Share { photo, user, number, lifetime: None, restores: true },
            7..=9 => Action::Album { photo, user, number },
            10 => Action::Remove { photo },
            11 => Action::Revoke { photo, user },
            12 => {
                let delay = *[0, 100].choose(random).unwrap();
                for (photo, user) in with_related(photo).into_iter().flat_map(|photo| USERS.map(|user| (photo, user))) {
                    self.expected(photo, user).was_taken = true;
                }
                Action::Expire { photo, delay }
            }
            13 => Action::Grant { photo, user },
            14 => Action::Approve { photo, user, copy: random.random_range(0..9) },
            15..=17 => {
                self.steps.push(format!("edit {photo}"));
                return self.edit(photo);
            }
            18 => {
                self.steps.push("delete the encrypted files".to_owned());
                return self.owner.world.files.clear();
            }
            19 => return self.pass_time(),
            20 => {
                let Some(holding) = self.leases.pop() else { return };
                self.steps.push(format!("return to image {}", holding.0.0[0]));
                self.owner.return_lease(holding);
                self.expected(self.photo_of(holding), holding.1).refunded += 1;
                return;
            }
            _ => return self.use_a_view(),
        };
        self.owner.keeps_location = self.random.random_bool(0.15);
        self.steps.push(format!("keeps location: {}", self.owner.keeps_location));
        let recipients = self.owner.recipients();
        let earlier_offers = std::mem::take(&mut self.owner.offers);
        self.earlier_offers.extend(earlier_offers);
        self.perform(action);
        self.assert_location_is_protected(&recipients);
    }

    /// `recipients` had their copies before the latest action.
    fn assert_location_is_protected(&self, recipients: &BTreeSet<Holding>) {
        for holding in &self.owner.offers {
            let is_allowed = self.owner.keeps_location || recipients.contains(holding);
            let is_cleaned = self.owner.world.catalog.is_cleaned(holding.0);
            assert!(
                is_cleaned || is_allowed,
                "image {} reveals the location\n{}",
                holding.0.0[0],
                self.steps.join("\n")
            );
        }
    }

    fn assert_promises(&self) {
        let mut views: BTreeMap<(usize, UserId), u64> = BTreeMap::new();
        for holding in self.owner.balances().into_keys().filter(|holding| self.owner.views(*holding) > 0) {
            let key = (self.photo_of(holding), holding.1);
            let is_closed = self.expected[&key].closed.contains(&self.owner.world.catalog.contents(holding.0));
            assert!(
                !is_closed,
                "promise 1: image {} opens for {}\n{}",
                holding.0.0[0],
                holding.1.0[0],
                self.steps.join("\n")
            );
            *views.entry(key).or_default() += self.owner.views(holding);
        }
        for (key, left) in views {
            let Expected { number, extra, used, refunded, .. } = self.expected[&key];
            assert!(
                left + used <= number + extra + refunded,
                "promise 2: {left} views of photo {} for {}\n{}",
                key.0,
                key.1.0[0],
                self.steps.join("\n")
            );
        }
    }
}

#[test]
fn every_history_keeps_the_three_promises() {
    for seed in 0..quick_or_thorough(200, 3_000) {
        let mut history = History::new(seed);
        for _ in 0..25 {
            history.step();
            history.assert_promises();
        }
    }
}

#[test]
fn overview_has_each_photo_once_with_exactly_the_views_that_can_be_spent() {
    for seed in 0..quick_or_thorough(50, 1_000) {
        let mut history = History::new(seed);
        for _ in 0..25 {
            history.step();
            let owner = &history.owner;
            let mut spendable: BTreeMap<(usize, UserId), u64> = BTreeMap::new();
            for holding in owner.balances().into_keys().filter(|holding| owner.views(*holding) > 0) {
                *spendable.entry((history.photo_of(holding), holding.1)).or_default() += owner.views(holding);
            }
            let overview = owner.overview();
            let mut shown = BTreeMap::new();
            for photo in &overview {
                let rank = |image: &ImageId| {
                    let contents = owner.world.catalog.contents(*image);
                    history.versions.iter().flatten().position(|version| *version == contents)
                };
                assert_eq!(photo.copies.iter().map(rank).max(), Some(rank(&photo.image)), "{:#?}", history.steps);
                for access in photo.access.iter().filter(|access| access.state == AccessState::Open) {
                    let holding = (photo.image, access.holder);
                    shown.insert((history.photo_of(holding), access.holder), access.left.unwrap());
                }
            }
            assert_eq!((overview.len(), shown), (PATHS.len(), spendable), "{:#?}", history.steps);
        }
    }
}

#[test]
fn revocation_wins_over_the_repair_of_an_interrupted_move() {
    let user = USERS[0];
    let share = |photo| Action::Share { photo, user, number: 2, lifetime: None, restores: false };
    for (fuel, delay) in (0..10).flat_map(|fuel| (0..6).map(move |delay| (fuel, delay))) {
        let mut history = History::new(0);
        history.edit(0);
        let _ = history.owner.run(share(0), [0; 16], fuel);
        history.owner.rival = Some((delay, Action::Revoke { photo: 0, user }));
        history.owner.run(share(2), [0; 16], usize::MAX).unwrap();
        if history.owner.rival.is_none() {
            history.expect_closed(0, user);
            history.steps.push(format!("crash after {fuel}, revocation after {delay}"));
            history.assert_promises();
        }
    }
}

#[test]
fn quota_outlasts_an_interrupted_change_of_the_number() {
    let share = |number| Action::Share { photo: 0, user: USERS[0], number, lifetime: None, restores: false };
    for fuel in 0..6 {
        let mut owner = History::new(0).owner;
        owner.run(share(1), [0; 16], fuel).unwrap_err();
        owner.run(Action::Quota(USERS[0]), [1; 16], usize::MAX).unwrap();
        let before = owner.balances();
        owner.run(share(2), [2; 16], usize::MAX).unwrap();
        assert_eq!(owner.balances(), before, "crash after {fuel}");
    }
}

#[test]
fn recipient_keeps_a_copy_with_the_location_while_a_new_one_gets_another() {
    let share = |user| Action::Share { photo: 0, user, number: 2, lifetime: None, restores: false };
    let album = |user| Action::Album { photo: 0, user, number: 2 };
    for actions in [USERS.map(share), USERS.map(album), [album(USERS[1]), share(USERS[0])]] {
        let mut owner = History::new(1).owner;
        owner.keeps_location = false;
        let before = owner.balances();
        for action in actions.repeat(2) {
            owner.run(action, [0; 16], usize::MAX).unwrap();
        }
        let (kept, new): (BTreeMap<_, _>, BTreeMap<_, _>) =
            owner.balances().into_iter().partition(|((_, user), _)| *user == USERS[0]);
        assert_eq!(kept, before, "{actions:?}");
        let new = new.into_iter().map(|((image, _), balance)| (owner.world.catalog.is_cleaned(image), balance.left));
        assert_eq!(Vec::from_iter(new), [(true, 2)], "{actions:?}");
    }
}

#[test]
fn album_leaves_a_user_the_location_that_a_share_has_sent() {
    let album = |number| Action::Album { photo: 0, user: USERS[0], number };
    let share = Action::Share { photo: 0, user: USERS[0], number: 2, lifetime: None, restores: false };
    let mut owner = History::new(0).owner;
    for (action, keeps_location) in [(album(2), false), (share, true), (album(3), false)] {
        owner.keeps_location = keeps_location;
        owner.run(action, [0; 16], usize::MAX).unwrap();
    }
    let (image, _) = owner.balances().into_keys().find(|holding| owner.views(*holding) == 3).unwrap();
    assert!(!owner.world.catalog.is_cleaned(image));
}
