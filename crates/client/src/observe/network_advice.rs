//! Diagnoses why nodes on several computers cannot reach each other: a blocked port, or changed addresses.

use std::net::SocketAddr;

use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::status::{NodeStatus, PeerStatus};

use super::describe_events::format_nodes;

/// A node is considered live if a peer received a heartbeat from it within this window.
pub(super) const RECENT_CONTACT_WINDOW_MS: u64 = 1_000;

/// Parts of the errors that mean that a connection could not be opened at all.
const CONNECT_ERRORS: [&str; 3] = ["did not respond within", "connection refused", "os error"];

/// Returns one line per problem, with its remedy.
pub(super) fn network_advice(statuses: &[&NodeStatus], has_coordinator: bool) -> Vec<String> {
    if statuses.iter().any(|status| !status.faults.is_empty()) {
        return Vec::new();
    }
    let members = || statuses.iter().copied().filter(|status| !status.stands_by && !status.is_outsider);
    let moved = members().filter(|_| !has_coordinator).find_map(moved_peers);
    members().filter_map(|status| blocked_port(status, statuses)).chain(moved).collect()
}

fn network_address(peer: &PeerStatus) -> Option<HostAndPort> {
    peer.address.as_ref()?.parse().ok().filter(|address: &HostAndPort| !address.is_loopback())
}

/// Describes a node that responds to this client, but to none of its peers, although they have its address.
fn blocked_port(node: &NodeStatus, statuses: &[&NodeStatus]) -> Option<String> {
    let listening: SocketAddr = node.address.parse().ok()?;
    let connect_error = |peer: &PeerStatus| {
        let has_moved = network_address(peer)?.to_socket_addr().is_some_and(|recorded| recorded != listening);
        let is_connect_error = |problem: &String| CONNECT_ERRORS.iter().any(|text| problem.contains(text));
        peer.problem.clone().filter(is_connect_error).filter(|_| !has_moved || listening.ip().is_unspecified())
    };
    let reports = statuses.iter().flat_map(|status| &status.peers).filter(|peer| peer.node == node.node);
    let error = reports.map(connect_error).collect::<Option<Vec<_>>>()?.pop()?;
    Some(format!(
        "the other nodes cannot connect to node {}: {error}; hint: allow that port in the node's firewall",
        node.node
    ))
}

/// Describes how to reconnect a member that has lost contact with a majority, which may have moved.
fn moved_peers(node: &NodeStatus) -> Option<String> {
    let is_silent = |peer: &&PeerStatus| peer.last_seen_ms.is_none_or(|age| age >= RECENT_CONTACT_WINDOW_MS);
    let (silent, size): (Vec<_>, _) = (node.peers.iter().filter(is_silent).collect(), node.peers.len() + 1);
    let example = silent.iter().find(|peer| matches!(network_address(peer), Some(HostAndPort::Ip(_))))?.node;
    let host = node.address.parse::<SocketAddr>().ok()?.ip();
    (node.term.0 > 0 && size - silent.len() < majority(size) && !host.is_unspecified()).then(|| {
        format!(
            "node {} has no contact with {}; hint: start any that are down; if all addresses have changed, restart \
             them with --via, e.g. `cloud-node {example} --via {host}`",
            node.node,
            format_nodes(&silent.iter().map(|peer| peer.node).collect::<Vec<_>>())
        )
    })
}
