//! The dedicated listener for share links.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;

use image_cloud_base::config::ClusterConfig;
use image_cloud_protocol::membership::SHARE_LINK_PORT_OFFSET;

use crate::http;
use crate::offline::NodeError;
use crate::services::{Node, ShareLinkBaseUrl};

fn share_link_port(http_port: u16) -> Option<u16> {
    http_port.checked_add(SHARE_LINK_PORT_OFFSET)
}

/// Starts the share link server. If the port is in use, the node runs without it.
pub fn serve(node: &Arc<Node>, config: &ClusterConfig) -> Result<Option<http::RunningHttpServer>, NodeError> {
    let Some(port) = share_link_port(node.shared.address.port()) else { return Ok(None) };
    let host = config.links.listen.unwrap_or(Ipv4Addr::LOCALHOST.into());
    match TcpListener::bind((host, port)) {
        Ok(listener) => http::serve_share_links(listener, node.clone()).map(Some).map_err(NodeError::system),
        Err(error) => {
            log::warn!(
                "node {}: share links are disabled because port {port} is unavailable: {error}",
                node.shared.node()
            );
            Ok(None)
        }
    }
}

/// Returns the base URL of share links: the configured address, or loopback by default.
pub fn base_url(config: &ClusterConfig, http_port: u16) -> ShareLinkBaseUrl {
    match &config.links.address {
        Some(address) => ShareLinkBaseUrl { address: format!("{}/", address.trim_end_matches('/')), is_public: true },
        None => {
            let local = SocketAddr::new(config.links.local_ip(), share_link_port(http_port).unwrap_or_default());
            ShareLinkBaseUrl { address: format!("http://{local}/"), is_public: false }
        }
    }
}
