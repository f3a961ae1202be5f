//! Standby mode, entered after a shutdown command.
//!
//! The process keeps serving HTTP (`http/standby.rs`), but Raft, the actor and the peer listener are stopped and all
//! in-memory state is dropped. On restart, the node recovers from disk like a new process.

use std::net::TcpListener;
use std::sync::Arc;

use futures::FutureExt;
use image_cloud_base::id::NodeLoad;
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::load::LoadParts;
use image_cloud_base::protocol::status::{NodeStatus, RaftRole};
use image_cloud_base::signals::ShutdownSignalListener;
use tokio::sync::Notify;

use super::shutdown::{ParentProcess, wait_for_exit_request};
use crate::admin::NodeError;
use crate::http::{self, HttpServerSettings, StandbyState};
use crate::services::Node;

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
    let recorded = node.ledger.raft.memberships().borrow().places.get(&shared.member).cloned();
    let names =
        [Some(shared.place.clone()), recorded].into_iter().flatten().filter_map(|addresses| match addresses.http {
            HostAndPort::Name(name, _) => Some(name),
            HostAndPort::Ip(_) => None,
        });
    Ok(Arc::new(StandbyState {
        status,
        shared: shared.clone(),
        address: shared.address,
        names: names.collect(),
        restart: Notify::new(),
    }))
}

/// Stays in standby until a restart is requested, and returns the listener to restart with. Returns `None` if the
/// process must exit.
///
/// # Errors
/// Fails if the HTTP server or the signal handlers cannot be set up.
pub async fn wait_for_restart(
    standby: Arc<StandbyState>,
    settings: HttpServerSettings,
    socket: TcpListener,
    parent: Option<ParentProcess>,
) -> Result<Option<TcpListener>, NodeError> {
    let node = standby.status.node;
    let restart_socket = socket.try_clone().map_err(NodeError::system)?;
    let server = http::serve_standby(socket, settings, standby.clone()).map_err(NodeError::system)?;
    let mut signals = ShutdownSignalListener::listen().map_err(NodeError::system)?;
    log::info!("node {node}: in standby; run `client restart {node}` to rejoin the cluster");
    let next_socket = tokio::select! {
        reason = wait_for_exit_request(&mut signals, parent.as_ref(), async || ()) => {
            log::info!("node {node}: {reason}, stopping");
            None
        }
        () = standby.restart.notified() => {
            log::info!("node {node}: restart requested");
            Some(restart_socket)
        }
    };
    server.stop().await;
    // A pending signal takes precedence over a restart request.
    Ok(next_socket.filter(|_| signals.next().now_or_never().is_none()))
}
