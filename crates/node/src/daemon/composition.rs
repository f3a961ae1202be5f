//! The composition root: builds, runs and stops the components of an active cluster member.

use std::iter;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use actix::Actor;
use futures::FutureExt;
use futures::future::join_all;
use image_cloud_base::config::ClusterConfig;
use image_cloud_base::signals::StopSignals;
use image_cloud_base::time;
use image_cloud_core::{admission, failure_injection};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinHandle;

use super::housekeeping::{self, Upkeep};
use super::inbound::InboundHandler;
use super::network::Network;
use super::options::NodeOptions;
use super::settings::{
    MIB, election_settings, failure_settings, http_threads, liveness_settings, recovery_settings, worker_count,
};
use super::shutdown::{self, Parent, told_to_stop};
use super::{
    address_changes, cluster_version, data_loss, heartbeats, presence, raft_status_log, share_link_listener, standby,
};
use crate::actor::node_core::{self, CoreInput, Cores};
use crate::actor::{NodeActor, Parts};
use crate::admin::NodeError;
use crate::admin::data_dir::DataDir;
use crate::http::{self, Door, Standby};
use crate::jobs::{Desk, Tools, start_workers};
use crate::raft::{RaftError, RaftNode};
use crate::services::{
    HELD_REQUEST_PERMITS, KeptPictures, KeptStore, LedgerAccess, Limits, MembershipService, Node, RightsDesk,
};
use crate::state::Shared;
use crate::state::quorum::NO_QUORUM_AFTER;
use crate::transport::listener::{self, ListenerSettings};
use crate::transport::{NodeTls, OwnStatus};

/// Process state that outlives standby periods.
pub struct Process {
    pub options: NodeOptions,
    /// The data directory, locked by this process.
    pub directory: Arc<DataDir>,
    /// The parent process. This process exits when the parent does.
    pub parent: Option<Parent>,
}

/// The node's HTTP and peer listeners, with their access settings.
pub struct Ports {
    /// Listener for the client API.
    pub http_socket: TcpListener,
    pub http: http::ServerSettings,
    /// Listeners on the LAN. Empty without `--home`.
    pub home: Vec<Door>,
    /// Listener for peer connections.
    pub peer_socket: TcpListener,
    pub tls: NodeTls,
    /// Reloads certificates while the node runs.
    pub upkeep: Upkeep,
}

/// The next state of the process after the node has stopped.
pub enum Ending {
    /// The process exits.
    Stopped,
    /// The node enters standby and keeps serving HTTP on this listener.
    StandsBy(Arc<Standby>, TcpListener),
}

/// The reason for stopping an active node.
enum Reason {
    /// This incarnation of the node was removed from the cluster.
    Removed,
    /// The process must exit, for the given reason.
    ProcessEnds(&'static str),
    /// The node received a shutdown command.
    ShutDown,
}

/// Runs the node as a cluster member until it stops or enters standby.
///
/// # Errors
/// Fails on a startup error or a disk fault, or with [`NodeError::Removed`] if the node is removed from the cluster.
pub async fn take_part(process: Process, tools: Arc<Tools>, ports: Ports) -> Result<Ending, NodeError> {
    // Subscribe to signals first. After standby the handler is still installed, so a signal without a subscriber would
    // be lost.
    let mut signals = StopSignals::listen().map_err(NodeError::system)?;
    let Ports { http_socket, http, home, peer_socket, tls, upkeep } = ports;
    let same_socket = http_socket.try_clone().map_err(NodeError::system)?;
    log_start(&process, &http_socket, &http, &home)?;

    let network = Network::open(&process.options, &process.directory, &tls).await?;
    let node = Arc::new(start_node(&process, &network, tools, &http_socket)?);
    let mut tasks = start_tasks(&process, &network, &node, peer_socket, tls)?;
    tasks.push(tokio::spawn(housekeeping::watch(
        process.options.clone(),
        process.directory.clone(),
        node.clone(),
        upkeep,
    )));
    let doors = iter::once(Door { listener: http_socket, settings: http }).chain(home).collect();
    let mut servers = http::serve(doors, node.clone(), http_threads()).map_err(NodeError::system)?;
    servers.extend(share_link_listener::serve(&node)?);

    let ending = tokio::select! {
        ending = run_until_told(&process, &node, &mut signals, same_socket) => ending,
        fault = fault_of(&network.raft) => Err(fault.into()),
    };
    // Stop the peer listener and heartbeats first, so that peers detect the shutdown immediately.
    tasks.iter().for_each(JoinHandle::abort);
    join_all(servers.into_iter().map(http::Server::stop)).await;
    network.raft.shutdown().await;
    if signals.next().now_or_never().is_some() {
        return ending.map(|_| Ending::Stopped);
    }
    ending
}

fn log_start(
    process: &Process,
    http_socket: &TcpListener,
    http: &http::ServerSettings,
    home: &[Door],
) -> Result<(), NodeError> {
    let NodeOptions { id, seed, .. } = &process.options;
    let address = http_socket.local_addr().map_err(NodeError::system)?;
    let scheme = if http.tls.is_some() { "https" } else { "http" };
    log::info!("node {id}: {scheme}://{address}, incarnation {}, seed {seed}", process.directory.member().incarnation);
    for door in home {
        let address = door.listener.local_addr().map_err(NodeError::system)?;
        log::info!("node {id}: https://{address} for the home network");
    }
    Ok(())
}

/// Starts the actor and builds the node's services.
fn start_node(
    process: &Process,
    network: &Network,
    tools: Arc<Tools>,
    http_socket: &TcpListener,
) -> Result<Node, NodeError> {
    let NodeOptions { id, config, seed, place, .. } = &process.options;
    let Network { configured, gate, faults, links, raft, .. } = network;
    let member = process.directory.member();
    let address = http_socket.local_addr().map_err(NodeError::system)?;
    let shared = Arc::new(Shared::new(member, address, place.clone()));
    let workers = worker_count(config);
    let desk = desk(config, workers, &tools);
    let cores = node_core::Settings {
        election: election_settings(&process.options, member),
        liveness: liveness_settings(config, *id),
        recovery: recovery_settings(config, *id),
        failures: failure_settings(config),
        configured: configured.iter().map(|node| (node.id, node.http.clone())).collect(),
    };
    let parts = Parts {
        shared: shared.clone(),
        tools: tools.clone(),
        desk: desk.clone(),
        links: links.clone(),
        gate: gate.clone(),
        raft: raft.as_ref().clone(),
        workers,
        tick: Duration::from_millis(config.election.tick_ms),
        cores: Cores::new(time::now(), *seed, cores),
    };
    let actor = NodeActor::new(parts).start();

    let ledger = LedgerAccess {
        raft: raft.as_ref().clone(),
        shared: shared.clone(),
        rules: Arc::new(config.http.clone()),
        kept: Arc::new(Semaphore::new(HELD_REQUEST_PERMITS)),
        first_nodes: configured.iter().map(|node| node.id).collect(),
        lost_after: NO_QUORUM_AFTER.max(Duration::from_millis(config.election.suspicion_ms)),
    };
    let kept = Arc::new(KeptPictures::new(
        KeptStore { directory: config.kept_directory(), reserved: config.limits.kept_free_mib * MIB },
        links.clone(),
        ledger.clone(),
        tools.keys.clone(),
        config.limits.sealed_mib * MIB + MIB,
        config.limits.kept_user_mib * MIB,
    ));
    Ok(Node {
        membership: MembershipService {
            node: actor.clone(),
            ledger: ledger.clone(),
            links: links.clone(),
            changing: Arc::default(),
        },
        actor,
        desk,
        shared,
        faults: faults.clone(),
        limits: Limits {
            original_bytes: config.limits.original_mib * MIB,
            upload_time: Duration::from_secs_f64(config.http.upload_s),
            key_bytes: config.limits.key_bytes as usize,
            value_bytes: (config.limits.value_kib as usize) << 10,
        },
        rights: RightsDesk { ledger: ledger.clone(), tools, kept: kept.clone() },
        kept,
        link_place: share_link_listener::place(config, address.port()),
        ledger,
        random: Mutex::new(SmallRng::seed_from_u64(seed.wrapping_add(2) ^ member.incarnation.0)),
        stand_by: Arc::new(Notify::new()),
    })
}

/// Spawns the background tasks, such as the peer listener and the heartbeat sender.
fn start_tasks(
    process: &Process,
    network: &Network,
    node: &Arc<Node>,
    peer_socket: TcpListener,
    tls: NodeTls,
) -> Result<Vec<JoinHandle<()>>, NodeError> {
    let NodeOptions { config, place, .. } = &process.options;
    let Network { configured, gate, faults, links, logs, raft } = network;
    let me = process.directory.member();
    let listener_settings = ListenerSettings {
        me,
        place: place.clone(),
        nodes: configured.iter().map(|node| node.id).collect(),
        membership: raft.memberships(),
        own_status: links.own_status(),
        logs: logs.clone(),
        connections: 256,
        greeting_timeout: Duration::from_secs(1),
        tls,
    };
    peer_socket.set_nonblocking(true).map_err(NodeError::system)?;
    let peer_socket = tokio::net::TcpListener::from_std(peer_socket).map_err(NodeError::system)?;
    let entrance = Arc::new(InboundHandler(node.clone()));
    let beat = Duration::from_millis(config.election.heartbeat_ms);
    Ok(vec![
        tokio::spawn(listener::serve(peer_socket, listener_settings, gate.clone(), faults.clone(), entrance)),
        tokio::spawn(heartbeats::send(node.clone(), beat, worker_count(config))),
        tokio::spawn(raft_status_log::tell(me, raft.as_ref().clone())),
        tokio::spawn(presence::tell(node.clone())),
        tokio::spawn(cluster_version::record_level(process.directory.clone(), raft.as_ref().clone())),
        tokio::spawn(address_changes::follow(node.membership.clone())),
        tokio::spawn({
            let node = node.clone();
            async move { node.kept.follow_ledger().await }
        }),
        tokio::spawn({
            let node = node.clone();
            async move { node.kept.follow_keys().await }
        }),
    ])
}

/// Waits for a stop condition, then shuts down gracefully.
async fn run_until_told(
    process: &Process,
    node: &Node,
    signals: &mut StopSignals,
    same_socket: TcpListener,
) -> Result<Ending, NodeError> {
    let Process { options: NodeOptions { id, config, .. }, directory, parent } = process;
    let end_failure = async || {
        // A closed mailbox means that the node is already stopping.
        let _ = node.actor.send(CoreInput::Failure(failure_injection::Input::End)).await;
    };
    let reason = tokio::select! {
        never = data_loss::stop_if_old_copy(directory, node) => match never {},
        never = data_loss::watch_majority(node) => match never {},
        () = was_removed(node) => Reason::Removed,
        why = told_to_stop(signals, parent.as_ref(), end_failure) => Reason::ProcessEnds(why),
        () = node.stand_by.notified() => Reason::ShutDown,
    };
    let why = match reason {
        Reason::Removed => "removed from the cluster with this data directory",
        Reason::ProcessEnds(why) => why,
        Reason::ShutDown => "shut down by command",
    };
    log::info!("node {id}: {why}, stopping");
    let (finish, drain) = (Duration::from_secs_f64(config.jobs.finish_s), Duration::from_secs_f64(config.http.drain_s));
    let is_told = matches!(reason, Reason::ProcessEnds(_));
    let ends = shutdown::leave(node, why, (finish, drain), signals, is_told).await;
    match reason {
        Reason::Removed => Err(NodeError::Removed { node: *id, directory: directory.path().to_owned() }),
        Reason::ShutDown if !ends => Ok(Ending::StandsBy(standby::standby_status(node).await?, same_socket)),
        _ => Ok(Ending::Stopped),
    }
}

/// Resolves when Raft stops with a fatal error, such as a failed fsync.
async fn fault_of(raft: &RaftNode) -> RaftError {
    let mut fault = raft.fault();
    match fault.wait_for(Option::is_some).await {
        Ok(fault) => fault.clone().expect("the wait ends when there is one"),
        Err(_) => std::future::pending().await,
    }
}

/// Resolves when the local log or a peer reports that this incarnation was removed from the cluster.
async fn was_removed(node: &Node) {
    let me = node.shared.member;
    let (mut own_status, mut memberships) = (node.membership.links.own_status(), node.ledger.raft.memberships());
    let told = own_status.wait_for(|status| *status == OwnStatus::Removed);
    let seen = memberships.wait_for(|membership| membership.removed.contains(&me));
    // Both futures fail only if the peer pool and Raft have stopped, which is handled elsewhere.
    let is_removed = tokio::select! { Ok(_) = told => true, Ok(_) = seen => true, else => false };
    if !is_removed {
        std::future::pending::<()>().await;
    }
}

fn desk(config: &ClusterConfig, workers: u32, tools: &Arc<Tools>) -> Desk {
    let settings = admission::Settings {
        workers,
        waiting_per_worker: config.jobs.waiting_per_worker,
        transfer_bytes: config.limits.transfer_memory_mib * MIB,
        repeat_bytes: config.jobs.repeats_mib * MIB,
        simulated_load: config.jobs.simulated_load,
        smoothing: Duration::from_millis(500),
    };
    let decode_bytes = config.limits.decode_memory_mib * MIB;
    Desk::new(settings, decode_bytes, tools.limits.clone(), start_workers(workers, tools).recipient())
}
