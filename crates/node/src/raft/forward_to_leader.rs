//! Forwards requests to the leader, so that clients can use any node.
//!
//! The leader orders writes and provides the read index for reads. The node that received the request verifies
//! signatures and builds the response.

use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::ledger::{CommandCaller, LedgerWriteCommand};
use image_cloud_base::protocol::peer_frame::RaftConnectionKind;
use image_cloud_base::task::spawn;

use super::RaftNode;
use crate::raft::error::ProposeError;
use crate::raft::forward_response::{AppliedWrite, ForwardError};
use crate::raft::handle::{REQUEST_TIMEOUT, RaftGroup};
use crate::raft::messages::{RaftRpcRequest, RaftRpcResponse};
use crate::raft::network::{self, RaftRpcError};
use crate::raft::types::Tokio;

/// Commits a write locally if this node is the leader, and otherwise forwards it to the leader.
pub(super) async fn write(node: &RaftNode, write: LedgerWriteCommand) -> Result<AppliedWrite, ProposeError> {
    let group = &node.group;
    let leader = match group.ensure_leader() {
        Err(ProposeError::NotLeader { leader: Some(leader) }) => leader,
        _ => return write_locally(node, write).await,
    };
    match call_leader(node, leader, RaftRpcRequest::Write(Box::new(write))).await? {
        Ok(RaftRpcResponse::Written(result)) => Ok(result?),
        Err(RaftRpcError::Rejected { .. }) => Err(ProposeError::NotLeader { leader: None }),
        Err(RaftRpcError::Transport(_)) => Err(ProposeError::LeaderLost),
        Ok(_) => Err(ProposeError::Unknown(RaftRpcError::UnexpectedResponse { to: leader }.to_string())),
        Err(error) => Err(ProposeError::Unknown(error.to_string())),
    }
}

/// Waits until this node has applied all entries committed before the call.
pub(super) async fn read_barrier(node: &RaftNode) -> Result<(), ProposeError> {
    let group = &node.group;
    let leader = match group.ensure_leader() {
        Err(ProposeError::NotLeader { leader: Some(leader) }) => leader,
        _ => return group.read_barrier().await,
    };
    match call_leader(node, leader, RaftRpcRequest::ReadIndex).await {
        Ok(Ok(RaftRpcResponse::ReadIndex(entries))) => group.wait_until_applied(entries?).await,
        // ReadIndex has no side effects, so the caller can retry on the next leader.
        _ => Err(ProposeError::NotLeader { leader: None }),
    }
}

/// Opens the connection for forwarded requests, so that the first one does not take three more round trips.
pub(super) fn connect_to_leader(group: RaftGroup<Tokio>, leader: MemberId) {
    spawn(async move {
        let (lane, request) = (RaftConnectionKind::Write, RaftRpcRequest::Position);
        // If this fails, the first request connects.
        let _ = network::call(group.transport(), group.me(), leader, lane, request, REQUEST_TIMEOUT).await;
    });
}

/// Sends a request to the leader. Aborts on a leader change, because the old leader may be unresponsive.
async fn call_leader(
    node: &RaftNode,
    leader: MemberId,
    request: RaftRpcRequest,
) -> Result<Result<RaftRpcResponse, RaftRpcError>, ProposeError> {
    node.forwarded_calls.fetch_add(1, Ordering::Relaxed);
    let group = &node.group;
    let mut views = node.views();
    let leader_changed = views.wait_for(|view| view.leader.is_some_and(|current| current != leader.node));
    tokio::select! {
        response = network::call(group.transport(), group.me(), leader, RaftConnectionKind::Write, request, REQUEST_TIMEOUT) => Ok(response),
        Ok(_) = leader_changed => Err(ProposeError::LeaderLost),
    }
}

/// Handles a write that another member forwarded to this leader.
pub(super) fn handle_forwarded_write(
    node: &RaftNode,
    write: LedgerWriteCommand,
) -> BoxFuture<'static, Result<AppliedWrite, ForwardError>> {
    let node = node.clone();
    async move { write_locally(&node, write).await.map_err(ForwardError::from) }.boxed()
}

async fn write_locally(node: &RaftNode, write: LedgerWriteCommand) -> Result<AppliedWrite, ProposeError> {
    let caller = write.caller;
    let result = node.write(write).await?;
    let keys = match caller {
        CommandCaller::User(user) => node.read(|ledger| ledger.user(user)).1.map(|user| user.keys),
        CommandCaller::Anyone | CommandCaller::Administrator => None,
    };
    Ok(AppliedWrite { answer: result, keys })
}
