//! Inbox table tests: duplicates get no new number, each item is resolved once, and only the owner can grant views.

use std::collections::BTreeMap;

use image_cloud_base::id::{NodeId, RequestId};
use image_cloud_base::protocol::blobs::{KeptFile, KeptOffer};
use image_cloud_base::protocol::inbox::{
    FileHash, KEPT_MS, LetterAction, LetterState, Matter, NewLetter, OPEN_REQUESTS, PRESENT_MS, Presence,
};
use image_cloud_base::protocol::share_links::NewLink;
use image_cloud_base::protocol::user::{Admission, PublicKey, Signed, UserCommand, UserKeys};

use super::*;

const NOW: u64 = 1_700_000_000_000;
const ALICE: u8 = 1;
const BOB: u8 = 2;
const CAROL: u8 = 3;

fn keys(number: u8) -> UserKeys {
    UserKeys { signing: PublicKey([number; 32]), agreement: PublicKey([number + 100; 32]) }
}

fn user(number: u8) -> UserId {
    keys(number).user()
}

struct World {
    ledger: Ledger,
    commit: u64,
    now: u64,
}

impl World {
    fn new() -> World {
        let mut world = World { ledger: Ledger::default(), commit: 0, now: NOW };
        for (number, name) in [(ALICE, "alice"), (BOB, "bob"), (CAROL, "carol")] {
            let command =
                UserCommand::Register { name: name.to_owned(), keys: keys(number), admission: Admission::Open };
            let signed = Some(world.signed(number));
            world.apply(number, 1, Request::User { signed, command }).unwrap();
        }
        world
    }

    fn signed(&self, number: u8) -> Signed {
        Signed { key: keys(number).id(), at: Date(self.now) }
    }

    fn apply(&mut self, by: u8, id: u128, request: Request) -> Result<Done, RefusedWhy> {
        self.commit += 1;
        self.ledger.advance(Stamp(self.now), Date(self.now));
        let write = Write { caller: Caller::User(user(by)), id: RequestId(id.to_be_bytes()), request };
        self.ledger.apply(self.commit, &write).outcome.map_err(|refused| refused.why)
    }

    fn act_as(&mut self, by: u8, id: u128, action: LetterAction) -> Result<Option<(u64, LetterState)>, RefusedWhy> {
        let command = LetterCommand { node: NodeId(1), signed: self.signed(by), action };
        match self.apply(by, id, Request::Letter(Box::new(command)))? {
            Done::Letter(done) => Ok(done.letter),
            other => panic!("{other:?}"),
        }
    }

    fn act(&mut self, by: u8, action: LetterAction) -> Result<Option<(u64, LetterState)>, RefusedWhy> {
        self.act_as(by, 1_000 + u128::from(self.commit), action)
    }

    fn left(&self, image: u8, who: u8) -> u64 {
        self.ledger.image(ImageId([image; 32])).unwrap().rights[&user(who)].left
    }
}

/// Builds an item about an image that Alice owns. Its wrap grants Bob three views.
fn letter(to: u8, image: u8, matter: Matter) -> LetterAction {
    let rights = BTreeMap::from([(user(BOB), 3)]);
    let terms = WrapTerms { owner: user(ALICE), rights, expires: None, leases_returnable: false };
    LetterAction::Write(NewLetter { to: user(to), image: ImageId([image; 32]), terms, name: vec![7; 60], matter })
}

fn request(image: u8, views: u64) -> LetterAction {
    letter(ALICE, image, Matter::Request { views })
}

fn offer(to: u8, image: u8) -> LetterAction {
    letter(to, image, Matter::Offer { bytes: 100, hash: FileHash([1; 32]) })
}

#[test]
fn an_owner_can_approve_a_request_only_once() {
    let mut world = World::new();
    assert_eq!(world.act(CAROL, request(9, 5)), Ok(Some((1, LetterState::Open))));
    for not_hers in [BOB, CAROL] {
        let approved = world.act(not_hers, LetterAction::Approve { number: 1, views: None });
        assert_eq!(approved, Err(RefusedWhy::NoSuchLetter), "only the owner gives views");
    }
    let approval = LetterAction::Approve { number: 1, views: Some(3) };
    let approved = Ok(Some((1, LetterState::Approved { views: 3 })));
    assert_eq!(world.act_as(ALICE, 7, approval.clone()), approved);
    assert_eq!(world.act_as(ALICE, 7, approval), approved, "the same request is answered again");
    assert_eq!(world.left(9, CAROL), 3);
    let again = world.act(ALICE, LetterAction::Approve { number: 1, views: None }).unwrap_err();
    assert_eq!(again, RefusedWhy::LetterAnswered { state: LetterState::Approved { views: 3 } });
    assert!(again.to_string().contains("approved before: 3 views"), "{again}");
    assert_eq!(world.act(ALICE, LetterAction::Close { number: 1 }), Err(again));
    // Carol's next request gets the next number, and Alice grants the requested number of views.
    assert_eq!(world.act(CAROL, request(9, 2)), Ok(Some((2, LetterState::Open))));
    assert!(world.act(ALICE, LetterAction::Approve { number: 2, views: None }).is_ok());
    assert_eq!(world.left(9, CAROL), 5);
}

#[test]
fn a_repeated_letter_is_written_once_and_open_letters_are_limited() {
    let mut world = World::new();
    assert_eq!(world.act(CAROL, request(0, 1)), Ok(Some((1, LetterState::Open))));
    assert_eq!(world.act(CAROL, request(0, 1)), Ok(Some((1, LetterState::Open))), "the same letter");
    // Alice has seen Carol's request for one view. Approving that number must not grant a million.
    assert_eq!(world.act(CAROL, request(0, 1_000_000)), Ok(Some((2, LetterState::Open))));
    let outdated = RefusedWhy::LetterAnswered { state: LetterState::Withdrawn };
    assert_eq!(world.act(ALICE, LetterAction::Approve { number: 1, views: None }), Err(outdated));
    for image in 1..OPEN_REQUESTS as u8 {
        world.act(CAROL, request(image, 1)).unwrap();
    }
    assert_eq!(world.act(CAROL, request(99, 1)), Err(RefusedWhy::TooManyLetters));
    assert!(world.act(BOB, request(99, 1)).is_ok(), "others may ask");
    assert_eq!(world.act(CAROL, LetterAction::Close { number: 2 }), Ok(Some((2, LetterState::Withdrawn))));
    assert!(world.act(CAROL, request(99, 1)).is_ok());
    assert_eq!(world.act(ALICE, request(1, 1)), Err(RefusedWhy::ToOneself));
}

#[test]
fn an_offer_is_fetched_declined_or_withdrawn() {
    let mut world = World::new();
    for (number, action, state) in [
        (1, LetterAction::Fetched { number: 1 }, LetterState::Fetched),
        (2, LetterAction::Close { number: 2 }, LetterState::Refused),
    ] {
        assert_eq!(world.act(ALICE, offer(BOB, number as u8)), Ok(Some((number, LetterState::Open))));
        assert!(world.act(CAROL, action.clone()).is_err(), "it is for bob");
        assert_eq!(world.act(BOB, action.clone()), Ok(Some((number, state))));
        assert_eq!(world.act(BOB, action), Ok(Some((number, state))), "nothing changes");
    }
    assert_eq!(world.act(ALICE, LetterAction::Close { number: 1 }), Ok(Some((1, LetterState::Withdrawn))));
    assert!(world.act(BOB, LetterAction::Fetched { number: 1 }).is_err());
    assert_eq!(world.act(BOB, LetterAction::Approve { number: 2, views: None }), Err(RefusedWhy::NoSuchLetter));
    assert_eq!(world.ledger.letters().behind(user(BOB), 0).count(), 2);
    assert_eq!(world.ledger.letters().behind(user(BOB), 1).count(), 1);
    assert_eq!(world.ledger.letters().behind(user(CAROL), 0).count(), 0);
}

/// Bob resends his request with a new ID while the first item is open. The response is lost, and he retries that ID
/// after Alice has declined.
#[test]
fn a_request_that_is_repeated_writes_no_second_letter() {
    let mut world = World::new();
    assert_eq!(world.act_as(BOB, 71, request(1, 2)), Ok(Some((1, LetterState::Open))));
    assert_eq!(world.act_as(BOB, 72, request(1, 2)), Ok(Some((1, LetterState::Open))));
    world.act(ALICE, LetterAction::Close { number: 1 }).unwrap();
    assert_eq!(world.act_as(BOB, 72, request(1, 2)), Ok(Some((1, LetterState::Refused))));
}

#[test]
fn letters_and_presence_expire_and_numbers_are_not_reused() {
    let mut world = World::new();
    world.act(ALICE, offer(BOB, 1)).unwrap();
    let presence = Presence { addresses: vec!["127.0.0.1:7000".parse().unwrap()], node: Some(NodeId(2)) };
    world.act(ALICE, LetterAction::Appear(presence.clone())).unwrap();
    let at = |world: &World, now| world.ledger.letters().presence(user(ALICE), Date(now)).cloned();
    assert_eq!(at(&world, NOW + PRESENT_MS - 1), Some(presence.clone()));
    assert_eq!(at(&world, NOW + PRESENT_MS), None);
    world.act(ALICE, LetterAction::Appear(Presence::default())).unwrap();
    assert_eq!(at(&world, NOW), None);
    let taken = world.ledger.footprint_bytes();
    // Alice's client exits without clearing her presence.
    world.act(ALICE, LetterAction::Appear(presence)).unwrap();
    assert!(world.ledger.footprint_bytes() > taken);
    world.now += PRESENT_MS;
    world.act(BOB, LetterAction::Appear(Presence::default())).unwrap();
    assert_eq!(world.ledger.footprint_bytes(), taken);
    world.now += KEPT_MS;
    assert_eq!(world.act(BOB, LetterAction::Fetched { number: 1 }), Err(RefusedWhy::NoSuchLetter));
    assert!(world.ledger.footprint_bytes() < taken);
    assert_eq!(world.act(ALICE, offer(BOB, 1)), Ok(Some((2, LetterState::Open))));
}

fn offer_kept(to: u8, image: u8, file: KeptFile, most_bytes: u64) -> LetterAction {
    let LetterAction::Write(letter) = offer(to, image) else { unreachable!() };
    LetterAction::OfferKept { letter, kept: KeptOffer { file, key: String::new() }, most_bytes }
}

#[test]
fn a_file_is_kept_as_long_as_an_offer_names_it() {
    let mut world = World::new();
    let [small, large] = [(1, 40), (2, 70)].map(|(byte, bytes)| KeptFile { hash: FileHash([byte; 32]), bytes });
    let kept = |world: &World| world.ledger.kept_files().into_iter().collect::<Vec<_>>();
    world.act_as(ALICE, 7, offer_kept(BOB, 1, small, 100)).unwrap();
    world.act(ALICE, offer_kept(CAROL, 1, small, 40)).unwrap();
    let too_much = Err(RefusedWhy::TooMuchKept { most_bytes: 100 });
    assert_eq!(world.act(ALICE, offer_kept(BOB, 2, large, 100)), too_much, "a file counts once, whoever it is for");
    assert_eq!(kept(&world), [small]);

    world.act(BOB, LetterAction::Fetched { number: 1 }).unwrap();
    assert_eq!(world.ledger.kept_file(user(BOB), 1), Some(small), "he may fetch it again");
    assert_eq!(world.ledger.kept_file(user(CAROL), 1), None, "the offer is for bob");
    world.act(ALICE, LetterAction::Close { number: 1 }).unwrap();
    assert_eq!((kept(&world), world.ledger.kept_file(user(BOB), 1)), (vec![small], None));
    world.act_as(ALICE, 7, offer_kept(BOB, 1, small, 100)).unwrap();
    assert_eq!(world.ledger.kept_file(user(BOB), 1), None, "a late copy of the request changes nothing");
    world.act(CAROL, LetterAction::Close { number: 2 }).unwrap();
    assert_eq!(kept(&world), []);

    world.act(ALICE, offer_kept(BOB, 2, large, 100)).unwrap();
    let mut expelled = World { ledger: world.ledger.clone(), commit: 0, now: world.now };
    let expel = Request::User { signed: None, command: UserCommand::Expel { user: user(ALICE) } };
    let write = Write { caller: Caller::Administrator, id: RequestId([9; 16]), request: expel };
    expelled.ledger.apply(99, &write).outcome.unwrap();
    assert_eq!((kept(&expelled), expelled.ledger.kept_file(user(BOB), 3)), (vec![], None));
    world.now += KEPT_MS;
    world.act(ALICE, LetterAction::Appear(Presence::default())).unwrap();
    assert_eq!(kept(&world), [], "the offer has ended");
}

#[test]
fn only_closing_the_last_offer_of_a_blob_records_a_withdrawal() {
    let mut world = World::new();
    let file = KeptFile { hash: FileHash([1; 32]), bytes: 40 };
    let withdrawn = |world: &World| world.ledger.withdrawals().date_of(file.hash);
    world.act(ALICE, offer_kept(BOB, 1, file, 100)).unwrap();
    world.act(ALICE, offer_kept(CAROL, 1, file, 100)).unwrap();
    world.act(ALICE, LetterAction::Close { number: 1 }).unwrap();
    assert_eq!(withdrawn(&world), None, "carol's offer is still open");
    world.act(BOB, LetterAction::Close { number: 2 }).unwrap_err();
    assert_eq!(withdrawn(&world), None, "the command was rejected");
    world.act(CAROL, LetterAction::Close { number: 2 }).unwrap();
    assert_eq!(withdrawn(&world), Some(Date(NOW)));

    world.act(ALICE, offer_kept(BOB, 1, file, 100)).unwrap();
    assert_eq!(withdrawn(&world), None, "the blob was shared again");
    world.now += KEPT_MS;
    world.act(ALICE, LetterAction::Appear(Presence::default())).unwrap();
    assert!(world.ledger.kept_files().is_empty());
    assert_eq!(withdrawn(&world), None, "expiry is not a withdrawal");
}

#[test]
fn a_repeated_link_view_is_free_for_one_hour_and_closing_the_link_withdraws_its_blobs() {
    const LINK: u8 = 9;
    let mut world = World::new();
    let command = |world: &mut World, by, id, action| {
        let command = LinkCommand { node: NodeId(1), signed: Some(world.signed(ALICE)), action };
        world.apply(by, id, Request::Link(Box::new(command)))
    };
    let [list, file] = [1, 2].map(|byte| KeptFile { hash: FileHash([byte; 32]), bytes: 10 });
    let image = ImageId([1; 32]);
    let terms = WrapTerms { owner: user(ALICE), rights: BTreeMap::new(), expires: None, leases_returnable: false };
    let pictures = vec![(file, image, terms)];
    let link = NewLink { id: user(LINK), until: Date(NOW + KEPT_MS), list, pictures, views: 2, note: Vec::new() };
    command(&mut world, ALICE, 10, LinkAction::Make { link, most_bytes: 100 }).unwrap();
    for (elapsed, expected) in [(0, Ok(())), (VIEW_MS - 1, Ok(())), (VIEW_MS, Err(RefusedWhy::ViewOver))] {
        world.now = NOW + elapsed;
        assert_eq!(command(&mut world, LINK, 11, LinkAction::View { image }).map(drop), expected);
        assert_eq!(world.left(1, LINK), 1);
    }
    command(&mut world, ALICE, 12, LinkAction::Close { number: 1 }).unwrap();
    assert!([list, file].iter().all(|blob| world.ledger.withdrawals().date_of(blob.hash).is_some()));
}
