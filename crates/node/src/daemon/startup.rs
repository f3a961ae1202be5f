//! The node's entry point: binds the ports, opens the data directory, loads the secrets, and alternates between active
//! and standby modes.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actix::System;
use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, NodeSecrets};
use image_cloud_base::config::{ClusterConfig, ConfiguredNode};
use image_cloud_base::protocol::invitation::Fingerprint;
use image_cloud_image::Cover;

use super::composition::{Ending, Ports, Process, take_part};
use super::housekeeping::{Upkeep, secrets_of};
use super::options::{NodeOptions, bind};
use super::settings::image_limits;
use super::shutdown::Parent;
use super::{bind_policy, fd_limit, lan, set_log_level, standby};
use crate::admin::NodeError;
use crate::admin::data_dir::DataDir;
use crate::http;
use crate::jobs::Tools;
use crate::state::Keys;
use crate::transport::NodeTls;

/// Runs a node until Ctrl-C, SIGTERM or the exit of its parent process.
///
/// # Errors
/// Fails on a startup error or a disk fault at run time.
pub fn run(options: NodeOptions) -> Result<(), NodeError> {
    let configured = options.config.node(options.id)?.clone();
    let exposed = bind_policy::check(&options.config, &configured)?;
    for warning in exposed.into_iter().chain(options.config.warning_of_size()) {
        log::warn!("node {}: {warning}", options.id);
    }
    set_log_level(options.config.log_level.map(log::LevelFilter::from));
    image_cloud_base::config::secrets::leave_no_core_dump();
    let bind_for_peers = || bind(options.id, &configured.peer_address(), "--peer-listen");
    let (mut http_socket, mut peer_socket) = (bind(options.id, &configured.http, "--listen")?, bind_for_peers()?);
    let directory = Arc::new(DataDir::open(&options.config.node_directory(options.id), options.id)?);
    let parent = options.exit_with_parent.then(Parent::listen);
    // One iteration per active period. After standby, the node starts like a new process.
    loop {
        let home = lan::addresses_at_start(&options)?;
        let secrets = secrets_of(&options, &home)?;
        let tools = Arc::new(tools(&options.config, Keys::open(&options.config.secrets_directory())?)?);
        let tls = NodeTls::new(&secrets.credentials)?;
        let certificate = Arc::new(http::Certificate::new(&secrets.credentials)?);
        let http = http_settings(&options.config, &configured, &secrets, &home, &certificate)?;
        let doors = lan::doors(&configured, &home, &http, &certificate)?;
        let upkeep = Upkeep { home, certificate, tls: tls.clone(), credentials: secrets.credentials.clone() };
        let ports = Ports { http_socket, http: http.clone(), home: doors, peer_socket, tls, upkeep };
        let process = Process { options: options.clone(), directory: directory.clone(), parent: parent.clone() };
        let Ending::StandsBy(standby, socket) = in_system(take_part(process, tools, ports))? else { return Ok(()) };
        match in_system(standby::wait(standby, http, socket, parent.clone()))? {
            None => return Ok(()),
            Some(socket) => http_socket = socket,
        }
        peer_socket = bind_for_peers()?;
    }
}

/// Runs `task` in a dedicated actor system. Everything that it spawned is dropped with the system.
fn in_system<T: 'static>(task: impl Future<Output = Result<T, NodeError>> + 'static) -> Result<T, NodeError> {
    // The actor, Raft and the peer connections share the main thread. None of them is CPU-bound, and separate threads
    // would add a wakeup to every message between them. Image jobs and most HTTP handling run on other threads.
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a tokio runtime needs only what the process can have at its start")
    };
    let system = System::with_tokio_rt(runtime);
    // Spawn the task, because the future passed to `block_on` is polled whenever any actor wakes.
    system
        .block_on(async { actix::spawn(task).await })
        .unwrap_or_else(|ended| Err(NodeError::System(ended.to_string())))
}

fn http_settings(
    config: &ClusterConfig,
    node: &ConfiguredNode,
    NodeSecrets { credentials, admin_token, .. }: &NodeSecrets,
    home: &[IpAddr],
    certificate: &Arc<http::Certificate>,
) -> Result<http::ServerSettings, NodeError> {
    let is_tls = config.http.is_tls(&node.http);
    let tls = is_tls.then(|| http::server_config(certificate.clone())).transpose()?;
    // Error responses name the token file. Local clients get the full path. Remote clients keep the file elsewhere and
    // should not see local paths.
    let token_file = match config.secrets {
        None => config.secrets_directory().join(ADMIN_TOKEN_FILE).display().to_string(),
        Some(_) => format!("secrets/operator/{ADMIN_TOKEN_FILE}"),
    };
    let every_call = config.http.needs_token(&node.http);
    let hosts = config.http.hosts.clone();
    // The configured connection limit is split evenly across all listeners.
    let connections = fd_limit::connections(config.http.connections) / (1 + home.len() as u32);
    let access = http::Access {
        cluster: credentials.cluster.clone(),
        token: Arc::new(http::TokenFile::new(config.secrets_directory().join(ADMIN_TOKEN_FILE), admin_token.clone())),
        token_file,
        every_call,
        hosts,
        home: home.to_vec(),
        authority: Fingerprint::of(&credentials.authority),
    };
    let connection_time = Duration::from_secs_f64(config.http.connection_s);
    Ok(http::ServerSettings { access, tls, connections, connection_time })
}

fn tools(config: &ClusterConfig, keys: Keys) -> Result<Tools, NodeError> {
    let limits = image_limits(&config.limits);
    let cover = match &config.jobs.cover {
        None => Cover::access_denied(),
        Some(path) => {
            let wrong = |reason: String| NodeError::Cover { path: path.clone(), reason };
            let file = std::fs::read(path).map_err(|error| wrong(error.to_string()))?;
            Cover::from_file(&file, &limits).map_err(|error| wrong(error.to_string()))?
        }
    };
    let simulated_delay = Duration::from_millis(config.jobs.simulated_delay_ms);
    Ok(Tools { keys: Arc::new(keys), cluster_id: OnceLock::new(), cover, limits, simulated_delay })
}
