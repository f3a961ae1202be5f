//! The node's entry point: locks the data directory, binds the ports, loads the secrets, and alternates between active
//! and standby modes.
//!
//! In each active period, the node runs as a cluster member (`wiring.rs`) in a new actor system. A period ends when the
//! process exits, the node enters standby (`standby.rs`), or it moves to another address (`own_address.rs`).

use std::net::{IpAddr, TcpListener};
use std::sync::{Arc, Once};
use std::thread;
use std::time::Duration;

use actix::System;
use image_cloud_base::config::data_lock::DataLock;
use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, NodeSecrets};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode, JoinedNode, read_bounded};
use image_cloud_base::output::NonBlockingOutput;
use image_cloud_base::platform::net;
use image_cloud_base::task::reserve_blocking_thread;
use image_cloud_core::election::BootstrapMode;
use image_cloud_core::pause_detector::OBSERVATION_INTERVAL;
use image_cloud_image::CoverImage;
use image_cloud_protocol::invitation::CertificateFingerprint;

use super::housekeeping::{CertificateReloader, check_certificate_address, load_secrets};
use super::options::{NodeOptions, bind};
use super::own_address::{AddressChooser, RoamingOptions, move_to};
use super::settings::image_limits;
use super::shutdown::ParentProcess;
use super::standby::NodeRunOutcome;
use super::wiring::{NodeListeners, ProcessContext, internal_error, run_member};
use super::{bind_policy, fd_limit, joined_node, lan, repeated_warnings, set_log_level, standby};
use crate::data_dir::DataDir;
use crate::jobs::WorkerContext;
use crate::offline::NodeError;
use crate::services::{AdminTokenStore, Bucket};
use crate::state::ClusterKeyFileCache;
use crate::supervisor::{Supervisor, install_panic_hook};
use crate::transport::NodeTlsConfig;
use crate::{http, pause};

/// How long a broken node may take to close its listeners and stop Raft.
const FAILURE_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a node until Ctrl-C, SIGTERM or the exit of its parent process.
///
/// # Errors
/// Fails on a startup error, on a disk fault at run time, or if one of the node's tasks panics or ends unexpectedly. To
/// detect panics, it installs a panic hook that passes those of other threads to the previous hook.
pub fn run(options: NodeOptions) -> Result<(), NodeError> {
    run_roaming(options, &RoamingOptions::default())
}

/// Like [`run`], for a computer whose address may change.
///
/// # Errors
/// See [`run`].
pub fn run_roaming(mut options: NodeOptions, roaming: &RoamingOptions) -> Result<(), NodeError> {
    let _output = NonBlockingOutput::begin();
    pause::report_as(options.id);
    start_clock_thread();
    let _lock = DataLock::shared(&options.config.data)?;
    // Only a node that was set up with `cloud-node create` or `join` has this record.
    let joined = JoinedNode::load(&options.config)?;
    check_config(&options, joined.as_ref())?;
    set_log_level(options.config.log_level.map(log::LevelFilter::from));
    image_cloud_base::config::secrets::disable_core_dumps();
    let bucket = match options.config.blob_bucket()? {
        Some(url) => Some(Bucket::connect(&url)?),
        None => None,
    };
    let mut chooser = AddressChooser::new(&options, roaming, joined.as_ref());

    // Opening the data directory locks it. Open an existing one now, before a possible wait for the network. Create a
    // new one only after the ports are bound, so that a failure to bind does not leave it behind.
    let data_path = options.config.node_directory(options.id);
    let existing_directory = if data_path.exists() { Some(DataDir::open(&data_path, options.id)?) } else { None };
    let parent = options.exit_with_parent.then(ParentProcess::listen);
    // If this computer lacks the configured address on the first start, the configuration is wrong, and binding should
    // fail. On a later start, the computer's address has changed, so the node follows it.
    let is_first_start = joined.is_none() && existing_directory.is_none();
    if !is_first_start && let Some(chooser) = &chooser {
        let suggested_host = None;
        let Some(host) = wait_for_host(chooser, suggested_host, parent.as_ref())? else { return Ok(()) };
        move_to(&mut options, host);
    }
    let mut http_sockets = bind_http_sockets(&options)?;
    let mut peer_sockets = bind_peer_sockets(&options)?;
    let directory = match existing_directory {
        Some(directory) => Arc::new(directory),
        None => Arc::new(DataDir::open(&data_path, options.id)?),
    };

    let mut on_start = roaming.on_start;
    // One iteration per active period. After standby or a move, the node starts like a new process.
    loop {
        directory.check_in_place()?;
        let (worker_context, listeners) = prepare_active_period(&options, &directory, http_sockets, peer_sockets)?;
        let http = listeners.http.clone();
        let process = ProcessContext {
            options: options.clone(),
            directory: directory.clone(),
            parent: parent.clone(),
            bucket: bucket.clone(),
            chooser: chooser.clone(),
            via: roaming.via.clone(),
            on_start: on_start.take(),
        };
        let outcome = run_in_system(run_member(process, worker_context, listeners))?;

        match wait_for_next_period(outcome, &mut options, &mut chooser, &directory, &http, parent.as_ref())? {
            NextStep::RunWith(sockets) => http_sockets = sockets,
            NextStep::Exit => return Ok(()),
        }
        peer_sockets = bind_peer_sockets(&options)?;
    }
}

/// Validates the listen addresses, and logs any warnings about the configuration.
fn check_config(options: &NodeOptions, joined: Option<&JoinedNode>) -> Result<(), NodeError> {
    let exposure_warning = bind_policy::check(&options.config, options.config.node(options.id)?)?;
    let file_warning = options.config.origins.warning().map(str::to_owned);
    // The configuration of a node that joins a cluster does not list the voters.
    let lists_voters = joined.is_none() && options.first_start != BootstrapMode::Never;
    let size_warning = if lists_voters { options.config.size_warning() } else { None };
    for warning in [exposure_warning, file_warning, size_warning].into_iter().flatten() {
        log::warn!("node {}: {warning}", options.id);
    }
    Ok(())
}

/// Loads the secrets, and builds what depends on them: the context of the image workers, and the listeners.
pub(super) fn prepare_active_period(
    options: &NodeOptions,
    directory: &DataDir,
    http_sockets: Vec<TcpListener>,
    peer_sockets: Vec<TcpListener>,
) -> Result<(Arc<WorkerContext>, NodeListeners), NodeError> {
    let node_config = options.config.node(options.id)?;
    let lan_addresses = lan::startup_addresses(options)?;
    let secrets = load_secrets(options, &lan_addresses)?;
    check_certificate_address(options, &secrets.credentials);
    let keys = ClusterKeyFileCache::open(&options.config.secrets_directory())?;
    let worker_context = Arc::new(build_worker_context(&options.config, keys)?);

    let tls = NodeTlsConfig::new(&secrets.credentials)?;
    let certificate = Arc::new(http::ServerCertificate::new(&secrets.credentials)?);
    let mut http = http_settings(&options.config, node_config, directory, &secrets, &lan_addresses, &certificate)?;
    // A host name can have several sockets, which share the connection limit.
    http.connections = http.connections.div_ceil(http_sockets.len() as u32);
    let lan = lan::bind_listeners(node_config, &lan_addresses, &http, &certificate)?;
    let reloader =
        CertificateReloader { lan_addresses, certificate, tls: tls.clone(), credentials: secrets.credentials };
    Ok((worker_context, NodeListeners { http_sockets, http, lan, peer_sockets, tls, reloader }))
}

/// What the process does once standby and address changes are over.
enum NextStep {
    /// Starts another active period with these HTTP sockets.
    RunWith(Vec<TcpListener>),
    Exit,
}

/// Handles standby and address changes after an active period ended with `outcome`. One outcome can lead to another,
/// e.g. a node in standby may move and then return to standby.
fn wait_for_next_period(
    mut outcome: NodeRunOutcome,
    options: &mut NodeOptions,
    chooser: &mut Option<AddressChooser>,
    directory: &Arc<DataDir>,
    http: &http::HttpServerSettings,
    parent: Option<&ParentProcess>,
) -> Result<NextStep, NodeError> {
    loop {
        match outcome {
            NodeRunOutcome::Stopped => return Ok(NextStep::Exit),
            NodeRunOutcome::Restart(sockets) => return Ok(NextStep::RunWith(sockets)),
            NodeRunOutcome::Standby(standby, sockets) => {
                let wait = standby::wait_for_restart(
                    standby,
                    directory.clone(),
                    http.clone(),
                    sockets,
                    parent.cloned(),
                    chooser.clone(),
                );
                outcome = run_in_system(wait)?;
            }
            // Another computer reached this node only at `host`. Save it as the preferred address, then move there.
            NodeRunOutcome::Reached(host) => {
                if let Some(chooser) = chooser {
                    chooser.preferred = host;
                }
                move_to(options, host);
                joined_node::prefer_current_address(options)?;
                outcome = NodeRunOutcome::Moved { host, standby: None };
            }
            NodeRunOutcome::Moved { host, standby } => {
                if let Some(chooser) = chooser {
                    let Some(chosen) = wait_for_host(chooser, Some(host), parent)? else { return Ok(NextStep::Exit) };
                    move_to(options, chosen);
                }
                let sockets = bind_http_sockets(options)?;
                match standby {
                    Some(standby) => outcome = NodeRunOutcome::Standby(standby, sockets),
                    None => return Ok(NextStep::RunWith(sockets)),
                }
            }
        }
    }
}

/// Returns `suggested_host` if this computer has that address, and otherwise its best one. Waits while the computer is
/// offline, and returns `None` if the process must exit in the meantime.
fn wait_for_host(
    chooser: &AddressChooser,
    suggested_host: Option<IpAddr>,
    parent: Option<&ParentProcess>,
) -> Result<Option<IpAddr>, NodeError> {
    if let Some(host) = suggested_host
        && net::is_local(host)
    {
        return Ok(Some(host));
    }
    // The node is not running, so it has no current address and does not know the membership.
    let current_host = None;
    let member_hosts = [];
    if let Some(host) = chooser.choose(current_host, &member_hosts) {
        return Ok(Some(host));
    }
    run_in_system(chooser.clone().wait_for_network(parent.cloned()))
}

fn bind_http_sockets(options: &NodeOptions) -> Result<Vec<TcpListener>, NodeError> {
    bind(options.id, &options.config.node(options.id)?.http, "--listen")
}

fn bind_peer_sockets(options: &NodeOptions) -> Result<Vec<TcpListener>, NodeError> {
    bind(options.id, &options.config.node(options.id)?.peer_address(), "--peer-listen")
}

/// Starts the thread that detects pauses of the process and prints the counts of repeated warnings. A task could not do
/// this: it would not run between two actor systems, so a slow start would look like a pause.
fn start_clock_thread() {
    static START: Once = Once::new();
    START.call_once(|| {
        thread::Builder::new().name("clock".to_owned()).spawn(run_clock).expect("failed to start the clock thread");
    });
}

fn run_clock() {
    loop {
        pause::observe();
        repeated_warnings::print_summaries();
        thread::sleep(OBSERVATION_INTERVAL);
    }
}

/// Runs `task` in a dedicated, supervised actor system. Everything that it spawned is dropped with the system.
fn run_in_system<T: 'static>(task: impl Future<Output = Result<T, NodeError>> + 'static) -> Result<T, NodeError> {
    // The actor, Raft and the peer connections share the main thread. None of them is CPU-bound, and separate threads
    // would add a wakeup to every message between them. Image jobs and most HTTP handling run on other threads.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = Arc::new(runtime.expect("failed to build the tokio runtime"));
    install_panic_hook();
    let supervisor = Supervisor::default();
    let task_supervisor = supervisor.clone();

    // After a failure, `task` has a limited time to stop. It is then abandoned, and has no result.
    let bounded_task = async move {
        let stop_deadline = async {
            task_supervisor.wait_for_failure().await;
            tokio::time::sleep(FAILURE_STOP_TIMEOUT).await;
        };
        tokio::select! {
            result = task => Some(result),
            () = stop_deadline => None,
        }
    };
    let thread_result = supervisor.run_thread(|| {
        // Spawn the task, because the future passed to `block_on` is polled whenever any actor wakes.
        System::with_tokio_rt(|| runtime.clone()).block_on(async {
            reserve_blocking_thread();
            let join_result = actix::spawn(bounded_task).await;
            join_result.ok().flatten()
        })
    });

    if supervisor.failure().is_some()
        && let Some(runtime) = Arc::into_inner(runtime)
    {
        // Dropping the runtime would wait for its blocking tasks, which a stalled disk holds indefinitely.
        runtime.shutdown_timeout(FAILURE_STOP_TIMEOUT);
    }
    // There is no result if the thread or the task panicked, or if the task was abandoned.
    if let Some(task_result) = thread_result.flatten() {
        return task_result;
    }
    let failure = supervisor.failure().unwrap_or_else(|| "the main task panicked".to_owned());
    Err(internal_error(&failure))
}

fn http_settings(
    config: &ClusterConfig,
    node: &ConfiguredNode,
    directory: &DataDir,
    secrets: &NodeSecrets,
    lan_addresses: &[IpAddr],
    certificate: &Arc<http::ServerCertificate>,
) -> Result<http::HttpServerSettings, NodeError> {
    let NodeSecrets { credentials, admin_token, .. } = secrets;
    let is_tls = config.http.is_tls(&node.http);
    let tls = if is_tls { Some(http::server_config(certificate.clone())?) } else { None };

    let auth_required = config.http.needs_token(&node.http);
    let path = config.secrets_directory().join(ADMIN_TOKEN_FILE);
    // Error responses name the token file, so choose the path that helps the client.
    let displayed_token_path = match config.secrets {
        // Clients may be remote, so do not expand the path, which would reveal local directories.
        None if auth_required => path.display().to_string(),
        // All clients are local.
        None => std::path::absolute(&path).unwrap_or(path).display().to_string(),
        // The secrets come from `cloud-node init`, which gave the operator a copy.
        Some(_) => format!("secrets/operator/{ADMIN_TOKEN_FILE}"),
    };
    let hosts = config.http.hosts.clone();
    // The configured connection limit is split evenly across the main listener and the LAN listeners.
    let listener_count = 1 + lan_addresses.len() as u32;
    let connections = fd_limit::connection_limit(config.http.connections) / listener_count;
    let access = http::HttpAccessPolicy {
        cluster: credentials.cluster.clone(),
        token: Arc::new(AdminTokenStore::open(config.secrets_directory(), directory.secrets(), admin_token.clone())),
        token_file: displayed_token_path,
        every_call: auth_required,
        hosts,
        home: lan_addresses.to_vec(),
        authority: CertificateFingerprint::from_certificate(&credentials.authority),
    };
    let connection_ttl = Duration::from_secs_f64(config.http.connection_s);
    Ok(http::HttpServerSettings { access, tls, connections, connection_time: connection_ttl })
}

fn build_worker_context(config: &ClusterConfig, keys: ClusterKeyFileCache) -> Result<WorkerContext, NodeError> {
    let limits = image_limits(&config.limits);
    let cover = match &config.jobs.cover {
        None => CoverImage::access_denied(),
        Some(path) => {
            let cover_error = |reason: String| NodeError::Cover { path: path.clone(), reason };
            let file = read_bounded(path, limits.original_bytes).map_err(|error| cover_error(error.to_string()))?;
            CoverImage::from_file(&file, &limits).map_err(|error| cover_error(error.to_string()))?
        }
    };
    let simulated_delay = Duration::from_millis(config.jobs.simulated_delay_ms);
    Ok(WorkerContext { keys: Arc::new(keys), cluster_id: Arc::default(), cover, limits, simulated_delay })
}

#[cfg(test)]
mod tests {
    use image_cloud_base::task::spawn;

    use super::*;
    use crate::supervisor::{essential, isolate_future};

    /// Runs `task` beside a main task that, like a node's, ends at the first failure.
    fn failure_caused_by(task: impl Future<Output = ()> + Send + 'static) -> String {
        let main = async {
            spawn(task);
            Err::<(), _>(internal_error(&Supervisor::current().wait_for_failure().await))
        };
        run_in_system(main).unwrap_err().to_string()
    }

    #[test]
    fn failures_are_returned_to_the_host_process() {
        assert!(failure_caused_by(async { panic!("unregistered task") }).contains("unregistered task"));
        assert!(failure_caused_by(essential("test", async {})).contains("the test task ended unexpectedly"));
        let after_harmless_panics = async {
            assert_eq!(isolate_future(async { panic!("request") }).await, None::<()>);
            assert!(std::thread::spawn(|| panic!("host")).join().is_err());
            panic!("last");
        };
        assert!(failure_caused_by(after_harmless_panics).contains(": last; hint: "));
    }
}
