//! Decides which heartbeats and election messages have a connection, by the rules of the real transport.

use image_cloud_base::id::{LogPosition, MemberId, Term};
use image_cloud_base::protocol::peer_frame::{HandshakeRejection, PeerHandshakeRequest, PeerTrafficClass};
use image_cloud_core::election::ElectionInput;
use image_cloud_core::membership::connection_policy::{AckedLogPositions, AdmissionContext};

use super::SimCluster;
use crate::raft_cluster::{SimMessageBody, index_of};

impl SimCluster {
    /// Sends a message, unless the sender does not know the receiver. Returns whether it arrives and is admitted.
    pub(super) async fn deliver(
        &self,
        sender: MemberId,
        to: usize,
        purpose: PeerTrafficClass,
        body: SimMessageBody,
    ) -> bool {
        let from = index_of(sender.node);
        let Some(hello) = self.handshake(sender, to, purpose) else { return false };
        if !self.world.transmit(from, to, body).await {
            return false;
        }
        let rejection = {
            let (me, node) = (self.world.member(to), &self.nodes.lock().unwrap()[to]);
            let Some(core) = &node.core else { return false };
            let (membership, confirmed) = (core.peers.membership(), &AckedLogPositions::default());
            AdmissionContext { me, nodes: &node.configured, membership, confirmed, old_copy: None }
                .check_handshake(&hello, sender.node)
        };
        let Some(rejection) = rejection else { return true };
        if self.world.member(from) == sender && !self.world.is_cut(to, from) {
            match rejection {
                HandshakeRejection::Removed { .. } => self.kill(from),
                HandshakeRejection::NotAMember { .. } => self.send_input(from, ElectionInput::NotAMember),
                _ => {}
            }
        }
        false
    }

    fn handshake(&self, sender: MemberId, to: usize, purpose: PeerTrafficClass) -> Option<PeerHandshakeRequest> {
        let (listener, node) = (self.world.member(to), &self.nodes.lock().unwrap()[index_of(sender.node)]);
        // Heartbeats use every connection, but only one incarnation listens in a slot.
        let mut key = node.routes.to_member(listener);
        if purpose != PeerTrafficClass::Heartbeat || !node.routes.contains(key) {
            key = node.routes.to_node(listener.node);
        }
        if node.core.is_none() || !node.routes.contains(key) {
            return None;
        }
        let (to, incarnation) = key;
        // The simulator has no stale copies of disks, which are all that the term and the log position reveal.
        let (term, last_log) = (Term::default(), LogPosition::default());
        Some(PeerHandshakeRequest { member: sender, to, incarnation, purpose, term, last_log })
    }
}
