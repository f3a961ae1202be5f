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
use crate::http::{self, HttpAccessPolicy, HttpListener, HttpServerSettings, ServerCertificate};
use crate::offline::NodeError;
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
    select_addresses(requested, lan_addresses::addresses(), net::is_local)
}

fn select_addresses(
    requested: &[IpAddr],
    detected: Vec<IpAddr>,
    is_local: fn(IpAddr) -> bool,
) -> Result<Vec<IpAddr>, NodeError> {
    if let Some(address) = requested.iter().find(|address| !is_local(**address)) {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, number])
    }

    #[test]
    fn bare_home_uses_all_detected_addresses_and_needs_one() {
        let detected = vec![host(2), host(1)];
        assert_eq!(select_addresses(&[], detected.clone(), |_| true).unwrap(), detected);
        assert!(matches!(select_addresses(&[], Vec::new(), |_| true), Err(NodeError::NoHomeNetwork)));
    }

    #[test]
    fn requested_addresses_replace_the_detected_ones_and_must_all_be_local() {
        let requested = [host(4), host(3)];
        for detected in [vec![host(1)], Vec::new()] {
            assert_eq!(select_addresses(&requested, detected, |_| true).unwrap(), requested);
        }
        let error = select_addresses(&requested, vec![host(1), host(2)], |address| address != host(3)).unwrap_err();
        let text = error.to_string();
        assert!(text.starts_with("192.0.2.3 is not an address"), "{text}");
        assert!(text.contains("192.0.2.1") && text.contains("192.0.2.2"), "{text}");
    }
}
