//! Writes the configuration of a Caddy reverse proxy for share links.
//!
//! The first line holds a hash of the rest of the file. If they do not match, the user has edited the file, and it is
//! never overwritten.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;

use image_cloud_base::config::{ClusterConfig, ConfiguredNode};
use image_cloud_client::selection::LocalClusterError;
use image_cloud_protocol::membership::SHARE_LINK_PORT_OFFSET;

use super::link_address::{LinkAddress, write_file};

const TEMPLATE: &str = include_str!("Caddyfile.template");

/// The result of [`update_caddyfile`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CaddyfileUpdate {
    Unchanged,
    Written,
    /// The file was edited and is outdated, so the new configuration was written to this path instead.
    WrittenBeside(PathBuf),
}

pub fn caddyfile_path(config: &ClusterConfig) -> PathBuf {
    config.data.join("Caddyfile")
}

/// Writes the Caddyfile for `address` and the configured nodes, unless the user has edited it.
///
/// # Errors
/// Fails on an I/O error.
pub fn update_caddyfile(config: &ClusterConfig, address: &LinkAddress) -> Result<CaddyfileUpdate, LocalClusterError> {
    let path = caddyfile_path(config);
    let body = render(config, address);
    let header = checksum_header(&body);
    let text = format!("{header}\n{body}");
    let existing = match fs::read(&path) {
        Ok(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(source) => return Err(LocalClusterError::File { path, source }),
    };
    // A file with this header was generated from the same settings, so it is up to date even if it was edited.
    if existing.as_ref().is_some_and(|existing| existing.contains(&header)) {
        return Ok(CaddyfileUpdate::Unchanged);
    }

    let may_overwrite = !path.is_symlink() && existing.as_deref().is_none_or(is_unedited);
    if may_overwrite {
        write_file(&path, &text)?;
        return Ok(CaddyfileUpdate::Written);
    }

    // Leave the user's file alone, and write the update next to it.
    let update_path = path.with_extension("new");
    if fs::read_to_string(&update_path).is_ok_and(|earlier_update| earlier_update.contains(&header)) {
        return Ok(CaddyfileUpdate::Unchanged);
    }
    write_file(&update_path, &text)?;
    Ok(CaddyfileUpdate::WrittenBeside(update_path))
}

fn checksum_header(body: &str) -> String {
    let hash = blake3::hash(body.as_bytes()).to_hex();
    format!("# Written by `cloud-node up`, which updates this file until you edit it. Checksum: {}", &hash[..16])
}

fn is_unedited(text: &str) -> bool {
    text.split_once('\n').is_some_and(|(first_line, body)| first_line == checksum_header(body))
}

fn render(config: &ClusterConfig, address: &LinkAddress) -> String {
    let upstreams: Vec<String> = config.nodes.iter().filter_map(|node| upstream_address(config, node)).collect();
    // If the address has a path, redirect `/path` to `/path/`, because the share page uses relative URLs. Requests
    // outside the path get a 404.
    let routing_directives = match address.path() {
        "" => "handle".to_owned(),
        path => format!("redir {path} {path}/ 308\n\thandle {{\n\t\trespond 404\n\t}}\n\thandle_path {path}/*"),
    };
    TEMPLATE
        .replace("@ADDRESS@", &address.to_string())
        .replace("@ORIGIN@", &address.origin())
        .replace("@HANDLE@", &routing_directives)
        .replace("@UPSTREAMS@", &upstreams.join(" "))
}

/// Returns the address at which `node` serves share links, or `None` if that port would be out of range.
fn upstream_address(config: &ClusterConfig, node: &ConfiguredNode) -> Option<String> {
    let port = node.http.port().checked_add(SHARE_LINK_PORT_OFFSET)?;
    if node.http.is_loopback() || config.links.listen.is_none() {
        Some(SocketAddr::new(config.links.local_ip(), port).to_string())
    } else {
        Some(node.http.with_port(port).to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_follows_the_address_and_nodes_until_it_is_edited() {
        let root = tempfile::tempdir().unwrap();
        let mut config = ClusterConfig { data: root.path().join("data"), ..ClusterConfig::default() };
        let path = caddyfile_path(&config);
        let update = |config: &ClusterConfig, url: &str| update_caddyfile(config, &url.parse().unwrap()).unwrap();
        let read = || fs::read_to_string(&path).unwrap();
        assert_eq!(update(&config, "https://a.org"), CaddyfileUpdate::Written);
        assert!(read().contains("reverse_proxy 127.0.0.1:10001 127.0.0.1:10002 127.0.0.1:10003 {"), "{}", read());
        assert!(!read().contains(":800") && !read().contains('@'), "{}", read());
        assert_eq!(update(&config, "https://a.org"), CaddyfileUpdate::Unchanged);
        assert_eq!(update(&config, "https://b.org:8443/photos"), CaddyfileUpdate::Written);
        assert!(read().contains("\nhttps://b.org:8443 {") && read().contains("handle_path /photos/* {"), "{}", read());
        config.nodes.push(ConfiguredNode::localhost(4));
        assert_eq!(update(&config, "https://b.org:8443/photos"), CaddyfileUpdate::Written);
        assert!(read().contains(":10004"), "{}", read());

        let edited = read() + "# mine\n";
        fs::write(&path, &edited).unwrap();
        assert_eq!(update(&config, "https://b.org:8443/photos"), CaddyfileUpdate::Unchanged);
        let beside = config.data.join("Caddyfile.new");
        assert_eq!(update(&config, "https://c.org"), CaddyfileUpdate::WrittenBeside(beside.clone()));
        assert_eq!(update(&config, "https://c.org"), CaddyfileUpdate::Unchanged, "the warning is not repeated");
        assert!(fs::read_to_string(beside).unwrap().contains("https://c.org {"));
        assert_eq!(read(), edited);
    }

    #[test]
    fn upstream_is_the_host_of_a_node_only_if_links_are_served_on_the_network() {
        let remote = ConfiguredNode { http: "192.0.2.2:8002".parse().unwrap(), ..ConfiguredNode::localhost(2) };
        let nodes = [ConfiguredNode::localhost(1), remote];
        let mut config = ClusterConfig::default();
        for (listen, expected) in [
            (None, ["127.0.0.1:10001", "127.0.0.1:10002"]),
            (Some("0.0.0.0"), ["127.0.0.1:10001", "192.0.2.2:10002"]),
            (Some("192.0.2.9"), ["192.0.2.9:10001", "192.0.2.2:10002"]),
        ] {
            config.links.listen = listen.map(|ip| ip.parse().unwrap());
            assert_eq!(nodes.each_ref().map(|node| upstream_address(&config, node).unwrap()), expected);
        }
    }
}
