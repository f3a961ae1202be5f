//! Node startup options and socket binding.

use std::io;
use std::net::{IpAddr, TcpListener};
use std::path::PathBuf;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::id::NodeId;
use image_cloud_base::platform::net;
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::membership::MemberAddresses;
use image_cloud_core::election::BootstrapMode;

use crate::admin::NodeError;
use crate::transport::dns::resolve_blocking;

#[derive(Clone, Debug)]
pub struct NodeOptions {
    pub id: NodeId,
    pub config: ClusterConfig,
    /// The nodes required to bootstrap the cluster.
    pub first_start: BootstrapMode,
    /// The addresses advertised to peers and clients.
    pub place: MemberAddresses,
    /// LAN addresses to listen on. `None` disables LAN access, and an empty list means auto-detect.
    pub home: Option<Vec<IpAddr>>,
    /// The secrets directory of a cluster on the same machine, for a node that joins it with a separate data directory.
    pub secrets_from: Option<PathBuf>,
    /// Random seed for jitter and injected failures.
    pub seed: u64,
    /// Exit on EOF on stdin, so that the node does not outlive its parent process.
    pub exit_with_parent: bool,
}

/// Length of the accept queue.
const BACKLOG: i32 = 1024;

/// Binds `address`. If a host name resolves to several IP addresses, the first local one is used.
pub(super) fn bind(node: NodeId, address: &HostAndPort, flag: &'static str) -> Result<TcpListener, NodeError> {
    let candidates =
        resolve_blocking(address).map_err(|source| NodeError::NoAddress { address: address.clone(), flag, source })?;
    let is_nonlocal = |error: &io::Error| error.kind() == io::ErrorKind::AddrNotAvailable;
    let listen = |address| net::listen(address, BACKLOG);
    let result = candidates.into_iter().map(listen).find(|result| !result.as_ref().is_err_and(is_nonlocal));
    let socket = result
        .unwrap_or_else(|| Err(io::ErrorKind::AddrNotAvailable.into()))
        .map_err(|source| NodeError::PortInUse { address: address.clone(), flag, source })?;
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
    Ok(socket)
}
