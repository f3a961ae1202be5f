//! Finds out who is listening on the addresses of a node that the runner is about to start.
//!
//! A response does not prove that a node runs from this directory, because a copy of the directory has the same secrets.
//! The lock that a running node holds on its data does. Without that lock, the incarnation tells a copy of the data from
//! the data of a node that has been replaced.

use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use image_cloud_base::config::{ClusterConfig, ConfiguredNode};
use image_cloud_client::Cluster;
use image_cloud_protocol::address::HostAndPort;

use super::node_data::{has_incarnation, is_data_locked};

/// Enough for a connection on this computer or its local network.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) enum AddressHolder {
    Nobody,
    /// The node runs from this data directory, e.g. in another terminal.
    OwnNode,
    /// The node runs on another computer, or from data that is unrelated to this directory's.
    NodeElsewhere,
    /// The node runs on this computer from another directory, which has the same incarnation as this one.
    Original,
    /// The listener does not respond as this node. `reason` is a message for the user.
    Unknown {
        reason: String,
    },
}

impl AddressHolder {
    pub async fn find(node: &ConfiguredNode, config: &ClusterConfig, client: &Cluster) -> AddressHolder {
        let addresses = [node.http.clone(), node.peer_address()];
        let Some(address) = addresses.into_iter().find(is_listening) else { return AddressHolder::Nobody };
        let reports = client.status().await;
        let mut own_reports = reports.iter().filter(|report| report.node == Some(node.id));
        let status = own_reports.find_map(|report| report.result.as_ref().ok());
        let responds = status.is_some();
        let has_same_data = status.is_some_and(|status| has_incarnation(config, node.id, status.incarnation));
        let runs_here = is_data_locked(config, node.id);

        let reason = match (responds, runs_here) {
            (true, true) => return AddressHolder::OwnNode,
            (true, false) if address.is_loopback() && has_same_data => return AddressHolder::Original,
            (true, false) => return AddressHolder::NodeElsewhere,
            (false, false) if address.is_loopback() => format!(
                "address {address} is in use; hint: run `cloud-node ports` to move this directory's nodes to free \
                 ports, or stop the process that is using the address"
            ),
            (false, _) => match client.non_retryable_error() {
                Some(error) => error.to_string(),
                None => format!("address {address} is in use; hint: free it, then run `cloud-node up` again"),
            },
        };
        AddressHolder::Unknown { reason }
    }
}

/// Whether any process is listening on `address`.
pub fn is_listening(address: &HostAndPort) -> bool {
    let Ok(mut resolved) = address.to_string().to_socket_addrs() else { return false };
    resolved.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
}
