//! The local cluster that the demo starts. Nodes are child processes of the same binary, listening on free loopback
//! ports and storing data in a temporary directory.
//!
//! Cleanup happens however the demo exits. Dropping the cluster stops the nodes and removes the directory, including on
//! panic. If the demo is killed, each node's stdin closes; the node then stops, detects that it is orphaned and removes
//! the directory itself.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_admin::node_runner::{CombinedNodeLog, NodeProcesses, StdinHandles, find_free_addresses};
use image_cloud_base::cli::print_error;
use image_cloud_base::config::secrets::{ClusterKeyBytes, NodeSecrets, SecretsError};
use image_cloud_base::config::{ClusterConfig, ConfigError, ConfiguredNode, FailureConfig, JobsConfig};
use image_cloud_base::exit_code;
use image_cloud_base::fs::mark_temporary;
use image_cloud_base::platform::fs::{create_new_private_directory, remove_dir_all};
use image_cloud_base::platform::process::own_program;
use image_cloud_base::task::spawn;
use image_cloud_client::ClientSettings;
use image_cloud_core::election::BootstrapMode;
use image_cloud_node::daemon::{self, NodeOptions};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::MemberAddresses;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;

use super::node_settings::NodeSettings;

/// Hidden first argument that runs this binary as a node.
pub(crate) const NODE_ARGUMENT: &str = "__node";
/// The nodes' data directory, inside the cluster's directory.
const DATA_DIRECTORY: &str = "data";
const DIRECTORY_PREFIX: &str = "image-cloud-demo-";
const CONFIG_FILE: &str = "cluster.toml";
/// Locked by the demo, so that its nodes can tell whether it is still running.
const LOCK_FILE: &str = "demo.lock";
/// Grace period before a stopping node is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// A node's seed is the run's seed times this factor, plus the node's ID.
const NODE_SEED_FACTOR: u64 = 1_000_003;

/// The words with which an error starts to quote a node's log.
pub(super) const QUOTED_LOG_INTRO: &str = "last lines of";

/// An error starting the cluster or controlling one of its nodes.
#[derive(Debug, Error)]
pub(crate) enum LocalClusterError {
    #[error("cannot start the nodes: {what}: {source}")]
    System { what: String, source: std::io::Error },
    #[error("no free loopback ports between 10000 and 31000 for the nodes")]
    NoPorts,
    #[error("node {node} exited unexpectedly ({status}); {QUOTED_LOG_INTRO} {log}:\n{tail}")]
    Ended { node: NodeId, status: String, log: String, tail: String },
    #[error("the nodes are not ready: {0}")]
    NotReady(String),
    #[error(transparent)]
    Secrets(#[from] SecretsError),
}

/// Settings for a new cluster.
#[derive(Clone, Debug)]
pub(crate) struct LocalClusterSettings {
    /// Number of nodes.
    pub nodes: u16,
    /// Image workers per node.
    pub workers: u32,
    /// Settings for the nodes' own random failure simulation.
    pub failures: FailureConfig,
    /// Run seed, from which each node derives its own.
    pub seed: u64,
    /// Run ID, used to name the temporary directory.
    pub run_id: String,
    /// Directory for node logs.
    pub logs: PathBuf,
    /// Whether node logs are also printed.
    pub echo: NodeLogEcho,
}

/// Whether node logs are echoed in addition to being written to files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeLogEcho {
    /// Echo to stderr, prefixed with the node ID.
    On,
    /// Write to the log files only.
    Off,
}

/// A cluster of local node processes. Dropping it stops the nodes and removes their directory.
#[derive(Debug)]
pub(crate) struct LocalCluster {
    directory: PathBuf,
    config: ClusterConfig,
    settings: LocalClusterSettings,
    log: CombinedNodeLog,
    /// Created before the nodes start so that the demo's clients can use them too.
    secrets: NodeSecrets,
    processes: NodeProcesses,
    /// The lock on [`LOCK_FILE`], until the cluster is stopped.
    directory_lock: Option<File>,
}

impl LocalCluster {
    /// Starts the nodes without waiting for them to become ready. The first `node_jobs.len()` nodes have individual
    /// job settings.
    ///
    /// # Errors
    /// Fails if there are no free ports, or a directory or process cannot be created.
    pub fn start_with_jobs(
        settings: &LocalClusterSettings,
        node_jobs: &[JobsConfig],
    ) -> Result<LocalCluster, LocalClusterError> {
        Self::start_configured(settings, node_jobs, NodeSettings::default())
    }

    /// Like [`start_with_jobs`](LocalCluster::start_with_jobs), with settings from the user's configuration.
    pub(crate) fn start_configured(
        settings: &LocalClusterSettings,
        node_jobs: &[JobsConfig],
        node_settings: NodeSettings,
    ) -> Result<LocalCluster, LocalClusterError> {
        let nodes = allocate_nodes(settings.nodes)?;
        let log = match settings.echo {
            NodeLogEcho::On => CombinedNodeLog::new(std::io::stderr()),
            NodeLogEcho::Off => CombinedNodeLog::new(std::io::sink()),
        };
        let log = log.map_err(system_error("spawning the log thread"))?;

        let directory = std::env::temp_dir().join(format!("{DIRECTORY_PREFIX}{}", settings.run_id));
        let lock = create_locked_directory(&directory).map_err(system_error(directory.display().to_string()))?;
        // Skip disk syncs in this directory. Raft still syncs its log, because that time is part of the results.
        mark_temporary(&directory);
        let config = ClusterConfig {
            data: directory.join(DATA_DIRECTORY),
            nodes,
            jobs: JobsConfig {
                workers: settings.workers,
                cover: node_settings.jobs.cover.clone(),
                ..JobsConfig::default()
            },
            failures: settings.failures.clone(),
            ..node_settings.into_config()
        };
        // This call creates the cluster's secrets. The demo needs only the parts that all nodes share, so any node ID
        // works.
        let secrets = match config.node_secrets(NodeId(1)) {
            Ok(secrets) => secrets,
            Err(error) => {
                drop(lock);
                remove_directory(&directory);
                return Err(error.into());
            }
        };

        // From here on, an early return drops the cluster, which cleans up.
        let mut cluster = LocalCluster {
            directory,
            config,
            settings: settings.clone(),
            log,
            secrets,
            processes: NodeProcesses::default(),
            directory_lock: Some(lock),
        };
        cluster.write_configs(node_jobs)?;
        cluster.start_nodes()?;
        Ok(cluster)
    }

    /// Writes the shared configuration file, and one for each node with individual job settings.
    fn write_configs(&self, node_jobs: &[JobsConfig]) -> Result<(), LocalClusterError> {
        write_config(&self.config_path(), &self.config)?;
        for (id, jobs) in (1..).map(NodeId).zip(node_jobs) {
            let config = ClusterConfig { jobs: jobs.clone(), ..self.config.clone() };
            write_config(&node_config_path(&self.directory, id), &config)?;
        }
        Ok(())
    }

    /// Starts every node with an empty log file.
    fn start_nodes(&mut self) -> Result<(), LocalClusterError> {
        for id in (1..=self.settings.nodes).map(NodeId) {
            let path = self.log_path(id);
            File::create(&path).map_err(system_error(path.display().to_string()))?;
            self.restart(id)?;
        }
        Ok(())
    }

    /// Starts a node, or restarts a killed one with its existing data. Output is appended to its log file.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned or its log file cannot be opened.
    pub fn restart(&mut self, node: NodeId) -> Result<(), LocalClusterError> {
        let path = self.log_path(node);
        let file = OpenOptions::new().append(true).open(&path).map_err(system_error(path.display().to_string()))?;
        let seed = self.settings.seed.wrapping_mul(NODE_SEED_FACTOR).wrapping_add(u64::from(node.0));
        let program = own_program().map_err(system_error("locating the current executable"))?;
        let mut command = Command::new(&program);
        command
            .args([NODE_ARGUMENT, &node.to_string(), &seed.to_string()])
            .arg(&self.directory)
            .args(&self.config.jobs.cover)
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let result = self.processes.start(node, &mut command);
        let child = result.map_err(system_error(format!("node {node} ({})", program.display())))?;
        let Some(stderr) = child.stderr.take() else { return Ok(()) };
        self.log.follow(node, stderr, Some(file)).map_err(system_error("spawning the log thread"))
    }

    fn log_path(&self, id: NodeId) -> PathBuf {
        self.settings.logs.join(format!("node-{id}.log"))
    }

    /// Returns client settings with all node addresses and the admin token.
    pub fn client_settings(&self, seed: u64) -> ClientSettings {
        ClientSettings::from_node_secrets(&self.config, &self.secrets, seed)
    }

    /// Returns the cluster key, which the demo uses to verify encrypted images.
    pub fn key(&self) -> &ClusterKeyBytes {
        &self.secrets.cluster_key
    }

    /// Checks that no node has exited unexpectedly.
    ///
    /// # Errors
    /// Reports the exited node with its exit status and the tail of its log.
    pub fn check(&mut self) -> Result<(), LocalClusterError> {
        match self.processes.reap().first() {
            None => Ok(()),
            Some((node, status)) => Err(LocalClusterError::Ended {
                node: *node,
                status: status.to_string(),
                log: self.log_path(*node).display().to_string(),
                tail: self.log.last_lines(*node),
            }),
        }
    }

    /// Kills a node to simulate a crash. [`check`](LocalCluster::check) ignores nodes killed this way.
    ///
    /// # Errors
    /// Fails if the node is not running or cannot be killed.
    pub fn kill(&mut self, node: NodeId) -> Result<(), LocalClusterError> {
        self.processes.kill(node).map_err(system_error(format!("killing node {node}")))?;
        Ok(())
    }

    /// Returns the cluster's private temporary directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the configuration file that lists all nodes.
    pub(crate) fn config_path(&self) -> PathBuf {
        self.directory.join(CONFIG_FILE)
    }

    /// Stops all nodes gracefully, killing any that are still running after the timeout.
    pub fn stop_nodes(&mut self) {
        for node in self.processes.stop_all(STOP_TIMEOUT) {
            log::warn!("node {node} did not stop within {} s and was killed", STOP_TIMEOUT.as_secs());
        }
    }

    /// Stops the nodes and removes their directory.
    pub fn stop(&mut self) {
        self.stop_nodes();
        self.directory_lock = None;
        remove_directory(&self.directory);
    }

    /// Returns the nodes' stdin handles. Commands sent there reach a node even while it ignores the network during a
    /// simulated failure.
    pub fn inputs(&self) -> StdinHandles {
        self.processes.inputs()
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A shared handle to the cluster, which the live page also uses to kill and restart nodes.
#[derive(Clone, Debug)]
pub(crate) struct SharedLocalCluster(Arc<Mutex<LocalCluster>>);

impl SharedLocalCluster {
    /// Locks the cluster. Hold the guard only briefly.
    pub fn lock(&self) -> MutexGuard<'_, LocalCluster> {
        self.0.lock()
    }

    /// Returns a function that kills a node and restarts it after `restart_delay` if the cluster still exists. The
    /// function holds only a weak reference to the cluster.
    pub fn killer(
        &self,
        restart_delay: Duration,
    ) -> impl Fn(NodeId) -> Result<(), LocalClusterError> + Send + Sync + 'static {
        let weak_cluster = Arc::downgrade(&self.0);
        move |node| {
            let Some(cluster) = weak_cluster.upgrade() else { return Ok(()) };
            cluster.lock().kill(node)?;
            let weak_cluster = weak_cluster.clone();
            spawn(async move {
                tokio::time::sleep(restart_delay).await;
                let result = match weak_cluster.upgrade() {
                    Some(cluster) => cluster.lock().restart(node),
                    None => return,
                };
                if let Err(error) = result {
                    log::warn!("cannot restart node {node} after killing it: {error}");
                }
            });
            Ok(())
        }
    }
}

impl From<LocalCluster> for SharedLocalCluster {
    fn from(cluster: LocalCluster) -> Self {
        SharedLocalCluster(Arc::new(Mutex::new(cluster)))
    }
}

/// Returns a function for `map_err` that adds `context` to an I/O error.
fn system_error(context: impl Into<String>) -> impl FnOnce(std::io::Error) -> LocalClusterError {
    let context = context.into();
    |source| LocalClusterError::System { what: context, source }
}

/// Assigns free loopback ports to the nodes 1 to `count`.
fn allocate_nodes(count: u16) -> Result<Vec<ConfiguredNode>, LocalClusterError> {
    let mut nodes = Vec::new();
    for id in 1..=count {
        let addresses = find_free_addresses().ok_or(LocalClusterError::NoPorts)?;
        nodes.push(ConfiguredNode { id: NodeId(id), http: addresses.http, peer: Some(addresses.peer) });
    }
    Ok(nodes)
}

/// Returns the path of the configuration that replaces the shared one for a node with individual settings.
fn node_config_path(directory: &Path, id: NodeId) -> PathBuf {
    directory.join(format!("cluster-{id}.toml"))
}

/// Writes a configuration file. Paths are converted lossily, because TOML holds only UTF-8. A node takes the exact
/// paths from its arguments.
fn write_config(path: &Path, config: &ClusterConfig) -> Result<(), LocalClusterError> {
    let mut config = config.clone();
    config.data = config.data.display().to_string().into();
    config.jobs.cover = config.jobs.cover.map(|cover| cover.display().to_string().into());
    let result = match toml::to_string(&config) {
        Ok(text) => fs::write(path, text),
        Err(error) => Err(std::io::Error::other(error)),
    };
    result.map_err(system_error(path.display().to_string()))
}

fn create_locked_directory(directory: &Path) -> std::io::Result<File> {
    create_new_private_directory(directory)?;
    let lock = create_locked_file(&directory.join(LOCK_FILE));
    if lock.is_err() {
        remove_directory(directory);
    }
    lock
}

fn create_locked_file(path: &Path) -> std::io::Result<File> {
    let file = File::create(path)?;
    file.lock()?;
    Ok(file)
}

/// Whether the demo that created `directory` has exited, which releases its lock. A missing lock file also counts,
/// because another orphaned node may already have started to remove the directory.
fn is_abandoned(directory: &Path) -> bool {
    match File::open(directory.join(LOCK_FILE)) {
        Ok(file) => file.try_lock_shared().is_ok(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

fn remove_directory(directory: &Path) {
    if let Err(error) = remove_dir_all(directory)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        log::warn!("cannot remove {}: {error}", directory.display());
    }
}

/// Runs this process as a node. Called when the first argument is [`NODE_ARGUMENT`]. `arguments` are the remaining
/// ones: node ID, seed, the directory and an optional cover image.
pub(crate) fn run_node_process(arguments: &[OsString]) -> ExitCode {
    let default_level = None;
    daemon::init_logging(default_level);
    let Some(NodeArguments { id, seed, directory, cover }) = NodeArguments::parse(arguments) else {
        print_error(format!("{NODE_ARGUMENT} is for internal use; hint: run `cloud-node` instead"));
        return ExitCode::from(exit_code::USAGE);
    };
    mark_temporary(directory);
    let code = run_node(directory, id, seed, cover);
    // A killed demo cannot clean up, so its orphaned nodes do.
    let is_demo_directory =
        directory.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DIRECTORY_PREFIX));
    if is_demo_directory && is_abandoned(directory) {
        remove_directory(directory);
    }
    code
}

struct NodeArguments<'a> {
    id: NodeId,
    seed: u64,
    directory: &'a Path,
    /// The cover image, in which the node hides encrypted images.
    cover: Option<PathBuf>,
}

impl NodeArguments<'_> {
    fn parse(arguments: &[OsString]) -> Option<NodeArguments<'_>> {
        let [id, seed, directory, cover @ ..] = arguments else { return None };
        Some(NodeArguments {
            id: id.to_str()?.parse().ok()?,
            seed: seed.to_str()?.parse().ok()?,
            directory: Path::new(directory),
            cover: cover.first().map(PathBuf::from),
        })
    }
}

fn run_node(directory: &Path, id: NodeId, seed: u64, cover: Option<PathBuf>) -> ExitCode {
    let (mut config, addresses) = match load_node_config(directory, id) {
        Ok(loaded) => loaded,
        Err(error) => {
            print_error(&error);
            return ExitCode::from(exit_code::USAGE);
        }
    };
    // The paths in the file may have been converted lossily, so use the exact ones from the arguments.
    config.data = directory.join(DATA_DIRECTORY);
    if cover.is_some() {
        config.jobs.cover = cover;
    }

    let options = NodeOptions {
        id,
        config,
        first_start: BootstrapMode::Everybody,
        addresses,
        // No access from the LAN.
        home: None,
        secrets_from: None,
        seed,
        exit_with_parent: true,
    };
    match daemon::run(options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log::error!("node {id}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Loads a node's individual configuration if it has one, or else the shared one. Also returns the node's addresses.
fn load_node_config(directory: &Path, id: NodeId) -> Result<(ClusterConfig, MemberAddresses), ConfigError> {
    let individual_path = node_config_path(directory, id);
    let path = if individual_path.exists() { individual_path } else { directory.join(CONFIG_FILE) };
    let config = ClusterConfig::load(Some(&path))?;
    let addresses = config.node(id)?.addresses();
    Ok((config, addresses))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_abandoned_once_its_lock_is_released() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("demo");
        let lock = create_locked_directory(&directory).unwrap();
        assert!(create_locked_directory(&directory).is_err(), "an existing directory may belong to another user");
        assert!(!is_abandoned(&directory));
        drop(lock);
        assert!(is_abandoned(&directory));
    }
}
