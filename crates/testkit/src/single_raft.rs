//! A cluster of one member, which runs Raft alone. It connects to no node, and no node connects to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::election::Campaign;
use image_cloud_base::protocol::frame::Lane;
use image_cloud_base::protocol::ledger::Write;
use image_cloud_base::protocol::membership::Place;
use image_cloud_base::time::now;
use image_cloud_node::raft::error::CampaignError;
use image_cloud_node::raft::{ProposeError, RaftNode, RaftSettings, RaftTransport, TransportError};

use crate::wait::{DEADLINE, wait_for};

/// The transport of a cluster of one, which has no peer to call.
pub struct Nobody;

impl RaftTransport for Nobody {
    fn call(
        &self,
        _: MemberId,
        _: Lane,
        _: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        Box::pin(std::future::ready(Err(TransportError::Timeout)))
    }
}

/// An address at which no node ever looks for this one.
pub fn nowhere() -> Place {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    Place::new(address, address)
}

/// Starts the node and waits until it leads.
pub async fn lead(settings: RaftSettings) -> RaftNode {
    let member = settings.member;
    let deadline = now() + DEADLINE;
    let raft = RaftNode::open(settings, Arc::new(Nobody)).await.expect("it opens");
    let mut views = raft.views();
    while views.borrow_and_update().leader.is_none() {
        assert!(now() < deadline, "it leads nobody: {:?}", raft.views().borrow());
        let asked = if raft.views().borrow().voters.is_empty() {
            raft.group().initialise([(member, nowhere())].into()).await
        } else {
            raft.group().campaign(Campaign::PreVote, None).await
        };
        match asked {
            // The view may lag behind an earlier turn of this loop, and a busy disk may delay both.
            Ok(()) | Err(CampaignError::AlreadyInitialised { .. } | CampaignError::Hung(_)) => {}
            Err(error) => panic!("it does not campaign: {error}"),
        }
        // A refused campaign does not change the view, so this wait needs a limit.
        let _ = tokio::time::timeout(Duration::from_millis(50), views.changed()).await;
    }
    raft
}

/// Repeats a write until it is done. Writes that wait behind a stalled disk are refused, and writes with the same id are done once.
pub async fn write(raft: &RaftNode, write: Write) {
    wait_for("the write is done", async || match raft.write(write.clone()).await {
        Err(ProposeError::NoQuorum | ProposeError::Unknown(_)) => None,
        answer => Some(answer.expect("it is taken")),
    })
    .await;
}
