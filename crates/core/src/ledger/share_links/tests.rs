//! Share link edits: limits, removals, expiry, views and conflicts.

use std::ops::Range;

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::ledger::{CommandCaller, LedgerError, LedgerRequest, LedgerTime, LedgerWriteCommand};
use image_cloud_protocol::rights::{ImageRightsAction, ImageRightsCommand, MAX_VIEWS, UnwrappedAccessTerms};
use image_cloud_protocol::share_links::{ShareLinkAction, ShareLinkChange, ShareLinkCommand};
use image_cloud_protocol::user::{
    PublicKey, RegistrationAuthorization, SignatureKeyAndTime, UserAccountCommand, UserPublicKeys,
};

use super::*;
use crate::ledger::Ledger;

const NOW: u64 = 1_700_000_000_000;
const DAY_MS: u64 = 24 * 3_600_000;
const KEYS: UserPublicKeys = UserPublicKeys { signing: PublicKey([1; 32]), agreement: PublicKey([2; 32]) };
const LINK: UserId = UserId([9; 32]);

fn image(number: u16) -> ImageId {
    let mut id = [0; 32];
    id[..2].copy_from_slice(&number.to_be_bytes());
    ImageId(id)
}

fn blob(number: u16) -> BlobRef {
    BlobRef { hash: FileHash(image(number).0), bytes: 10 }
}

/// A ledger with one owner, who edits one link.
struct LinkHarness {
    ledger: Ledger,
    commit: u64,
    now: u64,
    max_bytes: u64,
}

impl LinkHarness {
    fn with_images(images: Range<u16>) -> LinkHarness {
        let mut harness = LinkHarness { ledger: Ledger::default(), commit: 0, now: NOW, max_bytes: u64::MAX };
        let admission = RegistrationAuthorization::Open;
        let command = UserAccountCommand::Register { name: "alice".to_owned(), keys: KEYS, admission };
        harness.apply(KEYS.user(), LedgerRequest::User { signed: harness.signed(), command }).unwrap();
        harness.put(images, |_, _| ()).unwrap();
        harness
    }

    fn signed(&self) -> Option<SignatureKeyAndTime> {
        Some(SignatureKeyAndTime { key: KEYS.id(), at: UnixMillis(self.now) })
    }

    /// Applies a request twice, as a retry does.
    fn apply(&mut self, caller: UserId, request: LedgerRequest) -> Result<(), LedgerError> {
        self.commit += 1;
        self.ledger.advance(LedgerTime(self.now), UnixMillis(self.now));
        let id = RequestId(u128::from(self.commit).to_be_bytes());
        let write = LedgerWriteCommand { caller: CommandCaller::User(caller), id, request };
        let before = self.ledger.clone();
        let outcome = self.ledger.apply(self.commit, &write).outcome;
        let before = Ledger { command_results: self.ledger.command_results.clone(), ..before };
        assert!(outcome.is_ok() || self.ledger == before, "a rejected request must change nothing");
        let after = self.ledger.clone();
        assert_eq!(self.ledger.apply(self.commit, &write).outcome, outcome);
        assert!(self.ledger == after, "a retry must change nothing");
        outcome.map(drop).map_err(|rejection| rejection.why)
    }

    fn submit(&mut self, caller: UserId, action: ShareLinkAction) -> Result<(), LedgerError> {
        let command = ShareLinkCommand { node: NodeId(1), signed: self.signed(), action };
        self.apply(caller, LedgerRequest::Link(Box::new(command)))
    }

    fn put(
        &mut self,
        added: Range<u16>,
        edit: impl FnOnce(&mut NewShareLink, &mut ShareLinkChange),
    ) -> Result<(), LedgerError> {
        let existing = self.ledger.links().get(LINK);
        let until = existing.map_or(UnixMillis(NOW + DAY_MS), |link| link.until);
        let mut change = ShareLinkChange { previous_list: existing.map(|link| link.list.hash), ..Default::default() };
        let (owner, expires) = (KEYS.user(), Some(until));
        let terms = UnwrappedAccessTerms { owner, rights: BTreeMap::new(), expires, leases_returnable: false };
        let images = added.map(|number| (blob(number), image(number), terms.clone())).collect();
        let list = blob(u16::MAX - self.commit as u16);
        let mut link = NewShareLink { id: LINK, until, list, images, views: 2, note: Vec::new() };
        edit(&mut link, &mut change);
        self.submit(owner, ShareLinkAction::Put { link, change, max_bytes: self.max_bytes })
    }

    fn view(&mut self, number: u16) -> Result<(), LedgerError> {
        self.submit(LINK, ShareLinkAction::View { image: image(number) })
    }
}

#[test]
fn link_holds_1000_images_and_removed_ones_do_not_count() {
    let mut harness = LinkHarness::with_images(0..1_000);
    assert_eq!(harness.put(1_000..1_001, |_, _| ()), Err(LedgerError::TooManyLinkImages { max: 1_000 }));
    harness.put(1_000..1_001, |_, change| change.removed.push(image(0))).unwrap();
    assert_eq!((harness.view(0), harness.view(1_000)), (Err(LedgerError::NoSuchLink), Ok(())));
    assert!(harness.ledger.is_revoked(image(0), LINK));
    assert!(harness.ledger.withdrawals().withdrawn_at(blob(0).hash).is_some());
    assert_eq!(harness.ledger.referenced_blobs().len(), 1_001, "the images and the current list");
}

#[test]
fn images_follow_the_expiry_of_their_link() {
    let mut harness = LinkHarness::with_images(0..2);
    let extend = |link: &mut NewShareLink, change: &mut ShareLinkChange| {
        (link.until, link.views, change.resets_views) = (UnixMillis(NOW + 9 * DAY_MS), 5, true);
    };
    harness.put(0..0, extend).unwrap();
    harness.now += 5 * DAY_MS;
    harness.view(0).unwrap();
    assert_eq!(harness.put(0..0, |link, _| link.until.0 += 365 * DAY_MS), Err(LedgerError::Expired));
    harness.put(0..0, |link, _| link.until = UnixMillis(NOW + 6 * DAY_MS)).unwrap();
    harness.now += DAY_MS;
    assert_eq!(harness.view(0), Err(LedgerError::NoSuchLink));
}

#[test]
fn extending_a_link_does_not_reopen_an_image_that_its_owner_expired() {
    let mut harness = LinkHarness::with_images(0..2);
    harness.ledger.upgrade(ClusterVersion::OWN_IMAGE_EXPIRY);
    let (action, signed) = (ImageRightsAction::Expire { at: Some(UnixMillis(NOW)) }, harness.signed().unwrap());
    let command = ImageRightsCommand { image: image(0), terms: None, node: NodeId(1), signed, action };
    harness.apply(KEYS.user(), LedgerRequest::Image(Box::new(command))).unwrap();
    harness.put(0..0, |link, _| link.until = UnixMillis(NOW + 9 * DAY_MS)).unwrap();
    assert_eq!(harness.view(0), Err(LedgerError::Expired));
    harness.now += 5 * DAY_MS;
    assert_eq!(harness.view(1), Ok(()));
}

#[test]
fn views_change_between_counted_and_unlimited_repeatedly() {
    let mut harness = LinkHarness::with_images(0..1);
    for (spent, views) in (1..).zip([MAX_VIEWS, 3, 3, MAX_VIEWS, 1]) {
        harness.put(0..0, |link, change| (link.views, change.resets_views) = (views, true)).unwrap();
        harness.view(0).unwrap();
        let right = harness.ledger.image(image(0)).unwrap().rights[&LINK];
        assert_eq!((right.left, right.spent, right.is_conserved()), (views - 1, spent, true));
    }
    harness.put(1..2, |_, _| ()).unwrap();
    assert_eq!(harness.view(0), Err(LedgerError::NoneLeft), "adding an image must not reset the others");
}

#[test]
fn edit_of_an_outdated_or_closed_link_is_rejected() {
    let mut harness = LinkHarness::with_images(0..1);
    let outdated = Some(harness.ledger.links().get(LINK).unwrap().list.hash);
    harness.put(1..2, |_, _| ()).unwrap();
    assert_eq!(harness.put(2..3, |_, change| change.previous_list = outdated), Err(LedgerError::LinkChanged));
    harness.submit(KEYS.user(), ShareLinkAction::Close { number: 1 }).unwrap();
    assert_eq!(harness.put(2..3, |_, change| change.previous_list = outdated), Err(LedgerError::NoSuchLink));
}

#[test]
fn owner_over_the_quota_can_remove_but_not_add() {
    let mut harness = LinkHarness::with_images(0..5);
    harness.max_bytes = 20;
    assert_eq!(harness.put(5..6, |_, _| ()), Err(LedgerError::StorageQuotaExceeded { max_bytes: 20 }));
    harness.put(0..0, |_, change| change.removed.push(image(0))).unwrap();
}

#[test]
fn formerly_unlimited_link_can_be_granted_views() {
    let mut harness = LinkHarness::with_images(0..1);
    for views in [MAX_VIEWS, 1] {
        harness.put(0..0, |link, change| (link.views, change.resets_views) = (views, true)).unwrap();
    }
    let grant = |harness: &mut LinkHarness, views| {
        let (action, signed) = (ImageRightsAction::Grant { user: LINK, views }, harness.signed().unwrap());
        let command = ImageRightsCommand { image: image(0), terms: None, node: NodeId(1), signed, action };
        let request = LedgerRequest::Image(Box::new(command));
        let id = RequestId([harness.ledger.dedup_len() as u8 + 100; 16]);
        let write = LedgerWriteCommand { caller: CommandCaller::User(KEYS.user()), id, request };
        harness.ledger.apply(harness.commit, &write).outcome.map(drop).map_err(|rejection| rejection.why)
    };
    assert_eq!(grant(&mut harness, 2), Err(LedgerError::TooManyViews), "earlier logs keep their rule");
    harness.ledger.upgrade(ClusterVersion::REMAINING_VIEWS_LIMIT);
    assert_eq!(grant(&mut harness, MAX_VIEWS), Err(LedgerError::TooManyViews));
    assert_eq!(grant(&mut harness, 2), Ok(()));
    assert_eq!(harness.ledger.image(image(0)).unwrap().rights[&LINK].left, 3);
}

#[test]
fn images_are_counted_and_listed_in_pages_per_owner() {
    let ledger = LinkHarness::with_images(0..5).ledger;
    let page: Vec<_> = ledger.images_of(KEYS.user(), Some(image(1)), 2).iter().map(|(id, _)| *id).collect();
    assert_eq!(page, [image(2), image(3)]);
    assert!(ledger.images_of(UserId([0; 32]), None, 2).is_empty());
    let counts = ledger.record_counts();
    assert_eq!((counts.users, counts.images, counts.keys), (1, 5, 0));
}

#[test]
fn upload_may_exceed_the_quota_by_a_sixteenth() {
    // Two images and their list use 30 bytes.
    let ledger = LinkHarness::with_images(0..2).ledger;
    let check = |bytes| ledger.check_upload_quota(KEYS.user(), BlobRef { bytes, ..blob(7) }, 320);
    assert_eq!([310, 311].map(check), [Ok(()), Err(LedgerError::StorageQuotaExceeded { max_bytes: 320 })]);
}
