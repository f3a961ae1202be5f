//! The options with which a node is started, and the binding of its addresses.

use std::io;
use std::net::{IpAddr, TcpListener};
use std::path::PathBuf;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::membership::Place;
use image_cloud_core::election::FirstStart;

use crate::admin::NodeError;
use crate::transport::dns::look_up;

#[derive(Clone, Debug)]
pub struct NodeOptions {
    pub id: NodeId,
    pub config: ClusterConfig,
    /// Which nodes the first start of the cluster waits for.
    pub first_start: FirstStart,
    /// The addresses at which other nodes and clients find this one.
    pub place: Place,
    /// Whether the home network is served too, and at which addresses of this machine; without any, at those that are found.
    pub home: Option<Vec<IpAddr>>,
    /// The directory with the cluster's secrets, for a node that joins a cluster on the same machine with its own data directory.
    pub secrets_from: Option<PathBuf>,
    /// Seed of jitter and random failures.
    pub seed: u64,
    /// Stop when standard input ends, so that the node does not outlive its parent process.
    pub exit_with_parent: bool,
}

/// Connections that may wait to be accepted.
const BACKLOG: i32 = 1024;

/// Binds an address. If its name has several IP addresses, this takes the first one that belongs to this machine. The standard library sets
/// `SO_REUSEADDR`, so a node can restart at once.
pub(super) fn bind(node: NodeId, address: &Address, flag: &'static str) -> Result<TcpListener, NodeError> {
    let places = look_up(address).map_err(|source| NodeError::NoAddress { address: address.clone(), flag, source })?;
    let is_elsewhere = |error: &io::Error| error.kind() == io::ErrorKind::AddrNotAvailable;
    let bound = places.into_iter().map(TcpListener::bind).find(|bound| !bound.as_ref().is_err_and(is_elsewhere));
    let socket = bound
        .unwrap_or_else(|| Err(io::ErrorKind::AddrNotAvailable.into()))
        .map_err(|source| NodeError::PortInUse { address: address.clone(), flag, source })?;
    // The standard library asks for a backlog of 128. If the system refuses more, it stays at that.
    let _ = rustix::net::listen(&socket, BACKLOG);
    // Some systems map their own host name to a loopback address in /etc/hosts.
    if !address.is_loopback()
        && let Ok(place) = socket.local_addr()
        && place.ip().is_loopback()
    {
        log::warn!(
            "node {node}: {} is {} on this machine, where no other one finds it: correct /etc/hosts, or listen on all addresses with \
             {flag} 0.0.0.0:{}",
            address.host(),
            place.ip(),
            address.port()
        );
    }
    Ok(socket)
}
