//! Validates listen addresses: a non-loopback address requires secrets that other computers share.

use image_cloud_base::config::{ClusterConfig, ConfiguredNode, HttpTlsMode, JoinedNode};

use crate::offline::NodeError;

/// Rejects non-loopback addresses if the node has only single-machine secrets. Returns a warning if HTTP is not encrypted.
pub(super) fn check(config: &ClusterConfig, node: &ConfiguredNode) -> Result<Option<String>, NodeError> {
    if let Err(error) = require_loopback(node) {
        let has_shared_secrets = config.secrets.is_some() || JoinedNode::exists(config);
        if !has_shared_secrets {
            return Err(error);
        }
    }
    if config.http.tls != HttpTlsMode::Never {
        return Ok(None);
    }
    Ok(Some(format!(
        "HTTP on {} is not encrypted (--insecure-http or http.tls = \"never\") and must be reachable only by \
         a local TLS proxy. Every request requires the admin token, which is sent in plaintext",
        node.http
    )))
}

fn require_loopback(node: &ConfiguredNode) -> Result<(), NodeError> {
    let peer = node.peer_address();
    if !node.http.is_loopback() {
        return Err(NodeError::NotLoopback { address: node.http.clone(), key: "nodes.http", flag: "--listen" });
    }
    if !peer.is_loopback() {
        return Err(NodeError::NotLoopback { address: peer, key: "nodes.peer", flag: "--peer-listen" });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;

    use super::*;

    fn check_addresses(
        http: &str,
        peer: &str,
        has_bundle: bool,
        tls: HttpTlsMode,
    ) -> Result<Option<String>, NodeError> {
        let node = ConfiguredNode { id: NodeId(1), http: http.parse().unwrap(), peer: Some(peer.parse().unwrap()) };
        let mut config =
            ClusterConfig { secrets: has_bundle.then(|| "secrets/node-1".into()), ..ClusterConfig::default() };
        config.http.tls = tls;
        check(&config, &node)
    }

    #[test]
    fn non_loopback_address_requires_bundle() {
        let (loopback, remote) = ("127.0.0.1:8001", "10.0.0.1:9001");
        let hostname = "node-1.example:8001";
        for (http, peer) in [
            (remote, loopback),
            (loopback, remote),
            ("0.0.0.0:1", loopback),
            (loopback, "[::]:1"),
            (hostname, loopback),
        ] {
            let error = check_addresses(http, peer, false, HttpTlsMode::Auto).unwrap_err().to_string();
            assert!(error.contains("cloud-node init") && error.contains("--secrets"), "{error}");
            assert_eq!(check_addresses(http, peer, true, HttpTlsMode::Auto).unwrap(), None);
        }
        for peer in ["[::1]:9001", "localhost:9001"] {
            assert_eq!(check_addresses(loopback, peer, false, HttpTlsMode::Auto).unwrap(), None);
        }
    }

    #[test]
    fn plaintext_http_warns_and_requires_bundle_off_loopback() {
        assert!(check_addresses("10.0.0.1:8001", "10.0.0.1:9001", false, HttpTlsMode::Never).is_err());
        for http in ["10.0.0.1:8001", "127.0.0.1:8001"] {
            let warning = check_addresses(http, "127.0.0.1:9001", true, HttpTlsMode::Never).unwrap().unwrap();
            assert!(warning.contains(http) && warning.contains("not encrypted"), "{warning}");
        }
    }
}
