//! Assigns ports to the nodes on this computer, for `cloud-node ports` and `cloud-node up -n`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::{PEER_PORT_OFFSET, SHARE_LINK_PORT_OFFSET};
use serde::Deserialize;
use toml::Spanned;

use super::file::{ClusterConfig, ConfigError, ConfiguredNode, DEFAULT_CONFIG, read_config_file, resolve_config_path};
use super::{decode_text_file, toml_errors};

/// The new HTTP port of each node that moves.
pub type HttpPorts = BTreeMap<NodeId, u16>;

/// The nodes of a configuration file, with the position of each address in its text.
#[derive(Deserialize)]
struct LocatedNodes {
    nodes: Option<Vec<LocatedNode>>,
}

#[derive(Deserialize)]
struct LocatedNode {
    id: NodeId,
    http: Spanned<HostAndPort>,
    peer: Option<Spanned<HostAndPort>>,
}

/// Returns the file that [`ClusterConfig::load`] reads, or would read once it exists.
pub fn config_path(explicit_path: Option<&Path>) -> &Path {
    resolve_config_path(explicit_path).unwrap_or(Path::new(DEFAULT_CONFIG))
}

/// Returns the contents of a configuration file with its loopback addresses moved to `ports`. All other text stays the
/// same, and is encoded as UTF-8. A file that is missing, or lists no nodes, gets the default nodes.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn contents_with_ports(path: &Path, ports: &HttpPorts) -> Result<Vec<u8>, ConfigError> {
    let original = if path.exists() { read_config_file(path)? } else { Vec::new() };
    replace_ports(&original, ports).map_err(|reason| ConfigError::Invalid { path: path.to_owned(), reason })
}

fn replace_ports(original: &[u8], ports: &HttpPorts) -> Result<Vec<u8>, String> {
    let mut text = decode_text_file::decode_untrimmed(original).map_err(|error| error.to_string())?;
    let located: LocatedNodes = toml::from_str(&text).map_err(|error| toml_errors::describe(&text, error))?;
    match &located.nodes {
        Some(nodes) => replace_addresses(&mut text, nodes, ports),
        None => append_default_nodes(&mut text, ports),
    }
    Ok(text.into_bytes())
}

fn replace_addresses(text: &mut String, nodes: &[LocatedNode], ports: &HttpPorts) {
    let mut replacements: Vec<(Range<usize>, HostAndPort)> = Vec::new();
    for node in nodes {
        let Some(&port) = ports.get(&node.id) else { continue };
        replacements.push((node.http.span(), node.http.get_ref().with_port(port)));
        if let Some(peer) = &node.peer {
            replacements.push((peer.span(), peer.get_ref().with_port(port + PEER_PORT_OFFSET)));
        }
    }
    replacements.retain(|(_, address)| address.is_loopback());
    // Work backward, because a replacement shifts the text after it.
    replacements.sort_by_key(|(span, _)| span.start);
    for (span, address) in replacements.into_iter().rev() {
        text.replace_range(span, &format!("\"{address}\""));
    }
}

fn append_default_nodes(text: &mut String, ports: &HttpPorts) {
    for ConfiguredNode { id, http, .. } in ClusterConfig::default().nodes {
        let port = ports.get(&id).copied().unwrap_or(http.port());
        let table = format!("[[nodes]]\nid = {id}\nhttp = \"{}\"\n", http.with_port(port));
        if !text.is_empty() {
            text.push('\n');
        }
        text.push_str(&table);
    }
}

impl ClusterConfig {
    /// Returns the configuration as TOML, with its nodes replaced by `count` local nodes, whose ports continue from the
    /// configured ones.
    ///
    /// # Errors
    /// See [`load`](Self::load).
    pub fn text_with_nodes(explicit_path: Option<&Path>, count: u16) -> Result<String, ConfigError> {
        // Loading reports any error in the file, so the parsing below need not.
        let config = ClusterConfig::load(explicit_path)?;
        let mut table = match resolve_config_path(explicit_path) {
            None => toml::Table::new(),
            Some(path) => {
                let text = decode_text_file::decode(&read_config_file(path)?).unwrap_or_default();
                toml::from_str(&text).unwrap_or_default()
            }
        };
        let nodes = local_nodes(&config.nodes, count)?;
        let invalid = |error: toml::ser::Error| ConfigError::Contradiction(error.to_string());
        table.insert("nodes".to_owned(), toml::Value::try_from(nodes).map_err(invalid)?);
        toml::to_string(&table).map_err(invalid)
    }
}

/// Returns nodes 1 to `count` on loopback. A node that is configured on loopback keeps its addresses. The others get
/// the next unused ports, counting from the lowest configured one.
fn local_nodes(configured: &[ConfiguredNode], count: u16) -> Result<Vec<ConfiguredNode>, ConfigError> {
    let mut nodes: Vec<ConfiguredNode> = configured.iter().filter(|node| node.http.is_loopback()).cloned().collect();
    let lowest = nodes.iter().map(|node| node.http.clone()).min_by_key(HostAndPort::port);
    let first = lowest.unwrap_or(ConfiguredNode::localhost(1).http);
    nodes.retain(|node| node.id.0 <= count);

    for id in (1..=count).map(NodeId) {
        if nodes.iter().any(|node| node.id == id) {
            continue;
        }
        let used: BTreeSet<u16> = nodes.iter().flat_map(ports_of).collect();
        let http_ports = first.port()..=u16::MAX - PEER_PORT_OFFSET;
        let mut candidates = http_ports.map(|port| ConfiguredNode { id, http: first.with_port(port), peer: None });
        let Some(node) = candidates.find(|node| ports_of(node).is_disjoint(&used)) else {
            let message = format!("no port above {first} is left for node {id}; hint: run `cloud-node ports`");
            return Err(ConfigError::Contradiction(message));
        };
        nodes.push(node);
    }
    nodes.sort_by_key(|node| node.id);
    Ok(nodes)
}

/// Returns the HTTP, peer and share link ports of a node.
pub fn ports_of(node: &ConfiguredNode) -> BTreeSet<u16> {
    let mut ports = BTreeSet::from([node.http.port(), node.peer_address().port()]);
    ports.extend(node.http.port().checked_add(SHARE_LINK_PORT_OFFSET));
    ports
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns `text` in every supported encoding.
    fn saved_forms(text: &str) -> [Vec<u8>; 4] {
        let marked = format!("\u{feff}{text}");
        let little_endian = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        [text.into(), marked.into_bytes(), little_endian, big_endian]
    }

    fn new_ports() -> HttpPorts {
        (1..=3).map(|id| (NodeId(id), 14_000 + id)).collect()
    }

    #[test]
    fn only_loopback_ports_change() {
        for template in [
            "# Café, 127.0.0.1:8001\n[[nodes]]\nid = 1\nhttp = \"127.0.0.1:HTTP1\" # first\n\n\n",
            "[[nodes]]\npeer = \"[::1]:PEER2\"\nhttp=\"[::1]:HTTP2\"\nid = 2\n[http]\ntls = 'auto'",
            "nodes = [{ id = 3, http = \"127.0.0.1:HTTP3\" },\n  { id = 1, http = '10.0.0.1:8001' }]\n",
        ] {
            for newline in ["\n", "\r\n"] {
                let template = template.replace('\n', newline);
                let after = template.replace("HTTP", "1400").replace("PEER", "1500");
                for before in saved_forms(&template.replace("HTTP", "800").replace("PEER", "70")) {
                    assert_eq!(replace_ports(&before, &new_ports()), Ok(after.clone().into_bytes()), "{template}");
                }
            }
        }
    }

    #[test]
    fn file_without_nodes_gets_the_default_nodes() {
        for text in ["", "# comment", "[jobs]\nworkers = 2\n", "[jobs]\r\nworkers = 2\r\n"] {
            for before in saved_forms(text) {
                let after = String::from_utf8(replace_ports(&before, &new_ports()).unwrap()).unwrap();
                assert!(after.starts_with(text));
                let config: ClusterConfig = toml::from_str(&after).unwrap();
                let ports: HttpPorts = config.nodes.iter().map(|node| (node.id, node.http.port())).collect();
                assert_eq!(ports, new_ports());
            }
        }
    }

    #[test]
    fn resized_cluster_keeps_configured_nodes_and_shares_no_port() {
        for ports in [[8301, 8302, 8303], [8003, 8002, 8001], [8001, 9002, 10_003]] {
            let mut configured = ClusterConfig::default().nodes;
            for (node, port) in configured.iter_mut().zip(ports) {
                node.http = node.http.with_port(port);
            }
            for count in 1..=31 {
                let nodes = local_nodes(&configured, count).unwrap();
                assert!(nodes.iter().zip(&configured).all(|(node, configured)| node == configured));
                let used: BTreeSet<u16> = nodes.iter().flat_map(ports_of).collect();
                assert_eq!(used.len(), 3 * usize::from(count), "{nodes:?}");
            }
        }
    }

    #[test]
    fn new_nodes_get_the_unused_ports_from_the_lowest_one() {
        let node = |id, port| ConfiguredNode {
            id: NodeId(id),
            http: ConfiguredNode::localhost(id).http.with_port(port),
            peer: None,
        };
        let nodes = local_nodes(&[node(1, 8303), node(3, 8301)], 4).unwrap();
        assert_eq!(nodes, [node(1, 8303), node(2, 8302), node(3, 8301), node(4, 8304)]);
        let error = local_nodes(&[node(1, 64_535)], 3).unwrap_err().to_string();
        assert!(error.contains("no port above 127.0.0.1:64535 is left for node 2"), "{error}");
    }
}
