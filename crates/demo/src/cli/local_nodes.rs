//! Finds a cluster that is already running. With `--attach`, this module fills in the cluster's addresses and secrets.
//! Without `--attach`, it warns that the demo will not use the nodes that run on this computer.

use std::path::PathBuf;

use image_cloud_admin::node_runner::is_listening;
use image_cloud_base::config::secrets::{
    ADMIN_TOKEN_FILE, CA_CERT_FILE, CLUSTER_KEY_FILE, cluster_name_from_ca, read_certificates,
};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};
use image_cloud_base::diagnostic;
use image_cloud_client::api::{credentials_directory, is_reachable};
use image_cloud_client::selection::ClusterOptions;

use crate::run::arguments::DemoArguments;
use crate::run::setup::SetupError;

/// A single lost packet can make a probe time out, so a node is probed several times.
const PROBE_ATTEMPTS: usize = 3;

/// Returns a notice if configured nodes are running. Only loopback addresses of nodes with local data are probed.
pub fn running_notice() -> Option<String> {
    let config = ClusterOptions::from_env().load_local().ok()?.config;
    let is_local = |node: &&ConfiguredNode| node.http.is_loopback() && config.node_directory(node.id).exists();
    let running_count = config.nodes.iter().filter(is_local).filter(|node| is_listening(&node.http)).count();
    let nodes_are = match running_count {
        0 => return None,
        1 => "1 node is".to_owned(),
        count => format!("{count} nodes are"),
    };
    Some(format!(
        "note: {nodes_are} already running here, but the demo starts its own cluster\nhint: to test the running \
         cluster, run `{}`",
        attach_command(&config)
    ))
}

/// Returns the command that tests the local cluster.
///
/// The user's other options are left out, because many of them conflict with `--attach`. The command names the cluster
/// if possible, because `--attach` alone would prefer a cluster that the user joined more recently.
fn attach_command(config: &ClusterConfig) -> String {
    let authorities = read_certificates(&credentials_directory(config).join(CA_CERT_FILE)).unwrap_or_default();
    if let [ca] = &authorities[..]
        && let Some(id) = cluster_name_from_ca(ca)
    {
        return format!("demo --attach --cluster {id:.8}");
    }
    "demo --attach".to_owned()
}

/// Fills in what `--attach` implies: the cluster's addresses and its secrets, unless they are given.
pub fn complete_attach(arguments: &mut DemoArguments, from_variables: ClusterOptions) -> Result<(), SetupError> {
    let DemoArguments { attach: attach_urls, cluster_key, admin_token_file, ca, .. } = arguments;
    let mut options = ClusterOptions {
        cluster: arguments.cluster.clone(),
        ca: ca.clone(),
        admin_token_file: admin_token_file.clone(),
        ..from_variables
    };
    let user_gave_addresses = !attach_urls.is_empty();
    if user_gave_addresses {
        options.nodes.clone_from(attach_urls);
    }
    // The errors are worded for `client`, whose `--nodes` is the demo's `--attach`.
    let selection =
        options.select().map_err(|error| SetupError::Usage(error.to_string().replace("--nodes", "--attach")))?;
    if let Some(note) = &selection.note {
        diagnostic!("note: {note}");
    }
    arguments.expected_cluster.clone_from(&selection.credentials.cluster);
    let other_cluster_hints = selection.hints();
    let selected_urls: Vec<String> = selection.nodes.into_iter().map(|node| node.url).collect();
    attach_urls.clone_from(&selected_urls);

    // With explicit addresses, the stored secrets are used only if TLS needs a CA certificate and none was specified.
    let is_ca_missing = !is_plaintext(&selected_urls) && ca.is_none();
    if user_gave_addresses && !is_ca_missing {
        return Ok(());
    }

    fail_early_if_down(&selected_urls, &other_cluster_hints)?;
    if let Some(secrets_directory) = &selection.secrets {
        default_to_existing(cluster_key, secrets_directory.join(CLUSTER_KEY_FILE));
        default_to_existing(admin_token_file, secrets_directory.join(ADMIN_TOKEN_FILE));
        default_to_existing(ca, secrets_directory.join(CA_CERT_FILE));
    }
    Ok(())
}

/// Fails if no node is up and there is specific advice: a plaintext cluster can be started with `cloud-node up`, and a
/// user who has several clusters may have meant another one.
///
/// `other_cluster_hints` is a suffix for the message, with one `; hint: …` for each of the user's other clusters.
fn fail_early_if_down(urls: &[String], other_cluster_hints: &str) -> Result<(), SetupError> {
    let has_advice = is_plaintext(urls) || !other_cluster_hints.is_empty();
    if !has_advice {
        return Ok(());
    }
    if urls.iter().any(|url| is_up(url)) {
        return Ok(());
    }
    let how_to_start = if is_plaintext(urls) { "with `cloud-node up`" } else { "on their computers" };
    Err(SetupError::Unavailable(format!(
        "no node is running at {}; hint: start the nodes {how_to_start}, run `client join` with a join code, or \
         specify a cluster with --attach URL{other_cluster_hints}",
        urls.join(", ")
    )))
}

fn is_up(url: &str) -> bool {
    (0..PROBE_ATTEMPTS).any(|_| is_reachable(url))
}

fn is_plaintext(urls: &[String]) -> bool {
    urls.iter().all(|url| url.starts_with("http:"))
}

/// Sets an option that the user did not give to `default`, if that file exists.
fn default_to_existing(option: &mut Option<PathBuf>, default: PathBuf) {
    if option.is_none() && default.exists() {
        *option = Some(default);
    }
}
