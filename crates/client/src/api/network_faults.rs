//! The simulated faults of all links between nodes. Each end of a link has its own entry, because a node is told only about its own ends.

use std::collections::BTreeMap;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::network_faults::LinkFault;

use super::nodes::NodeReport;

/// The faults of all links by (node, peer).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LinkFaults(BTreeMap<(NodeId, NodeId), LinkFault>);

impl LinkFaults {
    /// Collects the faults that are set now, as the nodes report them. Nodes that do not answer are left out.
    pub fn standing(reports: &[NodeReport]) -> LinkFaults {
        let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
        let by_link =
            |node, faults: &[LinkFault]| faults.iter().map(|fault| ((node, fault.peer), *fault)).collect::<Vec<_>>();
        LinkFaults(statuses.flat_map(|status| by_link(status.node, &status.faults)).collect())
    }

    /// The entry of `node` for its link to `peer`.
    fn entry(&mut self, node: NodeId, peer: NodeId) -> &mut LinkFault {
        self.0.entry((node, peer)).or_insert(LinkFault::none(peer))
    }

    /// Removes every cut, so that all nodes are joined again. Delays and losses stay.
    pub fn join(&mut self) {
        self.0.values_mut().for_each(|fault| (fault.cut_in, fault.cut_out) = (false, false));
    }

    /// Cuts one direction of a link, and enters this at both ends. The receiver needs the entry too: when it probes the sender's port, the
    /// sender's operating system accepts the connection, and the receiver must count this as silence all the same.
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        self.entry(from, to).cut_out = true;
        self.entry(to, from).cut_in = true;
    }

    /// Sets the delay, jitter and loss of messages in one direction. Only the sender gets the entry, so that each message suffers them
    /// once. Cuts stay.
    pub fn slow(&mut self, from: NodeId, to: NodeId, fault: LinkFault) {
        let entry = self.entry(from, to);
        *entry = LinkFault { peer: to, cut_in: entry.cut_in, cut_out: entry.cut_out, ..fault };
    }

    /// The faults at the ends that belong to `node`, as they are sent to it.
    pub fn of(&self, node: NodeId) -> Vec<LinkFault> {
        self.0.iter().filter(|((at, _), fault)| *at == node && !fault.is_none()).map(|(_, fault)| *fault).collect()
    }
}
