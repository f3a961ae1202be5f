//! `--home`: a node that also serves its machine's home network. There it speaks TLS and admits people with an invitation, and beside that
//! it goes on listening on loopback for programs of this machine. The nodes know one another at loopback addresses, so another address in
//! the home network concerns neither the membership nor the configuration.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use image_cloud_base::config::secrets::ADMIN_TOKEN_FILE;
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};

use super::options::{NodeOptions, bind};
use crate::admin::NodeError;
use crate::http::{self, Access, Certificate, Door, ServerSettings};
use crate::transport::lan_addresses;

/// Returns the addresses of this machine at which its nodes serve the home network: the named ones, else those that the system has.
///
/// # Errors
/// There is none, one is not of this machine, or the nodes are not for this machine alone.
pub fn home_addresses(config: &ClusterConfig, named: &[IpAddr]) -> Result<Vec<IpAddr>, NodeError> {
    if let Some(node) = config.nodes.iter().find(|node| !node.http.is_loopback()) {
        return Err(NodeError::FoundElsewhere { address: node.http.clone() });
    }
    if let Some(bundle) = &config.secrets {
        return Err(NodeError::HomeWithBundle { path: bundle.clone() });
    }
    let found = lan_addresses::addresses();
    let is_foreign = |address: &&IpAddr| {
        let bound = TcpListener::bind((**address, 0));
        bound.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
    };
    match named.iter().find(is_foreign) {
        Some(address) => Err(NodeError::NotOfThisMachine { address: *address, found }),
        None if !named.is_empty() => Ok(named.to_vec()),
        None if found.is_empty() => Err(NodeError::NoHomeNetwork),
        None => Ok(found),
    }
}

/// Returns the addresses at which a starting node serves the home network. If the machine is in no network, the node starts all the same:
/// the other nodes need it.
///
/// # Errors
/// As [`home_addresses`].
pub(super) fn addresses_at_start(options: &NodeOptions) -> Result<Vec<IpAddr>, NodeError> {
    let Some(named) = &options.home else { return Ok(Vec::new()) };
    match home_addresses(&options.config, named) {
        Err(error @ (NodeError::NoHomeNetwork | NodeError::NotOfThisMachine { .. })) => {
            log::warn!("node {}: serves only this machine until it is started again: {error}", options.id);
            Ok(Vec::new())
        }
        addresses => addresses,
    }
}

/// Opens a door for each address in the home network. `own` has the settings of the node's own door.
pub(super) fn doors(
    node: &ConfiguredNode,
    addresses: &[IpAddr],
    own: &ServerSettings,
    certificate: &Arc<Certificate>,
) -> Result<Vec<Door>, NodeError> {
    let open = |address: &IpAddr| -> Result<Door, NodeError> {
        let listener = bind(node.id, &SocketAddr::new(*address, node.http.port()).into(), "--home")?;
        // Paths of this machine do not concern callers from another one.
        let token_file = format!("data/cluster/{ADMIN_TOKEN_FILE}");
        let access = Access { every_call: true, token_file, ..own.access.clone() };
        let settings = ServerSettings { access, tls: Some(http::server_config(certificate.clone())?), ..own.clone() };
        Ok(Door { listener, settings })
    };
    addresses.iter().map(open).collect()
}
