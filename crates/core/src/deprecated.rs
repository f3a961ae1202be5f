//! Forwarders that keep the released names of renamed methods working. New code must not call them.

use crate::election::Election;
use crate::job_admission::{AdmissionController, JobAdmissionDecision};
use crate::leader_redirect::KnownLeader;
use crate::ledger::{
    InboxRecord, InboxTable, Ledger, MajorityClock, OfferBlobTable, ShareLinkRecord, WithdrawnBlobTable,
};
use crate::membership::connection_policy::{AckedLogPositions, AdmissionContext};
use crate::membership::{InvalidMembershipChangeError, Membership, ValidatedMembershipChange};
use crate::network_faults::{LinkFaultTable, MessageDirection};
use image_cloud_base::id::{ImageId, LogPosition, MemberId, NodeId, RequestId, Term, UserId};
use image_cloud_base::protocol::backup::RecordCounts;
use image_cloud_base::protocol::blobs::{BlobRef, FileHash};
use image_cloud_base::protocol::ledger::{LedgerError, LedgerTime, LedgerWriteCommand};
use image_cloud_base::protocol::membership::{MemberAddresses, MembershipChangeRequest};
use image_cloud_base::protocol::network_faults::NetworkLinkFault;
use image_cloud_base::protocol::peer_frame::{HandshakeRejection, PeerHandshakeRequest};
use image_cloud_base::protocol::rights::{ImageRightsRecord, UnwrappedAccessTerms};
use image_cloud_base::protocol::status::ClockSkew;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::MonotonicTime;
use std::collections::BTreeSet;

impl<A: Clone> AdmissionController<A> {
    #[deprecated(note = "renamed to `try_admit`")]
    pub fn offer(&mut self, now: MonotonicTime, id: RequestId, bytes: u64) -> JobAdmissionDecision<A> {
        self.try_admit(now, id, bytes)
    }
}

impl Election {
    #[deprecated(note = "renamed to `is_excluded`")]
    pub fn is_outsider(&self) -> bool {
        self.is_excluded()
    }
}

impl InboxRecord {
    #[deprecated(note = "renamed to `expires_at`")]
    pub fn until(&self) -> UnixMillis {
        self.expires_at()
    }
}

impl InboxTable {
    #[deprecated(note = "renamed to `get_for_user`")]
    pub fn of_user(&self, user: UserId, number: u64) -> Option<&InboxRecord> {
        self.get_for_user(user, number)
    }

    #[deprecated(note = "renamed to `list_after`")]
    pub fn behind(&self, user: UserId, after: u64) -> impl Iterator<Item = (u64, &InboxRecord)> {
        self.list_after(user, after)
    }

    #[deprecated(note = "renamed to `offer_blobs`")]
    pub fn kept(&self) -> &OfferBlobTable {
        self.offer_blobs()
    }

    #[deprecated(note = "renamed to `with_offer_blobs`")]
    pub fn with_kept(self, kept: OfferBlobTable) -> InboxTable {
        self.with_offer_blobs(kept)
    }
}

impl MajorityClock {
    #[deprecated(note = "renamed to `observe`")]
    pub fn hear(&mut self, member: MemberId, wall_time: UnixMillis, received_at: MonotonicTime) {
        self.observe(member, wall_time, received_at);
    }

    #[deprecated(note = "renamed to `cluster_time`")]
    pub fn date(
        &mut self,
        now: MonotonicTime,
        voters: &BTreeSet<MemberId>,
        last_applied: UnixMillis,
    ) -> Option<UnixMillis> {
        self.cluster_time(now, voters, last_applied)
    }

    #[deprecated(note = "renamed to `skewed_clocks`")]
    pub fn wrong(&mut self, now: MonotonicTime, time: UnixMillis) -> Vec<ClockSkew> {
        self.skewed_clocks(now, time)
    }
}

impl Ledger {
    #[deprecated(note = "renamed to `active_link`")]
    pub fn open_link(&self, id: UserId) -> Option<&ShareLinkRecord> {
        self.active_link(id)
    }

    #[deprecated(note = "renamed to `is_key_reset_allowed`")]
    pub fn may_have_new_keys(&self, name: &str) -> bool {
        self.is_key_reset_allowed(name)
    }

    #[deprecated(note = "renamed to `inbox`")]
    pub fn letters(&self) -> &InboxTable {
        self.inbox()
    }

    #[deprecated(note = "renamed to `with_inbox`")]
    pub fn with_letters(self, inbox: InboxTable) -> Ledger {
        self.with_inbox(inbox)
    }

    #[deprecated(note = "renamed to `referenced_blobs`")]
    pub fn kept_files(&self) -> BTreeSet<BlobRef> {
        self.referenced_blobs()
    }

    #[deprecated(note = "renamed to `find_blob`")]
    pub fn kept_file(&self, user: UserId, number: u64) -> Option<BlobRef> {
        self.find_blob(user, number)
    }

    #[deprecated(note = "renamed to `effective_rights`")]
    pub fn look(
        &self,
        image: ImageId,
        terms: &UnwrappedAccessTerms,
        caller: UserId,
    ) -> Result<ImageRightsRecord, LedgerError> {
        self.effective_rights(image, terms, caller)
    }

    #[deprecated(note = "renamed to `record_counts`")]
    pub fn amount(&self) -> RecordCounts {
        self.record_counts()
    }

    #[deprecated(note = "renamed to `has_capacity_for`")]
    pub fn has_room(&self, write: &LedgerWriteCommand, limit: u64) -> bool {
        self.has_capacity_for(write, limit)
    }

    #[deprecated(note = "renamed to `is_duplicate`")]
    pub fn has_answered(&self, write: &LedgerWriteCommand) -> bool {
        self.is_duplicate(write)
    }

    #[deprecated(note = "renamed to `dedup_len`")]
    pub fn answers(&self) -> usize {
        self.dedup_len()
    }

    #[deprecated(note = "renamed to `dedup_bytes`")]
    pub fn answers_bytes(&self) -> u64 {
        self.dedup_bytes()
    }

    #[deprecated(note = "renamed to `unrecorded_dedup_bytes`")]
    pub fn without_trace_bytes(&self) -> u64 {
        self.unrecorded_dedup_bytes()
    }

    #[deprecated(note = "renamed to `has_pending_expiry`")]
    pub fn waits_for_time(&self) -> bool {
        self.has_pending_expiry()
    }

    #[deprecated(note = "renamed to `has_expired_keys`")]
    pub fn is_due(&self, now: LedgerTime) -> bool {
        self.has_expired_keys(now)
    }

    #[deprecated(note = "renamed to `has_expired_images`")]
    pub fn has_images_due(&self, now: UnixMillis) -> bool {
        self.has_expired_images(now)
    }
}

impl WithdrawnBlobTable {
    #[deprecated(note = "renamed to `withdrawn_at`")]
    pub fn date_of(&self, hash: FileHash) -> Option<UnixMillis> {
        self.withdrawn_at(hash)
    }
}

impl Membership {
    #[deprecated(note = "renamed to `resolve_member`")]
    pub fn member_named(&self, node: NodeId) -> Option<MemberId> {
        self.resolve_member(node)
    }

    #[deprecated(note = "renamed to `addresses_of`")]
    pub fn place_of(&self, node: NodeId) -> Option<&MemberAddresses> {
        self.addresses_of(node)
    }

    #[deprecated(note = "renamed to `with_timestamp`")]
    pub fn dated(&self, member: MemberId, addresses: MemberAddresses, now_unix_ms: u64) -> MemberAddresses {
        self.with_timestamp(member, addresses, now_unix_ms)
    }
}

impl ValidatedMembershipChange {
    #[deprecated(note = "renamed to `from_request`")]
    pub fn of(request: &MembershipChangeRequest) -> Result<ValidatedMembershipChange, InvalidMembershipChangeError> {
        Self::from_request(request)
    }
}

impl AckedLogPositions {
    #[deprecated(note = "renamed to `check_stale_data`")]
    pub fn refusal(&self, member: MemberId, term: Term, actual: LogPosition) -> Option<HandshakeRejection> {
        self.check_stale_data(member, term, actual)
    }
}

impl AdmissionContext<'_> {
    #[deprecated(note = "renamed to `check_handshake`")]
    pub fn refusal(&self, hello: &PeerHandshakeRequest, certified_node: NodeId) -> Option<HandshakeRejection> {
        self.check_handshake(hello, certified_node)
    }
}

impl LinkFaultTable {
    #[deprecated(note = "renamed to `set_peers`")]
    pub fn know(&mut self, peers: impl IntoIterator<Item = NodeId>) {
        self.set_peers(peers);
    }

    #[deprecated(note = "renamed to `active_faults`")]
    pub fn standing(&self) -> Vec<NetworkLinkFault> {
        self.active_faults()
    }

    #[deprecated(note = "renamed to `is_cut`")]
    pub fn cuts(&self, peer: NodeId, direction: MessageDirection) -> bool {
        self.is_cut(peer, direction)
    }
}

impl KnownLeader {
    #[deprecated(note = "renamed to `redirect_target`")]
    pub fn leader_after(&self, leader_hint: Option<NodeId>) -> Option<NodeId> {
        self.redirect_target(leader_hint)
    }
}
