//! Network fault injection: decides whether a message between nodes is delivered, delayed or dropped.

use std::collections::{BTreeMap, BTreeSet};

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::network_faults::{InvalidLinkFaultError, NetworkLinkFault};
use image_cloud_protocol::time::MonotonicTime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Message direction, relative to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageDirection {
    /// From the peer.
    In,
    /// To the peer.
    Out,
}

/// The fate of a single message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageFaultVerdict {
    /// Deliver immediately.
    Pass,
    /// Deliver after a delay.
    Late {
        /// Earliest delivery time.
        due: MonotonicTime,
    },
    /// Drop silently.
    Drop,
}

/// The faults injected on one node's network links.
#[derive(Clone, Debug)]
pub struct LinkFaultTable {
    /// The fault on the link to each peer, or `None` if the link is healthy.
    links: BTreeMap<NodeId, Option<NetworkLinkFault>>,
    rng: SmallRng,
}

impl LinkFaultTable {
    /// Creates a table with a healthy link to each peer.
    pub fn new(peers: impl IntoIterator<Item = NodeId>, seed: u64) -> Self {
        let links = peers.into_iter().map(|peer| (peer, None)).collect();
        LinkFaultTable { links, rng: SmallRng::seed_from_u64(seed) }
    }

    /// Replaces the peer set. Remaining peers keep their faults.
    pub fn set_peers(&mut self, peers: impl IntoIterator<Item = NodeId>) {
        let mut previous = std::mem::take(&mut self.links);
        for peer in peers {
            let fault = previous.remove(&peer).flatten();
            self.links.insert(peer, fault);
        }
    }

    /// Replaces all faults atomically.
    ///
    /// # Errors
    /// Returns [`InvalidLinkFaultError`] and changes nothing if any fault is invalid.
    pub fn replace(&mut self, faults: &[NetworkLinkFault]) -> Result<(), InvalidLinkFaultError> {
        let mut new_links: BTreeMap<NodeId, Option<NetworkLinkFault>> =
            self.links.keys().map(|peer| (*peer, None)).collect();
        let mut listed_peers = BTreeSet::new();
        for fault in faults {
            fault.check()?;
            let peer = fault.peer;
            let Some(link) = new_links.get_mut(&peer) else {
                let known_peers: Vec<String> = self.links.keys().map(NodeId::to_string).collect();
                return Err(InvalidLinkFaultError::UnknownPeer { peer, known: known_peers.join(", ") });
            };
            if listed_peers.contains(&peer) {
                return Err(InvalidLinkFaultError::Twice { peer });
            }
            listed_peers.insert(peer);

            let has_effect = !NetworkLinkFault::is_none(fault);
            if has_effect {
                *link = Some(*fault);
            }
        }
        self.links = new_links;
        Ok(())
    }

    /// Returns the active faults, ordered by peer.
    pub fn active_faults(&self) -> Vec<NetworkLinkFault> {
        self.links.values().flatten().copied().collect()
    }

    /// Whether the link to `peer` is cut in that direction.
    pub fn is_cut(&self, peer: NodeId, direction: MessageDirection) -> bool {
        self.fault_for(peer).is_some_and(|fault| match direction {
            MessageDirection::In => fault.cut_in,
            MessageDirection::Out => fault.cut_out,
        })
    }

    /// Decides the fate of a message sent or received at `now`. Delay and loss apply only to outbound messages, so a
    /// fault configured on both ends affects each message once.
    pub fn verdict(&mut self, now: MonotonicTime, peer: NodeId, direction: MessageDirection) -> MessageFaultVerdict {
        if self.is_cut(peer, direction) {
            return MessageFaultVerdict::Drop;
        }
        if direction == MessageDirection::In {
            return MessageFaultVerdict::Pass;
        }
        let Some(fault) = self.fault_for(peer) else { return MessageFaultVerdict::Pass };
        if fault.loss > 0.0 && self.rng.random_bool(fault.loss) {
            return MessageFaultVerdict::Drop;
        }
        let (min_delay, max_delay) = fault.delays();
        if max_delay.is_zero() {
            return MessageFaultVerdict::Pass;
        }
        let delay = self.rng.random_range(min_delay..=max_delay);
        MessageFaultVerdict::Late { due: now + delay }
    }

    fn fault_for(&self, peer: NodeId) -> Option<NetworkLinkFault> {
        self.links.get(&peer).copied().flatten()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW: MonotonicTime = MonotonicTime::from_millis(1_000);
    const NODE_2: NodeId = NodeId(2);
    const NODE_3: NodeId = NodeId(3);

    fn table_with(faults: &[NetworkLinkFault]) -> LinkFaultTable {
        let mut table = LinkFaultTable::new([NODE_2, NODE_3], 7);
        table.replace(faults).unwrap();
        table
    }

    #[test]
    fn cut_affects_one_direction_of_one_link() {
        let mut faults = table_with(&[NetworkLinkFault { cut_out: true, ..NetworkLinkFault::none(NODE_2) }]);
        assert_eq!(faults.verdict(NOW, NODE_2, MessageDirection::Out), MessageFaultVerdict::Drop);
        assert_eq!(faults.verdict(NOW, NODE_2, MessageDirection::In), MessageFaultVerdict::Pass);
        assert_eq!(faults.verdict(NOW, NODE_3, MessageDirection::Out), MessageFaultVerdict::Pass);
        let mut faults = table_with(&[NetworkLinkFault { cut_in: true, ..NetworkLinkFault::none(NODE_3) }]);
        assert_eq!(faults.verdict(NOW, NODE_3, MessageDirection::In), MessageFaultVerdict::Drop);
        assert_eq!(faults.verdict(NOW, NODE_3, MessageDirection::Out), MessageFaultVerdict::Pass);
    }

    #[test]
    fn replace_overwrites_all_faults_and_empty_list_clears_them() {
        let mut faults = table_with(&[NetworkLinkFault { cut_out: true, ..NetworkLinkFault::none(NODE_2) }]);
        let slow = NetworkLinkFault { delay_ms: 5, ..NetworkLinkFault::none(NODE_3) };
        faults.replace(&[slow, NetworkLinkFault::none(NODE_2)]).unwrap();
        assert_eq!(faults.active_faults(), [slow], "a no-op fault is omitted");
        assert!(!faults.is_cut(NODE_2, MessageDirection::Out));
        faults.replace(&[]).unwrap();
        assert_eq!(faults.active_faults(), []);
        assert_eq!(faults.verdict(NOW, NODE_3, MessageDirection::Out), MessageFaultVerdict::Pass);
    }

    #[test]
    fn delay_stays_within_jitter_and_affects_only_outbound_messages() {
        let mut faults =
            table_with(&[NetworkLinkFault { delay_ms: 50, jitter_ms: 10, ..NetworkLinkFault::none(NODE_2) }]);
        let mut delays = Vec::new();
        for _ in 0..500 {
            let MessageFaultVerdict::Late { due } = faults.verdict(NOW, NODE_2, MessageDirection::Out) else {
                panic!("expected a delayed message")
            };
            delays.push(due.since(NOW));
            assert_eq!(faults.verdict(NOW, NODE_2, MessageDirection::In), MessageFaultVerdict::Pass);
        }
        let (min_delay, max_delay) = (delays.iter().min().unwrap(), delays.iter().max().unwrap());
        let expected_range = Duration::from_millis(40)..=Duration::from_millis(60);
        assert!(
            expected_range.contains(min_delay) && expected_range.contains(max_delay),
            "{min_delay:?} to {max_delay:?}"
        );
        assert!(*max_delay - *min_delay > Duration::from_millis(15), "delays should vary");
    }

    /// Each message is dropped with the given probability, deterministically for a given seed.
    #[test]
    fn loss_is_per_message_and_deterministic() {
        let drop_pattern = |loss: f64| -> Vec<bool> {
            let mut faults = table_with(&[NetworkLinkFault { loss, ..NetworkLinkFault::none(NODE_2) }]);
            (0..2_000)
                .map(|_| faults.verdict(NOW, NODE_2, MessageDirection::Out) == MessageFaultVerdict::Drop)
                .collect()
        };
        let count = |loss: f64| drop_pattern(loss).into_iter().filter(|is_dropped| *is_dropped).count();
        assert!((420..580).contains(&count(0.25)), "{} of 2000", count(0.25));
        assert_eq!((count(0.0), count(1.0)), (0, 2_000));
        assert_eq!(drop_pattern(0.25), drop_pattern(0.25));
    }

    #[test]
    fn invalid_fault_list_is_rejected_atomically() {
        let cut = NetworkLinkFault { cut_out: true, ..NetworkLinkFault::none(NODE_2) };
        let mut faults = table_with(&[cut]);
        let error =
            faults.replace(&[NetworkLinkFault { cut_in: true, ..NetworkLinkFault::none(NodeId(9)) }]).unwrap_err();
        assert_eq!(error.to_string(), "node 9 is not a peer of this node (peers: 2, 3)");
        assert_eq!(faults.replace(&[cut, cut]), Err(InvalidLinkFaultError::Twice { peer: NODE_2 }));
        assert!(faults.replace(&[NetworkLinkFault { loss: 2.0, ..cut }]).is_err());
        assert_eq!(faults.active_faults(), [cut]);
    }

    #[test]
    fn membership_change_keeps_the_faults_of_remaining_peers() {
        let slow = NetworkLinkFault { delay_ms: 5, ..NetworkLinkFault::none(NODE_3) };
        let mut faults = table_with(&[NetworkLinkFault { cut_out: true, ..NetworkLinkFault::none(NODE_2) }, slow]);
        faults.set_peers([NODE_3, NodeId(4)]);
        assert_eq!(faults.active_faults(), [slow]);
    }
}
