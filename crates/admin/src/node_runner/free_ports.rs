//! Finds free local ports: for single nodes that have no configuration file, and in blocks for `cloud-node ports`.
//!
//! A port is chosen before its node starts, and is unbound again while the node restarts. To keep another process from
//! choosing it in between, this process binds the UDP port with the same number as a reservation. Every search skips
//! reserved ports, and the operating system releases them when the process exits.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

use image_cloud_base::config::ConfiguredNode;
use image_cloud_base::config::node_ports::ports_of;
use image_cloud_protocol::membership;
use image_cloud_protocol::membership::{MAX_MEMBERS, MemberAddresses, SHARE_LINK_PORT_OFFSET};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

/// Candidate HTTP ports. They and their peer ports are below the ephemeral range, so no outgoing connection takes them.
const HTTP_PORTS: Range<u16> = 10_000..20_000;
/// The offset from a node's HTTP port to its peer port.
const PEER_PORT_OFFSET: u16 = 11_000;
/// Maximum number of nodes with reserved ports. The oldest reservation is released first.
const MAX_RESERVATIONS: usize = 64;
/// The distance between the first candidates of two processes with consecutive IDs.
const PROCESS_STRIDE: u32 = 37;

/// The ports of all blocks: above those of the default cluster, and below the ephemeral range, which starts at 32768 on
/// Linux and higher elsewhere.
const BLOCK_PORTS: Range<u16> = 11_000..32_000;
/// The distance between the starts of two blocks, so that node 1's port ends in 1. The ports of a stopped cluster look
/// free, so many overlapping blocks make a collision between small clusters less likely than a few separate ones would.
const BLOCK_STRIDE: usize = 10;

static PORT_SEARCH: Mutex<PortSearch> = Mutex::new(PortSearch { tried: 0, reservations: VecDeque::new() });

/// Finds and reserves free loopback ports for a node.
pub fn find_free_addresses() -> Option<MemberAddresses> {
    find_free_addresses_with_offset(PEER_PORT_OFFSET)
}

/// Like [`find_free_addresses`], with a peer port that is `peer_offset` above the HTTP port.
pub fn find_free_addresses_with_offset(peer_offset: u16) -> Option<MemberAddresses> {
    PORT_SEARCH.lock().find(peer_offset)
}

/// Returns the first HTTP port of a random block that has room for the largest cluster. The block is free on the hosts
/// of `nodes`, and contains none of their current ports. It is not reserved.
pub(super) fn find_free_block(nodes: &[ConfiguredNode], seed: u64) -> Option<u16> {
    let current_ports: BTreeSet<u16> = nodes.iter().flat_map(ports_of).collect();
    let addresses = nodes.iter().filter_map(|node| node.http.to_socket_addr());
    let hosts: BTreeSet<IpAddr> = addresses.map(|address| address.ip()).collect();
    let is_free = |port: u16| {
        let Some(_reservation) = reserve(port) else { return false };
        hosts.iter().all(|host| TcpListener::bind((*host, port)).is_ok())
    };
    let mut starts = block_starts();
    starts.shuffle(&mut StdRng::seed_from_u64(seed));
    starts.into_iter().find(|start| block_ports(*start).all(|port| !current_ports.contains(&port) && is_free(port)))
}

/// Lists the first port of each block. The range is divided into bands of 1000 HTTP ports, their peer ports and their
/// share link ports, so that one cluster's HTTP port is never another's peer port.
fn block_starts() -> Vec<u16> {
    let http_ports_per_band = membership::PEER_PORT_OFFSET;
    let band_width = SHARE_LINK_PORT_OFFSET + http_ports_per_band;
    let mut starts = Vec::new();
    for band in BLOCK_PORTS.step_by(band_width.into()) {
        let last_start = band + http_ports_per_band - MAX_MEMBERS as u16;
        starts.extend((band + 1..=last_start).step_by(BLOCK_STRIDE));
    }
    starts
}

fn block_ports(start: u16) -> impl Iterator<Item = u16> {
    let http_ports = (start..).take(MAX_MEMBERS);
    http_ports.flat_map(|http| [http, http + membership::PEER_PORT_OFFSET, http + SHARE_LINK_PORT_OFFSET])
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
    fn blocks_stay_in_range_and_small_clusters_share_no_port() {
        let mut used = BTreeSet::new();
        for start in block_starts() {
            assert!(block_ports(start).all(|port| BLOCK_PORTS.contains(&port)), "{start}");
            for port in block_ports(start).take(3 * BLOCK_STRIDE) {
                assert!(used.insert(port), "{port}");
            }
        }
    }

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
