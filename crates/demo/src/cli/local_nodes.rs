//! The nodes of this directory's configuration, or else the cluster that `client join` has joined: the default for
//! `--attach`, and a notice when a run does not use local nodes.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{
    ADMIN_TOKEN_FILE, CA_CERT_FILE, CLUSTER_KEY_FILE, cluster_name_from_ca, read_certificates,
};
use image_cloud_base::config::{ConfiguredNode, expand_tilde};
use image_cloud_client::api::credentials_directory;
use image_cloud_client::keystore::{AdministeredCluster, KeyStore, require_single_cluster};
use image_cloud_client::node_runner::{NodeRunnerError, SelectedCluster, is_listening};

use super::flags::flag;
use crate::run::options::DemoRunOptions;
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

/// Returns the flags that `--attach` implies: the cluster's addresses if `urls` is empty, and each secret for which
/// `is_set` returns `false`.
pub fn attach_flags(urls: &[String], is_set: impl Fn(&str) -> bool) -> Result<Vec<OsString>, SetupError> {
    let secret_flags = |directory: &Path| {
        let files = [("cluster_key", CLUSTER_KEY_FILE), ("admin_token_file", ADMIN_TOKEN_FILE), ("ca", CA_CERT_FILE)];
        let files = files.into_iter().filter(|(id, file)| !is_set(id) && directory.join(file).exists());
        files.map(|(id, file)| flag(&id.replace('_', "-"), directory.join(file))).collect::<Vec<_>>()
    };
    let usage_error = |error: NodeRunnerError| SetupError::Usage(error.to_string());
    if !urls.is_empty() {
        if is_set("ca") || !urls.iter().any(|url| url.starts_with("https:")) {
            return Ok(Vec::new());
        }
        let local = || select_cluster().map(|selected| credentials_directory(&selected.config)).map_err(usage_error);
        return Ok(secret_flags(&find_joined(urls).map_or_else(local, |joined| Ok(joined.directory))?));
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
    Ok([vec![flag("attach", nodes.join(","))], secret_flags(&directory)].concat())
}

/// Finds the joined cluster at `urls`, or the only one if `urls` is empty.
fn find_joined(urls: &[String]) -> Option<AdministeredCluster> {
    let directory = path_from_env("CLOUD_KEYS").or_else(KeyStore::default_directory).filter(|path| path.exists())?;
    let store = KeyStore::open(&directory).ok()?;
    let clusters = store.clusters().ok()?;
    let clusters = if urls.is_empty() { require_single_cluster(clusters).ok()? } else { clusters };
    store.find_administered(&clusters, urls)
}

/// Whether the default cluster key exists, and does not belong to another cluster than the CA certificate `ca`.
pub fn has_key_for(ca: Option<&Path>) -> bool {
    let key = Path::new(DemoRunOptions::DEFAULT_KEY);
    let read = |path: &Path| {
        read_certificates(path).ok().filter(|found| found.iter().any(|ca| cluster_name_from_ca(ca).is_some()))
    };
    let authorities = ca.and_then(read).zip(read(&key.with_file_name(CA_CERT_FILE)));
    key.exists() && authorities.is_none_or(|(attached, local)| local.iter().any(|ca| attached.contains(ca)))
}
