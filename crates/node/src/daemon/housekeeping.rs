//! Periodic housekeeping: records resource warnings, and reloads the certificate and log level without a restart.
//!
//! The certificate is checked every minute and on SIGHUP (`systemctl reload`). If stdin is a terminal, SIGHUP keeps its
//! default action, because it then means that the terminal was closed. Windows has no SIGHUP, so a new log level
//! needs a restart there.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::config::secrets::{self, NodeSecrets, NodeTlsCredentials, SecretsError, has_ca_key};
use image_cloud_base::platform::fs::disk_space;
use image_cloud_base::platform::process::{Signal, SignalKind};
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::terminal::{StandardStream, one_line};
use image_cloud_base::time::{now, unix_millis};
use image_cloud_base::timer::Ticker;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::status::{NodeHealthWarning, NodeResources, ResourceWarningKind};
use image_cloud_protocol::time::format_utc;
use image_cloud_protocol::user::{MAX_SIGNATURE_SKEW_MS, UnixMillis};
use log::LevelFilter;

use super::options::NodeOptions;
use super::own_address::network_host;
use super::set_log_level;
use crate::data_dir::{DataDir, DataDirError};
use crate::http::ServerCertificate;
use crate::raft::RaftNode;
use crate::services::{SLOW_DISK_WARNING, health_warnings, slow_disk_warning};
use crate::state::SharedNodeState;
use crate::transport::NodeTlsConfig;

const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// State for reloading the certificate while the node runs.
pub struct CertificateReloader {
    /// This machine's LAN addresses.
    pub lan_addresses: Vec<IpAddr>,
    /// The certificate of the HTTP listeners.
    pub certificate: Arc<ServerCertificate>,
    /// The TLS configuration of the peer connections.
    pub tls: NodeTlsConfig,
    /// The credentials currently in use.
    pub credentials: NodeTlsCredentials,
}

/// Runs the housekeeping loop while the node is active.
///
/// All file access runs on the blocking pool, because this task shares its thread with Raft.
pub async fn run_housekeeping(
    options: NodeOptions,
    directory: Arc<DataDir>,
    shared: Arc<SharedNodeState>,
    raft: RaftNode,
    mut reloader: CertificateReloader,
) {
    let mut sighup = if StandardStream::Stdin.is_terminal() { None } else { Signal::listen(SignalKind::Hangup).ok() };
    let mut ticker = Ticker::new(HEALTH_CHECK_INTERVAL);
    let mut last_reload = now();
    let secrets_directory = options.config.secrets_directory();
    // A node that holds the CA key renews its own certificate.
    let auto_renews = spawn_blocking(move || has_ca_key(&secrets_directory)).await.unwrap_or_default();
    loop {
        let got_sighup = tokio::select! {
            () = ticker.tick() => false,
            () = wait_for_signal(sighup.as_mut()) => true,
        };
        if got_sighup {
            log::info!("node {}: received SIGHUP, reloading the certificate and log level", options.id);
            let options = options.clone();
            let _ = spawn_blocking(move || reload_log_level(&options)).await;
        }
        if got_sighup || now().since(last_reload) >= CERTIFICATE_CHECK_INTERVAL {
            last_reload = now();
            if let Err(error) = reload_certificate(&options, &mut reloader).await {
                log::error!("node {}: cannot reload the certificate, keeping the current one: {error}", options.id);
            }
        }
        let usage = measure_resources(&raft, directory.path(), &options.config, &reloader.credentials).await;
        update_warnings(&shared, &raft, usage, auto_renews);
    }
}

/// Resolves when the signal arrives, or never if there is no listener.
async fn wait_for_signal(listener: Option<&mut Signal>) {
    let Some(listener) = listener else { return std::future::pending().await };
    listener.recv().await;
}

/// Resolves once the data directory is deleted, moved or replaced.
///
/// It polls at the interval of the health check, so that both share their wakeups. The delay is safe: the Raft log
/// checks its own file at each sync, so no write is acknowledged in the meantime.
pub async fn wait_until_data_is_gone(directory: Arc<DataDir>) -> DataDirError {
    let mut ticker = Ticker::new(HEALTH_CHECK_INTERVAL);
    loop {
        ticker.tick().await;
        let directory = directory.clone();
        if let Ok(Err(error)) = spawn_blocking(move || directory.check_in_place()).await {
            return error;
        }
    }
}

/// Loads the node's secrets. `lan_addresses` lists this machine's LAN addresses.
///
/// # Errors
/// Fails if the secrets are unreadable or invalid.
pub fn load_secrets(options: &NodeOptions, lan_addresses: &[IpAddr]) -> Result<NodeSecrets, SecretsError> {
    let directory = options.config.secrets_directory();
    if let Some(cluster_directory) = &options.secrets_from {
        return secrets::join_local_cluster(cluster_directory, &directory, options.id);
    }
    if let Some(bundle) = &options.config.secrets {
        return secrets::load_bundle(bundle, options.id);
    }
    let addresses: Vec<IpAddr> = lan_addresses.iter().copied().chain(network_host(&options.addresses.http)).collect();
    secrets::load_or_create_with_addresses(&directory, options.id, &addresses)
}

/// Warns if the node's certificate was issued for another address.
pub fn check_certificate_address(options: &NodeOptions, credentials: &NodeTlsCredentials) {
    let NodeOptions { id, addresses: advertised, config, .. } = options;
    if config.http.is_tls(&advertised.http)
        && let Some(ip) = network_host(&advertised.http)
        && !credentials.is_valid_for(ip)
    {
        log::warn!(
            "node {id}: the certificate does not list {0}, so curl and browsers reject it; \
             hint: run `cloud-node init --out secrets --add {id}={0}`, and copy node-{id}.pem and node-{id}.key \
             from secrets/node-{id} to this computer",
            advertised.http
        );
    }
}

/// Like [`load_secrets`], but does not replace deleted secrets with those of a new cluster.
fn reload_secrets(options: &NodeOptions, lan_addresses: &[IpAddr]) -> Result<NodeSecrets, SecretsError> {
    let path = options.config.secrets_directory().join(secrets::CA_CERT_FILE);
    if let Err(source) = path.metadata() {
        return Err(SecretsError::Unusable { path, source });
    }
    load_secrets(options, lan_addresses)
}

/// Installs the certificate on disk if it has changed. A node that holds the CA key first reissues the certificate if
/// renewal is due.
async fn reload_certificate(options: &NodeOptions, reloader: &mut CertificateReloader) -> Result<(), String> {
    let options = options.clone();
    let lan_addresses = reloader.lan_addresses.clone();
    let node = options.id;
    let credentials = match spawn_blocking(move || reload_secrets(&options, &lan_addresses)).await {
        Ok(Ok(secrets)) => secrets.credentials,
        Ok(Err(load_error)) => return Err(load_error.to_string()),
        Err(task_error) => return Err(task_error.to_string()),
    };
    if credentials.certificate == reloader.credentials.certificate {
        return Ok(());
    }
    reloader.tls.renew(&credentials).map_err(|error| error.to_string())?;
    reloader.certificate.renew(&credentials).map_err(|error| error.to_string())?;
    reloader.credentials = credentials;
    log::info!("node {node}: loaded a new certificate");
    Ok(())
}

/// Re-reads the configuration file and applies its log level.
fn reload_log_level(options: &NodeOptions) {
    match ClusterConfig::load(options.config.origins.file()) {
        Ok(config) => set_log_level(config.log_level.map(LevelFilter::from)),
        Err(error) => {
            let reason = one_line(error);
            log::error!("node {}: cannot reload the log level, keeping the current one: {reason}", options.id);
        }
    }
}

async fn measure_resources(
    raft: &RaftNode,
    data_dir: &Path,
    config: &ClusterConfig,
    credentials: &NodeTlsCredentials,
) -> NodeResources {
    let data_dir = data_dir.to_owned();
    let disk = spawn_blocking(move || disk_space(&data_dir).ok()).await.unwrap_or_default();
    let (_, ledger_bytes) = raft.read(|ledger| ledger.footprint_bytes());
    NodeResources {
        ledger_bytes,
        ledger_limit_bytes: config.limits.ledger_mib << 20,
        disk_free_bytes: disk.as_ref().map_or(0, |disk| disk.free_bytes),
        disk_bytes: disk.as_ref().map_or(0, |disk| disk.total_bytes),
        certificate_ends_unix_ms: credentials.expires_at_s() * 1000,
    }
}

/// Returns a warning if the expiry floor is in the future.
///
/// The ledger (the replicated state) rejects new images that expire at or before a certain time, the *expiry floor*.
/// The floor never moves back, so setting the clocks back can leave it in the future.
fn expiry_floor_warning(floor: UnixMillis, cluster_time: UnixMillis) -> Option<(ResourceWarningKind, String)> {
    let latest_plausible_ms = cluster_time.0.saturating_add(MAX_SIGNATURE_SKEW_MS);
    if floor.0 <= latest_plausible_ms {
        return None;
    }
    let text = format!(
        "the cluster's clocks moved back, so new images and share links that expire before {} are rejected as \
         expired; hint: check the clocks, and share with a later --expires until then",
        format_utc(floor.0)
    );
    Some((ResourceWarningKind::Ledger, text))
}

/// Stores the current warnings for the node status, and records an event for each new one.
fn update_warnings(shared: &SharedNodeState, raft: &RaftNode, usage: NodeResources, auto_renews: bool) {
    let now = unix_millis();
    let last_health_check = &shared.signs;
    let previous_warnings = {
        let (_usage, warnings) = &*last_health_check.lock();
        warnings.clone()
    };
    let slow_disk = slow_disk_warning(raft.sustained_sync_latency(), raft.disk_wait_time());
    let (_, floor) = raft.read(|ledger| ledger.expiry_floor());
    let early_expiry = expiry_floor_warning(floor, raft.cluster_time());
    let problems = health_warnings(shared.node(), &usage, now, auto_renews).chain(slow_disk).chain(early_expiry);

    let mut current_warnings = Vec::new();
    for (kind, text) in problems {
        let ongoing = previous_warnings.iter().find(|old| is_same_problem(old, kind, &text));
        let since_unix_ms = if let Some(ongoing) = ongoing {
            ongoing.since_unix_ms
        } else {
            shared.record(log::Level::Warn, NodeEventKind::Alarm { text: text.clone() });
            now
        };
        current_warnings.push(NodeHealthWarning { about: kind, text, since_unix_ms });
    }
    *last_health_check.lock() = (usage, current_warnings);
}

/// Whether a warning continues `old`. A full disk and a slow disk have the same kind, so their texts tell them apart.
fn is_same_problem(old: &NodeHealthWarning, kind: ResourceWarningKind, text: &str) -> bool {
    let was_slow_disk = old.text == SLOW_DISK_WARNING;
    let is_slow_disk = text == SLOW_DISK_WARNING;
    old.about == kind && was_slow_disk == is_slow_disk
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_continues_when_its_figures_change_but_not_when_its_problem_does() {
        let old = NodeHealthWarning { about: ResourceWarningKind::Disk, text: "91% full".to_owned(), since_unix_ms: 0 };
        assert!(is_same_problem(&old, ResourceWarningKind::Disk, "92% full"));
        assert!(!is_same_problem(&old, ResourceWarningKind::Ledger, "91% full"));
        assert!(!is_same_problem(&old, ResourceWarningKind::Disk, SLOW_DISK_WARNING));
        let slow = NodeHealthWarning { text: SLOW_DISK_WARNING.to_owned(), ..old };
        assert!(is_same_problem(&slow, ResourceWarningKind::Disk, SLOW_DISK_WARNING));
    }

    #[test]
    fn expiry_floor_is_reported_once_it_is_ahead_by_more_than_the_allowed_skew() {
        let floor = UnixMillis(1_000_000 + MAX_SIGNATURE_SKEW_MS);
        assert_eq!(expiry_floor_warning(floor, UnixMillis(1_000_000)), None);
        let (kind, text) = expiry_floor_warning(floor, UnixMillis(999_999)).unwrap();
        assert_eq!(kind, ResourceWarningKind::Ledger);
        assert!(text.contains(&format_utc(floor.0)), "{text}");
    }
}
