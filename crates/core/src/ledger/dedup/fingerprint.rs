//! Request fingerprints, which tell a retry from a different request with the same ID.
//!
//! The numbers passed to [`hash_fields`] are arbitrary tags that distinguish the kinds of command. Fingerprints are
//! replicated state, so a tag must never change.

use image_cloud_protocol::inbox::InboxAction;
use image_cloud_protocol::ledger::{KvOperation, KvPrecondition, LedgerRequest};
use image_cloud_protocol::owner::OwnerAction;
use image_cloud_protocol::share_links::ShareLinkAction;
use image_cloud_protocol::user::UserAccountCommand;

/// A hash of a request's contents: the first 8 bytes of its BLAKE3-256. It detects mistakes, not attacks: a client that
/// finds a collision gets the first request's result for the second.
pub(in crate::ledger) type RequestFingerprint = u64;

/// Hashes the parts of a request that every retry repeats. That excludes the signature, and whatever the receiving node
/// adds: its ID, its limits, expiry times, encrypted names and an image's initial rights. User, inbox and share link
/// commands therefore hash only their kind and target.
pub(in crate::ledger) fn fingerprint(request: &LedgerRequest) -> RequestFingerprint {
    let mut hasher = blake3::Hasher::new();
    let mut hash = |tag, fields: &[&[u8]]| hash_fields(&mut hasher, tag, fields);
    match request {
        LedgerRequest::Kv(operations) => hash_operations(&mut hasher, operations),
        LedgerRequest::Image(command) => {
            // The action hashes its own kind and fields, in the same way as for the image's audit log.
            hasher.update(&command.image.0);
            command.action.hash_into(&mut hasher);
        }
        LedgerRequest::User { command, .. } => match command {
            UserAccountCommand::Register { name, .. } => hash(10, &[name.as_bytes()]),
            UserAccountCommand::Rotate { to } => hash(11, &[&to.id().0]),
            UserAccountCommand::Invite { invitation, .. } => hash(12, &[&invitation.0]),
            UserAccountCommand::InviteOnce { receipt, .. } => hash(13, &[&receipt.0]),
            UserAccountCommand::Expel { user } => hash(14, &[&user.0]),
            UserAccountCommand::Reset { user, .. } => hash(15, &[&user.0]),
        },
        LedgerRequest::Inbox(command) => match &command.action {
            InboxAction::Write(item) | InboxAction::OfferBlob { item, .. } => {
                hash(20, &[&item.to.0, &item.image.0]);
            }
            InboxAction::Approve { number, .. } => hash(21, &[&number.to_be_bytes()]),
            InboxAction::Close { number } => hash(22, &[&number.to_be_bytes()]),
            InboxAction::Fetched { number } => hash(23, &[&number.to_be_bytes()]),
            InboxAction::Appear(presence) => hash(24, &[&[u8::from(presence.is_offline())]]),
        },
        LedgerRequest::Link(command) => match &command.action {
            ShareLinkAction::Make { link, .. } | ShareLinkAction::Put { link, .. } => hash(30, &[&link.id.0]),
            ShareLinkAction::Close { number } => hash(31, &[&number.to_be_bytes()]),
            ShareLinkAction::View { image } => hash(32, &[&image.0]),
        },
        LedgerRequest::ReserveUpload { blob, .. } => hash(40, &[&blob.hash.0, &blob.bytes.to_be_bytes()]),
        LedgerRequest::Owner(command) => match &command.action {
            OwnerAction::RaiseFence => hash(50, &[]),
            OwnerAction::WriteRecord(write) => {
                let hashes: Vec<&[u8]> = write.parts.iter().map(|part| &part.file.hash.0[..]).collect();
                hash(51, &hashes);
            }
        },
        // A retry may carry a newer fence.
        LedgerRequest::Fenced { request, .. } => return fingerprint(&request.clone().into()),
    }
    let mut prefix = [0; 8];
    hasher.finalize_xof().fill(&mut prefix);
    RequestFingerprint::from_be_bytes(prefix)
}

fn hash_operations(hasher: &mut blake3::Hasher, operations: &[KvOperation]) {
    for operation in operations {
        match operation {
            KvOperation::Put { key, value, expires_in_ms } => {
                // Adding one distinguishes a TTL of zero from no TTL.
                let encoded_ttl: u64 = expires_in_ms.map_or(0, |ttl_ms| ttl_ms.saturating_add(1));
                hash_fields(hasher, 0, &[key, value, &encoded_ttl.to_be_bytes()]);
            }
            KvOperation::Delete { key } => hash_fields(hasher, 1, &[key]),
            KvOperation::Require { key, expect } => match expect {
                KvPrecondition::Absent => hash_fields(hasher, 2, &[key]),
                KvPrecondition::Present => hash_fields(hasher, 3, &[key]),
                KvPrecondition::ModRevision(revision) => hash_fields(hasher, 4, &[key, &revision.to_be_bytes()]),
                KvPrecondition::Value(value) => hash_fields(hasher, 5, &[key, value]),
            },
            KvOperation::Add { key, by, floor: None } => hash_fields(hasher, 6, &[key, &by.to_be_bytes()]),
            KvOperation::Add { key, by, floor: Some(floor) } => {
                hash_fields(hasher, 7, &[key, &by.to_be_bytes(), &floor.to_be_bytes()]);
            }
        }
    }
}

/// Hashes a tag followed by its length-prefixed fields, which makes the encoding unambiguous.
fn hash_fields(hasher: &mut blake3::Hasher, tag: u8, fields: &[&[u8]]) {
    hasher.update(&[tag]);
    for field in fields {
        hasher.update(&(field.len() as u64).to_be_bytes()).update(field);
    }
}
