//! Code that only programs written against earlier releases call, such as the old names of renamed methods. New code
//! must not call it.

use crate::election::Election;
use crate::job_admission::{AdmissionController, JobAdmissionDecision};
use crate::job_placement::{JobPlacementEffect, NodeLoadTable};
use crate::leader_redirect::KnownLeader;
use crate::ledger::{
    InboxRecord, InboxTable, Ledger, MajorityClock, OfferBlobTable, ShareLinkRecord, WithdrawnBlobTable,
};
use crate::membership::connection_policy::{AckedLogPositions, AdmissionContext};
use crate::membership::{InvalidMembershipChangeError, Membership, ValidatedMembershipChange};
use crate::network_faults::{LinkFaultTable, MessageDirection};
use image_cloud_base::completion_time::JobSize;
use image_cloud_base::forward;
use image_cloud_base::id::{ImageId, LogPosition, MemberId, NodeId, RequestId, Term, UserId};
use image_cloud_base::protocol::backup::RecordCounts;
use image_cloud_base::protocol::blobs::{BlobRef, FileHash};
use image_cloud_base::protocol::ledger::{LedgerError, LedgerTime, LedgerWriteCommand};
use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::protocol::membership::{MemberAddresses, MembershipChangeRequest};
use image_cloud_base::protocol::network_faults::NetworkLinkFault;
use image_cloud_base::protocol::peer_frame::{HandshakeRejection, PeerHandshakeRequest};
use image_cloud_base::protocol::placement::PlacementHints;
use image_cloud_base::protocol::rights::{ImageRightsRecord, UnwrappedAccessTerms};
use image_cloud_base::protocol::status::ClockSkew;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::MonotonicTime;
use std::collections::BTreeSet;

impl<A: Clone> AdmissionController<A> {
    forward! {
        fn offer(self: &mut Self, now: MonotonicTime, id: RequestId, bytes: u64)
            -> JobAdmissionDecision<A> => try_admit;
    }
}

impl Election {
    forward! {
        fn is_outsider(self: &Self) -> bool => is_excluded;
    }
}

impl InboxRecord {
    forward! {
        fn until(self: &Self) -> UnixMillis => expires_at;
    }
}

impl InboxTable {
    forward! {
        fn of_user(self: &Self, user: UserId, number: u64) -> Option<&InboxRecord> => get_for_user;
        fn behind(self: &Self, user: UserId, after: u64) -> impl Iterator<Item = (u64, &InboxRecord)> => list_after;
        fn kept(self: &Self) -> &OfferBlobTable => offer_blobs;
        fn with_kept(self: Self, kept: OfferBlobTable) -> InboxTable => with_offer_blobs;
    }
}

impl MajorityClock {
    forward! {
        fn hear(self: &mut Self, member: MemberId, wall_time: UnixMillis, received_at: MonotonicTime) => observe;
        fn date(self: &mut Self, now: MonotonicTime, voters: &BTreeSet<MemberId>, last_applied: UnixMillis)
            -> Option<UnixMillis> => cluster_time;
        fn wrong(self: &mut Self, now: MonotonicTime, time: UnixMillis) -> Vec<ClockSkew> => skewed_clocks;
    }
}

impl Ledger {
    forward! {
        fn open_link(self: &Self, id: UserId) -> Option<&ShareLinkRecord> => active_link;
        fn may_have_new_keys(self: &Self, name: &str) -> bool => is_key_reset_allowed;
        fn letters(self: &Self) -> &InboxTable => inbox;
        fn with_letters(self: Self, inbox: InboxTable) -> Ledger => with_inbox;
        fn kept_files(self: &Self) -> BTreeSet<BlobRef> => referenced_blobs;
        fn kept_file(self: &Self, user: UserId, number: u64) -> Option<BlobRef> => find_blob;
        fn look(self: &Self, image: ImageId, terms: &UnwrappedAccessTerms, caller: UserId)
            -> Result<ImageRightsRecord, LedgerError> => effective_rights;
        fn amount(self: &Self) -> RecordCounts => record_counts;
        fn has_room(self: &Self, write: &LedgerWriteCommand, limit: u64) -> bool => has_capacity_for;
        fn has_answered(self: &Self, write: &LedgerWriteCommand) -> bool => is_duplicate;
        fn answers(self: &Self) -> usize => dedup_len;
        fn answers_bytes(self: &Self) -> u64 => dedup_bytes;
        fn without_trace_bytes(self: &Self) -> u64 => unrecorded_dedup_bytes;
        fn waits_for_time(self: &Self) -> bool => has_pending_expiry;
        fn is_due(self: &Self, now: LedgerTime) -> bool => has_expired_keys;
        fn has_images_due(self: &Self, now: UnixMillis) -> bool => has_expired_images;
    }
}

impl WithdrawnBlobTable {
    forward! {
        fn date_of(self: &Self, hash: FileHash) -> Option<UnixMillis> => withdrawn_at;
    }
}

impl Membership {
    forward! {
        fn member_named(self: &Self, node: NodeId) -> Option<MemberId> => resolve_member;
        fn place_of(self: &Self, node: NodeId) -> Option<&MemberAddresses> => addresses_of;
        fn dated(self: &Self, member: MemberId, addresses: MemberAddresses, now_unix_ms: u64)
            -> MemberAddresses => with_timestamp;
    }
}

impl ValidatedMembershipChange {
    forward! {
        fn of(request: &MembershipChangeRequest)
            -> Result<ValidatedMembershipChange, InvalidMembershipChangeError> => from_request;
    }
}

impl AckedLogPositions {
    forward! {
        fn refusal(self: &Self, member: MemberId, term: Term, actual: LogPosition)
            -> Option<HandshakeRejection> => check_stale_data;
    }
}

impl AdmissionContext<'_> {
    forward! {
        fn refusal(self: &Self, hello: &PeerHandshakeRequest, certified_node: NodeId)
            -> Option<HandshakeRejection> => check_handshake;
    }
}

impl LinkFaultTable {
    forward! {
        fn know(self: &mut Self, peers: impl IntoIterator<Item = NodeId>) => set_peers;
        fn standing(self: &Self) -> Vec<NetworkLinkFault> => active_faults;
        fn cuts(self: &Self, peer: NodeId, direction: MessageDirection) -> bool => is_cut;
    }
}

impl KnownLeader {
    forward! {
        fn leader_after(self: &Self, leader_hint: Option<NodeId>) -> Option<NodeId> => redirect_target;
    }
}

impl NodeLoadTable {
    /// Like `place_with_reason`, but returns only the node.
    pub fn place(&mut self, now: MonotonicTime, job: JobSize, hints: &mut PlacementHints) -> Option<NodeId> {
        self.place_with_reason(now, job, hints).map(|choice| choice.node)
    }

    /// Handles the inputs `Place` and `PlaceWork`.
    pub(crate) fn place_without_hints(&mut self, now: MonotonicTime, work: JobWork) -> JobPlacementEffect {
        // `bytes` serves only to predict the transfer time. Without hints, the speed of the client's links is unknown,
        // so the value does not matter.
        let job = JobSize { work, bytes: 0 };
        match self.place(now, job, &mut PlacementHints::default()) {
            Some(node) => JobPlacementEffect::Placed(node),
            None => JobPlacementEffect::NoActiveNode,
        }
    }
}
