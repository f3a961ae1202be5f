//! Periodic housekeeping: records resource warnings, and reloads the certificate and log level without a restart.
//!
//! The certificate is checked every minute and on SIGHUP (`systemctl reload`). If stdin is a terminal, SIGHUP keeps its
//! default action, because it then means that the terminal was closed.

use std::io::{IsTerminal, stdin};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::config::secrets::{self, Credentials, NodeSecrets, SecretsError, has_authority_key};
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::status::{Resources, Warning};
use image_cloud_base::time::{now, unix_millis};
use log::LevelFilter;
use rustix::fs::statvfs;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;

use super::options::NodeOptions;
use super::set_log_level;
use crate::admin::data_dir::DataDir;
use crate::http::Certificate;
use crate::services::{Node, warnings};
use crate::transport::NodeTls;

const EVERY: Duration = Duration::from_secs(5);
const CERTIFICATES_EVERY: Duration = Duration::from_secs(60);

/// Loads the node's secrets. `home` lists this machine's LAN addresses.
///
/// # Errors
/// Fails if the secrets are unreadable or invalid.
pub fn secrets_of(options: &NodeOptions, home: &[IpAddr]) -> Result<NodeSecrets, SecretsError> {
    let directory = options.config.secrets_directory();
    match &options.secrets_from {
        Some(cluster) => secrets::of_cluster_here(cluster, &directory, options.id),
        None if !home.is_empty() => secrets::of_machine_at(&directory, options.id, home),
        None => options.config.node_secrets(options.id),
    }
}

/// State for reloading the certificate while the node runs.
pub struct Upkeep {
    /// This machine's LAN addresses.
    pub home: Vec<IpAddr>,
    pub certificate: Arc<Certificate>,
    pub tls: NodeTls,
    /// The credentials currently in use.
    pub credentials: Credentials,
}

/// Runs the housekeeping loop while the node is active.
pub async fn watch(options: NodeOptions, directory: Arc<DataDir>, node: Arc<Node>, mut upkeep: Upkeep) {
    let mut hang_up = if stdin().is_terminal() { None } else { signal(SignalKind::hangup()).ok() };
    let mut interval = tokio::time::interval(EVERY);
    let (mut looked_at, renews_itself) = (now(), has_authority_key(&options.config.secrets_directory()));
    loop {
        let is_told = tokio::select! {
            _ = interval.tick() => false,
            Some(()) = async { hang_up.as_mut()?.recv().await } => true,
        };
        if is_told {
            log::info!("node {}: SIGHUP: reads its certificate and log level anew", options.id);
            take_log_level(&options);
        }
        if is_told || now().since(looked_at) >= CERTIFICATES_EVERY {
            looked_at = now();
            if let Err(error) = renew(&options, &mut upkeep).await {
                log::error!("node {}: the certificate stays as it was: {error}", options.id);
            }
        }
        let has = resources(&node, directory.path(), &options.config, &upkeep.credentials);
        take_note(&node, has, renews_itself);
    }
}

/// Installs the certificate on disk if it has changed. A node that holds the CA key first reissues the certificate if
/// renewal is due.
async fn renew(options: &NodeOptions, upkeep: &mut Upkeep) -> Result<(), String> {
    let (options, home) = (options.clone(), upkeep.home.clone());
    let node = options.id;
    let read = spawn_blocking(move || secrets_of(&options, &home).map_err(|error| error.to_string())).await;
    let credentials = read.map_err(|error| error.to_string())??.credentials;
    if credentials.certificate == upkeep.credentials.certificate {
        return Ok(());
    }
    upkeep
        .tls
        .renew(&credentials)
        .and_then(|()| upkeep.certificate.renew(&credentials))
        .map_err(|error| error.to_string())?;
    upkeep.credentials = credentials;
    log::info!("node {node}: uses a new certificate");
    Ok(())
}

/// Re-reads the configuration file and applies its log level.
fn take_log_level(options: &NodeOptions) {
    match ClusterConfig::load(options.config.origins.file()) {
        Ok(config) => set_log_level(config.log_level.map(LevelFilter::from)),
        Err(error) => log::error!("node {}: the log level stays as it was: {error}", options.id),
    }
}

fn resources(node: &Node, data: &Path, config: &ClusterConfig, credentials: &Credentials) -> Resources {
    let disk = statvfs(data).ok();
    Resources {
        ledger_bytes: node.ledger.raft.read(|ledger| ledger.footprint_bytes()).1,
        ledger_limit_bytes: config.limits.ledger_mib << 20,
        disk_free_bytes: disk.as_ref().map_or(0, |disk| disk.f_bavail * disk.f_frsize),
        disk_bytes: disk.as_ref().map_or(0, |disk| disk.f_blocks * disk.f_frsize),
        certificate_ends_unix_ms: credentials.ends_at_s() * 1000,
    }
}

/// Stores the current warnings for the node status, and records an event for each new one.
fn take_note(node: &Node, has: Resources, renews_itself: bool) {
    let now = unix_millis();
    let before = node.shared.signs.lock().1.clone();
    let found = warnings(node.shared.node(), &has, now, renews_itself).map(|(about, text)| {
        let since = before.iter().find(|before| before.about == about).map(|before| before.since_unix_ms);
        Warning { about, text, since_unix_ms: since.unwrap_or(now) }
    });
    let found: Vec<Warning> = found.collect();
    for new in found.iter().filter(|found| !before.iter().any(|before| before.about == found.about)) {
        node.shared.record(log::Level::Warn, EventKind::Alarm { text: new.text.clone() });
    }
    *node.shared.signs.lock() = (has, found);
}
