//! Node startup options and socket binding.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, TcpListener};
use std::path::PathBuf;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::platform::net;
use image_cloud_core::election::BootstrapMode;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::MemberAddresses;

use crate::offline::NodeError;
use crate::transport::dns::resolve_blocking;

#[derive(Clone, Debug)]
pub struct NodeOptions {
    pub id: NodeId,
    pub config: ClusterConfig,
    /// The nodes required to bootstrap the cluster.
    pub first_start: BootstrapMode,
    /// The addresses advertised to peers and clients.
    pub addresses: MemberAddresses,
    /// LAN addresses to listen on. `None` disables LAN access, and an empty list means auto-detect.
    pub home: Option<Vec<IpAddr>>,
    /// The secrets directory of a cluster on the same machine, for a node that joins it with a separate data directory.
    pub secrets_from: Option<PathBuf>,
    /// Random seed for jitter and injected failures.
    pub seed: u64,
    /// Exit on EOF on stdin, so that the node does not outlive its parent process.
    pub exit_with_parent: bool,
}

/// Binds `address`. A host name gets a listener on each of its local IP addresses. The result is never empty.
/// `flag` is the command-line flag that sets the address, for error messages.
pub(super) fn bind(node: NodeId, address: &HostAndPort, flag: &'static str) -> Result<Vec<TcpListener>, NodeError> {
    let mut candidates =
        resolve_blocking(address).map_err(|source| NodeError::NoAddress { address: address.clone(), flag, source })?;
    // Remove duplicates, and put loopback addresses last, because the first socket has the node's main address.
    let mut seen = BTreeSet::new();
    candidates.retain(|candidate| seen.insert(*candidate));
    candidates.sort_by_key(|candidate| candidate.ip().is_loopback());

    let mut sockets = Vec::new();
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for candidate in candidates {
        match net::listen(candidate, crate::pause::ACCEPT_QUEUE_LENGTH) {
            Ok(socket) => sockets.push(socket),
            Err(source) if source.kind() == io::ErrorKind::AddrInUse => {
                return Err(NodeError::PortInUse { address: address.clone(), flag, source });
            }
            // The address may belong to another computer, or to a protocol that is turned off here.
            Err(error) => last_error = error,
        }
    }
    let Some(socket) = sockets.first() else {
        return Err(NodeError::PortInUse { address: address.clone(), flag, source: last_error });
    };

    // Some systems map their own host name to a loopback address in /etc/hosts.
    if !address.is_loopback()
        && let Ok(local_addr) = socket.local_addr()
        && local_addr.ip().is_loopback()
    {
        log::warn!(
            "node {node}: {} resolves to {}, which other machines cannot reach; fix /etc/hosts or listen on all \
             interfaces with {flag} 0.0.0.0:{}",
            address.host(),
            local_addr.ip(),
            address.port()
        );
    }
    Ok(sockets)
}

pub(super) fn duplicate(sockets: &[TcpListener]) -> Result<Vec<TcpListener>, NodeError> {
    sockets.iter().map(|socket| socket.try_clone().map_err(NodeError::system)).collect()
}
