//! The nodes of this directory's configuration, or else the cluster that `client join` has joined: the default for
//! `--attach`, and a notice when a run does not use local nodes.

use std::path::PathBuf;

use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, CA_CERT_FILE, CLUSTER_KEY_FILE};
use image_cloud_base::config::{ConfiguredNode, expand_tilde};
use image_cloud_client::api::credentials_directory;
use image_cloud_client::keystore::{AdministeredCluster, KeyStore, require_single_cluster};
use image_cloud_client::node_runner::{NodeRunnerError, SelectedCluster, is_listening};

use crate::run::options::DemoArguments;
use crate::run::setup::SetupError;

fn path_from_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from).map(expand_tilde)
}

fn select_cluster() -> Result<SelectedCluster, NodeRunnerError> {
    SelectedCluster::load(path_from_env("CLOUD_CONFIG").as_deref(), path_from_env("CLOUD_DATA").as_deref())
}

/// Returns a notice if configured nodes are running. Only loopback addresses of nodes with local data are probed.
pub fn running_notice() -> Option<String> {
    let config = select_cluster().ok()?.config;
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

/// Fills in what `--attach` implies: the cluster's addresses and its secrets, unless they are given.
pub fn complete_attach(arguments: &mut DemoArguments) -> Result<(), SetupError> {
    let urls: Vec<String> = arguments.attach.iter().map(|url| url.trim_end_matches('/').to_owned()).collect();
    let Some((nodes, directory)) = find_cluster(&urls, arguments.ca.is_some())? else { return Ok(()) };
    let DemoArguments { attach, cluster_key, admin_token_file, ca, .. } = arguments;
    *attach = nodes;
    for (path, file) in [(cluster_key, CLUSTER_KEY_FILE), (admin_token_file, ADMIN_TOKEN_FILE), (ca, CA_CERT_FILE)] {
        *path = path.take().or(Some(directory.join(file)).filter(|path| path.exists()));
    }
    Ok(())
}

/// Returns the addresses and the directory of secrets, or `None` if the given `urls` need none.
fn find_cluster(urls: &[String], has_ca: bool) -> Result<Option<(Vec<String>, PathBuf)>, SetupError> {
    let usage_error = |error: NodeRunnerError| SetupError::Usage(error.to_string());
    if !urls.is_empty() {
        if has_ca || !urls.iter().any(|url| url.starts_with("https:")) {
            return Ok(None);
        }
        let local = || select_cluster().map(|selected| credentials_directory(&selected.config)).map_err(usage_error);
        return Ok(Some((urls.to_vec(), find_joined(urls).map_or_else(local, |joined| Ok(joined.directory))?)));
    }
    let selected = select_cluster().map_err(usage_error)?;
    let config = &selected.config;
    let mut nodes: Vec<String> = selected.addresses().map_err(usage_error)?.into_iter().map(|node| node.url).collect();
    let mut directory = credentials_directory(config);
    if config.nodes.iter().all(|node| node.http.is_loopback() && !is_listening(&node.http)) {
        let Some(joined) = find_joined(&[]).filter(|_| selected.file.is_none() && !directory.exists()) else {
            let alternative = match directory.exists() {
                true => "change to a directory without a local cluster to use the one that you joined",
                false => "run `client join` with a join code",
            };
            return Err(SetupError::Unavailable(format!(
                "no node is running at {}; hint: start the nodes with `cloud-node up`, {alternative}, or specify a cluster with --attach URL",
                nodes.join(", ")
            )));
        };
        (nodes, directory) = (joined.nodes, joined.directory);
    }
    Ok(Some((nodes, directory)))
}

/// Finds the joined cluster at `urls`, or the only one if `urls` is empty.
fn find_joined(urls: &[String]) -> Option<AdministeredCluster> {
    let directory = path_from_env("CLOUD_KEYS").or_else(KeyStore::default_directory).filter(|path| path.exists())?;
    let store = KeyStore::open(&directory).ok()?;
    let clusters = store.clusters().ok()?;
    let clusters = if urls.is_empty() { require_single_cluster(clusters).ok()? } else { clusters };
    store.find_administered(&clusters, urls)
}
