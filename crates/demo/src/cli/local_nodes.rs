//! The nodes of this directory's configuration, as started by `cloud-node` or `run_nodes.sh`: the default for
//! `--attach`, and a notice when a run does not use them.

use std::ffi::OsString;
use std::path::PathBuf;

use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, CA_CERT_FILE, CLUSTER_KEY_FILE};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, expand_tilde};
use image_cloud_client::node_runner::{NodeRunnerError, SelectedCluster, is_listening};

use super::flags::flag;
use crate::setup::SetupError;

fn load_config() -> Result<ClusterConfig, NodeRunnerError> {
    let path = |name| std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from).map(expand_tilde);
    Ok(SelectedCluster::load(path("CLOUD_CONFIG").as_deref(), path("CLOUD_DATA").as_deref())?.config)
}

/// Returns a notice if configured nodes are running. Only loopback addresses of nodes with local data are probed.
pub fn running_notice() -> Option<String> {
    let config = load_config().ok()?;
    let is_local = |node: &&ConfiguredNode| node.http.is_loopback() && config.node_directory(node.id).exists();
    let running = match config.nodes.iter().filter(is_local).filter(|node| is_listening(&node.http)).count() {
        0 => return None,
        1 => "1 node is".to_owned(),
        count => format!("{count} nodes are"),
    };
    Some(format!(
        "note: {running} already running here, but the demo starts its own cluster\nhint: add --attach to send the \
         load to the running cluster"
    ))
}

/// Returns the flags for the configured cluster: its addresses, and each secret for which `is_set` returns `false`.
pub fn attach_flags(is_set: impl Fn(&str) -> bool) -> Result<Vec<OsString>, SetupError> {
    let config = load_config().map_err(|error| SetupError::Usage(error.to_string()))?;
    let urls = config.nodes.iter().map(|node| config.url(node)).collect::<Vec<_>>().join(",");
    if config.nodes.iter().all(|node| node.http.is_loopback() && !is_listening(&node.http)) {
        return Err(SetupError::Unavailable(format!(
            "no node is running at {}; hint: start the nodes with `cloud-node up`, or specify a cluster \
             with --attach URL",
            urls.replace(',', ", ")
        )));
    }
    let mut flags = vec![flag("attach", urls)];
    for (id, file) in [("cluster_key", CLUSTER_KEY_FILE), ("admin_token_file", ADMIN_TOKEN_FILE), ("ca", CA_CERT_FILE)]
    {
        let path = config.secrets_directory().join(file);
        if !is_set(id) && path.exists() {
            flags.push(flag(&id.replace('_', "-"), path));
        }
    }
    Ok(flags)
}
