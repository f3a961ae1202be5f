//! What a node knows about the address of one peer.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use image_cloud_base::platform::net;
use image_cloud_base::protocol::address::HostAndPort;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub fn is_own_network_address(host: IpAddr) -> bool {
    !host.is_loopback() && net::is_local(host)
}

/// The address of a peer, and the others that it may have.
#[derive(Debug)]
pub(crate) struct PeerAddresses {
    /// The address that connections use.
    current: watch::Sender<HostAndPort>,
    /// The address in the membership.
    registered: Mutex<HostAndPort>,
    /// The address in the configuration, in case all nodes have moved at the same time.
    configured: Option<HostAndPort>,
    /// The source of the peer's latest connection to this node.
    source: Mutex<Option<IpAddr>>,
    pub has_new_source: Notify,
}

impl PeerAddresses {
    pub fn new(registered: HostAndPort, configured: Option<&HostAndPort>) -> Self {
        PeerAddresses {
            current: watch::Sender::new(registered.clone()),
            registered: Mutex::new(registered),
            configured: configured.cloned(),
            source: Mutex::default(),
            has_new_source: Notify::new(),
        }
    }

    pub fn current(&self) -> HostAndPort {
        self.current.borrow().clone()
    }

    /// Resolves once connections must use another address than `address`.
    pub async fn wait_until_moved_from(&self, address: &HostAndPort) {
        // The sender is part of `self`, so the channel cannot close.
        let _ = self.current.subscribe().wait_for(|current| current != address).await;
    }

    /// Applies the address in the membership, if it has changed.
    pub fn register(&self, address: &HostAndPort) {
        if std::mem::replace(&mut *self.registered.lock(), address.clone()) != *address {
            self.current.send_replace(address.clone());
        }
    }

    /// Makes connections use an address at which the peer was found.
    pub fn move_to(&self, address: HostAndPort) {
        self.current.send_replace(address);
    }

    pub fn record_source(&self, source: IpAddr) {
        if self.source.lock().replace(source) != Some(source) {
            self.has_new_source.notify_one();
        }
    }

    /// Whether the peer has last connected from a network address of this computer.
    pub fn is_on_this_computer(&self) -> bool {
        self.source.lock().is_some_and(is_own_network_address)
    }

    /// Returns the addresses to try instead of the current one. A node that moves keeps its port.
    pub fn alternatives(&self, hosts: &[IpAddr]) -> BTreeSet<HostAndPort> {
        let registered = self.registered.lock().clone();
        let source = *self.source.lock();
        // A host name is resolved again on every connection.
        let hosts = hosts.iter().copied().chain(source).filter(|_| matches!(registered, HostAndPort::Ip(_)));
        let moved = hosts.map(|host| SocketAddr::new(host, registered.port()).into());
        let mut addresses: BTreeSet<_> = moved.chain([registered.clone()]).chain(self.configured.clone()).collect();
        addresses.remove(&self.current());
        addresses
    }
}
