//! Forwards requests to the leader, so that a client may ask any node. The leader orders writes, and tells how many entries a member must
//! have applied before it answers a read. The node that the client asked checks signatures and puts answers together.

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

/// Carries out a write here if this node leads, and otherwise forwards it to the leader.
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

/// Waits until this node has applied everything that was committed before the call.
pub(super) async fn read_barrier(node: &RaftNode) -> Result<(), ProposeError> {
    let group = &node.group;
    let leader = match group.must_lead() {
        Err(ProposeError::NotLeader { leader: Some(leader) }) => leader,
        _ => return group.read_barrier().await,
    };
    match call(node, leader, Request::ReadIndex).await {
        Ok(Ok(Response::ReadIndex(entries))) => group.wait_until_applied(entries?).await,
        // The question changes nothing, so the caller may repeat it at the next leader.
        _ => Err(ProposeError::NotLeader { leader: None }),
    }
}

/// Sends a request to the leader. Gives up when another node leads, because the old leader may hang.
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

/// As leader: carries out a write that another member has forwarded.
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
