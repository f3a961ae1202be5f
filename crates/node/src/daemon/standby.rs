//! A node that was shut down by command and stands by. Its process still runs and answers HTTP (`http/standby.rs`). Raft, the actor and the
//! port for other nodes are closed, and all that the node had in memory is gone. When it is told to restart, it begins from its disk, as a
//! new process does.

use std::net::TcpListener;
use std::sync::Arc;

use futures::FutureExt;
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::status::{NodeStatus, RaftRole};
use image_cloud_base::signals::StopSignals;
use tokio::sync::Notify;

use super::shutdown::{Parent, told_to_stop};
use crate::admin::NodeError;
use crate::http::{self, ServerSettings, Standby};
use crate::services::Node;

/// The status that the node reports while it stands by.
///
/// # Errors
/// The actor has ended.
pub async fn standby_status(node: &Node) -> Result<Arc<Standby>, NodeError> {
    let status = node.status().await.map_err(|problem| NodeError::System(problem.detail))?;
    let shared = &node.shared;
    // Clear what the node cannot know while it stands by.
    let status = NodeStatus {
        stands_by: true,
        role: RaftRole::Follower,
        coordinator: None,
        cause: None,
        without_quorum_ms: None,
        lost_majority: Vec::new(),
        faults: Vec::new(),
        wrong_clocks: Vec::new(),
        peers: Vec::new(),
        ..status
    };
    let known = node.ledger.raft.memberships().borrow().places.get(&shared.member).cloned();
    let names = [Some(shared.place.clone()), known].into_iter().flatten().filter_map(|place| match place.http {
        Address::Name(name, _) => Some(name),
        Address::Ip(_) => None,
    });
    Ok(Arc::new(Standby {
        status,
        shared: shared.clone(),
        address: shared.address,
        names: names.collect(),
        restart: Notify::new(),
    }))
}

/// Stands by until the node is told to restart, and returns the listener for that. Returns none if the process must end.
///
/// # Errors
/// The system refused the socket or the signals.
pub async fn wait(
    standby: Arc<Standby>,
    settings: ServerSettings,
    socket: TcpListener,
    parent: Option<Parent>,
) -> Result<Option<TcpListener>, NodeError> {
    let node = standby.status.node;
    let same_socket = socket.try_clone().map_err(NodeError::system)?;
    let server = http::stand_by(socket, settings, standby.clone()).map_err(NodeError::system)?;
    let mut signals = StopSignals::listen().map_err(NodeError::system)?;
    log::info!("node {node}: stands by; `client restart {node}` lets it take part again");
    let next = tokio::select! {
        why = told_to_stop(&mut signals, parent.as_ref(), async || ()) => {
            log::info!("node {node}: {why}, stopping");
            None
        }
        () = standby.restart.notified() => {
            log::info!("node {node}: told to restart");
            Some(same_socket)
        }
    };
    server.stop().await;
    // A signal that came meanwhile ends the process, even if it was told to restart.
    Ok(next.filter(|_| signals.next().now_or_never().is_none()))
}
