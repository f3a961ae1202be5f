//! Finds free local ports for clusters that have no configuration file.
//!
//! A port is chosen before its node starts, and is unbound again while the node restarts. To keep another process from
//! choosing it in between, this process binds the UDP port with the same number as a reservation. Every search skips
//! reserved ports, and the operating system releases them when the process exits.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use image_cloud_base::protocol::membership::{MemberAddresses, SHARE_LINK_PORT_OFFSET};
use parking_lot::Mutex;

/// Candidate HTTP ports. They and their peer ports are below the ephemeral range, so no outgoing connection takes them.
const HTTP_PORTS: Range<u16> = 10_000..20_000;
/// The offset from a node's HTTP port to its peer port.
const PEER_PORT_OFFSET: u16 = 11_000;
/// Maximum number of nodes with reserved ports. The oldest reservation is released first.
const MAX_RESERVATIONS: usize = 64;
/// The distance between the first candidates of two processes with consecutive IDs.
const PROCESS_STRIDE: u32 = 37;

static PORT_SEARCH: Mutex<PortSearch> = Mutex::new(PortSearch { tried: 0, reservations: VecDeque::new() });

/// Finds and reserves free loopback ports for a node.
pub fn find_free_addresses() -> Option<MemberAddresses> {
    find_free_addresses_with_offset(PEER_PORT_OFFSET)
}

/// Like [`find_free_addresses`], with a peer port that is `peer_offset` above the HTTP port.
pub fn find_free_addresses_with_offset(peer_offset: u16) -> Option<MemberAddresses> {
    PORT_SEARCH.lock().find(peer_offset)
}

struct PortSearch {
    /// Number of candidates tried so far. The search continues after them, so a released port is not reused soon.
    tried: u32,
    /// Each node's HTTP, peer and share link ports.
    reservations: VecDeque<[UdpSocket; 3]>,
}

impl PortSearch {
    fn find(&mut self, peer_offset: u16) -> Option<MemberAddresses> {
        // Processes start at different ports, so that they rarely probe the same ones.
        let start = std::process::id().wrapping_mul(PROCESS_STRIDE);
        let candidate_count = HTTP_PORTS.len() as u32;
        for _ in 0..candidate_count {
            self.tried = self.tried.wrapping_add(1);
            let index = start.wrapping_add(self.tried) % candidate_count;
            let http = HTTP_PORTS.start + index as u16;
            let Some(peer) = http.checked_add(peer_offset) else { continue };
            let Some(reservation) = reserve_node_ports(http, peer) else { continue };

            if self.reservations.len() == MAX_RESERVATIONS {
                self.reservations.pop_front();
            }
            self.reservations.push_back(reservation);
            return Some(MemberAddresses::new(loopback(http), loopback(peer)));
        }
        None
    }
}

/// Reserves a node's HTTP, peer and share link ports, if all three are free.
fn reserve_node_ports(http: u16, peer: u16) -> Option<[UdpSocket; 3]> {
    Some([reserve(http)?, reserve(peer)?, reserve(http + SHARE_LINK_PORT_OFFSET)?])
}

/// Reserves a port if it is free. Testing the TCP port occupies it briefly, which could make a starting node's bind
/// fail. The UDP reservation therefore comes first: it fails for such a node's port, so that port is never tested.
fn reserve(port: u16) -> Option<UdpSocket> {
    let reservation = UdpSocket::bind(loopback(port)).ok()?;
    let is_free = TcpListener::bind(loopback(port)).is_ok();
    is_free.then_some(reservation)
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searches_with_the_same_start_choose_different_ports() {
        let mut searches = [(); 2].map(|()| PortSearch { tried: 0, reservations: VecDeque::new() });
        let [first, second] = searches.each_mut().map(|search| search.find(PEER_PORT_OFFSET).unwrap());
        assert_ne!(first.http, second.http);
        assert_ne!(first.peer, second.peer);
    }

    #[test]
    fn share_link_port_is_not_given_to_another_node() {
        let mut search = PortSearch { tried: 0, reservations: VecDeque::new() };
        let first = search.find(PEER_PORT_OFFSET).unwrap();
        search.tried += u32::from(SHARE_LINK_PORT_OFFSET) - 1;
        let second = search.find(PEER_PORT_OFFSET).unwrap();
        assert_ne!(second.http.port(), first.http.port() + SHARE_LINK_PORT_OFFSET);
    }
}
