//! Late duplicates: random histories of every command, in which earlier commands are delivered again.

use std::collections::BTreeSet;

use image_cloud_protocol::blobs::{BlobRef, FileHash, OfferBlob};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{ImageId, NodeId, RequestId, UserId};
use image_cloud_protocol::inbox::{InboxAction, InboxItemKind, InboxLedgerCommand, NewInboxItem, UserPresence};
use image_cloud_protocol::ledger::{
    CommandCaller, FencedRequest, LedgerCommandResult, LedgerError, LedgerRequest, LedgerTime, LedgerWriteCommand,
};
use image_cloud_protocol::owner::{OwnerAction, OwnerCommand, RecordPart, RecordWrite};
use image_cloud_protocol::rights::{ImageRightsAction, ImageRightsCommand, UnwrappedAccessTerms};
use image_cloud_protocol::share_links::{NewShareLink, ShareLinkAction, ShareLinkChange, ShareLinkCommand};
use image_cloud_protocol::user::{
    InvitationId, MAX_SIGNATURE_SKEW_MS, PublicKey, RegistrationAuthorization, SignatureKeyAndTime, UnixMillis,
    UserAccountCommand, UserPublicKeys,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{DEDUP_TTL_MS, Ledger};

const START: u64 = 1_700_000_000_000;
const DAY_MS: u64 = 24 * 3_600_000;
const NAMES: [&str; 3] = ["alice", "bob", "carol"];

#[rustfmt::skip]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Grant, Quota, Revoke, Expire, AllowReturns, View, Burn, Lease, Return, Offer, OfferBlob, Request, Approve,
    Close, Fetched, Appear, MakeLink, PutLink, CloseLink, Upload, RaiseFence, WriteRecord, Register, Rotate, Invite, Reset, Expel,
}

#[rustfmt::skip]
const KINDS: [Kind; 27] = {
    use Kind::*;
    [Grant, Quota, Revoke, Expire, AllowReturns, View, Burn, Lease, Return, Offer, OfferBlob, Request, Approve,
     Close, Fetched, Appear, MakeLink, PutLink, CloseLink, Upload, RaiseFence, WriteRecord, Register, Rotate, Invite, Reset, Expel]
};

pub(super) fn keys(user: usize, generation: u8) -> UserPublicKeys {
    UserPublicKeys { signing: PublicKey([user as u8; 32]), agreement: PublicKey([generation; 32]) }
}

pub(super) fn user_id(user: usize) -> UserId {
    keys(user, 0).user()
}

pub(super) fn blob(number: u8) -> BlobRef {
    BlobRef { hash: FileHash([number; 32]), bytes: 10 }
}

/// A cluster in which alice owns every image.
pub(super) struct History {
    pub ledger: Ledger,
    pub random: SmallRng,
    pub now: u64,
    commit: u64,
}

impl History {
    pub fn new(version: ClusterVersion, seed: u64) -> History {
        let mut history =
            History { ledger: Ledger::default(), random: SmallRng::seed_from_u64(seed), now: START, commit: 0 };
        history.ledger.upgrade(version);
        for user in 0..NAMES.len() {
            let write = history.registration(user, keys(user, 0));
            history.apply(&write).outcome.unwrap();
        }
        history
    }

    pub fn apply(&mut self, write: &LedgerWriteCommand) -> LedgerCommandResult {
        self.advance(0);
        self.ledger.apply(self.commit, write)
    }

    pub fn advance(&mut self, elapsed_ms: u64) {
        (self.now, self.commit) = (self.now + elapsed_ms, self.commit + 1);
        self.ledger.advance(LedgerTime(self.now), UnixMillis(self.now));
    }

    /// Signs with a clock that is as wrong as the cluster permits.
    pub fn sign(&mut self, keys: UserPublicKeys) -> SignatureKeyAndTime {
        let at = self.now - MAX_SIGNATURE_SKEW_MS + self.random.random_range(0..=2) * MAX_SIGNATURE_SKEW_MS;
        SignatureKeyAndTime { key: keys.id(), at: UnixMillis(at) }
    }

    pub fn write(&mut self, caller: CommandCaller, request: LedgerRequest) -> LedgerWriteCommand {
        LedgerWriteCommand { caller, id: RequestId(self.random.random()), request }
    }

    fn registration(&mut self, user: usize, keys: UserPublicKeys) -> LedgerWriteCommand {
        let (name, admission) = (NAMES[user].to_owned(), RegistrationAuthorization::Open);
        let (signed, command) = (Some(self.sign(keys)), UserAccountCommand::Register { name, keys, admission });
        self.write(CommandCaller::User(keys.user()), LedgerRequest::User { signed, command })
    }

    /// Generates a command with few distinct targets, so that commands often undo each other.
    pub fn command(&mut self, kind: Kind) -> LedgerWriteCommand {
        let (node, until) = (NodeId(1), UnixMillis(self.now + DAY_MS));
        let (other, choice, views) =
            (self.random.random_range(1..3), self.random.random_range(0..2_u8), self.random.random_range(1..4));
        let (user, image, link_id) = (user_id(other), ImageId([choice; 32]), UserId([100 + other as u8; 32]));
        let terms =
            UnwrappedAccessTerms { owner: user_id(0), rights: [].into(), expires: None, leases_returnable: true };
        // A recent inbox item or link, or the next one.
        let number = self.ledger.inbox.next_number().saturating_sub(self.random.random_range(0..4));
        let item = |to, kind| NewInboxItem { to, image, terms: terms.clone(), name: Vec::new(), kind };
        let offer = item(user, InboxItemKind::Offer { bytes: 10, hash: blob(choice).hash });
        let (list, images) = (blob(self.random.random_range(2..4)), vec![(blob(choice), image, terms.clone())]);
        let link = NewShareLink { id: link_id, until, list, images, views, note: Vec::new() };
        let previous_list = self.ledger.share_links.get(link_id).map(|link| link.list.hash);
        let audit = self.ledger.audit(image, 0, usize::MAX);
        let lease = audit.iter().rfind(|entry| matches!(entry.action, ImageRightsAction::Lease { .. }));
        let lease = lease.map_or(RequestId([0; 16]), |entry| entry.id);

        let signer = match kind {
            Kind::View | Kind::Burn | Kind::Lease | Kind::Return | Kind::Request | Kind::Fetched => other,
            Kind::Close | Kind::Appear | Kind::Rotate => self.random.random_range(0..3),
            _ => 0,
        };
        let signed = self.sign(self.ledger.user(user_id(signer)).unwrap().keys);
        let rights = |action| {
            let terms = Some(terms.clone());
            LedgerRequest::Image(Box::new(ImageRightsCommand { image, terms, node, signed, action }))
        };
        let inbox = |action| LedgerRequest::Inbox(Box::new(InboxLedgerCommand { node, signed, action }));
        let links = |action| LedgerRequest::Link(Box::new(ShareLinkCommand { node, signed: Some(signed), action }));
        let owner = |action| LedgerRequest::Owner(Box::new(OwnerCommand { signed, action }));
        let admin = |command| LedgerRequest::User { signed: None, command };
        let request = match kind {
            Kind::Grant => rights(ImageRightsAction::Grant { user, views }),
            Kind::Quota => rights(ImageRightsAction::SetQuota { user, left: views }),
            Kind::Revoke => rights(ImageRightsAction::Revoke { user: if views == 1 { link_id } else { user } }),
            Kind::Expire => rights(ImageRightsAction::Expire { at: (views == 1).then_some(UnixMillis(START)) }),
            Kind::AllowReturns => rights(ImageRightsAction::AllowReturns { allowed: views > 1 }),
            Kind::View => rights(ImageRightsAction::View),
            Kind::Burn => rights(ImageRightsAction::Burn),
            Kind::Lease => rights(ImageRightsAction::Lease { views: 1, for_ms: DAY_MS }),
            Kind::Return => rights(ImageRightsAction::Return { lease, views: 1 }),
            Kind::Offer => inbox(InboxAction::Write(offer)),
            Kind::OfferBlob => {
                let offer_blob = OfferBlob { file: blob(choice), key: String::new() };
                inbox(InboxAction::OfferBlob { item: offer, blob: offer_blob, max_bytes: 100 })
            }
            Kind::Request => inbox(InboxAction::Write(item(user_id(0), InboxItemKind::Request { views }))),
            Kind::Approve => inbox(InboxAction::Approve { number, views: None }),
            Kind::Close => inbox(InboxAction::Close { number }),
            Kind::Fetched => inbox(InboxAction::Fetched { number }),
            Kind::Appear => {
                inbox(InboxAction::Appear(UserPresence { addresses: Vec::new(), node: (choice > 0).then_some(node) }))
            }
            Kind::MakeLink => links(ShareLinkAction::Make { link, max_bytes: 100 }),
            Kind::PutLink => {
                let removed = (views == 1).then_some(ImageId([1 - choice; 32])).into_iter().collect();
                let change = ShareLinkChange { previous_list, removed, resets_views: views == 2 };
                links(ShareLinkAction::Put { link, change, max_bytes: 100 })
            }
            Kind::CloseLink => links(ShareLinkAction::Close { number }),
            Kind::Upload => {
                LedgerRequest::ReserveUpload { signed, blob: blob(self.random.random_range(0..12)), quota_bytes: 50 }
            }
            Kind::RaiseFence => owner(OwnerAction::RaiseFence),
            Kind::WriteRecord => {
                let last = self.ledger.owners.record(user_id(0)).next_back().map(|part| part.file.hash);
                let parts = vec![RecordPart { file: blob(self.random.random_range(0..12)), inline: None }];
                owner(OwnerAction::WriteRecord(RecordWrite { last, keep: u64::from(choice), parts, max_bytes: 100 }))
            }
            Kind::Register => {
                let keys = keys(other, self.random.random());
                return self.registration(other, keys);
            }
            Kind::Rotate => {
                let command = UserAccountCommand::Rotate { to: keys(signer, choice) };
                LedgerRequest::User { signed: Some(signed), command }
            }
            Kind::Invite => {
                let [invitation, receipt] = [(); 2].map(|()| InvitationId(self.random.random()));
                admin(UserAccountCommand::InviteOnce { invitation, receipt, until })
            }
            Kind::Reset => admin(UserAccountCommand::Reset { user, until }),
            Kind::Expel => admin(UserAccountCommand::Expel { user }),
        };
        let fence = self.ledger.owners.fence(user_id(signer));
        let is_fenced = self.ledger.version >= ClusterVersion::OWNER_TABLE && self.random.random();
        let request = match request {
            LedgerRequest::Image(command) if is_fenced => {
                LedgerRequest::Fenced { fence, request: FencedRequest::Image(command) }
            }
            LedgerRequest::Inbox(command) if is_fenced => {
                LedgerRequest::Fenced { fence, request: FencedRequest::Inbox(command) }
            }
            LedgerRequest::Link(command) if is_fenced => {
                LedgerRequest::Fenced { fence, request: FencedRequest::Link(command) }
            }
            request => request,
        };
        let is_admin = matches!(request, LedgerRequest::User { signed: None, .. });
        self.write(if is_admin { CommandCaller::Administrator } else { CommandCaller::User(user_id(signer)) }, request)
    }
}

/// Returns the copy of a write that another node makes of a retry, which was signed `delay_ms` later.
fn retry(write: &LedgerWriteCommand, delay_ms: u64) -> LedgerWriteCommand {
    let mut write = write.clone();
    let (node, signed) = match &mut write.request {
        LedgerRequest::Image(command) | LedgerRequest::Fenced { request: FencedRequest::Image(command), .. } => {
            (Some(&mut command.node), Some(&mut command.signed))
        }
        LedgerRequest::Inbox(command) | LedgerRequest::Fenced { request: FencedRequest::Inbox(command), .. } => {
            (Some(&mut command.node), Some(&mut command.signed))
        }
        LedgerRequest::Owner(command) => (None, Some(&mut command.signed)),
        LedgerRequest::Link(command) | LedgerRequest::Fenced { request: FencedRequest::Link(command), .. } => {
            (Some(&mut command.node), command.signed.as_mut())
        }
        LedgerRequest::User { signed, .. } => (None, signed.as_mut()),
        LedgerRequest::ReserveUpload { signed, .. } => (None, Some(signed)),
        LedgerRequest::Kv(_) => (None, None),
    };
    node.into_iter().for_each(|node| *node = NodeId(2));
    signed.into_iter().for_each(|signed| signed.at.0 += delay_ms);
    write
}

fn is_signature_rejected(result: &LedgerCommandResult) -> bool {
    use LedgerError::{KeyReplaced, KeysReset, NotOfThisTime, UserExpelled};
    matches!(&result.outcome, Err(error) if matches!(error.why, NotOfThisTime { .. } | KeyReplaced | KeysReset | UserExpelled))
}

/// Runs one history. Returns the kinds of command that succeeded, or the first duplicates that had an effect.
fn run(version: ClusterVersion, upgraded: ClusterVersion, seed: u64) -> Result<BTreeSet<Kind>, String> {
    const STEPS: usize = 120;
    let mut history = History::new(version, seed);
    let (mut sent, mut succeeded) = (Vec::new(), BTreeSet::new());
    for step in 0..STEPS {
        // A ban is permanent, and a reset lasts until the next registration.
        let kind = if step + 5 == STEPS { Kind::Expel } else { KINDS[history.random.random_range(0..KINDS.len() - 1)] };
        let kind = if kind == Kind::Reset && step < STEPS / 2 { Kind::Grant } else { kind };
        // The history is upgraded after a third of its steps.
        if step == STEPS / 3 {
            history.ledger.upgrade(upgraded);
        }
        let is_supported = history.ledger.version >= ClusterVersion::OWNER_TABLE;
        let kind =
            if matches!(kind, Kind::RaiseFence | Kind::WriteRecord) && !is_supported { Kind::Grant } else { kind };
        let write = history.command(kind);
        let result = history.apply(&write);
        succeeded.extend(result.outcome.is_ok().then_some(kind));
        // The client repeats a rejected view, or a request with a rejected signature, to have it evaluated again.
        let is_rejected_view = kind == Kind::View && result.outcome.is_err();
        if !is_rejected_view && !is_signature_rejected(&result) {
            sent.push((write, result));
        }

        let elapsed_ms = history.random.random_range(0..8_000);
        history.advance(elapsed_ms);
        let before = history.ledger.clone();
        let mut duplicates = Vec::new();
        for _ in 0..sent.len().min(8) {
            let (write, original) = &sent[history.random.random_range(0..sent.len())];
            let duplicate = retry(write, history.random.random_range(0..=1) * DEDUP_TTL_MS);
            let result = history.ledger.apply(history.commit, &duplicate);
            if result.outcome.is_ok() != original.outcome.is_ok() && !is_signature_rejected(&result) {
                return Err(format!("{duplicate:?} returned {result:?} after {original:?}"));
            }
            duplicates.push(duplicate);
        }
        // An administrator's request has no signature that expires, so its result may be cached again.
        if (Ledger { command_results: before.command_results.clone(), ..history.ledger.clone() }) != before {
            return Err(format!("at step {step}, the ledger was changed by one of {duplicates:#?}"));
        }
    }
    let results = &history.ledger.command_results;
    assert_eq!(&codec::decode::<super::DedupTable>(&codec::encode(results).unwrap()).unwrap(), results);
    let owners = &history.ledger.owners;
    assert_eq!(&codec::decode::<super::OwnerTable>(&codec::encode(owners).unwrap()).unwrap(), owners);
    Ok(succeeded)
}

#[test]
fn late_duplicates_change_nothing() {
    let seeds = std::env::var("SEEDS").map_or(12, |seeds| seeds.parse::<u64>().unwrap().max(12));
    let run = |seed| {
        run(ClusterVersion::COMMAND_DEDUPLICATION, ClusterVersion::NEWEST, seed)
            .unwrap_or_else(|error| panic!("{seed}: {error}"))
    };
    let succeeded: BTreeSet<Kind> = (0..seeds).flat_map(run).collect();
    assert_eq!(succeeded, KINDS.into(), "every kind of command must succeed in some history");
}

/// Shows that the check can fail, and that the logs of version 9 are still applied by their own rules.
#[test]
fn late_duplicates_are_applied_again_in_version_9() {
    assert!(run(ClusterVersion(9), ClusterVersion(9), 0).is_err());
}

#[test]
fn duplicate_of_a_key_reset_spares_the_new_keys_after_its_result_has_expired() {
    let mut history = History::new(ClusterVersion::COMMAND_DEDUPLICATION, 0);
    let command = UserAccountCommand::Reset { user: user_id(1), until: UnixMillis(START + 7 * DAY_MS) };
    let reset = history.write(CommandCaller::Administrator, LedgerRequest::User { signed: None, command });
    let registration = history.registration(1, keys(1, 1));
    assert!(history.apply(&reset).outcome.is_ok() && history.apply(&registration).outcome.is_ok());
    history.advance(DAY_MS);
    assert!(history.apply(&reset).outcome.is_ok());
    assert!(!history.ledger.has_revoked_keys(user_id(1)) && !history.ledger.is_key_reset_allowed("bob"));
}

#[test]
fn request_id_identifies_one_command() {
    let mut history = History::new(ClusterVersion::COMMAND_DEDUPLICATION, 0);
    let (offer, link) = (history.command(Kind::Offer), history.command(Kind::MakeLink));
    assert!(!history.ledger.is_duplicate(&offer) && history.apply(&offer).outcome.is_ok());
    assert!(history.ledger.has_capacity_for(&offer, 0), "a duplicate needs no space");
    let reused = history.apply(&LedgerWriteCommand { id: offer.id, ..link });
    assert_eq!(reused.outcome.unwrap_err().why, LedgerError::IdReused);
}
