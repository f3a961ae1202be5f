//! Finds free ports on this machine, for nodes of a cluster without a configuration.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

use image_cloud_base::protocol::membership::Place;

/// The distance from a node's HTTP port to its port for other nodes.
const PORT_DISTANCE: u16 = 11_000;

/// Returns two free loopback ports. They lie below the range from which the system takes ports for outgoing connections, so the ports of a
/// killed node are still free when it comes back. The search begins at a place that depends on the process id, so that two programs do not
/// try the same ports at the same time.
pub fn free_place() -> Option<Place> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let is_free = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let spread = (std::process::id() as u16).wrapping_mul(37);
    let mut ports = (0..10_000).map(|_| {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        10_000 + spread.wrapping_add(step) % 10_000
    });
    let http = ports.find(|http| is_free(*http) && is_free(http + PORT_DISTANCE))?;
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    Some(Place::new(address(http), address(http + PORT_DISTANCE)))
}
