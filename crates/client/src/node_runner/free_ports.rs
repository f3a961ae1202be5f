//! Finds free local ports for clusters that have no configuration file.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

use image_cloud_base::protocol::membership::MemberAddresses;

/// The offset from a node's HTTP port to its peer port.
const PEER_PORT_OFFSET: u16 = 11_000;

/// Finds two free loopback ports. They are below the ephemeral range, so a killed node's ports are still free when it
/// restarts. The search starts at an offset derived from the process ID, to avoid races between processes.
pub fn find_free_addresses() -> Option<MemberAddresses> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let is_free = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let start_offset = (std::process::id() as u16).wrapping_mul(37);
    let mut ports = (0..10_000).map(|_| {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        10_000 + start_offset.wrapping_add(step) % 10_000
    });
    let http = ports.find(|http| is_free(*http) && is_free(http + PEER_PORT_OFFSET))?;
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    Some(MemberAddresses::new(address(http), address(http + PEER_PORT_OFFSET)))
}
