//! Inbox table tests: duplicates get no new number, each item is resolved once, and only the owner can grant views.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::blobs::{BlobRef, OfferBlob};
use image_cloud_protocol::id::{ImageId, NodeId, RequestId, UserId};
use image_cloud_protocol::inbox::{
    FileHash, INBOX_ITEM_TTL_MS, InboxAction, InboxItemKind, InboxItemState, InboxLedgerCommand, MAX_OPEN_REQUESTS,
    NewInboxItem, PRESENCE_TTL_MS, UserPresence,
};
use image_cloud_protocol::ledger::{
    CommandCaller, LedgerCommandOutput, LedgerError, LedgerRequest, LedgerWriteCommand,
};
use image_cloud_protocol::rights::UnwrappedAccessTerms;
use image_cloud_protocol::share_links::{NewShareLink, ShareLinkAction, ShareLinkCommand, VIEW_TTL_MS};
use image_cloud_protocol::user::{
    PublicKey, RegistrationAuthorization, SignatureKeyAndTime, UserAccountCommand, UserPublicKeys,
};

use super::*;

const NOW: u64 = 1_700_000_000_000;
const ALICE: u8 = 1;
const BOB: u8 = 2;
const CAROL: u8 = 3;

fn keys(number: u8) -> UserPublicKeys {
    UserPublicKeys { signing: PublicKey([number; 32]), agreement: PublicKey([number + 100; 32]) }
}

fn user(number: u8) -> UserId {
    keys(number).user()
}

struct InboxTestHarness {
    ledger: Ledger,
    commit: u64,
    now: u64,
}

impl InboxTestHarness {
    fn new() -> InboxTestHarness {
        let mut harness = InboxTestHarness { ledger: Ledger::default(), commit: 0, now: NOW };
        for (number, name) in [(ALICE, "alice"), (BOB, "bob"), (CAROL, "carol")] {
            let command = UserAccountCommand::Register {
                name: name.to_owned(),
                keys: keys(number),
                admission: RegistrationAuthorization::Open,
            };
            let signed = Some(harness.signed(number));
            harness.apply(number, 1, LedgerRequest::User { signed, command }).unwrap();
        }
        harness
    }

    fn signed(&self, number: u8) -> SignatureKeyAndTime {
        SignatureKeyAndTime { key: keys(number).id(), at: UnixMillis(self.now) }
    }

    fn apply(&mut self, caller: u8, id: u128, request: LedgerRequest) -> Result<LedgerCommandOutput, LedgerError> {
        self.commit += 1;
        self.ledger.advance(LedgerTime(self.now), UnixMillis(self.now));
        let write =
            LedgerWriteCommand { caller: CommandCaller::User(user(caller)), id: RequestId(id.to_be_bytes()), request };
        self.ledger.apply(self.commit, &write).outcome.map_err(|error| error.why)
    }

    fn submit_with_id(
        &mut self,
        caller: u8,
        id: u128,
        action: InboxAction,
    ) -> Result<Option<(u64, InboxItemState)>, LedgerError> {
        let command = InboxLedgerCommand { node: NodeId(1), signed: self.signed(caller), action };
        match self.apply(caller, id, LedgerRequest::Inbox(Box::new(command)))? {
            LedgerCommandOutput::Inbox(output) => Ok(output.item),
            other => panic!("{other:?}"),
        }
    }

    fn submit(&mut self, caller: u8, action: InboxAction) -> Result<Option<(u64, InboxItemState)>, LedgerError> {
        self.submit_with_id(caller, 1_000 + u128::from(self.commit), action)
    }

    fn views_left(&self, image: u8, user_number: u8) -> u64 {
        self.ledger.image(ImageId([image; 32])).unwrap().rights[&user(user_number)].left
    }
}

/// Builds an item about an image that Alice owns. Its wrap grants Bob three views.
fn create_item(to: u8, image: u8, kind: InboxItemKind) -> InboxAction {
    let rights = BTreeMap::from([(user(BOB), 3)]);
    let terms = UnwrappedAccessTerms { owner: user(ALICE), rights, expires: None, leases_returnable: false };
    InboxAction::Write(NewInboxItem { to: user(to), image: ImageId([image; 32]), terms, name: vec![7; 60], kind })
}

fn request(image: u8, views: u64) -> InboxAction {
    create_item(ALICE, image, InboxItemKind::Request { views })
}

fn offer(to: u8, image: u8) -> InboxAction {
    create_item(to, image, InboxItemKind::Offer { bytes: 100, hash: FileHash([1; 32]) })
}

#[test]
fn request_can_be_approved_only_once() {
    let mut harness = InboxTestHarness::new();
    assert_eq!(harness.submit(CAROL, request(9, 5)), Ok(Some((1, InboxItemState::Open))));
    for non_owner in [BOB, CAROL] {
        let approved = harness.submit(non_owner, InboxAction::Approve { number: 1, views: None });
        assert_eq!(approved, Err(LedgerError::NoSuchInboxItem), "only the owner can grant views");
    }
    let approval = InboxAction::Approve { number: 1, views: Some(3) };
    let approved = Ok(Some((1, InboxItemState::Approved { views: 3 })));
    assert_eq!(harness.submit_with_id(ALICE, 7, approval.clone()), approved);
    assert_eq!(harness.submit_with_id(ALICE, 7, approval), approved, "a retry gets the same result");
    assert_eq!(harness.views_left(9, CAROL), 3);
    let error = harness.submit(ALICE, InboxAction::Approve { number: 1, views: None }).unwrap_err();
    assert_eq!(error, LedgerError::InboxItemNotOpen { state: InboxItemState::Approved { views: 3 } });
    assert!(error.to_string().contains("already approved for 3 views"), "{error}");
    assert_eq!(harness.submit(ALICE, InboxAction::Close { number: 1 }), Err(error));
    // Carol's next request gets the next number, and Alice grants the requested number of views.
    assert_eq!(harness.submit(CAROL, request(9, 2)), Ok(Some((2, InboxItemState::Open))));
    assert!(harness.submit(ALICE, InboxAction::Approve { number: 2, views: None }).is_ok());
    assert_eq!(harness.views_left(9, CAROL), 5);
}

#[test]
fn duplicate_items_are_merged_and_open_items_are_limited() {
    let mut harness = InboxTestHarness::new();
    assert_eq!(harness.submit(CAROL, request(0, 1)), Ok(Some((1, InboxItemState::Open))));
    assert_eq!(
        harness.submit(CAROL, request(0, 1)),
        Ok(Some((1, InboxItemState::Open))),
        "a duplicate maps to the same item"
    );
    // Alice has seen Carol's request for one view. Approving that number must not grant a million.
    assert_eq!(harness.submit(CAROL, request(0, 1_000_000)), Ok(Some((2, InboxItemState::Open))));
    let superseded = LedgerError::InboxItemNotOpen { state: InboxItemState::Withdrawn };
    assert_eq!(harness.submit(ALICE, InboxAction::Approve { number: 1, views: None }), Err(superseded));
    for image in 1..MAX_OPEN_REQUESTS as u8 {
        harness.submit(CAROL, request(image, 1)).unwrap();
    }
    assert_eq!(harness.submit(CAROL, request(99, 1)), Err(LedgerError::TooManyInboxItems));
    assert!(harness.submit(BOB, request(99, 1)).is_ok(), "the limit is per sender");
    assert_eq!(harness.submit(CAROL, InboxAction::Close { number: 2 }), Ok(Some((2, InboxItemState::Withdrawn))));
    assert!(harness.submit(CAROL, request(99, 1)).is_ok());
    assert_eq!(harness.submit(ALICE, request(1, 1)), Err(LedgerError::ToOneself));
}

#[test]
fn offer_can_be_fetched_declined_or_withdrawn() {
    let mut harness = InboxTestHarness::new();
    for (number, action, state) in [
        (1, InboxAction::Fetched { number: 1 }, InboxItemState::Fetched),
        (2, InboxAction::Close { number: 2 }, InboxItemState::Refused),
    ] {
        assert_eq!(harness.submit(ALICE, offer(BOB, number as u8)), Ok(Some((number, InboxItemState::Open))));
        assert!(harness.submit(CAROL, action.clone()).is_err(), "the offer is addressed to Bob");
        assert_eq!(harness.submit(BOB, action.clone()), Ok(Some((number, state))));
        assert_eq!(harness.submit(BOB, action), Ok(Some((number, state))), "the action is idempotent");
    }
    assert_eq!(harness.submit(ALICE, InboxAction::Close { number: 1 }), Ok(Some((1, InboxItemState::Withdrawn))));
    assert!(harness.submit(BOB, InboxAction::Fetched { number: 1 }).is_err());
    assert_eq!(harness.submit(BOB, InboxAction::Approve { number: 2, views: None }), Err(LedgerError::NoSuchInboxItem));
    assert_eq!(harness.ledger.inbox().list_after(user(BOB), 0).count(), 2);
    assert_eq!(harness.ledger.inbox().list_after(user(BOB), 1).count(), 1);
    assert_eq!(harness.ledger.inbox().list_after(user(CAROL), 0).count(), 0);
}

/// Bob resends his request with a new ID while the first item is open. The response is lost, and he retries that ID
/// after Alice has declined.
#[test]
fn retried_request_creates_no_second_item() {
    let mut harness = InboxTestHarness::new();
    assert_eq!(harness.submit_with_id(BOB, 71, request(1, 2)), Ok(Some((1, InboxItemState::Open))));
    assert_eq!(harness.submit_with_id(BOB, 72, request(1, 2)), Ok(Some((1, InboxItemState::Open))));
    harness.submit(ALICE, InboxAction::Close { number: 1 }).unwrap();
    assert_eq!(harness.submit_with_id(BOB, 72, request(1, 2)), Ok(Some((1, InboxItemState::Refused))));
}

#[test]
fn items_and_presence_expire_and_numbers_are_not_reused() {
    let mut harness = InboxTestHarness::new();
    harness.submit(ALICE, offer(BOB, 1)).unwrap();
    let presence = UserPresence { addresses: vec!["127.0.0.1:7000".parse().unwrap()], node: Some(NodeId(2)) };
    harness.submit(ALICE, InboxAction::Appear(presence.clone())).unwrap();
    let presence_at =
        |harness: &InboxTestHarness, now| harness.ledger.inbox().presence(user(ALICE), UnixMillis(now)).cloned();
    assert_eq!(presence_at(&harness, NOW + PRESENCE_TTL_MS - 1), Some(presence.clone()));
    assert_eq!(presence_at(&harness, NOW + PRESENCE_TTL_MS), None);
    harness.submit(ALICE, InboxAction::Appear(UserPresence::default())).unwrap();
    assert_eq!(presence_at(&harness, NOW), None);
    let used_bytes = harness.ledger.footprint_bytes();
    // Alice's client exits without clearing her presence.
    harness.submit(ALICE, InboxAction::Appear(presence)).unwrap();
    assert!(harness.ledger.footprint_bytes() > used_bytes);
    harness.now += PRESENCE_TTL_MS;
    harness.submit(BOB, InboxAction::Appear(UserPresence::default())).unwrap();
    assert_eq!(harness.ledger.footprint_bytes(), used_bytes);
    harness.now += INBOX_ITEM_TTL_MS;
    assert_eq!(harness.submit(BOB, InboxAction::Fetched { number: 1 }), Err(LedgerError::NoSuchInboxItem));
    assert!(harness.ledger.footprint_bytes() < used_bytes);
    assert_eq!(harness.submit(ALICE, offer(BOB, 1)), Ok(Some((2, InboxItemState::Open))));
}

fn offer_with_blob(to: u8, image: u8, blob: BlobRef, max_bytes: u64) -> InboxAction {
    let InboxAction::Write(item) = offer(to, image) else { unreachable!() };
    InboxAction::OfferBlob { item, blob: OfferBlob { file: blob, key: String::new() }, max_bytes }
}

#[test]
fn blob_is_retained_while_an_offer_references_it() {
    let mut harness = InboxTestHarness::new();
    let [small, large] = [(1, 40), (2, 70)].map(|(byte, bytes)| BlobRef { hash: FileHash([byte; 32]), bytes });
    let blobs = |harness: &InboxTestHarness| harness.ledger.referenced_blobs().into_iter().collect::<Vec<_>>();
    harness.submit_with_id(ALICE, 7, offer_with_blob(BOB, 1, small, 100)).unwrap();
    harness.submit(ALICE, offer_with_blob(CAROL, 1, small, 40)).unwrap();
    let over_quota = Err(LedgerError::StorageQuotaExceeded { max_bytes: 100 });
    assert_eq!(
        harness.submit(ALICE, offer_with_blob(BOB, 2, large, 100)),
        over_quota,
        "a blob counts once, regardless of the number of recipients"
    );
    assert_eq!(blobs(&harness), [small]);

    harness.submit(BOB, InboxAction::Fetched { number: 1 }).unwrap();
    assert_eq!(harness.ledger.find_blob(user(BOB), 1), Some(small), "Bob can fetch the blob again");
    assert_eq!(harness.ledger.find_blob(user(CAROL), 1), None, "the offer is addressed to Bob");
    harness.submit(ALICE, InboxAction::Close { number: 1 }).unwrap();
    assert_eq!((blobs(&harness), harness.ledger.find_blob(user(BOB), 1)), (vec![small], None));
    harness.submit_with_id(ALICE, 7, offer_with_blob(BOB, 1, small, 100)).unwrap();
    assert_eq!(harness.ledger.find_blob(user(BOB), 1), None, "a delayed duplicate has no effect");
    harness.submit(CAROL, InboxAction::Close { number: 2 }).unwrap();
    assert_eq!(blobs(&harness), []);

    harness.submit(ALICE, offer_with_blob(BOB, 2, large, 100)).unwrap();
    let mut expelled = InboxTestHarness { ledger: harness.ledger.clone(), commit: 0, now: harness.now };
    let expel = LedgerRequest::User { signed: None, command: UserAccountCommand::Expel { user: user(ALICE) } };
    let write = LedgerWriteCommand { caller: CommandCaller::Administrator, id: RequestId([9; 16]), request: expel };
    expelled.ledger.apply(99, &write).outcome.unwrap();
    assert_eq!((blobs(&expelled), expelled.ledger.find_blob(user(BOB), 3)), (vec![], None));
    harness.now += INBOX_ITEM_TTL_MS;
    harness.submit(ALICE, InboxAction::Appear(UserPresence::default())).unwrap();
    assert_eq!(blobs(&harness), [], "the offer has expired");
}

#[test]
fn expiry_is_due_once_per_offer_even_after_a_clock_correction() {
    let mut harness = InboxTestHarness::new();
    harness.ledger.upgrade(ClusterVersion::NEWEST);
    for (image, now) in [(1, NOW + 2 * INBOX_ITEM_TTL_MS), (2, NOW)] {
        harness.now = now;
        harness.submit(ALICE, offer(BOB, image)).unwrap();
    }
    let (mut ledger, until) = (harness.ledger, NOW + INBOX_ITEM_TTL_MS);
    assert!(!ledger.is_expiry_due(UnixMillis(until - 1)) && ledger.is_expiry_due(UnixMillis(until)));
    ledger.advance(LedgerTime(until), UnixMillis(until));
    assert!(ledger.inbox().get_for_user(user(BOB), 2).is_none() && !ledger.is_expiry_due(UnixMillis(until)));
}

#[test]
fn uploads_count_until_withdrawn_and_only_unshared_ones_are_discarded() {
    let mut harness = InboxTestHarness::new();
    harness.ledger.upgrade(ClusterVersion::NEWEST);
    let blob = |byte, bytes| BlobRef { hash: FileHash([byte; 32]), bytes };
    let reserve = |harness: &mut InboxTestHarness, blob| {
        let request = LedgerRequest::ReserveUpload { signed: harness.signed(ALICE), blob, quota_bytes: 100 };
        harness.apply(ALICE, u128::MAX - u128::from(harness.commit), request).map(drop)
    };
    for number in 1..=5 {
        let full_size = blob(number, 100);
        reserve(&mut harness, full_size).unwrap();
        harness.submit(ALICE, offer_with_blob(BOB, number, full_size, 100)).unwrap();
        assert_eq!(reserve(&mut harness, full_size), Ok(()), "a shared blob can be uploaded again");
        assert_eq!(reserve(&mut harness, blob(9, 50)), Err(LedgerError::StorageQuotaExceeded { max_bytes: 100 }));
        harness.submit(ALICE, InboxAction::Close { number: number.into() }).unwrap();
    }
    // Each offer of the same image replaces the previous blob.
    let versions = [10, 11, 12, 13].map(|byte| blob(byte, 50));
    for version in versions {
        reserve(&mut harness, version).unwrap();
        harness.submit(ALICE, offer_with_blob(BOB, 9, version, 100)).unwrap();
    }
    assert_eq!(reserve(&mut harness, blob(14, 50)), Err(LedgerError::UploadsDiscarded));
    let is_discarded = |blob: BlobRef| harness.ledger.withdrawals().withdrawn_at(blob.hash).is_some();
    assert_eq!(versions.map(is_discarded), [true, true, true, false]);
    let offer_discarded = offer_with_blob(CAROL, 9, versions[0], 100);
    assert_eq!(harness.submit(ALICE, offer_discarded.clone()), Err(LedgerError::UploadsDiscarded));
    assert_eq!(reserve(&mut harness, versions[0]), Ok(()));
    assert!(harness.submit(ALICE, offer_discarded).is_ok(), "the blob was uploaded again");
}

#[test]
fn blob_reference_changes_add_up_to_the_referenced_blobs() {
    let mut harness = InboxTestHarness::new();
    let (mut earlier, mut references) = (Ledger::default(), Vec::new());
    let mut check = |ledger: &Ledger| {
        references.extend(ledger.blob_references_not_in(&earlier));
        for removed in earlier.blob_references_not_in(ledger) {
            references.swap_remove(references.iter().position(|blob| *blob == removed).unwrap());
        }
        earlier = ledger.clone();
        assert_eq!(references.iter().copied().collect::<BTreeSet<_>>(), ledger.referenced_blobs());
    };
    for image in 1..=200_u8 {
        let blob = BlobRef { hash: FileHash([image.wrapping_mul(37); 32]), bytes: 1 };
        harness.submit(ALICE, offer_with_blob(BOB, image, blob, 1000)).unwrap();
        if image % 3 == 0 {
            harness.submit(ALICE, InboxAction::Close { number: u64::from(image / 3) }).unwrap();
        }
        if image % 7 < 2 {
            check(&harness.ledger);
        }
    }
    let expel = LedgerRequest::User { signed: None, command: UserAccountCommand::Expel { user: user(ALICE) } };
    let write = LedgerWriteCommand { caller: CommandCaller::Administrator, id: RequestId([9; 16]), request: expel };
    harness.ledger.apply(999, &write).outcome.unwrap();
    check(&harness.ledger);
}

#[test]
fn only_closing_the_last_offer_of_a_blob_records_a_withdrawal() {
    let mut harness = InboxTestHarness::new();
    let blob = BlobRef { hash: FileHash([1; 32]), bytes: 40 };
    let withdrawn = |harness: &InboxTestHarness| harness.ledger.withdrawals().withdrawn_at(blob.hash);
    harness.submit(ALICE, offer_with_blob(BOB, 1, blob, 100)).unwrap();
    harness.submit(ALICE, offer_with_blob(CAROL, 1, blob, 100)).unwrap();
    harness.submit(ALICE, InboxAction::Close { number: 1 }).unwrap();
    assert_eq!(withdrawn(&harness), None, "carol's offer is still open");
    harness.submit(BOB, InboxAction::Close { number: 2 }).unwrap_err();
    assert_eq!(withdrawn(&harness), None, "the command was rejected");
    harness.submit(CAROL, InboxAction::Close { number: 2 }).unwrap();
    assert_eq!(withdrawn(&harness), Some(UnixMillis(NOW)));

    harness.submit(ALICE, offer_with_blob(BOB, 1, blob, 100)).unwrap();
    assert_eq!(withdrawn(&harness), None, "the blob was shared again");
    harness.now += INBOX_ITEM_TTL_MS;
    harness.submit(ALICE, InboxAction::Appear(UserPresence::default())).unwrap();
    assert!(harness.ledger.referenced_blobs().is_empty());
    assert_eq!(withdrawn(&harness), None, "expiry is not a withdrawal");
}

#[test]
fn link_view_retry_is_free_for_one_hour_and_close_withdraws_blobs() {
    const LINK: u8 = 9;
    let mut harness = InboxTestHarness::new();
    let submit_link = |harness: &mut InboxTestHarness, caller, id, action| {
        let command = ShareLinkCommand { node: NodeId(1), signed: Some(harness.signed(ALICE)), action };
        harness.apply(caller, id, LedgerRequest::Link(Box::new(command)))
    };
    let [list, blob] = [1, 2].map(|byte| BlobRef { hash: FileHash([byte; 32]), bytes: 10 });
    let image = ImageId([1; 32]);
    let terms =
        UnwrappedAccessTerms { owner: user(ALICE), rights: BTreeMap::new(), expires: None, leases_returnable: false };
    let images = vec![(blob, image, terms)];
    let link = NewShareLink {
        id: user(LINK),
        until: UnixMillis(NOW + INBOX_ITEM_TTL_MS),
        list,
        images,
        views: 2,
        note: Vec::new(),
    };
    submit_link(&mut harness, ALICE, 10, ShareLinkAction::Make { link, max_bytes: 100 }).unwrap();
    let is_due_after = |elapsed| harness.ledger.is_expiry_due(UnixMillis(NOW + elapsed));
    assert!(!is_due_after(INBOX_ITEM_TTL_MS - 1) && is_due_after(INBOX_ITEM_TTL_MS));
    for (elapsed, expected) in [(0, Ok(())), (VIEW_TTL_MS - 1, Ok(())), (VIEW_TTL_MS, Err(LedgerError::ViewOver))] {
        harness.now = NOW + elapsed;
        assert_eq!(submit_link(&mut harness, LINK, 11, ShareLinkAction::View { image }).map(drop), expected);
        assert_eq!(harness.views_left(1, LINK), 1);
    }
    submit_link(&mut harness, ALICE, 12, ShareLinkAction::Close { number: 1 }).unwrap();
    assert!([list, blob].iter().all(|blob| harness.ledger.withdrawals().withdrawn_at(blob.hash).is_some()));
}
