//! The address at which a node dials one peer, and the alternatives that `locator.rs` tries if the peer has moved.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use image_cloud_base::platform::net;
use image_cloud_protocol::address::HostAndPort;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// The address of a peer, and the others that it may have.
#[derive(Debug)]
pub(crate) struct PeerAddresses {
    /// The address that connections use.
    current: watch::Sender<HostAndPort>,
    /// The address in the membership.
    registered: Mutex<HostAndPort>,
    /// The address in the configuration, in case all nodes have moved at the same time.
    configured: Option<HostAndPort>,
    /// The IP address from which the peer last connected to this node.
    source: Mutex<Option<IpAddr>>,
    /// Wakes the locator when `source` changes.
    pub source_changed: Notify,
}

impl PeerAddresses {
    pub fn new(registered: HostAndPort, configured: Option<&HostAndPort>) -> Self {
        PeerAddresses {
            current: watch::Sender::new(registered.clone()),
            registered: Mutex::new(registered),
            configured: configured.cloned(),
            source: Mutex::default(),
            source_changed: Notify::new(),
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
        let previous = std::mem::replace(&mut *self.registered.lock(), address.clone());
        if previous != *address {
            self.current.send_replace(address.clone());
        }
    }

    /// Makes connections use an address at which the peer was found.
    pub fn move_to(&self, address: HostAndPort) {
        self.current.send_replace(address);
    }

    pub fn record_source(&self, source: IpAddr) {
        let previous = self.source.lock().replace(source);
        if previous != Some(source) {
            self.source_changed.notify_one();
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
        let mut addresses = BTreeSet::new();
        // A peer with a host name needs no search, because its name is resolved again on every connection.
        if matches!(registered, HostAndPort::Ip(_)) {
            for host in hosts.iter().copied().chain(source) {
                addresses.insert(SocketAddr::new(host, registered.port()).into());
            }
        }
        addresses.insert(registered);
        if let Some(configured) = &self.configured {
            addresses.insert(configured.clone());
        }
        addresses.remove(&self.current());
        addresses
    }
}

/// Whether `host` is an address of this computer, other than a loopback address.
pub fn is_own_network_address(host: IpAddr) -> bool {
    !host.is_loopback() && net::is_local(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> HostAndPort {
        text.parse().unwrap()
    }

    #[test]
    fn alternatives_keep_the_registered_port_and_omit_the_current_address() {
        let peer = PeerAddresses::new(address("192.0.2.1:91"), Some(&address("192.0.2.2:92")));
        peer.record_source("192.0.2.3".parse().unwrap());
        peer.move_to(address("192.0.2.4:91"));
        let hosts: [IpAddr; 2] = ["192.0.2.4", "192.0.2.5"].map(|host| host.parse().unwrap());
        let expected = ["192.0.2.1:91", "192.0.2.2:92", "192.0.2.3:91", "192.0.2.5:91"].map(address);
        assert_eq!(peer.alternatives(&hosts), BTreeSet::from(expected));
        assert!(PeerAddresses::new(address("node.example:91"), None).alternatives(&hosts).is_empty());
    }

    #[test]
    fn found_address_is_used_until_the_registered_one_changes() {
        let peer = PeerAddresses::new(address("192.0.2.1:91"), None);
        peer.move_to(address("192.0.2.2:91"));
        peer.register(&address("192.0.2.1:91"));
        assert_eq!(peer.current(), address("192.0.2.2:91"));
        peer.register(&address("192.0.2.3:91"));
        assert_eq!(peer.current(), address("192.0.2.3:91"));
    }
}
