//! LAN listeners for `--home`.
//!
//! On the LAN, the node uses TLS and admits invited users. It keeps listening on loopback for local clients. Nodes
//! reach each other over loopback, so a change of LAN address affects neither the membership nor the configuration.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use image_cloud_base::config::secrets::ADMIN_TOKEN_FILE;
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};
use image_cloud_base::platform::net;

use super::options::{NodeOptions, bind};
use crate::admin::NodeError;
use crate::http::{self, HttpAccessPolicy, HttpListener, HttpServerSettings, ServerCertificate};
use crate::transport::lan_addresses;

/// Returns the LAN addresses to listen on: `requested`, or the detected addresses if it is empty.
///
/// # Errors
/// Fails if there is no LAN address, a requested address is not local, or the cluster is not loopback-only.
pub fn lan_addresses(config: &ClusterConfig, requested: &[IpAddr]) -> Result<Vec<IpAddr>, NodeError> {
    if let Some(node) = config.nodes.iter().find(|node| !node.http.is_loopback()) {
        return Err(NodeError::FoundElsewhere { address: node.http.clone() });
    }
    if let Some(bundle) = &config.secrets {
        return Err(NodeError::HomeWithBundle { path: bundle.clone() });
    }
    let detected = lan_addresses::addresses();
    if let Some(address) = requested.iter().find(|address| !net::is_local(**address)) {
        return Err(NodeError::NotOfThisMachine { address: *address, found: detected });
    }
    if !requested.is_empty() {
        return Ok(requested.to_vec());
    }
    if detected.is_empty() {
        return Err(NodeError::NoHomeNetwork);
    }
    Ok(detected)
}

/// Returns the LAN addresses to listen on at startup. An offline machine is not an error, because the other nodes
/// depend on this one.
///
/// # Errors
/// See [`lan_addresses`].
pub(super) fn startup_addresses(options: &NodeOptions) -> Result<Vec<IpAddr>, NodeError> {
    let Some(requested) = &options.home else { return Ok(Vec::new()) };
    match lan_addresses(&options.config, requested) {
        Err(error @ (NodeError::NoHomeNetwork | NodeError::NotOfThisMachine { .. })) => {
            log::warn!("node {}: listening on loopback only until the next restart: {error}", options.id);
            Ok(Vec::new())
        }
        other => other,
    }
}

/// Binds a listener on each LAN address. `base_settings` holds the settings of the node's primary listener.
pub(super) fn bind_listeners(
    node: &ConfiguredNode,
    addresses: &[IpAddr],
    base_settings: &HttpServerSettings,
    certificate: &Arc<ServerCertificate>,
) -> Result<Vec<HttpListener>, NodeError> {
    let mut listeners = Vec::new();
    for ip in addresses {
        let address = SocketAddr::new(*ip, node.http.port());
        // Unlike a host name, an IP address yields exactly one socket.
        let listener = bind(node.id, &address.into(), "--home")?.remove(0);
        // Do not expose local paths to remote clients.
        let token_file = format!("data/cluster/{ADMIN_TOKEN_FILE}");
        // On the LAN, every call to a non-public route needs credentials.
        let access = HttpAccessPolicy { every_call: true, token_file, ..base_settings.access.clone() };
        let settings = HttpServerSettings {
            access,
            tls: Some(http::server_config(certificate.clone())?),
            ..base_settings.clone()
        };
        listeners.push(HttpListener { listener, settings });
    }
    Ok(listeners)
}
