//! Finds a peer whose address has changed. A peer is identified by its certificate and incarnation, so trying other
//! addresses is safe. This node switches to another address only if the peer no longer responds at its current one.
//! Otherwise, a process that runs on a copy of the peer's data directory could take the peer's place.
//!
//! An *incarnation* is a node with one particular data directory. A peer's *source* is the IP address from which it
//! last connected to this node.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{join, select_ok};
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_base::timer::sleep_until;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::peer_frame::{HandshakeRejection, PeerTrafficClass};

use super::connector::{PeerDialContext, PeerEndpoint};
use super::dial::{DialError, DialTarget, DialTimeouts};
use super::lan_addresses::plausible_addresses;
use super::peer_addresses::is_own_network_address;
use super::{FailureGate, NetworkFaults};

/// Interval between searches for an unreachable peer. It doubles after each unsuccessful one.
const MIN_SEARCH_INTERVAL: Duration = Duration::from_millis(200);
const MAX_SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// The peer did not respond at an address, or must not be dialed there.
struct UnusableAddressError;

/// Searches for the peer while it is unreachable, and when it connects from a new address. Never returns.
pub(crate) async fn run(dialer: PeerDialContext, peer: PeerEndpoint, gate: FailureGate, faults: NetworkFaults) {
    let mut interval = MIN_SEARCH_INTERVAL;
    loop {
        let has_new_source = tokio::select! {
            () = peer.addresses.source_changed.notified() => true,
            () = sleep_until(now().next_multiple_of(interval)) => false,
        };
        let is_needed = has_new_source || has_last_dial_failed(&peer);
        if !is_needed || !may_search(&peer, &gate, &faults) {
            interval = MIN_SEARCH_INTERVAL;
            continue;
        }

        if let Some(address) = search(&dialer, &peer).await {
            log::info!("node {}: found node {} at {address}", dialer.local_id.node, peer.node);
            peer.addresses.move_to(address);
            peer.availability.reset_backoff();
        } else {
            interval = (interval * 2).min(MAX_SEARCH_INTERVAL);
        }
    }
}

fn has_last_dial_failed(peer: &PeerEndpoint) -> bool {
    peer.dial_error.lock().is_some()
}

/// Whether the peer is a known member, and no simulated fault separates this node from it.
fn may_search(peer: &PeerEndpoint, gate: &FailureGate, faults: &NetworkFaults) -> bool {
    // Before the first membership, only the configuration says where a node is.
    let is_member = peer.incarnation.get().is_some();
    is_member && !gate.is_closed() && !faults.is_cut(peer.node)
}

/// Returns another address at which the peer responds, unless it still responds at the current one.
async fn search(dialer: &PeerDialContext, peer: &PeerEndpoint) -> Option<HostAndPort> {
    let mut hosts = dialer.search_hosts.lock().clone();
    // If the peer is on this computer, its source is merely the address at which it dialed this node. That does not
    // reveal where the peer listens, so try all plausible addresses of the computer.
    if peer.addresses.is_on_this_computer() {
        hosts.extend(spawn_blocking(plausible_addresses).await.unwrap_or_default());
    }
    let alternatives = peer.addresses.alternatives(&hosts);
    if alternatives.is_empty() {
        return None;
    }

    // Try all addresses concurrently, including the current one.
    let current = peer.addresses.current();
    let attempts = alternatives.into_iter().map(|address| try_address(dialer, peer, address).boxed());
    let first_success = select_ok(attempts);
    let (at_alternative, at_current) = join(first_success, try_address(dialer, peer, current.clone())).await;
    let (address, _) = at_alternative.ok()?;
    if at_current.is_ok() {
        return None;
    }
    // A membership change may have set a new address during the search.
    if peer.addresses.current() != current {
        return None;
    }
    Some(address)
}

/// Returns `address` if the peer responds there.
async fn try_address(
    dialer: &PeerDialContext,
    peer: &PeerEndpoint,
    address: HostAndPort,
) -> Result<HostAndPort, UnusableAddressError> {
    let target = DialTarget {
        node: peer.node,
        incarnation: peer.incarnation.get().copied(),
        address: address.clone(),
        version: dialer.raft_log.cluster_version(),
    };
    let is_local = address.to_socket_addr().is_some_and(|address| is_own_network_address(address.ip()));
    // An `Admission` connection consists of only the handshake.
    match dialer.connect(target, PeerTrafficClass::Admission, DialTimeouts::patient(dialer.connect_timeout)).await {
        Ok(connection) => {
            // A peer on this computer may respond at several of the computer's addresses. Accept only the advertised
            // one. The peer would adopt any other address at which it is dialed (`daemon/discovery.rs`), even one that
            // other computers cannot reach.
            let is_advertised = connection.introduction.addresses.peer == address;
            if is_local && !is_advertised { Err(UnusableAddressError) } else { Ok(address) }
        }
        // The peer is there, but rejects this node as removed or stale. Use the address, so that the regular
        // connections receive that rejection and record it.
        Err(error) if is_removed_or_stale(dialer.local_id, &error) => Ok(address),
        Err(_) => Err(UnusableAddressError),
    }
}

/// Whether `error` says that `member` was removed, or runs on an old copy of its data.
fn is_removed_or_stale(member: MemberId, error: &DialError) -> bool {
    let DialError::Unwelcome { rejection, .. } = error else { return false };
    match rejection {
        HandshakeRejection::Removed { caller } | HandshakeRejection::StaleData { caller, .. } => *caller == member,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::LogPosition;

    use super::*;

    #[test]
    fn only_this_nodes_removal_or_stale_data_confirms_an_address() {
        let caller = MemberId::from(1);
        let position = LogPosition::default();
        for (rejection, expected) in [
            (HandshakeRejection::Removed { caller }, true),
            (HandshakeRejection::StaleData { caller, has: position, had: position }, true),
            (HandshakeRejection::NotAMember { caller }, false),
        ] {
            let error = DialError::Unwelcome { address: "peer.example:9002".parse().unwrap(), rejection };
            assert_eq!(is_removed_or_stale(caller, &error), expected, "{error}");
            assert!(!is_removed_or_stale(MemberId::from(2), &error), "{error}");
        }
    }
}
