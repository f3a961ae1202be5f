//! Finds a peer whose address has changed. A peer is identified by its certificate and incarnation, so trying other
//! addresses is safe. It is used at one of them only if it no longer responds at its current address, which keeps a copy
//! of its data directory from taking its place.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{join, select_ok};
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::peer_frame::{HandshakeRejection, PeerTrafficClass};
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_base::timer::sleep_until;

use super::connector::{PeerDialContext, PeerEndpoint};
use super::dial::{DialError, DialTarget, DialTimeouts};
use super::lan_addresses::plausible_addresses;
use super::peer_addresses::is_own_network_address;
use super::{FailureGate, NetworkFaults};

/// Interval between searches for an unreachable peer. It doubles after each unsuccessful one.
const MIN_SEARCH_INTERVAL: Duration = Duration::from_millis(200);
const MAX_SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Searches for the peer while it is unreachable, and when it connects from a new address. Never returns.
pub(crate) async fn run(dialer: PeerDialContext, peer: PeerEndpoint, gate: FailureGate, faults: NetworkFaults) {
    let mut interval = MIN_SEARCH_INTERVAL;
    loop {
        let has_new_source = tokio::select! {
            () = peer.addresses.has_new_source.notified() => true,
            () = sleep_until(now().next_multiple_of(interval)) => false,
        };
        let is_needed = has_new_source || peer.dial_error.lock().is_some();
        // Before the first membership, only the configuration says where a node is.
        if !is_needed || peer.incarnation.get().is_none() || gate.is_closed() || faults.is_cut(peer.node) {
            interval = MIN_SEARCH_INTERVAL;
        } else if let Some(address) = search(&dialer, &peer).await {
            log::info!("node {}: found node {} at {address}", dialer.local_id.node, peer.node);
            peer.addresses.move_to(address);
            peer.availability.reset_backoff();
        } else {
            interval = MAX_SEARCH_INTERVAL.min(2 * interval);
        }
    }
}

/// Returns another address at which the peer responds, unless it still responds at the current one.
async fn search(dialer: &PeerDialContext, peer: &PeerEndpoint) -> Option<HostAndPort> {
    let mut hosts = dialer.search_hosts.lock().clone();
    // The source of a connection within one computer is its destination, which does not reveal the peer's address.
    if peer.addresses.is_on_this_computer() {
        hosts.extend(spawn_blocking(plausible_addresses).await.unwrap_or_default());
    }
    let alternatives = peer.addresses.alternatives(&hosts);
    if alternatives.is_empty() {
        return None;
    }
    let current = peer.addresses.current();
    let elsewhere = select_ok(alternatives.into_iter().map(|address| try_address(dialer, peer, address).boxed()));
    let (found, at_current) = join(elsewhere, try_address(dialer, peer, current.clone())).await;
    let (address, _) = found.ok()?;
    (at_current.is_err() && peer.addresses.current() == current).then_some(address)
}

/// Returns `address` if the peer responds there.
async fn try_address(dialer: &PeerDialContext, peer: &PeerEndpoint, address: HostAndPort) -> Result<HostAndPort, ()> {
    let (incarnation, level) = (peer.incarnation.get().copied(), dialer.log_status.level());
    let target = DialTarget { node: peer.node, incarnation, address: address.clone(), level };
    let is_local = address.to_socket_addr().is_some_and(|address| is_own_network_address(address.ip()));
    match dialer.connect(target, PeerTrafficClass::Admission, DialTimeouts::patient(dialer.connect_timeout)).await {
        // A peer would move to one of its other addresses, although reaching it from the same computer proves nothing.
        Ok(connection) if is_local && connection.introduction.place.peer != address => Err(()),
        Ok(_) => Ok(address),
        // The peer is there, and this node needs to receive its verdict.
        Err(DialError::Unwelcome {
            refusal: HandshakeRejection::Removed { caller } | HandshakeRejection::OldCopy { caller, .. },
            ..
        }) if caller == dialer.local_id => Ok(address),
        Err(_) => Err(()),
    }
}
