//! Diagnoses why nodes on several computers cannot reach each other: a blocked port, or changed addresses.

use std::net::SocketAddr;

use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::status::{NodeStatus, PeerStatus};

use super::describe_events::format_nodes;

/// A node is considered live if a peer received a heartbeat from it within this window.
pub(super) const RECENT_CONTACT_WINDOW_MS: u64 = 1_000;

/// Parts of the errors that mean that a connection could not be opened at all.
const CONNECT_ERRORS: [&str; 3] = ["did not respond within", "connection refused", "os error"];

/// Returns one line per problem, with its remedy.
pub(super) fn network_advice(statuses: &[&NodeStatus], has_coordinator: bool) -> Vec<String> {
    // Injected link faults would be mistaken for real network problems.
    if statuses.iter().any(|status| !status.faults.is_empty()) {
        return Vec::new();
    }
    // Nodes on standby and outsiders (nodes that are not voting members) are not expected to have contact.
    let members: Vec<&NodeStatus> =
        statuses.iter().copied().filter(|status| !status.stands_by && !status.is_outsider).collect();
    let mut advice: Vec<String> = members.iter().filter_map(|member| blocked_port_advice(member, statuses)).collect();
    if !has_coordinator && let Some(line) = members.into_iter().find_map(moved_peers_advice) {
        advice.push(line);
    }
    advice
}

/// Returns the peer's recorded address, unless it is a loopback address.
fn network_address(peer: &PeerStatus) -> Option<HostAndPort> {
    let address: HostAndPort = peer.address.as_ref()?.parse().ok()?;
    if address.is_loopback() { None } else { Some(address) }
}

fn has_ip_address(peer: &PeerStatus) -> bool {
    matches!(network_address(peer), Some(HostAndPort::Ip(_)))
}

/// Describes a node that responds to this client, but to none of its peers, although they have its address.
fn blocked_port_advice(member: &NodeStatus, statuses: &[&NodeStatus]) -> Option<String> {
    let listen_address: SocketAddr = member.address.parse().ok()?;
    // Each status has one report per peer. Select the other nodes' reports about this node.
    let reports = statuses.iter().flat_map(|status| &status.peers).filter(|report| report.node == member.node);
    let mut last_error = None;
    for report in reports {
        // A blocked port affects every peer, so return no advice if any report lacks a connection error.
        let error = connect_error(report, listen_address)?;
        last_error = Some(error);
    }
    let error = last_error?;
    Some(format!(
        "the other nodes cannot connect to node {}: {error}; hint: allow that port in the node's firewall",
        member.node
    ))
}

/// Returns the error in a peer's `report` about the node at `listen_address`, if the peer has the right address but
/// cannot open a connection.
fn connect_error(report: &PeerStatus, listen_address: SocketAddr) -> Option<&str> {
    let recorded = network_address(report)?.to_socket_addr();
    // A wildcard address cannot be compared with the recorded one.
    let has_moved =
        !listen_address.ip().is_unspecified() && recorded.is_some_and(|recorded| recorded != listen_address);
    if has_moved {
        return None;
    }
    let problem = report.problem.as_deref()?;
    let is_connect_error = CONNECT_ERRORS.iter().any(|text| problem.contains(text));
    is_connect_error.then_some(problem)
}

/// Describes how to reconnect a member that has lost contact with a majority, whose addresses may have changed.
fn moved_peers_advice(member: &NodeStatus) -> Option<String> {
    let is_silent = |peer: &&PeerStatus| peer.last_seen_ms.is_none_or(|age| age >= RECENT_CONTACT_WINDOW_MS);
    let silent: Vec<&PeerStatus> = member.peers.iter().filter(is_silent).collect();
    let cluster_size = member.peers.len() + 1;
    let reachable_count = cluster_size - silent.len();
    let reaches_majority = reachable_count >= majority(cluster_size);
    let is_before_first_election = member.term.0 == 0;
    if reaches_majority || is_before_first_election {
        return None;
    }

    // The hint's example needs a peer that is recorded by its IP address, and this node's own IP address.
    let example_peer = silent.iter().find(|peer| has_ip_address(peer))?.node;
    let host = member.address.parse::<SocketAddr>().ok()?.ip();
    if host.is_unspecified() {
        return None;
    }
    let silent_ids: Vec<NodeId> = silent.iter().map(|peer| peer.node).collect();
    Some(format!(
        "node {} has no contact with {}; hint: start any that are down; if all addresses have changed, restart \
         them with --via, e.g. `cloud-node {example_peer} --via {host}`",
        member.node,
        format_nodes(&silent_ids)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::{peer, status};

    #[test]
    fn member_without_a_majority_names_its_silent_peers() {
        let with_address = PeerStatus { address: Some("192.0.2.4:8001".into()), ..peer(4, 5000) };
        let peers = vec![peer(1, 999), peer(3, 1000), with_address, peer(5, 5000)];
        let mut member = NodeStatus { address: "192.0.2.2:8001".into(), peers, ..status(2) };
        let advice = moved_peers_advice(&member).unwrap();
        assert!(advice.starts_with("node 2 has no contact with nodes 3, 4 and 5;"), "{advice}");
        assert!(advice.ends_with("`cloud-node 4 --via 192.0.2.2`"), "{advice}");

        member.peers[1] = peer(3, 999);
        assert_eq!(moved_peers_advice(&member), None);
    }
}
