//! A single-member Raft cluster with no networking.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_base::time::now;
use image_cloud_node::raft::error::ElectionCampaignError;
use image_cloud_node::raft::{ProposeError, RaftConfig, RaftNode, RaftTransport, TransportError};
use image_cloud_protocol::election::CampaignKind;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::ledger::LedgerWriteCommand;
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::peer_frame::RaftConnectionKind;

use crate::wait::{WAIT_TIMEOUT, wait_for};

/// A transport whose calls always time out, since a single-member cluster has no peers.
pub struct NullTransport;

impl RaftTransport for NullTransport {
    fn call(
        &self,
        _: MemberId,
        _: RaftConnectionKind,
        _: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        Box::pin(std::future::ready(Err(TransportError::Timeout)))
    }
}

/// Returns placeholder addresses that are never dialed.
pub fn unused_addresses() -> MemberAddresses {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    MemberAddresses::new(address, address)
}

/// Starts the node and waits until it is the leader.
pub async fn start_leader(settings: RaftConfig) -> RaftNode {
    let member = settings.member;
    let deadline = now() + WAIT_TIMEOUT;
    let raft = RaftNode::open(settings, Arc::new(NullTransport)).await.expect("cannot open the Raft node");
    let mut views = raft.views();
    while views.borrow_and_update().leader.is_none() {
        assert!(now() < deadline, "the node did not become the leader: {:?}", raft.views().borrow());
        let result = if raft.views().borrow().voters.is_empty() {
            raft.group().initialize([(member, unused_addresses())].into()).await
        } else {
            raft.group().campaign(CampaignKind::PreVote, None).await
        };
        match result {
            // The view may lag behind an earlier iteration of this loop, and a busy disk can delay both calls.
            Ok(()) | Err(ElectionCampaignError::AlreadyInitialised { .. } | ElectionCampaignError::Hung(_)) => {}
            Err(error) => panic!("campaign failed: {error}"),
        }
        // A rejected campaign does not change the view, so this wait needs a timeout.
        let _ = tokio::time::timeout(Duration::from_millis(50), views.changed()).await;
    }
    raft
}

/// Retries a write until it commits. Writes queued behind a stalled disk are rejected, and retries are deduplicated by
/// request ID.
pub async fn write(raft: &RaftNode, write: LedgerWriteCommand) {
    wait_for("the write commits", async || match raft.write(write.clone()).await {
        Err(ProposeError::NoQuorum | ProposeError::Unknown(_)) => None,
        result => Some(result.expect("the write was rejected")),
    })
    .await;
}
