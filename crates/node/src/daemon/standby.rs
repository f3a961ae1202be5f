//! Standby mode, entered after a shutdown command.
//!
//! The process keeps serving HTTP (`http/standby.rs`), but Raft, the actor and the peer listener are stopped and all
//! in-memory state is dropped. On restart, the node recovers from disk like a new process.

use std::net::{IpAddr, TcpListener};
use std::sync::Arc;

use futures::FutureExt;
use image_cloud_base::signals::ShutdownSignalListener;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeLoad;
use image_cloud_protocol::load::LoadParts;
use image_cloud_protocol::status::{NodeStatus, RaftRole};
use tokio::sync::Notify;

use super::housekeeping::wait_until_data_is_gone;
use super::own_address::AddressChooser;
use super::shutdown::{ParentProcess, wait_for_exit_request};
use crate::data_dir::DataDir;
use crate::http::{self, HttpServerSettings, StandbyState};
use crate::offline::NodeError;
use crate::services::Node;

/// The next state of the process after the node has stopped.
pub enum NodeRunOutcome {
    /// The process exits.
    Stopped,
    /// The computer's address changed to `host`, where the node continues. If `standby` is set, it stays in standby.
    Moved { host: IpAddr, standby: Option<Arc<StandbyState>> },
    /// Another computer could reach the node only at this address. The node moves there and prefers it from now on.
    Reached(IpAddr),
    /// The node leaves standby, and keeps these listeners.
    Restart(Vec<TcpListener>),
    /// The node enters standby and keeps serving HTTP on these listeners.
    Standby(Arc<StandbyState>, Vec<TcpListener>),
}

/// Captures the status that the node reports in standby.
///
/// # Errors
/// Fails if the actor has stopped.
pub async fn standby_status(node: &Node) -> Result<Arc<StandbyState>, NodeError> {
    let status = node.status().await.map_err(|problem| NodeError::System(problem.detail))?;
    let shared = &node.shared;
    // Clear the fields that are unknown in standby.
    let status = NodeStatus {
        stands_by: true,
        load: NodeLoad::default(),
        load_parts: Some(LoadParts::default()),
        role: RaftRole::Follower,
        coordinator: None,
        cause: None,
        added_load: None,
        planned_transfer: None,
        without_quorum_ms: None,
        lost_majority: Vec::new(),
        faults: Vec::new(),
        wrong_clocks: Vec::new(),
        peers: Vec::new(),
        ..status
    };

    // Collect the node's host names, from both its advertised address and the one in the membership.
    let recorded = node.raft.memberships().borrow().addresses.get(&shared.member).cloned();
    let advertised = shared.addresses.clone();
    let mut names = Vec::new();
    for addresses in std::iter::once(advertised).chain(recorded) {
        if let HostAndPort::Name(name, _) = addresses.http {
            names.push(name);
        }
    }
    Ok(Arc::new(StandbyState {
        status,
        shared: shared.clone(),
        address: shared.address,
        names,
        restart: Notify::new(),
    }))
}

/// Stays in standby until a restart is requested, the computer moves, or the process must exit.
///
/// # Errors
/// Fails if the HTTP server or the signal handlers cannot be set up, or once the data directory is gone.
pub(super) async fn wait_for_restart(
    standby: Arc<StandbyState>,
    directory: Arc<DataDir>,
    settings: HttpServerSettings,
    sockets: Vec<TcpListener>,
    parent: Option<ParentProcess>,
    chooser: Option<AddressChooser>,
) -> Result<NodeRunOutcome, NodeError> {
    let node = standby.status.node;
    let current_host = sockets[0].local_addr().map_err(NodeError::system)?.ip();
    let address_change = async {
        let Some(chooser) = chooser else { return std::future::pending().await };
        // Raft is stopped, so the members' current hosts are unknown.
        let no_member_hosts = Vec::new;
        chooser.wait_for_change(Some(current_host), no_member_hosts).await
    };
    let mut servers = Vec::new();
    for socket in super::options::duplicate(&sockets)? {
        let server = http::serve_standby(socket, settings.clone(), standby.clone()).map_err(NodeError::system)?;
        servers.push(server);
    }

    let mut signals = ShutdownSignalListener::listen().map_err(NodeError::system)?;
    log::info!("node {node}: in standby; run `client restart {node}` to rejoin the cluster");
    // The parent process can ask to end a simulated failure, but there is none in standby.
    let ignore_recover_command = async || ();
    let outcome = tokio::select! {
        error = wait_until_data_is_gone(directory) => Err(error.into()),
        host = address_change => Ok(NodeRunOutcome::Moved { host, standby: Some(standby.clone()) }),
        reason = wait_for_exit_request(&mut signals, parent.as_ref(), ignore_recover_command) => {
            log::info!("node {node}: {reason}, stopping");
            Ok(NodeRunOutcome::Stopped)
        }
        () = standby.restart.notified() => {
            log::info!("node {node}: restart requested");
            Ok(NodeRunOutcome::Restart(sockets))
        }
    };

    futures::future::join_all(servers.into_iter().map(http::RunningHttpServer::stop)).await;
    // A pending signal takes precedence over a restart request.
    let has_pending_signal = signals.next().now_or_never().is_some();
    if has_pending_signal { Ok(NodeRunOutcome::Stopped) } else { outcome }
}
