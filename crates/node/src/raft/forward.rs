//! Forwards requests to the leader, so that clients can use any node.
//!
//! The leader orders writes and provides the read index for reads. The node that received the request verifies
//! signatures and builds the response.

use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::frame::Lane;
use image_cloud_base::protocol::ledger::{Caller, Write};

use super::RaftNode;
use crate::raft::error::ProposeError;
use crate::raft::forward_response::{NotWritten, Written};
use crate::raft::group::ANSWER_LIMIT;
use crate::raft::messages::{Request, Response};
use crate::raft::network::{self, CallError};

/// Commits a write locally if this node is the leader, and otherwise forwards it to the leader.
pub(super) async fn write(node: &RaftNode, write: Write) -> Result<Written, ProposeError> {
    let group = &node.group;
    let leader = match group.must_lead() {
        Err(ProposeError::NotLeader { leader: Some(leader) }) => leader,
        _ => return write_here(node, write).await,
    };
    match call(node, leader, Request::Write(Box::new(write))).await? {
        Ok(Response::Written(written)) => Ok(written?),
        Err(CallError::Refused { .. }) => Err(ProposeError::NotLeader { leader: None }),
        Err(CallError::Transport(_)) => Err(ProposeError::LeaderLost),
        Ok(_) => Err(ProposeError::Unknown(CallError::WrongAnswer { to: leader }.to_string())),
        Err(error) => Err(ProposeError::Unknown(error.to_string())),
    }
}

/// Waits until this node has applied all entries committed before the call.
pub(super) async fn read_barrier(node: &RaftNode) -> Result<(), ProposeError> {
    let group = &node.group;
    let leader = match group.must_lead() {
        Err(ProposeError::NotLeader { leader: Some(leader) }) => leader,
        _ => return group.read_barrier().await,
    };
    match call(node, leader, Request::ReadIndex).await {
        Ok(Ok(Response::ReadIndex(entries))) => group.wait_until_applied(entries?).await,
        // ReadIndex has no side effects, so the caller can retry on the next leader.
        _ => Err(ProposeError::NotLeader { leader: None }),
    }
}

/// Sends a request to the leader. Aborts on a leader change, because the old leader may be unresponsive.
async fn call(
    node: &RaftNode,
    leader: MemberId,
    request: Request,
) -> Result<Result<Response, CallError>, ProposeError> {
    node.forwarded_calls.fetch_add(1, Ordering::Relaxed);
    let group = &node.group;
    let mut views = node.views();
    let is_replaced = views.wait_for(|view| view.leader.is_some_and(|now| now != leader.node));
    tokio::select! {
        answer = network::call(group.transport(), group.me(), leader, Lane::Write, request, ANSWER_LIMIT) => Ok(answer),
        Ok(_) = is_replaced => Err(ProposeError::LeaderLost),
    }
}

/// Handles a write that another member forwarded to this leader.
pub(super) fn take(node: &RaftNode, write: Write) -> BoxFuture<'static, Result<Written, NotWritten>> {
    let node = node.clone();
    async move { write_here(&node, write).await.map_err(NotWritten::from) }.boxed()
}

async fn write_here(node: &RaftNode, write: Write) -> Result<Written, ProposeError> {
    let caller = write.caller;
    let answer = node.write(write).await?;
    let keys = match caller {
        Caller::User(user) => node.read(|ledger| ledger.user(user)).1.map(|user| user.keys),
        Caller::Anyone | Caller::Administrator => None,
    };
    Ok(Written { answer, keys })
}
