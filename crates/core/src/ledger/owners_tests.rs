//! Taking away always wins: over a late request, and over a full ledger. Also tests the limits of an owner's record.

use std::collections::BTreeMap;

use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{ImageId, NodeId, UserId};
use image_cloud_protocol::ledger::{CommandCaller, FencedRequest, LedgerError, LedgerRequest, LedgerWriteCommand};
use image_cloud_protocol::owner::{MAX_RECORD_FOOTPRINT_BYTES, OwnerAction, OwnerCommand, RecordPart, RecordWrite};
use image_cloud_protocol::rights::{ImageRightsAction, ImageRightsCommand, UnwrappedAccessTerms};
use image_cloud_protocol::user::UnixMillis;
use rand::RngExt;

use super::Ledger;
use super::duplicate_tests::{History, Kind, blob, keys, user_id};

const OWNER: usize = 0;
const BOB: usize = 1;

#[rustfmt::skip]
const KINDS: [Kind; 11] = {
    use Kind::*;
    [Grant, Grant, Quota, Revoke, Expire, Expire, AllowReturns, Request, Approve, MakeLink, PutLink]
};

fn random_command(history: &mut History) -> LedgerWriteCommand {
    let kind = KINDS[history.random.random_range(0..KINDS.len())];
    history.command(kind)
}

fn with_fence(write: &LedgerWriteCommand, fence: u64) -> LedgerWriteCommand {
    let request = match write.unfenced().request.clone() {
        LedgerRequest::Image(command) => FencedRequest::Image(command),
        LedgerRequest::Inbox(command) => FencedRequest::Inbox(command),
        LedgerRequest::Link(command) => FencedRequest::Link(command),
        other => panic!("{other:?}"),
    };
    LedgerWriteCommand { request: LedgerRequest::Fenced { fence, request }, ..write.clone() }
}

/// Returns a command for an image that gives Bob five views.
fn image_command(
    history: &mut History,
    caller: usize,
    image: ImageId,
    action: ImageRightsAction,
) -> LedgerWriteCommand {
    let rights = [(user_id(BOB), 5)].into();
    let terms = Some(UnwrappedAccessTerms { owner: user_id(OWNER), rights, expires: None, leases_returnable: true });
    let signed = history.sign(keys(caller, 0));
    let command = ImageRightsCommand { image, terms, node: NodeId(1), signed, action };
    history.write(CommandCaller::User(user_id(caller)), LedgerRequest::Image(Box::new(command)))
}

/// The views that each holder can spend of each image.
fn open_views(ledger: &Ledger) -> BTreeMap<(ImageId, UserId), u64> {
    let mut views = BTreeMap::new();
    for (image, record) in ledger.images_of(user_id(OWNER), None, usize::MAX) {
        if record.expires.is_none_or(|expires| expires > ledger.date()) {
            views.extend(record.rights.iter().map(|(holder, right)| ((image, *holder), right.left)));
        }
    }
    views
}

#[test]
fn request_from_before_a_revocation_widens_nothing_until_its_sender_renews_the_fence() {
    let mut widened_after_renewal = 0;
    for seed in 0..300 {
        let mut history = History::new(ClusterVersion::OWNER_TABLE, seed);
        for _ in 0..12 {
            let write = random_command(&mut history);
            history.apply(&write);
        }
        let write = random_command(&mut history);
        let late = with_fence(&write, history.ledger.owners.fence(user_id(OWNER)));
        // A command raises the fence itself. Any other program only revokes, perhaps what is already closed.
        let kind = if seed % 2 == 0 { Kind::RaiseFence } else { Kind::Revoke };
        let revocation = history.command(kind).unfenced().into_owned();
        history.apply(&revocation);

        let before = open_views(&history.ledger);
        let has_widened = |ledger| {
            open_views(ledger).iter().any(|(holding, views)| *views > before.get(holding).copied().unwrap_or(0))
        };
        history.apply(&late);
        let after_late_request = history.ledger.clone();
        assert!(!has_widened(&after_late_request), "seed {seed}: {late:?}");
        history.apply(&with_fence(&late, history.ledger.owners.fence(user_id(OWNER))));
        widened_after_renewal += u32::from(has_widened(&history.ledger));
    }
    assert!(widened_after_renewal > 50, "{widened_after_renewal}");
}

#[test]
fn fenced_revocation_applies_whatever_its_fence_and_leaves_it_alone() {
    let mut history = History::new(ClusterVersion::OWNER_TABLE, 0);
    let revoke = image_command(&mut history, OWNER, ImageId([7; 32]), ImageRightsAction::Revoke { user: user_id(BOB) });
    assert!(history.apply(&with_fence(&revoke, 99)).outcome.is_ok());
    assert_eq!(history.ledger.owners.fence(user_id(OWNER)), 0);
}

fn ways_to_take_away(now: u64) -> [ImageRightsAction; 6] {
    let user = user_id(BOB);
    [
        ImageRightsAction::Revoke { user },
        ImageRightsAction::SetQuota { user, left: 0 },
        ImageRightsAction::SetQuota { user, left: 1 },
        ImageRightsAction::Expire { at: Some(UnixMillis(now)) },
        ImageRightsAction::Expire { at: Some(UnixMillis(now + 1000)) },
        ImageRightsAction::AllowReturns { allowed: false },
    ]
}

#[test]
fn whatever_takes_away_fits_wherever_a_view_fits() {
    for (version, is_opened) in [13, 14].into_iter().flat_map(|version| [(version, false), (version, true)]) {
        let mut history = History::new(ClusterVersion(version), 0);
        let image = ImageId([7; 32]);
        if is_opened {
            let view = image_command(&mut history, BOB, image, ImageRightsAction::View);
            history.apply(&view).outcome.unwrap();
        }
        let view = image_command(&mut history, BOB, image, ImageRightsAction::View);
        let limit = history.ledger.footprint_bytes() + view.size_bytes() as u64;
        assert!(history.ledger.has_capacity_for(&view, limit) && !history.ledger.has_capacity_for(&view, limit - 1));

        let actions = ways_to_take_away(history.now);
        let mut is_admitted = |caller, action| {
            let write = image_command(&mut history, caller, image, action);
            let ledger = &history.ledger;
            ledger.may_use_reserve(&write)
                && ledger.is_exempt_from_dedup_limit(&write)
                && ledger.has_capacity_for(&write, limit)
        };
        let admitted = actions.map(|action| is_admitted(OWNER, action));
        assert_eq!(admitted, if version == 14 { [true; 6] } else { [true, false, false, false, false, false] });
        assert!(!is_admitted(OWNER, ImageRightsAction::SetQuota { user: user_id(BOB), left: 6 }));
        assert!(!is_admitted(OWNER, ImageRightsAction::Expire { at: None }));
        assert!(!is_admitted(BOB, ImageRightsAction::Expire { at: Some(UnixMillis(0)) }));
    }
}

#[test]
fn owner_at_the_audit_limit_can_close_an_image_that_nobody_has_opened() {
    let mut history = History::new(ClusterVersion(13), 0);
    // Each of these records is as large as one can start.
    let rights: BTreeMap<UserId, u64> = (0..63).map(|number| (UserId([number; 32]), 1)).collect();
    for number in 0_u32.. {
        let mut image = ImageId([0; 32]);
        image.0[..4].copy_from_slice(&number.to_be_bytes());
        let mut write =
            image_command(&mut history, OWNER, image, ImageRightsAction::Expire { at: Some(UnixMillis(1)) });
        let LedgerRequest::Image(command) = &mut write.request else { unreachable!() };
        let is_nearly_full = history.ledger.images.owner_bytes(user_id(OWNER)) > (64 << 20) - 20_000;
        if !is_nearly_full {
            command.terms.as_mut().unwrap().rights.clone_from(&rights);
        }
        if let Err(rejection) = history.apply(&write).outcome {
            assert_eq!(rejection.why, LedgerError::OwnerIsFull);
            break;
        }
    }

    for (version, expected) in [(13, false), (14, true)] {
        history.ledger.upgrade(ClusterVersion(version));
        for (number, action) in (1..).zip(ways_to_take_away(history.now)) {
            let write = image_command(&mut history, OWNER, ImageId([number; 32]), action);
            assert_eq!(history.apply(&write).outcome.is_ok(), expected, "version {version}: {action:?}");
        }
        let grant = ImageRightsAction::Grant { user: user_id(BOB), views: 1 };
        let write = image_command(&mut history, OWNER, ImageId([9; 32]), grant);
        assert!(history.apply(&write).outcome.is_err());
    }
}

fn write_record(history: &mut History, last: Option<u8>, keep: u64, parts: Vec<RecordPart>) -> Result<(), LedgerError> {
    let last = last.map(|number| blob(number).hash);
    let action = OwnerAction::WriteRecord(RecordWrite { last, keep, parts, max_bytes: 30 });
    let command = OwnerCommand { signed: history.sign(keys(OWNER, 0)), action };
    let write = history.write(CommandCaller::User(user_id(OWNER)), LedgerRequest::Owner(Box::new(command)));
    history.apply(&write).outcome.map(drop).map_err(|rejection| rejection.why)
}

#[test]
fn record_changes_only_from_its_latest_state_and_within_its_limits() {
    let mut history = History::new(ClusterVersion::OWNER_TABLE, 0);
    let empty = history.ledger.clone();
    let stored = |number| RecordPart { file: blob(number), inline: None };
    let inline = |number, bytes| RecordPart { file: blob(number), inline: Some(vec![0; bytes]) };
    assert_eq!(write_record(&mut history, None, 0, vec![stored(1), inline(2, 10)]), Ok(()));
    assert_eq!(history.ledger.referenced_blobs(), [blob(1)].into());
    assert_eq!(history.ledger.blob_references_not_in(&empty), [blob(1)]);

    for (last, keep, parts, error) in [
        (None, 0, vec![], LedgerError::Outdated),
        (Some(1), 1, vec![], LedgerError::Outdated),
        (Some(2), 3, vec![], LedgerError::Outdated),
        (Some(2), 2, vec![stored(3), stored(4)], LedgerError::RecordIsFull),
        (Some(2), 2, vec![inline(3, MAX_RECORD_FOOTPRINT_BYTES as usize - 300)], LedgerError::RecordIsFull),
    ] {
        let before = history.ledger.owners.clone();
        assert_eq!(write_record(&mut history, last, keep, parts), Err(error));
        assert_eq!(history.ledger.owners, before);
    }

    assert_eq!(write_record(&mut history, Some(2), 0, vec![]), Ok(()));
    assert!(history.ledger.withdrawals.withdrawn_at(blob(1).hash).is_some());
    assert_eq!(history.ledger.owners, empty.owners);
}
