//! `cloud-node init`: generates the secrets for a multi-machine cluster and prints deployment instructions.

use std::fmt::Write;
use std::path::Path;

use image_cloud_base::config::secrets::NODE_VALIDITY_YEARS;
use image_cloud_base::config::secrets::bundles::{self, BundleAction, Bundles};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};

use super::error::NodeError;

/// Creates the secrets bundles in `out` and returns deployment instructions for the operator.
///
/// # Errors
/// Fails if a node has a wildcard address or the bundles cannot be created.
pub fn init(config: &ClusterConfig, out: &Path, action: BundleAction) -> Result<String, NodeError> {
    if let Some(node) = config.nodes.iter().find(|node| node.http.is_unspecified()) {
        return Err(NodeError::FoundNowhere { address: node.http.clone() });
    }
    let bundles = bundles::generate(out, &config.nodes, action)?;
    Ok(format_instructions(config, &bundles, action))
}

/// Creates a bundle for an additional node of the cluster whose secrets are in `out`, and returns deployment
/// instructions for the operator.
pub fn add(node: &ConfiguredNode, out: &Path) -> Result<String, NodeError> {
    let bundles = bundles::generate(out, std::slice::from_ref(node), BundleAction::Add)?;
    let (id, http) = (node.id, &node.http);
    let path = bundles.nodes.first().map(|(_, path)| path.clone()).unwrap_or_default();
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    Ok(format!(
        "Made the bundle of node {id}, for {http}, valid for {NODE_VALIDITY_YEARS} years. Copy {} to its machine, and nowhere else, with the others' \
         cluster.toml beside it, and there:\n  \
         cloud-node {id} --listen {http} --secrets {name} --join\n\
         Then let it in, from here:\n  \
         client --ca {operator}/ca.pem --admin-token-file {operator}/admin.token members add {id} {http}\n\
         (or `members replace {id} {http}` if it takes the place of the node {id} that there is)\n",
        path.display(),
        operator = bundles.operator.display(),
    ))
}

fn format_instructions(config: &ClusterConfig, bundles: &Bundles, action: BundleAction) -> String {
    let mut text = String::new();
    let mut line = |message: String| {
        let _ = writeln!(text, "{message}");
    };
    let operator = bundles.operator.display();
    match action {
        BundleAction::Create => line(format!("Made the secrets of a new cluster of {} nodes.", bundles.nodes.len())),
        BundleAction::Renew | BundleAction::Add => line(format!(
            "Made new certificates for {} nodes; cluster key, authority and admin token are the same as before.",
            bundles.nodes.len()
        )),
    }
    line(format!("The certificates are valid for {NODE_VALIDITY_YEARS} years; after that: cloud-node init --renew.\n"));
    line(
        "Copy each directory to its machine, and nowhere else; its mode stays 0700, that of the files 0600:".to_owned(),
    );
    for ((id, path), node) in bundles.nodes.iter().zip(&config.nodes) {
        line(format!(
            "  {}  to the machine of node {id} ({}), there: cloud-node {id} --secrets {}",
            path.display(),
            node.http.host(),
            path.file_name().unwrap_or_default().to_string_lossy()
        ));
    }
    line(
        "\nCopy the configuration, the same for all, to each machine too, as cluster.toml beside that directory."
            .to_owned(),
    );
    line(format!("{operator} stays with you: with its ca.key new nodes can be let in."));
    line(format!(
        "Clients need two of its files: client --ca {operator}/ca.pem --admin-token-file {operator}/admin.token status"
    ));
    if let Some(warning) = config.size_warning() {
        line(format!("\nBeware: {warning}."));
    }
    let loopback = config.nodes.iter().filter(|node| node.http.is_loopback());
    let loopback: Vec<String> = loopback.map(|node| node.id.to_string()).collect();
    if !loopback.is_empty() {
        line(format!(
            "\nBeware: the configuration has loopback addresses for node {}, which other machines cannot reach. Write the real ones \
             there and run this again with --renew: they stand in the certificates.",
            loopback.join(", ")
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_list_bundles_and_destinations() {
        let root = tempfile::tempdir().unwrap();
        let out = root.path().join("secrets");
        let text = init(&ClusterConfig::default(), &out, BundleAction::Create).unwrap();
        for expected in
            ["node-1  to the machine of node 1", "--secrets node-3", "operator stays with you", "5 years", "loopback"]
        {
            assert!(text.contains(expected), "{expected:?} is missing in {text}");
        }
        let text = init(&ClusterConfig::default(), &out, BundleAction::Renew).unwrap();
        assert!(text.contains("new certificates"), "{text}");

        let new_node =
            ConfiguredNode { id: image_cloud_base::id::NodeId(4), http: "10.0.0.4:8001".parse().unwrap(), peer: None };
        let original_cert = std::fs::read(out.join("node-1/node-1.pem")).unwrap();
        let text = add(&new_node, &out).unwrap();
        for expected in
            ["secrets/node-4", "--listen 10.0.0.4:8001 --secrets node-4 --join", "members add 4 10.0.0.4:8001"]
        {
            assert!(text.contains(expected), "{expected:?} is missing in {text}");
        }
        assert!(image_cloud_base::config::secrets::load_bundle(&out.join("node-4"), new_node.id).is_ok());
        assert_eq!(std::fs::read(out.join("node-1/node-1.pem")).unwrap(), original_cert, "the others keep theirs");
    }
}
