//! LAN listeners for `--home`.
//!
//! On the LAN, the node uses TLS and admits invited users. It keeps listening on loopback for local clients. Nodes
//! reach each other over loopback, so a change of LAN address affects neither the membership nor the configuration.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use image_cloud_base::config::secrets::ADMIN_TOKEN_FILE;
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};

use super::options::{NodeOptions, bind};
use crate::admin::NodeError;
use crate::http::{self, Access, Certificate, Door, ServerSettings};
use crate::transport::lan_addresses;

/// Returns the LAN addresses to listen on: `named`, or the detected addresses if it is empty.
///
/// # Errors
/// Fails if there is no LAN address, a requested address is not local, or the cluster is not loopback-only.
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

/// Returns the LAN addresses to listen on at startup. An offline machine is not an error, because the other nodes
/// depend on this one.
///
/// # Errors
/// See [`home_addresses`].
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

/// Binds a listener on each LAN address. `own` holds the settings of the node's primary listener.
pub(super) fn doors(
    node: &ConfiguredNode,
    addresses: &[IpAddr],
    own: &ServerSettings,
    certificate: &Arc<Certificate>,
) -> Result<Vec<Door>, NodeError> {
    let open = |address: &IpAddr| -> Result<Door, NodeError> {
        let listener = bind(node.id, &SocketAddr::new(*address, node.http.port()).into(), "--home")?;
        // Do not expose local paths to remote clients.
        let token_file = format!("data/cluster/{ADMIN_TOKEN_FILE}");
        let access = Access { every_call: true, token_file, ..own.access.clone() };
        let settings = ServerSettings { access, tls: Some(http::server_config(certificate.clone())?), ..own.clone() };
        Ok(Door { listener, settings })
    };
    addresses.iter().map(open).collect()
}
