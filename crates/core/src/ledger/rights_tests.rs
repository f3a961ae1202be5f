//! User and image table tests: exactly the granted views can be spent, and no image can be opened without a right.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::codec;
use image_cloud_protocol::id::{ImageId, NodeId, RequestId, UserId, UserKeyId};
use image_cloud_protocol::ledger::{
    CommandCaller, LedgerCommandOutput, LedgerCommandResult, LedgerError, LedgerRequest, LedgerWriteCommand,
};
use image_cloud_protocol::rights::{
    ImageRightsAction, ImageRightsCommand, ImageRightsOutcome, MAX_RIGHTS, MAX_VIEWS, UnwrappedAccessTerms,
    ViewBalance, genesis_hash,
};
use image_cloud_protocol::user::{
    InvitationId, MAX_SIGNATURE_SKEW_MS, PublicKey, RegistrationAuthorization, SignatureKeyAndTime, UserAccountCommand,
    UserPublicKeys,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// The initial wall-clock time.
const NOW: u64 = 1_700_000_000_000;
const IMAGE: ImageId = ImageId([9; 32]);

fn keys(number: u8) -> UserPublicKeys {
    UserPublicKeys { signing: PublicKey([number; 32]), agreement: PublicKey([number + 100; 32]) }
}

fn user(number: u8) -> UserId {
    keys(number).user()
}

const ALICE: u8 = 1;
const BOB: u8 = 2;
const CAROL: u8 = 3;
const MALLORY: u8 = 4;

struct RightsTestHarness {
    ledger: Ledger,
    commit: u64,
    now: u64,
    terms: UnwrappedAccessTerms,
}

impl RightsTestHarness {
    /// Sets up an image that Alice sealed with 3 views for Bob and 1 for Carol.
    fn new(expires: Option<u64>) -> RightsTestHarness {
        let rights = BTreeMap::from([(user(BOB), 3), (user(CAROL), 1)]);
        let expires = expires.map(UnixMillis);
        let terms = UnwrappedAccessTerms { owner: user(ALICE), rights, expires, leases_returnable: false };
        let mut harness = RightsTestHarness { ledger: Ledger::default(), commit: 0, now: NOW, terms };
        for (number, name) in [(ALICE, "alice"), (BOB, "bob"), (CAROL, "carol"), (MALLORY, "mallory")] {
            assert_eq!(harness.register(number, name, RegistrationAuthorization::Open), Ok(()));
        }
        harness
    }

    fn apply(&mut self, write: &LedgerWriteCommand) -> LedgerCommandResult {
        self.commit += 1;
        self.ledger.advance(LedgerTime(self.now), UnixMillis(self.now));
        self.ledger.apply(self.commit, write)
    }

    fn user_command(
        &mut self,
        caller: CommandCaller,
        signed: Option<SignatureKeyAndTime>,
        command: UserAccountCommand,
    ) -> Result<(), LedgerError> {
        let request = LedgerRequest::User { signed, command };
        let id = RequestId(u128::from(self.commit + 1).to_be_bytes());
        self.apply(&LedgerWriteCommand { caller, id, request }).outcome.map(|_| ()).map_err(|error| error.why)
    }

    fn register(&mut self, number: u8, name: &str, admission: RegistrationAuthorization) -> Result<(), LedgerError> {
        let (keys, signed) = (keys(number), self.signed(number));
        let command = UserAccountCommand::Register { name: name.to_owned(), keys, admission };
        self.user_command(CommandCaller::User(keys.user()), Some(signed), command)
    }

    fn signed(&self, number: u8) -> SignatureKeyAndTime {
        SignatureKeyAndTime { key: keys(number).id(), at: UnixMillis(self.now) }
    }

    fn write(&self, caller: u8, id: u128, action: ImageRightsAction) -> LedgerWriteCommand {
        let terms = Some(self.terms.clone());
        let command = ImageRightsCommand { image: IMAGE, terms, node: NodeId(1), signed: self.signed(caller), action };
        let request = LedgerRequest::Image(Box::new(command));
        LedgerWriteCommand { caller: CommandCaller::User(user(caller)), id: RequestId(id.to_be_bytes()), request }
    }

    fn submit_with_id(
        &mut self,
        caller: u8,
        id: u128,
        action: ImageRightsAction,
    ) -> Result<ImageRightsOutcome, LedgerError> {
        let write = self.write(caller, id, action);
        self.outcome(&write)
    }

    fn outcome(&mut self, write: &LedgerWriteCommand) -> Result<ImageRightsOutcome, LedgerError> {
        match self.apply(write).outcome {
            Ok(LedgerCommandOutput::Image(output)) => Ok(output),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.why),
        }
    }

    fn submit(&mut self, caller: u8, action: ImageRightsAction) -> Result<ImageRightsOutcome, LedgerError> {
        let id = 1_000_000 + u128::from(self.commit);
        self.submit_with_id(caller, id, action)
    }

    fn views_left(&self, user_number: u8) -> u64 {
        self.ledger.image(IMAGE).unwrap().rights[&user(user_number)].left
    }

    /// Asserts that the audit hash chain is intact and that views are conserved.
    fn assert_invariants(&self) {
        let Some(record) = self.ledger.image(IMAGE) else { return };
        for (user, right) in &record.rights {
            assert!(right.is_conserved(), "{user}: {right:?}");
        }
        let mut link = genesis_hash(IMAGE, &record.terms);
        for entry in self.ledger.audit(IMAGE, 0, usize::MAX) {
            assert_eq!(entry.link, entry.compute_hash(link));
            link = entry.link;
        }
        assert_eq!(link, record.link);
    }
}

#[test]
fn exactly_the_granted_views_are_spent() {
    let mut harness = RightsTestHarness::new(None);
    for left in [2, 1, 0] {
        let right = harness.submit(BOB, ImageRightsAction::View).unwrap().right.unwrap();
        assert_eq!((right.left, right.granted), (left, 3));
    }
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::NoneLeft));
    assert_eq!(
        harness.submit(ALICE, ImageRightsAction::Grant { user: user(BOB), views: 1 }).unwrap().right.unwrap().left,
        1
    );
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::NoneLeft));
    harness.assert_invariants();
}

#[test]
fn retry_spends_no_view_while_record_exists() {
    let mut harness = RightsTestHarness::new(None);
    let first = harness.submit_with_id(BOB, 7, ImageRightsAction::View).unwrap();
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    harness.now += 365 * 24 * 3_600_000;
    assert_eq!(
        harness.submit_with_id(BOB, 7, ImageRightsAction::View),
        Ok(first),
        "the same request, signed again a year later"
    );
    assert_eq!(harness.views_left(BOB), 1);
    assert_eq!(harness.submit_with_id(BOB, 7, ImageRightsAction::Burn), Err(LedgerError::IdReused));
    assert!(harness.submit_with_id(CAROL, 7, ImageRightsAction::View).is_ok(), "request IDs are scoped per user");
    harness.assert_invariants();
}

#[test]
fn request_outside_signature_window_is_rejected() {
    let mut harness = RightsTestHarness::new(None);
    let view = harness.write(BOB, 7, ImageRightsAction::View);
    harness.now += MAX_SIGNATURE_SKEW_MS;
    assert!(harness.outcome(&view).is_ok());
    harness.now += 1;
    assert_eq!(harness.outcome(&view), Err(LedgerError::NotOfThisTime { now_unix_ms: harness.now }));
    harness.now = NOW - MAX_SIGNATURE_SKEW_MS - 1;
    assert_eq!(
        harness.outcome(&view),
        Err(LedgerError::NotOfThisTime { now_unix_ms: harness.now }),
        "the signature is from the future"
    );
    assert_eq!(harness.views_left(BOB), 2);
}

#[test]
fn past_clock_skew_does_not_lock_users_out() {
    let mut harness = RightsTestHarness::new(None);
    harness.now += 24 * 3_600_000;
    harness.ledger.advance(LedgerTime(0), UnixMillis(harness.now));
    harness.now = NOW + 5;
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok(), "the next leader's clock is correct");
}

#[test]
fn rotated_keys_and_expelled_users_are_rejected() {
    let mut harness = RightsTestHarness::new(None);
    let signed = Some(harness.signed(BOB));
    let old_view = harness.write(BOB, 7, ImageRightsAction::View);
    assert!(harness.outcome(&old_view).is_ok());
    assert_eq!(
        harness.user_command(CommandCaller::User(user(BOB)), signed, UserAccountCommand::Rotate { to: keys(50) }),
        Ok(())
    );
    assert_eq!(harness.outcome(&old_view), Err(LedgerError::KeyReplaced), "the cached result is not returned either");
    let LedgerRequest::Image(mut command) = old_view.request.clone() else { unreachable!() };
    command.signed.key = keys(50).id();
    assert!(
        harness.outcome(&LedgerWriteCommand { request: LedgerRequest::Image(command), ..old_view }).is_ok(),
        "the user ID is unchanged"
    );
    assert_eq!(harness.ledger.user(user(BOB)).unwrap().keys, keys(50));

    let expel = UserAccountCommand::Expel { user: user(CAROL) };
    assert!(
        harness.user_command(CommandCaller::User(user(ALICE)), signed, expel.clone()).is_err(),
        "only an administrator may expel users"
    );
    assert_eq!(harness.user_command(CommandCaller::Administrator, None, expel), Ok(()));
    assert_eq!(harness.submit(CAROL, ImageRightsAction::View), Err(LedgerError::UserExpelled));
    let grant = ImageRightsAction::Grant { user: user(CAROL), views: 1 };
    assert_eq!(harness.submit(ALICE, grant), Err(LedgerError::NoSuchUser));
}

#[test]
fn rejected_commands_create_no_record() {
    let mut harness = RightsTestHarness::new(None);
    let before = harness.ledger.clone();
    for action in [
        ImageRightsAction::View,
        ImageRightsAction::Burn,
        ImageRightsAction::Revoke { user: user(BOB) },
        ImageRightsAction::Grant { user: user(MALLORY), views: 5 },
        ImageRightsAction::Expire { at: None },
        ImageRightsAction::Lease { views: 1, for_ms: 1 },
    ] {
        assert_eq!(harness.submit(MALLORY, action), Err(LedgerError::NoRight), "{action:?}");
    }
    assert_eq!(
        harness.submit(BOB, ImageRightsAction::Grant { user: user(BOB), views: 5 }),
        Err(LedgerError::NotTheOwner)
    );
    assert_eq!(
        harness.submit(BOB, ImageRightsAction::Lease { views: 4, for_ms: 1 }),
        Err(LedgerError::NotSoMany { left: 3 })
    );
    assert_eq!(harness.ledger.images, before.images);
}

/// Repeating a command does not grow the ledger. A full ledger still allows rights to be removed.
#[test]
fn no_op_commands_are_not_recorded() {
    let mut harness = RightsTestHarness::new(None);
    assert!(harness.submit(BOB, ImageRightsAction::Burn).is_ok());
    let before = harness.ledger.images.clone();
    for _ in 0..10 {
        assert!(harness.submit(BOB, ImageRightsAction::Burn).is_ok(), "nothing is left to burn");
        assert!(harness.submit(ALICE, ImageRightsAction::Expire { at: None }).is_ok());
        assert!(harness.submit(ALICE, ImageRightsAction::AllowReturns { allowed: false }).is_ok());
        assert!(harness.submit(ALICE, ImageRightsAction::SetQuota { user: user(CAROL), left: 1 }).is_ok());
    }
    assert_eq!(harness.ledger.images, before);
    let revoke = harness.write(ALICE, 1, ImageRightsAction::Revoke { user: user(CAROL) });
    let view = harness.write(CAROL, 2, ImageRightsAction::View);
    assert!(harness.ledger.has_capacity_for(&revoke, 0) && !harness.ledger.has_capacity_for(&view, 0));
    assert!(harness.outcome(&view).is_ok());
    assert!(harness.ledger.has_capacity_for(&view, 0), "a duplicate needs no space");
    let owner_view = harness.write(ALICE, 3, ImageRightsAction::View);
    assert!(harness.ledger.has_capacity_for(&owner_view, 0), "an owner's view needs no space");
    assert!(
        !harness
            .ledger
            .has_capacity_for(&harness.write(ALICE, 4, ImageRightsAction::Expire { at: Some(UnixMillis(1)) }), 0)
    );
}

/// A previous leader's clock was 70 years ahead. Anything that expired then stays expired, but new entries use the
/// current leader's timestamp.
#[test]
fn lease_and_audit_entry_use_log_entry_timestamp() {
    let mut harness = RightsTestHarness::new(None);
    harness.ledger.advance(LedgerTime(0), UnixMillis(NOW + 70 * 365 * 24 * 3_600_000));
    let lease = harness.submit(BOB, ImageRightsAction::Lease { views: 1, for_ms: 1_000 }).unwrap();
    assert_eq!(lease.until, Some(UnixMillis(NOW + 1_000)));
    assert_eq!(harness.ledger.audit(IMAGE, 0, 1)[0].at, UnixMillis(NOW));
}

#[test]
fn owner_views_are_not_counted() {
    let mut harness = RightsTestHarness::new(Some(NOW + 10));
    harness.now += 100;
    assert_eq!(
        harness.submit(ALICE, ImageRightsAction::View),
        Ok(ImageRightsOutcome { right: None, until: None }),
        "the owner can view an expired image"
    );
    assert!(harness.ledger.image(IMAGE).is_none());
}

#[test]
fn revocation_lasts_until_next_grant() {
    let mut harness = RightsTestHarness::new(None);
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    let right = harness.submit(ALICE, ImageRightsAction::Revoke { user: user(BOB) }).unwrap().right.unwrap();
    assert_eq!((right.left, right.revoked, right.spent), (0, 2, 1));
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::RightRevoked));
    assert_eq!(harness.submit(ALICE, ImageRightsAction::Revoke { user: user(MALLORY) }), Err(LedgerError::NotNamed));
    assert!(harness.submit(ALICE, ImageRightsAction::SetQuota { user: user(BOB), left: 1 }).is_ok());
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::NoneLeft));
    harness.assert_invariants();
}

#[test]
fn rights_and_views_have_limits() {
    let mut harness = RightsTestHarness::new(None);
    for views in [MAX_VIEWS, u64::MAX] {
        assert_eq!(
            harness.submit(ALICE, ImageRightsAction::Grant { user: user(BOB), views }),
            Err(LedgerError::TooManyViews)
        );
        let left = views.saturating_add(3);
        assert_eq!(
            harness.submit(ALICE, ImageRightsAction::SetQuota { user: user(BOB), left }),
            Err(LedgerError::TooManyViews)
        );
    }
    for number in 10..10 + MAX_RIGHTS as u8 - 2 {
        harness.register(number, &format!("user{number}"), RegistrationAuthorization::Open).unwrap();
        assert!(harness.submit(ALICE, ImageRightsAction::Grant { user: user(number), views: 1 }).is_ok());
    }
    let extra_grant = ImageRightsAction::Grant { user: user(MALLORY), views: 1 };
    assert_eq!(harness.submit(ALICE, extra_grant), Err(LedgerError::TooManyRights));
    harness.terms.rights = (0..=MAX_RIGHTS as u8).map(|number| (UserId([number; 32]), 1)).collect();
    harness.ledger = RightsTestHarness::new(None).ledger;
    assert_eq!(
        harness.submit(ALICE, ImageRightsAction::Expire { at: None }),
        Err(LedgerError::TooManyRights),
        "a wrap with too many rights"
    );
}

/// Removing the record must not restore spent views, even if the owner changed the expiry.
#[test]
fn expired_image_stays_expired_after_record_removal() {
    let mut harness = RightsTestHarness::new(Some(NOW + 1_000_000));
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    assert!(harness.submit(ALICE, ImageRightsAction::Expire { at: Some(UnixMillis(NOW + 10)) }).is_ok());
    harness.now += 20;
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::Expired));
    assert!(harness.ledger.image(IMAGE).is_some(), "without the record, the wrap would still grant views");
    harness.now = NOW + 1_000_000;
    assert!(harness.ledger.has_expired_images(UnixMillis(harness.now)));
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::Expired));
    assert!(harness.ledger.image(IMAGE).is_none());
    let extend = ImageRightsAction::Expire { at: None };
    assert_eq!(harness.submit(ALICE, extend), Err(LedgerError::Expired), "not even the owner can recreate the record");
    assert_eq!(
        harness.submit(MALLORY, ImageRightsAction::View),
        Err(LedgerError::NoRight),
        "the expiry is not revealed to unlisted users"
    );
}

const DAY_MS: u64 = 24 * 3_600_000;

/// Bob uses a view of an image that expires in 30 days. The clock then jumps 40 days ahead and is corrected.
fn after_clock_jump(version: ClusterVersion) -> RightsTestHarness {
    let mut harness = RightsTestHarness::new(Some(NOW + 30 * DAY_MS));
    harness.ledger.upgrade(version);
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    harness.ledger.advance(LedgerTime(NOW), UnixMillis(NOW + 40 * DAY_MS));
    assert!(harness.ledger.image(IMAGE).is_none());
    harness
}

/// Bob views a new image that expires in five days.
fn view_new_image(harness: &mut RightsTestHarness) -> Result<(), LedgerError> {
    let mut write = harness.write(BOB, u128::from(harness.commit), ImageRightsAction::View);
    let LedgerRequest::Image(command) = &mut write.request else { unreachable!() };
    command.image = ImageId([10; 32]);
    command.terms.as_mut().unwrap().expires = Some(UnixMillis(NOW + 5 * DAY_MS));
    harness.outcome(&write).map(drop)
}

#[test]
fn corrected_clock_admits_new_images_but_restores_no_views() {
    let mut harness = after_clock_jump(ClusterVersion::IMAGE_TOMBSTONES);
    assert!(harness.ledger.is_expiry_due(UnixMillis(NOW)), "an idle leader must log the correction");
    assert_eq!(view_new_image(&mut harness), Ok(()));
    assert!(!harness.ledger.is_expiry_due(UnixMillis(NOW)) && harness.ledger.expiry_floor() <= UnixMillis(NOW));
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::Expired));
    assert_eq!(harness.submit(ALICE, ImageRightsAction::Expire { at: None }), Err(LedgerError::Expired));
    assert_eq!(harness.ledger.effective_rights(IMAGE, &harness.terms, user(BOB)), Err(LedgerError::Expired));
}

#[test]
fn clock_jump_without_tombstones_restores_no_views_after_the_upgrade() {
    let mut harness = after_clock_jump(ClusterVersion(8));
    for version in [ClusterVersion(8), ClusterVersion::IMAGE_TOMBSTONES] {
        harness.ledger.upgrade(version);
        assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::Expired));
        assert_eq!(view_new_image(&mut harness), Err(LedgerError::Expired));
        assert_eq!(harness.ledger.expiry_floor(), UnixMillis(NOW + 40 * DAY_MS));
        assert!(!harness.ledger.is_expiry_due(UnixMillis(NOW)));
    }
}

#[test]
fn key_reset_revokes_the_lost_keys_from_version_9() {
    let reset_bob = |version| {
        let mut harness = RightsTestHarness::new(None);
        harness.ledger.upgrade(version);
        let reset = UserAccountCommand::Reset { user: user(BOB), until: UnixMillis(NOW + DAY_MS) };
        harness.user_command(CommandCaller::Administrator, None, reset).unwrap();
        harness
    };
    let mut older = reset_bob(ClusterVersion(8));
    assert!(older.submit(BOB, ImageRightsAction::View).is_ok(), "the rules of version 8 are frozen");

    let mut harness = reset_bob(ClusterVersion::KEY_REVOCATION);
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::KeysReset));
    let (bob, rotate) = (CommandCaller::User(user(BOB)), UserAccountCommand::Rotate { to: keys(7) });
    assert_eq!(harness.user_command(bob, Some(harness.signed(BOB)), rotate.clone()), Err(LedgerError::KeysReset));
    assert_eq!(harness.register(BOB, "bob", RegistrationAuthorization::Open), Err(LedgerError::KeysReset));
    assert_eq!(harness.register(8, "bob", RegistrationAuthorization::Open), Ok(()));
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::KeyReplaced));
    assert_eq!(harness.user_command(bob, Some(harness.signed(8)), rotate), Ok(()));
}

/// Invariant 27, with the upgrade to tombstones at any point, and an owner who moves the expiry in both directions.
#[test]
fn no_sequence_of_clock_jumps_restores_a_view() {
    let mut max_views = 0;
    for seed in 0..64 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut harness = RightsTestHarness::new(Some(NOW + 10 * DAY_MS));
        let upgrade_at = rng.random_range(0..10);
        let mut views = 0;
        for step in 0..30 {
            if step == upgrade_at {
                harness.ledger.upgrade(ClusterVersion::IMAGE_TOMBSTONES);
            }
            harness.now = NOW + rng.random_range(0..14_u64) * DAY_MS;
            if rng.random_bool(0.3) {
                let at = Some(UnixMillis(NOW + rng.random_range(8..14_u64) * DAY_MS));
                let _ = harness.submit(ALICE, ImageRightsAction::Expire { at });
            }
            views += u64::from(harness.submit(BOB, ImageRightsAction::View).is_ok());
        }
        assert!(views <= 3, "seed {seed}: {views} views");
        max_views = max_views.max(views);
    }
    assert_eq!(max_views, 3, "some sequence should spend every view");
}

#[test]
fn record_is_permanent_if_wrap_has_no_expiry() {
    let mut harness = RightsTestHarness::new(None);
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    assert!(harness.submit(ALICE, ImageRightsAction::Expire { at: Some(UnixMillis(NOW + 10)) }).is_ok());
    harness.now += 100 * 365 * 24 * 3_600_000;
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::Expired));
    assert!(harness.ledger.image(IMAGE).is_some());
}

#[test]
fn lease_is_charged_up_front_and_returnable_only_if_allowed() {
    let mut harness = RightsTestHarness::new(None);
    let lease = RequestId(7_u128.to_be_bytes());
    let receipt = harness.submit_with_id(BOB, 7, ImageRightsAction::Lease { views: 2, for_ms: 1_000 }).unwrap();
    assert_eq!((receipt.right.unwrap().left, receipt.right.unwrap().leased), (1, 2));
    assert_eq!(receipt.until, Some(UnixMillis(harness.now + 1_000)));
    let return_views = |views| ImageRightsAction::Return { lease, views };
    assert_eq!(harness.submit(BOB, return_views(1)), Err(LedgerError::NotReturnable));
    assert!(harness.submit(ALICE, ImageRightsAction::AllowReturns { allowed: true }).is_ok());
    assert_eq!(harness.submit(CAROL, return_views(1)), Err(LedgerError::NotReturnable), "another user's lease");
    assert!(harness.submit(BOB, return_views(1)).is_ok());
    assert_eq!(harness.submit(BOB, return_views(2)), Err(LedgerError::NotSoMany { left: 1 }));
    assert_eq!(harness.views_left(BOB), 2);
    harness.now += 1_000;
    assert_eq!(harness.submit(BOB, return_views(1)), Err(LedgerError::NotReturnable), "an expired lease stays spent");
    harness.assert_invariants();

    let mut harness = RightsTestHarness::new(None);
    harness.terms.leases_returnable = true;
    assert!(harness.submit_with_id(BOB, 7, ImageRightsAction::Lease { views: 2, for_ms: 1_000 }).is_ok());
    assert!(harness.submit(BOB, return_views(1)).is_ok(), "the wrap allows returns");
    assert!(harness.submit(ALICE, ImageRightsAction::AllowReturns { allowed: false }).is_ok());
    assert_eq!(harness.submit(BOB, return_views(1)), Err(LedgerError::NotReturnable), "the owner can disallow returns");
    harness.assert_invariants();
}

/// Returning leased views after a revocation does not restore access.
#[test]
fn views_returned_to_a_revoked_right_count_as_revoked() {
    let mut harness = RightsTestHarness::new(None);
    harness.terms.leases_returnable = true;
    assert!(harness.submit_with_id(BOB, 7, ImageRightsAction::Lease { views: 2, for_ms: 1_000 }).is_ok());
    assert!(harness.submit(ALICE, ImageRightsAction::Revoke { user: user(BOB) }).is_ok());
    let return_views = ImageRightsAction::Return { lease: RequestId(7_u128.to_be_bytes()), views: 2 };
    let right = harness.submit(BOB, return_views).unwrap().right.unwrap();
    assert_eq!((right.left, right.leased, right.revoked), (0, 0, 3));
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::RightRevoked));
    harness.assert_invariants();
}

/// Once a command has been reported as a no-op or rejected, a delayed duplicate must not take effect.
#[test]
fn delayed_duplicate_of_unrecorded_command_has_no_effect() {
    let mut harness = RightsTestHarness::new(None);
    let quota = ImageRightsAction::SetQuota { user: user(BOB), left: 3 };
    assert!(harness.submit_with_id(ALICE, 1, quota).is_ok(), "Bob already has three views");
    let lease = ImageRightsAction::Lease { views: 4, for_ms: 1_000 };
    assert_eq!(harness.submit_with_id(BOB, 2, lease), Err(LedgerError::NotSoMany { left: 3 }));
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    assert!(harness.submit_with_id(ALICE, 1, quota).is_ok());
    assert_eq!(harness.views_left(BOB), 2, "the view stays spent");
    assert!(harness.submit(ALICE, ImageRightsAction::Grant { user: user(BOB), views: 5 }).is_ok());
    assert_eq!(harness.submit_with_id(BOB, 2, lease), Err(LedgerError::NotSoMany { left: 3 }));
    assert_eq!(harness.submit_with_id(BOB, 2, ImageRightsAction::Burn), Err(LedgerError::IdReused));
    assert_eq!(harness.views_left(BOB), 7);
    // Only a rejected view is reevaluated. Other results are cached for as long as the signature can be valid.
    assert_eq!(harness.submit_with_id(MALLORY, 3, ImageRightsAction::View), Err(LedgerError::NoRight));
    assert!(harness.submit(ALICE, ImageRightsAction::Grant { user: user(MALLORY), views: 1 }).is_ok());
    assert!(harness.submit_with_id(MALLORY, 3, ImageRightsAction::View).is_ok());
    harness.now += 2 * MAX_SIGNATURE_SKEW_MS;
    assert!(harness.submit_with_id(ALICE, 1, quota).is_ok());
    assert_eq!(harness.views_left(BOB), 7);
    let bytes = codec::encode(&harness.ledger).unwrap();
    assert_eq!(codec::decode::<Ledger>(&bytes).unwrap(), harness.ledger, "the cached results survive a snapshot");
    harness.now += 2 * MAX_SIGNATURE_SKEW_MS;
    harness.ledger.advance(LedgerTime(harness.now), UnixMillis(harness.now));
    assert_eq!(harness.ledger.dedup_len(), 0, "the cached results eventually expire");
    harness.assert_invariants();
}

/// A returned lease costs no views. Without a limit, a user could inflate the record and slow down every command on it.
#[test]
fn lease_returns_are_limited_to_64_per_user() {
    let mut harness = RightsTestHarness::new(None);
    harness.terms.leases_returnable = true;
    let mut rounds = 0;
    loop {
        let id = 1_000 + rounds;
        assert!(harness.submit_with_id(BOB, id, ImageRightsAction::Lease { views: 1, for_ms: 1_000_000 }).is_ok());
        let return_views = ImageRightsAction::Return { lease: RequestId(id.to_be_bytes()), views: 1 };
        if harness.submit(BOB, return_views) == Err(LedgerError::NotReturnable) {
            break;
        }
        rounds += 1;
    }
    assert_eq!(rounds, 64);
    assert!(harness.submit_with_id(CAROL, 1_000, ImageRightsAction::Lease { views: 1, for_ms: 1_000_000 }).is_ok());
    let return_views = ImageRightsAction::Return { lease: RequestId(1_000_u128.to_be_bytes()), views: 1 };
    assert!(harness.submit(CAROL, return_views).is_ok(), "the limit and lease IDs are scoped per user");
    harness.assert_invariants();
}

/// Two users may use the same request ID. One user's returns must not count against the other's lease.
#[test]
fn leases_with_same_id_are_separate_per_user() {
    let mut harness = RightsTestHarness::new(None);
    harness.terms.leases_returnable = true;
    let lease = |views| ImageRightsAction::Lease { views, for_ms: 1_000_000 };
    let return_views = |views| ImageRightsAction::Return { lease: RequestId(7_u128.to_be_bytes()), views };
    assert!(harness.submit_with_id(CAROL, 7, lease(1)).is_ok());
    assert!(harness.submit_with_id(BOB, 7, lease(2)).is_ok());
    assert!(harness.submit(BOB, return_views(2)).is_ok());
    assert_eq!(harness.submit(CAROL, return_views(1_000_000)), Err(LedgerError::NotSoMany { left: 1 }));
    assert!(harness.submit(CAROL, return_views(1)).is_ok());
    assert_eq!(harness.submit(CAROL, return_views(1)), Err(LedgerError::NotSoMany { left: 0 }));
    harness.assert_invariants();
}

/// An owner who exhausts their quota does not affect other owners.
#[test]
fn quota_is_enforced_per_owner() {
    let mut harness = RightsTestHarness::new(None);
    let toggle = |allowed| ImageRightsAction::AllowReturns { allowed };
    let first_error = (0..1_000_000).find_map(|round| harness.submit(ALICE, toggle(round % 2 == 0)).err());
    assert_eq!(first_error, Some(LedgerError::OwnerIsFull));
    assert!(harness.ledger.images.footprint_bytes() <= 64 << 20);
    assert_eq!(harness.submit(BOB, ImageRightsAction::View), Err(LedgerError::OwnerIsFull));
    assert!(
        harness.submit(ALICE, ImageRightsAction::Revoke { user: user(BOB) }).is_ok(),
        "rights can still be revoked"
    );
    assert!(harness.submit(CAROL, ImageRightsAction::Burn).is_ok());
    harness.terms.owner = user(MALLORY);
    let other_image = ImageId([77; 32]);
    let mut write = harness.write(BOB, 5, ImageRightsAction::View);
    let LedgerRequest::Image(command) = &mut write.request else { unreachable!() };
    command.image = other_image;
    assert!(harness.outcome(&write).is_ok(), "another owner's quota is unaffected");
}

/// A node that has seen the record omits the terms. If the record was removed, the command must neither recreate it nor
/// reveal that it existed.
#[test]
fn command_without_terms_requires_record() {
    let mut harness = RightsTestHarness::new(None);
    let mut write = harness.write(BOB, 1, ImageRightsAction::View);
    let LedgerRequest::Image(command) = &mut write.request else { unreachable!() };
    command.terms = None;
    assert_eq!(harness.outcome(&write), Err(LedgerError::NoRight));
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    assert!(harness.outcome(&write).is_ok());
    assert_eq!(harness.views_left(BOB), 1);
    assert!(harness.ledger.is_duplicate(&write));
    harness.assert_invariants();
}

/// A full ledger allows a revocation, unless it would have to create a record.
#[test]
fn full_ledger_allows_revocation_but_no_new_records() {
    let mut harness = RightsTestHarness::new(None);
    let revoke = harness.write(ALICE, 1, ImageRightsAction::Revoke { user: user(BOB) });
    assert!(!harness.ledger.has_capacity_for(&revoke, 0));
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    assert!(harness.ledger.has_capacity_for(&revoke, 0));
    assert!(!harness.ledger.has_capacity_for(&harness.write(BOB, 2, ImageRightsAction::View), 0));
}

#[test]
fn repeated_invitation_request_neither_adds_nor_revives_an_invitation() {
    let mut harness = RightsTestHarness::new(None);
    let [first, second, receipt] = [5, 6, 7].map(|byte| InvitationId([byte; 32]));
    let invite = |invitation| UserAccountCommand::InviteOnce { invitation, receipt, until: UnixMillis(NOW + 10) };
    assert!(harness.user_command(CommandCaller::Anyone, None, invite(first)).is_err());
    assert_eq!(harness.user_command(CommandCaller::Administrator, None, invite(first)), Ok(()));
    assert_eq!(harness.register(10, "dave", RegistrationAuthorization::Invited(first)), Ok(()));
    for invitation in [first, second] {
        assert_eq!(harness.user_command(CommandCaller::Administrator, None, invite(invitation)), Ok(()));
        let invited = RegistrationAuthorization::Invited(invitation);
        assert_eq!(harness.register(11, "erin", invited), Err(LedgerError::NotInvited));
    }
}

#[test]
fn names_are_unique_and_invitations_are_single_use() {
    let mut harness = RightsTestHarness::new(None);
    assert_eq!(harness.register(10, "Alice", RegistrationAuthorization::Open), Err(LedgerError::NameTaken));
    assert_eq!(harness.register(ALICE, "alice", RegistrationAuthorization::Open), Ok(()), "registration is idempotent");
    assert_eq!(harness.register(ALICE, "alicia", RegistrationAuthorization::Open), Err(LedgerError::KeysTaken));
    let invitation = InvitationId([5; 32]);
    let invited = RegistrationAuthorization::Invited(invitation);
    assert_eq!(harness.register(10, "dave", invited), Err(LedgerError::NotInvited));
    assert_eq!(
        harness.register(10, "alice", invited),
        Err(LedgerError::NotInvited),
        "uninvited callers cannot probe for names"
    );
    let invite = UserAccountCommand::Invite { invitation, until: UnixMillis(NOW + 10) };
    assert!(harness.user_command(CommandCaller::Anyone, None, invite.clone()).is_err());
    assert_eq!(harness.user_command(CommandCaller::Administrator, None, invite.clone()), Ok(()));
    assert_eq!(harness.register(10, "dave", invited), Ok(()));
    assert_eq!(harness.register(11, "erin", invited), Err(LedgerError::NotInvited), "the invitation was already used");
    assert_eq!(harness.user_command(CommandCaller::Administrator, None, invite), Ok(()));
    harness.now += 10;
    assert_eq!(harness.register(11, "erin", invited), Err(LedgerError::NotInvited), "the invitation has expired");
    let registration =
        UserAccountCommand::Register { name: "eve".into(), keys: keys(12), admission: RegistrationAuthorization::Open };
    let signed = Some(harness.signed(MALLORY));
    assert_eq!(
        harness.user_command(CommandCaller::User(user(12)), signed, registration),
        Err(LedgerError::KeyReplaced),
        "signed with another user's keys"
    );
}

#[test]
fn snapshot_restores_tables() {
    let mut harness = RightsTestHarness::new(Some(NOW + 1_000_000));
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    assert!(harness.submit(CAROL, ImageRightsAction::Burn).is_ok());
    let bytes = codec::encode(&harness.ledger).unwrap();
    let mut restored: Ledger = codec::decode(&bytes).unwrap();
    assert_eq!(restored, harness.ledger);
    assert_eq!(restored.user_named("ALICE").unwrap().id, user(ALICE));
    assert_eq!(restored.images_of(user(ALICE), None, 10).len(), 1);
    restored.advance(LedgerTime(0), UnixMillis(NOW + 1_000_000));
    assert!(restored.image(IMAGE).is_none());
    assert_eq!(restored.images.footprint_bytes(), 0);
}

#[test]
fn tampering_breaks_audit_chain() {
    let mut harness = RightsTestHarness::new(None);
    assert!(harness.submit(BOB, ImageRightsAction::View).is_ok());
    assert!(harness.submit(ALICE, ImageRightsAction::Grant { user: user(BOB), views: 2 }).is_ok());
    let entries = harness.ledger.audit(IMAGE, 0, 10);
    let first = genesis_hash(IMAGE, &harness.terms);
    let mut tampered = entries[0].clone();
    tampered.by = user(CAROL);
    assert_ne!(tampered.compute_hash(first), entries[0].link);
    assert_ne!(entries[1].compute_hash(first), entries[1].link, "an entry was skipped");
    assert_ne!(
        genesis_hash(IMAGE, &UnwrappedAccessTerms { expires: Some(UnixMillis(0)), ..harness.terms.clone() }),
        first
    );
    assert_ne!(genesis_hash(IMAGE, &UnwrappedAccessTerms { leases_returnable: true, ..harness.terms.clone() }), first);
    assert_eq!(harness.ledger.audit(IMAGE, 1, 10), entries[1..]);
}

/// Few enough that IDs repeat, and that a return sometimes names a lease.
const REQUEST_IDS: u128 = 20;

fn random_action(rng: &mut StdRng) -> ImageRightsAction {
    let user = user(rng.random_range(BOB..=MALLORY));
    let views = rng.random_range(0..4);
    match rng.random_range(0..12) {
        0 => ImageRightsAction::Grant { user, views },
        1 => ImageRightsAction::SetQuota { user, left: views },
        2 => ImageRightsAction::Revoke { user },
        3 => ImageRightsAction::Burn,
        4 => ImageRightsAction::Lease { views, for_ms: rng.random_range(0..50) },
        5 => ImageRightsAction::Return { lease: RequestId(rng.random_range(0..REQUEST_IDS).to_be_bytes()), views },
        6 => ImageRightsAction::AllowReturns { allowed: rng.random() },
        7 => {
            let at = UnixMillis(rng.random_range(NOW..NOW + 100));
            ImageRightsAction::Expire { at: rng.random_bool(0.5).then_some(at) }
        }
        _ => ImageRightsAction::View,
    }
}

/// Invariant 25: for any sequence of commands, including duplicate IDs, views are conserved, the audit chain is intact,
/// and exactly the successful views are recorded as spent.
#[test]
fn views_are_conserved() {
    for seed in 0..256 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut harness = RightsTestHarness::new(Some(NOW + 150));
        let mut opened = BTreeSet::new();
        for _ in 0..rng.random_range(1..80) {
            harness.now += rng.random_range(0..5_u64);
            let action = random_action(&mut rng);
            // With uniform callers, few sequences would change the same right twice.
            let prefers_owner = action.is_owner_only() && rng.random_bool(0.8);
            let caller = if prefers_owner { ALICE } else { rng.random_range(ALICE..=MALLORY) };
            let id = rng.random_range(0..REQUEST_IDS);
            let result = harness.submit_with_id(caller, id, action);
            harness.assert_invariants();
            if result.is_ok() && action == ImageRightsAction::View && caller != ALICE {
                opened.insert((caller, id));
            }
        }
        let Some(record) = harness.ledger.image(IMAGE) else { continue };
        for user_number in [BOB, CAROL, MALLORY] {
            let spent = record.rights.get(&user(user_number)).map_or(0, |right: &ViewBalance| right.spent);
            let views = opened.iter().filter(|(caller, _)| *caller == user_number).count();
            assert_eq!(spent, views as u64, "seed {seed}");
        }
    }
}

#[test]
fn user_id_differs_from_key_id() {
    let id: UserKeyId = keys(1).id();
    assert_ne!(id.0[..], keys(1).user().0[..8]);
}

#[test]
fn users_and_audit_entries_are_listed_in_pages() {
    let mut harness = RightsTestHarness::new(None);
    let mut ids = [ALICE, BOB, CAROL, MALLORY].map(user);
    ids.sort();
    let page: Vec<_> = harness.ledger.users(Some(ids[0]), 2).iter().map(|user| user.id).collect();
    assert_eq!(page, ids[1..3]);

    for viewer in [BOB, CAROL, BOB, BOB] {
        harness.submit(viewer, ImageRightsAction::View).unwrap();
    }
    let entries = harness.ledger.audit(IMAGE, 1, 2);
    let page: Vec<_> = entries.iter().map(|entry| (entry.number, entry.commit, entry.by)).collect();
    assert_eq!(page, [(2, 6, user(CAROL)), (3, 7, user(BOB))]);
}
