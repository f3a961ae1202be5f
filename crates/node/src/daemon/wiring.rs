//! The composition root: builds, runs and stops the components of an active cluster member.

use std::net::{IpAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Addr};
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture, join_all};
use image_cloud_base::config::ClusterConfig;
use image_cloud_base::platform::process::threads;
use image_cloud_base::signals::ShutdownSignalListener;
use image_cloud_base::task::spawn;
use image_cloud_base::time;
use image_cloud_core::failure_injection;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::time::MonotonicTime;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::address_changes::AddressTracker;
use super::discovery::Discovery;
use super::housekeeping::{self, CertificateReloader};
use super::network::NodeNetworkStack;
use super::options::NodeOptions;
use super::own_address::{AddressChooser, network_host};
use super::peer_messages::PeerServer;
use super::settings::{
    MIB, core_settings, heartbeat_settings, http_threads, job_admission_settings, reported_settings, shutdown_settings,
    unreachable_timeout, worker_count,
};
use super::shutdown::{self, AfterShutdown, ParentProcess, wait_for_exit_request};
use super::standby::NodeRunOutcome;
use super::usage_sampler::sample_usage;
use super::{
    data_loss, heartbeats, joined_node, member_events, persist_cluster_version, raft_status_log, share_link_listener,
    standby,
};
use crate::actor::node_core::{NodeCore, NodeCoreEvent, NodeCoreSettings};
use crate::actor::{NodeActor, NodeActorComponents};
use crate::data_dir::DataDir;
use crate::http::{self, HttpAccessPolicy, HttpListener};
use crate::jobs::{JobQueue, WorkerContext, start_pool};
use crate::offline::NodeError;
use crate::raft::{RaftError, RaftNode};
use crate::services::{
    BlobDiskGuard, BlobLimits, BlobService, BlobStore, Bucket, ClusterKeyPaths, ClusterKeyStore, HeaderService,
    InboxService, InvitationService, JoinService, KeySync, LedgerService, LedgerSettings, MembershipService, Node,
    OwnerService, RequestLimits, RightsService, ShareLinkService, TokenSync, UserService,
};
use crate::state::SharedNodeState;
use crate::supervisor::{Supervisor, essential};
use crate::transport::listener::PeerListenerConfig;
use crate::transport::{NodeTlsConfig, OwnMembershipStatus, PeerPool};

const MAX_PEER_CONNECTIONS: usize = 256;

/// How much larger a blob may be than the encrypted ("sealed") image in it. A blob adds a second layer of encryption
/// and an optional preview.
const BLOB_OVERHEAD_BYTES: u64 = MIB;

/// Process state that outlives standby periods.
pub struct ProcessContext {
    pub options: NodeOptions,
    /// The data directory, locked by this process.
    pub directory: Arc<DataDir>,
    /// The parent process. This process exits when the parent does.
    pub parent: Option<ParentProcess>,
    /// The bucket for blobs, if one is configured.
    pub bucket: Option<Bucket>,
    /// Set if the node follows its computer to a new address.
    pub(super) chooser: Option<AddressChooser>,
    /// Hosts at which to look for peers that have moved.
    pub via: Vec<IpAddr>,
    pub on_start: Option<fn(&ClusterConfig)>,
}

/// The node's HTTP and peer listeners, with their access settings.
pub struct NodeListeners {
    /// Listeners for the client API. The first has the node's main address.
    pub http_sockets: Vec<TcpListener>,
    pub http: http::HttpServerSettings,
    /// Listeners on the LAN. Empty without `--home`.
    pub lan: Vec<HttpListener>,
    pub peer_sockets: Vec<TcpListener>,
    pub tls: NodeTlsConfig,
    /// Reloads certificates while the node runs.
    pub reloader: CertificateReloader,
}

/// The reason for stopping an active node.
enum StopReason {
    /// This incarnation of the node was removed from the cluster.
    Removed,
    /// The process must exit, for the given reason.
    ProcessExit(&'static str),
    /// The node received a shutdown command.
    ShutdownCommand,
}

/// Runs the node as a cluster member until it stops or enters standby.
///
/// # Errors
/// Fails on a startup error, a disk fault or a failed task, or with [`NodeError::Removed`] if the node is removed from
/// the cluster.
pub async fn run_member(
    process: ProcessContext,
    worker_context: Arc<WorkerContext>,
    listeners: NodeListeners,
) -> Result<NodeRunOutcome, NodeError> {
    // Subscribe to signals first. After standby the handler is still installed, so a signal without a subscriber would
    // be lost.
    let mut signals = ShutdownSignalListener::listen().map_err(NodeError::system)?;
    let NodeListeners { http_sockets, http, lan, peer_sockets, tls, reloader } = listeners;
    // These duplicates keep the ports open for standby after the HTTP servers have stopped.
    let standby_sockets = super::options::duplicate(&http_sockets)?;
    log_start(&process, &http_sockets[0], &http, &lan)?;

    let network = NodeNetworkStack::open(&process.options, &process.directory, &tls).await?;
    let node = Arc::new(start_node(&process, &network, worker_context, &http.access, &http_sockets[0])?);
    let peer_server = build_peer_server(&network, &node, tls);
    let peer_listener = serve_peers(&peer_server, peer_sockets)?;
    let tasks = start_tasks(&process, &node, peer_listener, reloader);
    let is_discoverable = process.chooser.as_ref().is_some_and(AddressChooser::is_discoverable);
    let mut discovery = is_discoverable.then(|| Discovery::new(node.clone(), &http, peer_server));

    let main_listeners = http_sockets.into_iter().map(|listener| HttpListener { listener, settings: http.clone() });
    let http_listeners = main_listeners.chain(lan).collect();
    let mut servers = http::serve(http_listeners, node.clone(), http_threads()).map_err(NodeError::system)?;
    if let Some(server) = share_link_listener::serve(&node, &process.options.config)? {
        servers.push(server);
    }
    if let Some(on_start) = process.on_start {
        let config = process.options.config.clone();
        let _ = image_cloud_base::task::spawn_blocking(move || on_start(&config)).await;
    }

    let supervisor = Supervisor::current();
    let outcome = tokio::select! {
        // Check the supervisor first. A panic may also stop Raft, but only the supervisor has the panic's message.
        biased;
        reason = supervisor.wait_for_failure() => Err(internal_error(&reason)),
        error = housekeeping::wait_until_data_is_gone(process.directory.clone()) => Err(error.into()),
        fault = wait_for_raft_fault(&network.raft) => Err(fault.into()),
        outcome = run_until_stopped(&process, &node, &mut signals, standby_sockets, discovery.as_mut()) => outcome,
    };

    // Stop the peer listener and heartbeats first, so that peers detect the shutdown immediately.
    for task in &tasks {
        task.abort();
    }
    if let Some(discovery) = discovery {
        discovery.close().await;
    }
    join_all(servers.into_iter().map(http::RunningHttpServer::stop)).await;
    network.raft.shutdown().await;
    if matches!(outcome, Err(NodeError::Raft(_))) {
        // To Raft, a deleted directory looks like a disk fault. If that is the cause, report it instead.
        process.directory.check_in_place()?;
    }
    // A pending signal takes precedence over standby or a move.
    let has_pending_signal = signals.next().now_or_never().is_some();
    if has_pending_signal {
        return outcome.map(|_| NodeRunOutcome::Stopped);
    }
    outcome
}

/// Builds the error for a failure that the supervisor detected.
pub fn internal_error(reason: &str) -> NodeError {
    if let Some(message) = threads::limit_message(reason) {
        return NodeError::System(message.to_owned());
    }
    NodeError::System(format!("internal error: {reason}; hint: restart the node, and report this bug with its log"))
}

fn log_start(
    process: &ProcessContext,
    http_socket: &TcpListener,
    http: &http::HttpServerSettings,
    lan: &[HttpListener],
) -> Result<(), NodeError> {
    let NodeOptions { id, seed, .. } = &process.options;
    let address = http_socket.local_addr().map_err(NodeError::system)?;
    let scheme = if http.tls.is_some() { "https" } else { "http" };
    if crate::console::is_concise() {
        log::info!("node {id} is listening on {scheme}://{address}");
    } else {
        log::info!(
            "node {id}: listening on {scheme}://{address}, incarnation {}, seed {seed}",
            process.directory.member().incarnation
        );
    }
    for lan_listener in lan {
        let address = lan_listener.listener.local_addr().map_err(NodeError::system)?;
        log::info!("node {id}: listening on https://{address} for the home network");
    }
    Ok(())
}

/// Warns if the blob directory is not durable. The check runs on a detached thread, so that a hung disk delays neither
/// the start nor the exit.
fn check_blob_directory(guard: BlobDiskGuard, config: &ClusterConfig) -> Result<(), NodeError> {
    let directory = config.blob_directory();
    threads::spawn("blob-check", move || guard.warn_if_not_durable(&directory)).map_err(NodeError::system)?;
    Ok(())
}

/// Starts the actor and builds the node's services.
pub(super) fn start_node(
    process: &ProcessContext,
    network: &NodeNetworkStack,
    worker_context: Arc<WorkerContext>,
    access: &HttpAccessPolicy,
    http_socket: &TcpListener,
) -> Result<Node, NodeError> {
    let NodeOptions { config, addresses, .. } = &process.options;
    let NodeNetworkStack { configured_nodes, faults, peers, raft, .. } = network;
    let member = process.directory.member();
    let address = http_socket.local_addr().map_err(NodeError::system)?;
    let mut shared = SharedNodeState::new(member, address, addresses.clone());
    shared.settings = reported_settings(config);
    let shared = Arc::new(shared);
    let job_queue = build_job_queue(&shared, config, &worker_context);
    let actor = start_actor(process, network, &shared, &worker_context, &job_queue);

    let ledger_settings = LedgerSettings {
        http: config.http.clone(),
        first_nodes: configured_nodes.iter().map(|node| node.id).collect(),
        lost_after: unreachable_timeout(&config.election),
    };
    let raft = raft.as_ref().clone();
    let ledger = LedgerService::new(raft.clone(), shared.clone(), worker_context.cluster_id.clone(), ledger_settings);
    let keys = open_key_store(process, &worker_context, access);
    let key_sync = Arc::new(KeySync::new(ledger.clone(), peers.clone(), keys));
    let blobs = build_blob_service(process, peers, &ledger)?;
    let headers = HeaderService::new(ledger.clone(), worker_context.clone(), key_sync.clone());
    let invitations = InvitationService::new(ledger.clone(), worker_context.clone());
    Ok(Node {
        membership: MembershipService::new(actor.clone(), ledger.clone(), peers.clone()),
        join: JoinService::new(ledger.clone(), peers.clone()),
        users: UserService::new(ledger.clone(), invitations.clone()),
        rights: RightsService::new(ledger.clone(), headers.clone()),
        inbox: InboxService::new(ledger.clone(), headers.clone(), blobs.clone()),
        share_links: ShareLinkService::new(ledger.clone(), headers.clone(), blobs.clone()),
        owners: OwnerService::new(ledger.clone(), blobs.clone()),
        token_sync: TokenSync::new(ledger.clone(), peers.clone(), access.token.clone()),
        ledger,
        invitations,
        headers,
        blobs,
        key_sync,
        actor,
        shared,
        raft,
        peers: peers.clone(),
        jobs: job_queue,
        worker_context,
        faults: faults.clone(),
        limits: RequestLimits {
            original_bytes: config.limits.original_mib * MIB,
            upload_time: Duration::from_secs_f64(config.http.upload_s),
            key_bytes: config.limits.key_bytes as usize,
            value_bytes: (config.limits.value_kib as usize) << 10,
        },
        link_base_url: share_link_listener::base_url(config, address.port()),
        standby_requested: Notify::new(),
    })
}

/// Starts the actor that runs elections, failure detection and recovery.
fn start_actor(
    process: &ProcessContext,
    network: &NodeNetworkStack,
    shared: &Arc<SharedNodeState>,
    worker_context: &Arc<WorkerContext>,
    job_queue: &JobQueue,
) -> Addr<NodeActor> {
    let config = &process.options.config;
    let NodeNetworkStack { configured_nodes, gate, peers, raft, .. } = network;
    let member = process.directory.member();
    let settings = core_settings(&process.options, member, configured_nodes);
    let dependencies = NodeActorComponents {
        shared: shared.clone(),
        worker_context: worker_context.clone(),
        jobs: job_queue.clone(),
        peers: peers.clone(),
        gate: gate.clone(),
        raft: raft.as_ref().clone(),
        workers: worker_count(config),
        cores: build_core(time::now(), &process.options, settings),
    };
    NodeActor::new(dependencies).start()
}

pub(super) fn build_core(now: MonotonicTime, options: &NodeOptions, settings: NodeCoreSettings) -> NodeCore {
    let heartbeat_interval = heartbeat_settings(&options.config).interval;
    let heartbeat_phase = Duration::ZERO;
    NodeCore::new(now, options.seed, settings).with_heartbeat_timer(heartbeat_interval, heartbeat_phase)
}

fn open_key_store(
    process: &ProcessContext,
    worker_context: &WorkerContext,
    access: &HttpAccessPolicy,
) -> ClusterKeyStore {
    let NodeOptions { id, config, .. } = &process.options;
    let paths = ClusterKeyPaths {
        supplied: config.secrets_directory(),
        // `rescue` and `reset` replace the node's directory, and the spare may hold the last copy of a key.
        spare: config.data.join(format!("keys-{id}-{}", access.cluster)),
        own_records: process.directory.secrets(),
    };
    ClusterKeyStore::open(worker_context.keys.clone(), paths)
}

/// Builds the service for blobs, the stored image files. The configuration calls them `kept`.
fn build_blob_service(
    process: &ProcessContext,
    peers: &PeerPool,
    ledger: &LedgerService,
) -> Result<Arc<BlobService>, NodeError> {
    let config = &process.options.config;
    let store = BlobStore { directory: config.blob_directory(), reserved: config.limits.reserved_disk_mib * MIB };
    let limits = BlobLimits {
        max_blob_bytes: config.limits.sealed_mib * MIB + BLOB_OVERHEAD_BYTES,
        max_user_bytes: config.limits.user_storage_mib * MIB,
    };
    // The guard detects an unmounted blob disk, using a marker file as proof that the blob directory was in use.
    // The marker is in `raft/` because older releases refuse to reset a data directory with an unknown entry.
    let guard = BlobDiskGuard { data_root: config.data.clone(), marker: process.directory.raft().join("kept.path") };
    check_blob_directory(guard.clone(), config)?;
    Ok(Arc::new(BlobService::new(store, guard, process.bucket.clone(), peers.clone(), ledger.clone(), limits)))
}

/// Returns one task that accepts peer connections on all `sockets`. It ends as soon as any of the listeners does.
fn serve_peers(server: &PeerServer, sockets: Vec<TcpListener>) -> Result<BoxFuture<'static, ()>, NodeError> {
    let discovery_host = None;
    let mut listeners = Vec::new();
    for socket in sockets {
        listeners.push(server.serve(socket, discovery_host).map_err(NodeError::system)?);
    }
    Ok(futures::future::select_all(listeners).map(drop).boxed())
}

fn build_peer_server(network: &NodeNetworkStack, node: &Arc<Node>, tls: NodeTlsConfig) -> PeerServer {
    let NodeNetworkStack { configured_nodes, gate, peers, weak_raft, raft, .. } = network;
    let config = PeerListenerConfig {
        me: node.shared.member,
        addresses: node.shared.addresses.clone(),
        nodes: configured_nodes.iter().map(|node| node.id).collect(),
        membership: raft.memberships(),
        own_status: peers.membership_status(),
        logs: weak_raft.clone(),
        connections: MAX_PEER_CONNECTIONS,
        greeting_timeout: crate::transport::HANDSHAKE_TIMEOUT,
        tls,
    };
    PeerServer { node: node.clone(), config, gate: gate.clone() }
}

/// Spawns the background tasks, such as the peer listener and the heartbeat sender. The node stops if one ends.
fn start_tasks(
    process: &ProcessContext,
    node: &Node,
    peer_listener: BoxFuture<'static, ()>,
    reloader: CertificateReloader,
) -> Vec<JoinHandle<()>> {
    let ProcessContext { options, directory, via, .. } = process;
    let config = &options.config;
    let Node { shared, raft, peers, jobs, .. } = node;

    let heartbeats = heartbeats::send_heartbeats(
        shared.clone(),
        raft.clone(),
        peers.clone(),
        jobs.clone(),
        heartbeat_settings(config),
    );
    let persist_version =
        persist_cluster_version::persist_cluster_version(directory.clone(), raft.clone(), shared.clone());
    let housekeeping =
        housekeeping::run_housekeeping(options.clone(), directory.clone(), shared.clone(), raft.clone(), reloader);
    let tasks = [
        ("peer listener", peer_listener),
        ("heartbeat", heartbeats.boxed()),
        ("usage sampler", sample_usage(jobs.clone()).boxed()),
        ("status log", raft_status_log::log_status(shared.member, raft.clone()).boxed()),
        ("member event", member_events::report_presence(shared.clone(), raft.clone()).boxed()),
        ("cluster version", persist_version.boxed()),
        ("address tracking", address_tracker(node).report_moves(node.membership.clone(), via.clone()).boxed()),
        ("member list", joined_node::save_memberships(options.clone(), shared.member, raft.memberships()).boxed()),
        ("blob repair", node.blobs.clone().run().boxed()),
        ("key sync", node.key_sync.clone().run().boxed()),
        ("token sync", node.token_sync.clone().run().boxed()),
        ("housekeeping", housekeeping.boxed()),
    ];
    tasks.into_iter().map(|(name, task)| spawn_essential(name, task, raft)).collect()
}

fn address_tracker(node: &Node) -> AddressTracker {
    AddressTracker { shared: node.shared.clone(), memberships: node.raft.memberships(), peers: node.peers.clone() }
}

/// Spawns a task whose end counts as a failure of the node, unless Raft has stopped. In that case, either Raft reports
/// its own fault, or the node has stale data and must keep running without Raft.
fn spawn_essential(name: &'static str, task: BoxFuture<'static, ()>, raft: &RaftNode) -> JoinHandle<()> {
    let views = raft.views();
    spawn(essential(name, async move {
        task.await;
        let has_raft_stopped = views.has_changed().is_err();
        if has_raft_stopped {
            std::future::pending::<()>().await;
        }
    }))
}

/// Waits for a stop condition, then shuts down gracefully.
async fn run_until_stopped(
    process: &ProcessContext,
    node: &Node,
    signals: &mut ShutdownSignalListener,
    standby_sockets: Vec<TcpListener>,
    discovery: Option<&mut Discovery>,
) -> Result<NodeRunOutcome, NodeError> {
    let ProcessContext { options: NodeOptions { id, config, .. }, directory, parent, .. } = process;
    let end_simulated_failure = async || {
        // A closed mailbox means that the node is already stopping.
        let _ = node.actor.send(NodeCoreEvent::from(failure_injection::FailureInjectorInput::End)).await;
    };
    let memberships = node.raft.memberships();
    let member_hosts =
        || memberships.borrow().addresses.values().filter_map(|member| network_host(&member.peer)).collect();
    let address_change = async {
        let Some(chooser) = &process.chooser else { return std::future::pending().await };
        chooser.wait_for_change(Some(node.shared.address.ip()), member_hosts).await
    };

    let reason = tokio::select! {
        // This process turned out to run on a copy of a running node's data directory.
        error = address_tracker(node).wait_for_original() => return Err(error),
        // The old address leads to no peer, so a graceful shutdown would only delay the move.
        host = address_change => {
            log::info!("node {id}: this computer's address changed to {host}, restarting there");
            return Ok(NodeRunOutcome::Moved { host, standby: None });
        }
        Some(host) = OptionFuture::from(discovery.map(Discovery::run)) => {
            log::info!("node {id}: another computer reaches this one only at {host}, restarting there");
            return Ok(NodeRunOutcome::Reached(host));
        }
        // These two monitors run alongside the others, but never finish.
        never = data_loss::stop_if_data_is_stale(directory, &node.raft, &node.peers, &node.actor) => match never {},
        never = data_loss::monitor_quorum_loss(&node.shared, &node.raft, &node.peers) => match never {},
        () = wait_for_removal(node.shared.member, &node.raft, &node.peers) => StopReason::Removed,
        description = wait_for_exit_request(signals, parent.as_ref(), end_simulated_failure) => {
            StopReason::ProcessExit(description)
        }
        () = node.standby_requested.notified() => StopReason::ShutdownCommand,
    };

    let description = match reason {
        StopReason::Removed => "this incarnation was removed from the cluster",
        StopReason::ProcessExit(description) => description,
        StopReason::ShutdownCommand => "shutdown requested",
    };
    log::info!("node {id}: {description}, stopping");
    let planned_step = match reason {
        StopReason::ProcessExit(_) => AfterShutdown::Exit,
        StopReason::Removed | StopReason::ShutdownCommand => AfterShutdown::Continue,
    };
    let next_step = shutdown::shut_down(node, description, shutdown_settings(config), signals, planned_step).await;
    match reason {
        StopReason::Removed => Err(NodeError::Removed { node: *id, directory: directory.path().to_owned() }),
        StopReason::ProcessExit(_) => Ok(NodeRunOutcome::Stopped),
        StopReason::ShutdownCommand => {
            if next_step == AfterShutdown::Exit {
                // A signal arrived during the shutdown.
                return Ok(NodeRunOutcome::Stopped);
            }
            Ok(NodeRunOutcome::Standby(standby::standby_status(node).await?, standby_sockets))
        }
    }
}

/// Resolves when Raft stops with a fatal error, such as a failed fsync.
async fn wait_for_raft_fault(raft: &RaftNode) -> RaftError {
    let mut fault_updates = raft.fault();
    match fault_updates.wait_for(Option::is_some).await {
        Ok(fault) => fault.clone().expect("`wait_for` returns only once a fault is set"),
        Err(_) => std::future::pending().await,
    }
}

/// Resolves when the local log or a peer reports that this incarnation was removed from the cluster.
async fn wait_for_removal(local_member: MemberId, raft: &RaftNode, peers: &PeerPool) {
    let mut local_status = peers.membership_status();
    let mut memberships = raft.memberships();
    let reported_by_peer = local_status.wait_for(|status| *status == OwnMembershipStatus::Removed);
    let applied_locally = memberships.wait_for(|membership| membership.removed.contains(&local_member));
    // Both futures fail only if the peer pool and Raft have stopped, which is handled elsewhere.
    let is_removed = tokio::select! {
        Ok(_) = reported_by_peer => true,
        Ok(_) = applied_locally => true,
        else => false,
    };
    if !is_removed {
        std::future::pending::<()>().await;
    }
}

fn build_job_queue(shared: &SharedNodeState, config: &ClusterConfig, worker_context: &Arc<WorkerContext>) -> JobQueue {
    let settings = job_admission_settings(config);
    let workers = start_pool(settings.workers, worker_context, shared.worker_limit.clone());
    let decode_bytes = config.limits.decode_memory_mib * MIB;
    JobQueue::new(shared.member.node, settings, decode_bytes, worker_context.limits.clone(), workers.recipient())
}
