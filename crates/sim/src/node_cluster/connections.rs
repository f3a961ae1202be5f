//! Decides which heartbeats and election messages have a connection, by the rules of the real transport.
//!
//! The simulator keeps no connections, so it checks a handshake for every message. `from` and `to` are the indexes of
//! slots, which stand for computers. A node gets a new incarnation, and so becomes a different member, whenever its
//! disk is replaced.

use image_cloud_core::election::ElectionInput;
use image_cloud_core::membership::connection_policy::{AckedLogPositions, AdmissionContext};
use image_cloud_protocol::id::{LogPosition, MemberId, Term};
use image_cloud_protocol::peer_frame::{HandshakeRejection, PeerHandshakeRequest, PeerTrafficClass};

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
        let Some(handshake) = self.build_handshake(sender, to, purpose) else { return false };
        if !self.world.transmit(from, to, body).await {
            return false;
        }

        let rejection = {
            let me = self.world.member(to);
            let nodes = self.nodes.lock().unwrap();
            let Some(core) = &nodes[to].core else { return false };
            let admission = AdmissionContext {
                me,
                nodes: &nodes[to].configured_nodes,
                membership: core.peers.membership(),
                // These two fields serve to detect stale copies of disks, which the simulator does not have.
                confirmed: &AckedLogPositions::default(),
                stale_data: None,
            };
            admission.check_handshake(&handshake, sender.node)
        };
        match rejection {
            None => true,
            Some(rejection) => {
                self.return_rejection(sender, to, &rejection);
                false
            }
        }
    }

    /// Lets the sender react to a rejection by slot `to`, if the rejection reaches the sender.
    fn return_rejection(&self, sender: MemberId, to: usize, rejection: &HandshakeRejection) {
        let from = index_of(sender.node);
        let is_sender_replaced = self.world.member(from) != sender;
        if is_sender_replaced || self.world.is_cut(to, from) {
            return;
        }
        match rejection {
            // A node exits when it learns that it was removed.
            HandshakeRejection::Removed { .. } => self.kill(from),
            HandshakeRejection::NotAMember { .. } => self.step(from, ElectionInput::NotAMember),
            _ => {}
        }
    }

    /// Builds the sender's handshake. Returns `None` if the sender is not running or has no route to slot `to`.
    fn build_handshake(&self, sender: MemberId, to: usize, purpose: PeerTrafficClass) -> Option<PeerHandshakeRequest> {
        let receiver = self.world.member(to);
        let nodes = self.nodes.lock().unwrap();
        let node = &nodes[index_of(sender.node)];
        // A route names a node and its incarnation. The sender may know several incarnations of the receiver's node.
        // Heartbeats go to all of them, so they take the route to the actual receiver if the sender has that route.
        // Other messages go only to the incarnation that the sender considers current.
        let receiver_route = node.routes.to_member(receiver);
        let route = if purpose == PeerTrafficClass::Heartbeat && node.routes.contains(receiver_route) {
            receiver_route
        } else {
            node.routes.to_node(receiver.node)
        };
        if node.core.is_none() || !node.routes.contains(route) {
            return None;
        }
        let (addressed_node, incarnation) = route;
        // The term and the log position only serve to detect stale copies of disks, which the simulator does not have.
        Some(PeerHandshakeRequest {
            member: sender,
            to: addressed_node,
            incarnation,
            purpose,
            term: Term::default(),
            last_log: LogPosition::default(),
        })
    }
}
