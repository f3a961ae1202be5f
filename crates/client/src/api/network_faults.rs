//! The injected faults of all network links in a cluster. Each end of a link has its own entry, because each node
//! receives only the faults for its own ends.

use std::collections::BTreeMap;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::network_faults::NetworkLinkFault;

use super::node_calls::NodeStatusResult;

/// Link faults keyed by `(node, peer)`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NetworkLinkFaults(BTreeMap<(NodeId, NodeId), NetworkLinkFault>);

impl NetworkLinkFaults {
    /// Collects the active faults from status reports, skipping nodes that did not respond.
    pub fn from_reports(reports: &[NodeStatusResult]) -> NetworkLinkFaults {
        let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
        let mut faults = BTreeMap::new();
        for status in statuses {
            for fault in &status.faults {
                faults.insert((status.node, fault.peer), *fault);
            }
        }
        NetworkLinkFaults(faults)
    }

    /// Returns the entry for the link from `node` to `peer`, creating it if needed.
    fn entry(&mut self, node: NodeId, peer: NodeId) -> &mut NetworkLinkFault {
        self.0.entry((node, peer)).or_insert(NetworkLinkFault::none(peer))
    }

    /// Removes all cuts, healing any partition. Delay and loss are unchanged.
    pub fn join(&mut self) {
        for fault in self.0.values_mut() {
            fault.cut_in = false;
            fault.cut_out = false;
        }
    }

    /// Cuts the direction from `from` to `to`, and records the cut at both ends.
    ///
    /// The cut is only simulated, so the sender's operating system still accepts the receiver's probes. The receiver
    /// must therefore know about the cut too, and treat those probes as timeouts.
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        self.entry(from, to).cut_out = true;
        self.entry(to, from).cut_in = true;
    }

    /// Sets delay, jitter and loss in one direction, leaving cuts unchanged. They are set only at the sender, so that
    /// they apply once per message.
    pub fn slow(&mut self, from: NodeId, to: NodeId, fault: NetworkLinkFault) {
        let entry = self.entry(from, to);
        *entry = NetworkLinkFault { peer: to, cut_in: entry.cut_in, cut_out: entry.cut_out, ..fault };
    }

    /// Returns the faults to send to `node`.
    pub fn for_node(&self, node: NodeId) -> Vec<NetworkLinkFault> {
        let mut faults = Vec::new();
        for (&(link_end, _peer), fault) in &self.0 {
            let has_effect = !fault.is_none();
            if link_end == node && has_effect {
                faults.push(*fault);
            }
        }
        faults
    }
}
