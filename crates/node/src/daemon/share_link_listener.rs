//! The dedicated listener for share links.

use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;

use image_cloud_base::config::ClusterConfig;

use crate::admin::NodeError;
use crate::http;
use crate::services::{LinkPlace, Node};

/// Returns the share link port: the HTTP port + 2000.
fn port_beside(http: u16) -> Option<u16> {
    http.checked_add(2000)
}

/// Starts the share link server. If the port is in use, the node runs without it.
pub fn serve(node: &Arc<Node>) -> Result<Option<http::Server>, NodeError> {
    let Some(port) = port_beside(node.shared.address.port()) else { return Ok(None) };
    match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
        Ok(listener) => http::serve_links(listener, node.clone()).map(Some).map_err(NodeError::system),
        Err(error) => {
            log::warn!(
                "node {}: opens no links to pictures, because port {port} is taken: {error}",
                node.shared.node()
            );
            Ok(None)
        }
    }
}

/// Returns the base URL of share links: the configured address, or loopback by default.
pub fn place(config: &ClusterConfig, http: u16) -> LinkPlace {
    match &config.links.address {
        Some(address) => LinkPlace { address: format!("{}/", address.trim_end_matches('/')), is_public: true },
        None => {
            let port = port_beside(http).unwrap_or_default();
            LinkPlace { address: format!("http://127.0.0.1:{port}/"), is_public: false }
        }
    }
}
