//! The injected faults of all network links in a cluster. Each end of a link has its own entry, because each node
//! receives only the faults for its own ends.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::network_faults::NetworkLinkFault;

use super::node_calls::NodeStatusResult;

/// Link faults keyed by `(node, peer)`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NetworkLinkFaults(BTreeMap<(NodeId, NodeId), NetworkLinkFault>);

impl NetworkLinkFaults {
    /// Collects the active faults from status reports, skipping nodes that did not respond.
    pub fn from_reports(reports: &[NodeStatusResult]) -> NetworkLinkFaults {
        let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
        let by_link = |node, faults: &[NetworkLinkFault]| {
            faults.iter().map(|fault| ((node, fault.peer), *fault)).collect::<Vec<_>>()
        };
        NetworkLinkFaults(statuses.flat_map(|status| by_link(status.node, &status.faults)).collect())
    }

    /// Returns the entry for the link from `node` to `peer`, creating it if needed.
    fn entry(&mut self, node: NodeId, peer: NodeId) -> &mut NetworkLinkFault {
        self.0.entry((node, peer)).or_insert(NetworkLinkFault::none(peer))
    }

    /// Removes all cuts, healing any partition. Delay and loss are unchanged.
    pub fn join(&mut self) {
        self.0.values_mut().for_each(|fault| (fault.cut_in, fault.cut_out) = (false, false));
    }

    /// Cuts one direction of a link at both ends. The receiver needs the entry because the sender's OS still accepts
    /// its probes, which must be treated as timeouts.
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
        self.0
            .iter()
            .filter(|((owner, _), fault)| *owner == node && !fault.is_none())
            .map(|(_, fault)| *fault)
            .collect()
    }
}
