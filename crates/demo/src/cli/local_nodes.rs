//! The running cluster: the target of `--attach`, and a notice when a run does not use it.

use image_cloud_base::config::secrets::{
    ADMIN_TOKEN_FILE, CA_CERT_FILE, CLUSTER_KEY_FILE, cluster_name_from_ca, read_certificates,
};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};
use image_cloud_base::diagnostic;
use image_cloud_client::api::{credentials_directory, is_reachable};
use image_cloud_client::node_runner::is_listening;
use image_cloud_client::selection::ClusterOptions;

use crate::run::options::DemoArguments;
use crate::run::setup::SetupError;

/// Returns a notice if configured nodes are running. Only loopback addresses of nodes with local data are probed.
pub fn running_notice() -> Option<String> {
    let config = ClusterOptions::from_env().load_local().ok()?.config;
    let is_local = |node: &&ConfiguredNode| node.http.is_loopback() && config.node_directory(node.id).exists();
    let running = match config.nodes.iter().filter(is_local).filter(|node| is_listening(&node.http)).count() {
        0 => return None,
        1 => "1 node is".to_owned(),
        count => format!("{count} nodes are"),
    };
    Some(format!(
        "note: {running} already running here, but the demo starts its own cluster\nhint: to test the running \
         cluster, run `{}`",
        attach_command(&config)
    ))
}

/// Returns a whole command, because many options of a run need the demo's own nodes. It names the cluster, because
/// `--attach` alone would prefer one that was joined later.
fn attach_command(config: &ClusterConfig) -> String {
    let authorities = read_certificates(&credentials_directory(config).join(CA_CERT_FILE)).unwrap_or_default();
    if let [ca] = &authorities[..]
        && let Some(id) = cluster_name_from_ca(ca)
    {
        return format!("demo --attach --cluster {id:.8}");
    }
    "demo --attach".to_owned()
}

/// Repeats the probe, because one lost packet outlasts it.
fn is_up(url: &str) -> bool {
    (0..3).any(|_| is_reachable(url))
}

/// Fills in what `--attach` implies: the cluster's addresses and its secrets, unless they are given.
pub fn complete_attach(arguments: &mut DemoArguments, cluster: Option<String>) -> Result<(), SetupError> {
    let DemoArguments { attach, cluster_key, admin_token_file, ca, .. } = arguments;
    let mut options = ClusterOptions {
        cluster,
        ca: ca.clone(),
        admin_token_file: admin_token_file.clone(),
        ..ClusterOptions::from_env()
    };
    let has_addresses = !attach.is_empty();
    if has_addresses {
        options.nodes.clone_from(attach);
    }
    let selection =
        options.select().map_err(|error| SetupError::Usage(error.to_string().replace("--nodes", "--attach")))?;
    if let Some(note) = &selection.note {
        diagnostic!("note: {note}");
    }
    let hints = selection.hints();
    *attach = selection.nodes.into_iter().map(|node| node.url).collect();
    let is_plaintext = attach.iter().all(|url| url.starts_with("http:"));
    if has_addresses && (is_plaintext || ca.is_some()) {
        return Ok(());
    }
    if (is_plaintext || !hints.is_empty()) && !attach.iter().any(|url| is_up(url)) {
        let start = if is_plaintext { "with `cloud-node up`" } else { "on their computers" };
        return Err(SetupError::Unavailable(format!(
            "no node is running at {}; hint: start the nodes {start}, run `client join` with a join code, or \
             specify a cluster with --attach URL{hints}",
            attach.join(", ")
        )));
    }
    for (path, file) in [(cluster_key, CLUSTER_KEY_FILE), (admin_token_file, ADMIN_TOKEN_FILE), (ca, CA_CERT_FILE)] {
        *path =
            path.take().or(selection.secrets.as_ref().map(|secrets| secrets.join(file)).filter(|path| path.exists()));
    }
    Ok(())
}
