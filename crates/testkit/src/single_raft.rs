//! A single-member Raft cluster with no networking.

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

/// A transport whose calls always time out, since a single-member cluster has no peers.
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

/// Returns placeholder addresses that are never dialed.
pub fn nowhere() -> Place {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    Place::new(address, address)
}

/// Starts the node and waits until it is the leader.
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
            // The view may lag behind an earlier iteration of this loop, and a busy disk can delay both calls.
            Ok(()) | Err(CampaignError::AlreadyInitialised { .. } | CampaignError::Hung(_)) => {}
            Err(error) => panic!("it does not campaign: {error}"),
        }
        // A rejected campaign does not change the view, so this wait needs a timeout.
        let _ = tokio::time::timeout(Duration::from_millis(50), views.changed()).await;
    }
    raft
}

/// Retries a write until it commits. Writes queued behind a stalled disk are rejected, and retries are deduplicated by
/// request ID.
pub async fn write(raft: &RaftNode, write: Write) {
    wait_for("the write is done", async || match raft.write(write.clone()).await {
        Err(ProposeError::NoQuorum | ProposeError::Unknown(_)) => None,
        answer => Some(answer.expect("it is taken")),
    })
    .await;
}
