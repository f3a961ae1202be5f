//! Peer state learned from handshakes: each node's current incarnation, which members have lost their data, and whether
//! peers consider this node a non-member or its data stale.
//!
//! An *incarnation* is a node with one particular data directory. Its data is *stale* if that directory is an old copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::peer_frame::HandshakeRejection;
use image_cloud_protocol::status::StaleData;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::transport::dial::{DialError, OutboundPeerConnection};

/// This node's membership status as reported by its peers. Variants are ordered by severity, and later ones override
/// earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnMembershipStatus {
    /// No peer has disputed this node's membership.
    #[default]
    Undisputed,
    /// A member does not recognize this incarnation, possibly because that member is lagging.
    Unknown,
    /// This node's data is stale: it lacks entries that the node previously acknowledged.
    StaleData(StaleData),
    /// This incarnation was removed and can never rejoin.
    Removed,
}

impl OwnMembershipStatus {
    pub(crate) fn stale_data(self) -> Option<StaleData> {
        if let OwnMembershipStatus::StaleData(stale_data) = self { Some(stale_data) } else { None }
    }
}

/// Handshake results, shared by all of a node's connectors.
#[derive(Clone, Debug)]
pub(crate) struct PeerRegistry {
    local_id: MemberId,
    identities: Arc<Mutex<BTreeMap<NodeId, (MemberId, MemberAddresses)>>>,
    lost_members: watch::Sender<BTreeSet<MemberId>>,
    membership_status: watch::Sender<OwnMembershipStatus>,
}

impl PeerRegistry {
    pub fn new(local_id: MemberId) -> Self {
        PeerRegistry {
            local_id,
            identities: Arc::default(),
            lost_members: watch::Sender::default(),
            membership_status: watch::Sender::default(),
        }
    }

    pub fn record_handshake(&self, node: NodeId, result: &Result<OutboundPeerConnection, DialError>) {
        match result {
            Ok(connection) => {
                let member = connection.introduction.member;
                let identity = (member, connection.introduction.addresses.clone());
                self.identities.lock().insert(node, identity);
                self.lost_members.send_if_modified(|lost| lost.remove(&member));
            }
            Err(DialError::Unwelcome { rejection, .. }) => self.record_rejection(rejection),
            Err(_) => {}
        }
    }

    /// Records what a rejection reveals about this node's membership or about the peer's data.
    fn record_rejection(&self, rejection: &HandshakeRejection) {
        match *rejection {
            HandshakeRejection::NotAMember { .. } => self.report_status(OwnMembershipStatus::Unknown),
            HandshakeRejection::Removed { .. } => self.report_status(OwnMembershipStatus::Removed),
            // The stale member may be either end of the connection.
            HandshakeRejection::StaleData { caller: stale_member, has: log_end, had: acknowledged } => {
                if stale_member == self.local_id {
                    self.report_status(OwnMembershipStatus::StaleData(StaleData { has: log_end, had: acknowledged }));
                } else {
                    self.mark_lost(stale_member);
                }
            }
            HandshakeRejection::AnotherIncarnation { asked: replaced_member, .. } => self.mark_lost(replaced_member),
            _ => {}
        }
    }

    fn mark_lost(&self, member: MemberId) {
        self.lost_members.send_if_modified(|lost| lost.insert(member));
    }

    /// Records a status reported by a peer, unless a more severe one is already recorded.
    pub fn report_status(&self, status: OwnMembershipStatus) {
        self.membership_status.send_if_modified(|current| {
            let is_more_severe = status > *current;
            if is_more_severe {
                *current = status;
            }
            is_more_severe
        });
    }

    /// Returns the incarnation and addresses from the last successful handshake with `node`.
    pub fn identity(&self, node: NodeId) -> Option<(MemberId, MemberAddresses)> {
        self.identities.lock().get(&node).cloned()
    }

    /// Subscribes to the set of members that have lost their data: they were replaced by another incarnation or are
    /// running on stale data.
    pub fn lost_members(&self) -> watch::Receiver<BTreeSet<MemberId>> {
        self.lost_members.subscribe()
    }

    /// Subscribes to this node's membership status, which changes when a peer reports that it is not a member or has
    /// stale data.
    pub fn membership_status(&self) -> watch::Receiver<OwnMembershipStatus> {
        self.membership_status.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::{LogPosition, Term};

    use super::*;

    const HAS: LogPosition = LogPosition { term: Term(1), length: 4 };
    const HAD: LogPosition = LogPosition { term: Term(2), length: 9 };

    #[test]
    fn most_severe_status_is_kept() {
        let caller = MemberId::from(1);
        let registry = PeerRegistry::new(caller);
        let stale = OwnMembershipStatus::StaleData(StaleData { has: HAS, had: HAD });
        for (rejection, expected) in [
            (HandshakeRejection::NotAMember { caller }, OwnMembershipStatus::Unknown),
            (HandshakeRejection::StaleData { caller, has: HAS, had: HAD }, stale),
            (HandshakeRejection::NotAMember { caller }, stale),
            (HandshakeRejection::Removed { caller }, OwnMembershipStatus::Removed),
        ] {
            registry.record_rejection(&rejection);
            assert_eq!(*registry.membership_status().borrow(), expected);
        }
    }

    #[test]
    fn stale_and_replaced_peers_are_lost() {
        let [local, stale, replaced, replacement] = [1, 2, 3, 4].map(MemberId::from);
        let registry = PeerRegistry::new(local);
        registry.record_rejection(&HandshakeRejection::StaleData { caller: stale, has: HAS, had: HAD });
        registry.record_rejection(&HandshakeRejection::AnotherIncarnation { asked: replaced, here: replacement });
        assert_eq!(*registry.lost_members().borrow(), BTreeSet::from([stale, replaced]));
        assert_eq!(*registry.membership_status().borrow(), OwnMembershipStatus::Undisputed);
    }
}
