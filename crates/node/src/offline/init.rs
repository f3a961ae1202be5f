//! `cloud-node init`: generates the secrets for a multi-machine cluster and prints deployment instructions.
//!
//! A bundle is a directory with the secrets of one node, which the operator copies to that node's machine.

use std::collections::BTreeSet;
use std::path::Path;

use image_cloud_base::cli::format_warning;
use image_cloud_base::config::secrets::NODE_VALIDITY_YEARS;
use image_cloud_base::config::secrets::bundles::{self, BundleAction, GeneratedSecretBundles};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};
use image_cloud_base::terminal::one_line;
use image_cloud_protocol::units::format::{format_list, pluralize};

use super::error::NodeError;

/// Creates the secrets bundles in `out` and returns deployment instructions for the operator.
///
/// # Errors
/// Fails if a node has a wildcard address or the bundles cannot be created.
pub fn init(config: &ClusterConfig, out: &Path, action: BundleAction) -> Result<String, NodeError> {
    if let Some(node) = config.nodes.iter().find(|node| node.http.is_unspecified()) {
        return Err(NodeError::UnspecifiedAddress { address: node.http.clone() });
    }
    let bundles = bundles::generate(out, &config.nodes, action)?;
    Ok(format_instructions(config, &bundles, action))
}

/// Creates a bundle for an additional node of the cluster whose secrets are in `out`, and returns deployment
/// instructions for the operator.
pub fn add(node: &ConfiguredNode, out: &Path) -> Result<String, NodeError> {
    let bundles = bundles::generate(out, std::slice::from_ref(node), BundleAction::Add)?;
    let ConfiguredNode { id, http, .. } = node;
    let path = bundles.nodes.first().map(|(_, path)| path.clone()).unwrap_or_default();
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(format!(
        "Created the bundle for node {id} ({http}), valid for {NODE_VALIDITY_YEARS} years. Copy {} to that node's \
         machine only, put the cluster's existing cluster.toml next to it, and on that machine run:\n  cloud-node \
         {id} --listen {http} --secrets {name} --join\nThen add the node from this machine:\n  client --ca \
         {operator_dir}/ca.pem --admin-token-file {operator_dir}/admin.token members add {id} {http}\n(use `members replace \
         {id} {http}` if it replaces an existing node {id})\n",
        one_line(path.display()),
        operator_dir = one_line(bundles.operator.display()),
    ))
}

fn format_instructions(config: &ClusterConfig, bundles: &GeneratedSecretBundles, action: BundleAction) -> String {
    let mut lines = Vec::new();
    let operator_dir = one_line(bundles.operator.display());
    let nodes = pluralize(bundles.nodes.len() as u64, "node", "nodes");
    match action {
        BundleAction::Create => lines.push(format!("Created secrets for a new cluster of {nodes}.")),
        BundleAction::Renew | BundleAction::Add => {
            lines.push(format!(
                "Issued new certificates for {nodes}. The cluster key, CA and admin token are unchanged."
            ));
        }
    }
    lines.push(format!(
        "The certificates are valid for {NODE_VALIDITY_YEARS} years. Renew them with: cloud-node init --renew --out \
         DIR\n"
    ));

    let files_to_copy = match action {
        BundleAction::Create => "each directory",
        // A machine may have cluster keys that its bundle here lacks, and copying everything would overwrite them.
        BundleAction::Renew | BundleAction::Add => {
            "node-N.pem and node-N.key, but not the cluster keys, from each directory"
        }
    };
    lines.push(format!(
        "Copy {files_to_copy} to its own machine only, preserving permissions (on Linux and macOS, 0700 for the \
         directory and 0600 for its files):"
    ));
    for ((id, path), node) in bundles.nodes.iter().zip(&config.nodes) {
        lines.push(format!(
            "  {}  to node {id}'s machine ({}), then on that machine run: cloud-node {id} --secrets {}",
            one_line(path.display()),
            node.http.host(),
            path.file_name().unwrap_or_default().to_string_lossy()
        ));
    }
    lines.push(
        "\nAlso copy the same configuration to every machine, as cluster.toml next to that directory.".to_owned(),
    );

    let ports: BTreeSet<u16> =
        config.nodes.iter().flat_map(|node| [node.http.port(), node.peer_address().port()]).collect();
    lines.push(format!("Allow incoming TCP ports {} in the firewalls of those machines.", format_list(&ports)));
    lines.push(format!("Keep {operator_dir} private: its ca.key can issue certificates for new nodes."));
    lines.push(format!(
        "Clients need two files from it: client --ca {operator_dir}/ca.pem --admin-token-file {operator_dir}/admin.token \
         status"
    ));

    if let Some(warning) = config.size_warning() {
        lines.push(format!("\n{}", format_warning(warning)));
    }
    if let Some(warning) = loopback_warning(config) {
        lines.push(format!("\n{}", format_warning(warning)));
    }
    lines.join("\n") + "\n"
}

/// Returns a warning that names the nodes with a loopback address, if there are any.
fn loopback_warning(config: &ClusterConfig) -> Option<String> {
    let ids: Vec<_> = config.nodes.iter().filter(|node| node.http.is_loopback()).map(|node| node.id).collect();
    if ids.is_empty() {
        return None;
    }
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    Some(format!(
        "other machines cannot reach the loopback address of {noun} {}; hint: configure the real addresses, then run \
         this command again with --renew, because the certificates include them",
        format_list(ids)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_list_bundles_and_destinations() {
        let root = tempfile::tempdir().unwrap();
        let out = root.path().join("secrets");
        let text = init(&ClusterConfig::default(), &out, BundleAction::Create).unwrap();
        for expected in ["node-1  to node 1's machine", "--secrets node-3", "operator private", "5 years", "loopback"] {
            assert!(text.contains(expected), "expected {expected:?} in {text}");
        }
        let text = init(&ClusterConfig::default(), &out, BundleAction::Renew).unwrap();
        assert!(text.contains("new certificates"), "{text}");

        let new_node = ConfiguredNode {
            id: image_cloud_protocol::id::NodeId(4),
            http: "10.0.0.4:8001".parse().unwrap(),
            peer: None,
        };
        let original_cert = std::fs::read(out.join("node-1/node-1.pem")).unwrap();
        let text = add(&new_node, &out).unwrap().replace(std::path::MAIN_SEPARATOR, "/");
        for expected in
            ["secrets/node-4", "--listen 10.0.0.4:8001 --secrets node-4 --join", "members add 4 10.0.0.4:8001"]
        {
            assert!(text.contains(expected), "expected {expected:?} in {text}");
        }
        assert!(image_cloud_base::config::secrets::load_bundle(&out.join("node-4"), new_node.id).is_ok());
        assert_eq!(
            std::fs::read(out.join("node-1/node-1.pem")).unwrap(),
            original_cert,
            "existing bundles should be unchanged"
        );
    }
}
