//! Tests of a single Raft node. `tests/model/openraft_conformance.rs` runs openraft's own suite against the stores.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::time;
use image_cloud_core::membership::Membership;
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{Incarnation, MemberId, NodeId, RequestId};
use image_cloud_protocol::ledger::{KvOperation, LedgerWriteCommand};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::peer_frame::RaftConnectionKind;

use crate::raft::membership_changes::MembershipError;
use crate::raft::messages::{AppendRequest, RaftRequestEnvelope, RaftRpcRequest, RaftRpcResponse};
use crate::raft::replicated_state::ReplicatedState;
use crate::raft::server_changes::ServerChanges;
use crate::raft::types::{RaftCommand, Vote};
use crate::raft::{
    ElectionCampaignError, ProposeError, RaftConfig, RaftNode, RaftTransport, StateHashError, TransportError,
};

/// A transport on which every peer is unreachable.
pub(super) struct NoPeers;

impl RaftTransport for NoPeers {
    fn call(
        &self,
        _: MemberId,
        _: RaftConnectionKind,
        _: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        std::future::ready(Err(TransportError::Unreachable("nobody".to_owned()))).boxed()
    }
}

/// Bootstraps a single-node cluster.
async fn bootstrap(raft: &RaftNode, local_id: MemberId) {
    let result = raft.group().initialize([(local_id, MemberAddresses::default())].into()).await;
    // On a slow disk the call times out, but Raft still completes it.
    assert!(matches!(result, Ok(()) | Err(ElectionCampaignError::Hung(_))), "{result:?}");
}

/// Builds an empty append from `from` that claims `leader` is the leader of a very high term.
fn forged_append(from: MemberId, leader: MemberId, to: MemberId) -> Vec<u8> {
    let vote = Vote::new_committed(1000, leader);
    let append = AppendRequest { vote, previous: None, entries: Vec::new(), committed: None };
    codec::encode(&RaftRequestEnvelope { from, to, request: RaftRpcRequest::Append(append) }).unwrap()
}

/// A removed node still has its certificate and can claim any incarnation. It must not be able to depose the leader or
/// truncate its log.
#[tokio::test(flavor = "multi_thread")]
async fn removed_node_cannot_append_under_any_incarnation() {
    let root = tempfile::tempdir().unwrap();
    let (local_id, second, addresses) = (MemberId::from(1), MemberId::from(2), MemberAddresses::default());
    let raft = RaftNode::open(RaftConfig::new(local_id, root.path().join("raft")), Arc::new(NoPeers)).await.unwrap();
    bootstrap(&raft, local_id).await;
    let wait_for_leader = async |predicate: fn(&Membership) -> bool| {
        let (mut views, mut memberships) = (raft.views(), raft.memberships());
        let wait = async {
            views.wait_for(|view| view.leader == Some(NodeId(1))).await.unwrap();
            memberships.wait_for(predicate).await.unwrap().clone()
        };
        tokio::time::timeout(Duration::from_secs(10), wait).await.expect("node 1 should become leader")
    };
    let membership = wait_for_leader(|membership| membership.addresses.len() == 1).await;
    // The initial membership must be committed before it can be changed.
    raft.group().propose(RaftCommand::ProveLeadership).await.unwrap();
    raft.group().add_learner(&membership, second, addresses).await.unwrap();
    let membership = wait_for_leader(|membership| membership.addresses.len() == 2).await;
    let term = raft.views().borrow().term;

    let rejection_reason = async |caller: MemberId, request: Vec<u8>| {
        let response = raft.receive(caller, request).await;
        match codec::decode::<RaftRpcResponse>(&response).unwrap() {
            RaftRpcResponse::Refused(reason) => reason,
            _ => panic!("request should be rejected"),
        }
    };
    // Even a member cannot impersonate another one, either as the sender or as the leader.
    let third = MemberId::from(3);
    assert!(
        rejection_reason(second, forged_append(third, third, local_id))
            .await
            .contains("does not match connection peer")
    );
    assert!(
        rejection_reason(second, forged_append(second, local_id, local_id)).await.contains("sent a vote on behalf of")
    );

    raft.group().change_voters(&membership, None, &[second].into()).await.unwrap();
    wait_for_leader(|membership| membership.addresses.len() == 1).await;
    for removed in [second, MemberId { incarnation: Incarnation(77), ..second }] {
        assert!(
            rejection_reason(removed, forged_append(removed, removed, local_id)).await.contains("was removed"),
            "{removed}"
        );
    }
    assert_eq!(raft.views().borrow().term, term);
    raft.group().propose(RaftCommand::ProveLeadership).await.expect("node 1 should still be the leader");
}

#[tokio::test]
async fn appends_from_the_same_leader_are_no_server_change() {
    let directory = tempfile::tempdir().unwrap();
    let (local_id, leader) = (MemberId::from(1), MemberId::from(2));
    let config = RaftConfig::new(local_id, directory.path().join("raft"));
    let raft = RaftNode::open(config, Arc::new(NoPeers)).await.unwrap();
    let mut changes = ServerChanges::new(raft.group());
    for is_new_leader in [true, false, false] {
        raft.receive(leader, forged_append(leader, leader, local_id)).await;
        // On this test's single thread, Raft publishes its metrics before it yields.
        raft.group().log_end().await.unwrap();
        assert_eq!(changes.wait_for_change().now_or_never(), is_new_leader.then_some(true));
    }
    raft.shutdown().await;
}

/// A full deduplication table is drained only by time, and keys must still expire on schedule. Ledger time must
/// therefore advance however often a client retries a rejected write.
#[tokio::test(flavor = "multi_thread")]
async fn keys_expire_while_all_writes_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let local_id = MemberId::from(1);
    let config = RaftConfig { dedup_bytes: 300, ..RaftConfig::new(local_id, directory.path().join("raft")) };
    let raft = RaftNode::open(config, Arc::new(NoPeers)).await.unwrap();
    bootstrap(&raft, local_id).await;
    let mut views = raft.views();
    views.wait_for(|view| view.leader == Some(NodeId(1))).await.unwrap();
    let put = async |id: u8| {
        let value = Bytes::from_static(b"v");
        let operation = KvOperation::Put { key: Bytes::from(vec![id]), value, expires_in_ms: Some(3_000) };
        raft.write(LedgerWriteCommand::kv(RequestId([id; 16]), vec![operation])).await
    };
    let mut ids = 0..u8::MAX;
    while put(ids.next().unwrap()).await.is_ok() {}
    assert!(raft.read(|ledger| ledger.get(&[0]).is_some()).1);

    let deadline = time::now() + Duration::from_secs(20);
    while raft.read(|ledger| ledger.get(&[0]).is_some()).1 {
        assert!(time::now() < deadline, "key did not expire");
        // A stalled disk makes the write fail with `NoQuorum`.
        assert!(matches!(put(u8::MAX).await, Err(ProposeError::Overloaded | ProposeError::NoQuorum)));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_state_hash_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let config = RaftConfig::new(MemberId::from(1), directory.path().join("raft"));
    let raft = RaftNode::open(config, Arc::new(NoPeers)).await.unwrap();
    {
        let _guard = raft.hash_lock.lock();
        assert!(matches!(raft.state_hash(), Err(StateHashError::Busy)));
    }
    let empty_state = codec::encode(&ReplicatedState::default()).unwrap();
    assert_eq!(raft.state_hash().unwrap(), (0, *blake3::hash(&empty_state).as_bytes()));
    raft.shutdown().await;
}

#[tokio::test]
async fn unreachable_learner_is_reported_as_behind() {
    let directory = tempfile::tempdir().unwrap();
    let (local_id, learner) = (MemberId::from(1), MemberId::from(2));
    let config = RaftConfig::new(local_id, directory.path().join("raft"));
    let raft = RaftNode::open(config, Arc::new(NoPeers)).await.unwrap();
    bootstrap(&raft, local_id).await;
    raft.views().wait_for(|view| view.leader == Some(NodeId(1))).await.unwrap();
    let group = raft.group();
    group.propose(RaftCommand::ProveLeadership).await.unwrap();
    let before = group.membership();
    group.add_learner(&before, learner, MemberAddresses::default()).await.unwrap();

    let result = group.wait_until_caught_up(learner, Duration::ZERO).await;
    assert!(
        matches!(result, Err(MembershipError::Behind { member, has: 0, of: 3.., .. }) if member == learner),
        "{result:?}"
    );
    assert_eq!(group.change_voters(&before, Some(learner), &BTreeSet::new()).await, Err(MembershipError::Changed));
    raft.shutdown().await;
}
