//! Forwards requests to the leader, so that clients can use any node.
//!
//! The leader orders writes. For a read, it provides the *read index*: the number of entries that a node must apply
//! before it serves the read. The node that received the request verifies signatures and builds the response. The
//! simulator runs the same code, on its own [`ForwardingHost`].

use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::task::spawn;
use image_cloud_core::election::RaftView;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::ledger::{CommandCaller, LedgerCommandResult, LedgerWriteCommand};
use image_cloud_protocol::peer_frame::RaftConnectionKind;
use openraft::AsyncRuntime;

use super::RaftNode;
use crate::raft::error::ProposeError;
use crate::raft::forward_response::{AppliedWrite, ForwardError};
use crate::raft::handle::{REQUEST_TIMEOUT, RaftGroup};
use crate::raft::messages::{RaftRpcRequest, RaftRpcResponse};
use crate::raft::network::{self, RaftRpcError, RaftTransport};
use crate::raft::types::Tokio;

/// What forwarding needs from a node.
pub trait ForwardingHost: Clone + Send + Sync + 'static {
    type Runtime: AsyncRuntime;

    fn raft(&self) -> &RaftGroup<Self::Runtime>;

    /// Returns the connections that carry forwarded requests.
    fn transport(&self) -> &dyn RaftTransport {
        self.raft().transport()
    }

    /// Commits and applies a write on this node, which must be the leader.
    fn commit(&self, write: LedgerWriteCommand) -> BoxFuture<'_, Result<LedgerCommandResult, ProposeError>>;

    /// Waits until [`has_other_leader`] holds. Returns `false` if Raft stops first.
    fn wait_for_other_leader(&self, leader: NodeId) -> BoxFuture<'_, bool>;

    /// Counts a request that is sent to the leader.
    fn count_forwarded_call(&self) {}
}

impl ForwardingHost for RaftNode {
    type Runtime = Tokio;

    fn raft(&self) -> &RaftGroup<Tokio> {
        &self.group
    }

    fn commit(&self, write: LedgerWriteCommand) -> BoxFuture<'_, Result<LedgerCommandResult, ProposeError>> {
        self.write(write).boxed()
    }

    fn wait_for_other_leader(&self, leader: NodeId) -> BoxFuture<'_, bool> {
        // Watch the views (the published copies of Raft's state) instead of openraft's metrics, which would wake every
        // forwarded request on each append.
        let mut views = self.views();
        Box::pin(async move { views.wait_for(|view| has_other_leader(view, leader)).await.is_ok() })
    }

    fn count_forwarded_call(&self) {
        self.forwarded_calls.fetch_add(1, Ordering::Relaxed);
    }
}

/// Whether another node has replaced `leader`.
pub fn has_other_leader(view: &RaftView, leader: NodeId) -> bool {
    view.leader.is_some_and(|current| current != leader)
}

/// Commits a write locally if this node is the leader, and otherwise forwards it to the leader.
pub async fn write(node: &impl ForwardingHost, write: LedgerWriteCommand) -> Result<AppliedWrite, ProposeError> {
    let Some(leader) = remote_leader(node.raft()) else { return write_locally(node, write).await };
    match call_leader(node, leader, RaftRpcRequest::Write(Box::new(write))).await {
        CallOutcome::Responded(RaftRpcResponse::Written(result)) => result.map_err(ProposeError::from),
        CallOutcome::Responded(_) => {
            Err(ProposeError::Unknown(RaftRpcError::UnexpectedResponse { to: leader }.to_string()))
        }
        // The peer refused the request without executing it, so the caller can safely retry on another leader.
        CallOutcome::Failed(RaftRpcError::Rejected { .. }) => Err(ProposeError::NotLeader { leader: None }),
        CallOutcome::Failed(RaftRpcError::Transport(_)) | CallOutcome::LeaderChanged => Err(ProposeError::LeaderLost),
        CallOutcome::Failed(error) => Err(ProposeError::Unknown(error.to_string())),
    }
}

/// Waits until this node has applied all entries committed before the call.
pub async fn read_barrier(node: &impl ForwardingHost) -> Result<(), ProposeError> {
    let group = node.raft();
    let Some(leader) = remote_leader(group) else { return group.read_barrier().await };
    match call_leader(node, leader, RaftRpcRequest::ReadIndex).await {
        CallOutcome::Responded(RaftRpcResponse::ReadIndex(result)) => {
            let read_index = result?;
            group.wait_until_applied(read_index).await
        }
        // ReadIndex has no side effects, so the caller can retry on the next leader.
        _ => Err(ProposeError::NotLeader { leader: None }),
    }
}

/// Returns the leader, if another node is known to lead. Otherwise, requests run locally, where they fail unless this
/// node is the leader.
fn remote_leader(group: &RaftGroup<impl AsyncRuntime>) -> Option<MemberId> {
    match group.ensure_leader() {
        Err(ProposeError::NotLeader { leader }) => leader,
        _ => None,
    }
}

/// Opens the connection for forwarded requests, so that the first one does not take three more round trips.
pub(super) fn connect_to_leader(group: RaftGroup<Tokio>, leader: MemberId) {
    spawn(async move {
        // Any request opens the connection, and this one has no side effects.
        let request = RaftRpcRequest::Position;
        // If this fails, the first forwarded request opens the connection.
        let _ =
            network::call(group.transport(), group.me(), leader, RaftConnectionKind::Write, request, REQUEST_TIMEOUT)
                .await;
    });
}

enum CallOutcome {
    Responded(RaftRpcResponse),
    Failed(RaftRpcError),
    /// Another node became the leader before a response arrived.
    LeaderChanged,
}

/// Sends a request to the leader. Aborts on a leader change, because the old leader may be unresponsive.
async fn call_leader(node: &impl ForwardingHost, leader: MemberId, request: RaftRpcRequest) -> CallOutcome {
    node.count_forwarded_call();
    let group = node.raft();
    let call = network::call(node.transport(), group.me(), leader, RaftConnectionKind::Write, request, REQUEST_TIMEOUT);
    tokio::select! {
        // If both are ready, prefer the response to an unknown outcome. The fixed order also keeps simulations
        // deterministic.
        biased;
        result = call => match result {
            Ok(response) => CallOutcome::Responded(response),
            Err(error) => CallOutcome::Failed(error),
        },
        // This yields `false` if Raft stops, in which case only the call is awaited.
        true = node.wait_for_other_leader(leader.node) => CallOutcome::LeaderChanged,
    }
}

/// Handles a write that another member forwarded to this leader.
pub fn handle_forwarded_write(
    node: &impl ForwardingHost,
    write: LedgerWriteCommand,
) -> BoxFuture<'static, Result<AppliedWrite, ForwardError>> {
    let node = node.clone();
    async move { write_locally(&node, write).await.map_err(ForwardError::from) }.boxed()
}

/// Commits a write on this node. The result includes the calling user's public keys, for which the response's secrets
/// are encrypted.
async fn write_locally(node: &impl ForwardingHost, write: LedgerWriteCommand) -> Result<AppliedWrite, ProposeError> {
    let caller = write.caller;
    let result = node.commit(write).await?;
    let keys = match caller {
        CommandCaller::User(user_id) => {
            let applied = node.raft().machine().applied();
            applied.state.ledger().user(user_id).map(|user| user.keys)
        }
        CommandCaller::Anyone | CommandCaller::Administrator => None,
    };
    Ok(AppliedWrite { result, keys })
}
