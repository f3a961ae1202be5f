//! Runs openraft's storage conformance suite, plus tests for behavior it does not cover.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::id::{Incarnation, MemberId, NodeId, RequestId};
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::frame::Lane;
use image_cloud_base::protocol::ledger::{KvOperation, Write};
use image_cloud_base::protocol::membership::Place;
use image_cloud_base::time;
use image_cloud_core::membership::Membership;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use crate::raft::log_store::{LogStore, SEGMENT_BYTES};
use crate::raft::messages::{Append, Envelope, Request, Response};
use crate::raft::snapshot::FileSnapshots;
use crate::raft::state::State;
use crate::raft::state_machine::Machine;
use crate::raft::types::{Command, Tokio, Types, Vote};
use crate::raft::{CampaignError, HashError, ProposeError, RaftNode, RaftSettings, RaftTransport, TransportError};

fn open(directory: &Path) -> io::Result<LogStore> {
    LogStore::open(directory, &directory.join("begun"), SEGMENT_BYTES)
}

struct Stores;

impl StoreBuilder<Types<Tokio>, LogStore, Machine, tempfile::TempDir> for Stores {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, Machine), StorageError<Types<Tokio>>> {
        let directory = tempfile::tempdir().unwrap();
        let log = open(directory.path()).unwrap();
        let snapshots = directory.path().join("snapshots");
        std::fs::create_dir(&snapshots).unwrap();
        let machine = Machine::load(Arc::new(FileSnapshots::open(&snapshots).unwrap())).unwrap();
        Ok((directory, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stores_pass_the_conformance_suite_of_the_library() {
    Suite::test_all(Stores).await.unwrap();
}

/// A transport on which every peer is unreachable.
struct NoPeers;

impl RaftTransport for NoPeers {
    fn call(
        &self,
        _: MemberId,
        _: Lane,
        _: Vec<u8>,
        _: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        std::future::ready(Err(TransportError::Unreachable("nobody".to_owned()))).boxed()
    }
}

/// Bootstraps a single-node cluster.
async fn begin(raft: &RaftNode, me: MemberId) {
    let begun = raft.group().initialise([(me, Place::default())].into()).await;
    // On a slow disk the call times out, but Raft still completes it.
    assert!(matches!(begun, Ok(()) | Err(CampaignError::Hung(_))), "{begun:?}");
}

/// Builds an empty append from `from` that claims `leader` is the leader of a very high term.
fn forged_append(from: MemberId, leader: MemberId, to: MemberId) -> Vec<u8> {
    let vote = Vote::new_committed(1000, leader);
    let append = Append { vote, previous: None, entries: Vec::new(), committed: None };
    codec::encode(&Envelope { from, to, request: Request::Append(append) }).unwrap()
}

/// A removed node still has its certificate and can claim any incarnation. It must not be able to depose the leader or
/// truncate its log.
#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_can_append_nothing_under_any_incarnation() {
    let root = tempfile::tempdir().unwrap();
    let (me, two, place) = (MemberId::from(1), MemberId::from(2), Place::default());
    let raft = RaftNode::open(RaftSettings::new(me, root.path().join("raft")), Arc::new(NoPeers)).await.unwrap();
    begin(&raft, me).await;
    let leads = async |wanted: fn(&Membership) -> bool| {
        let (mut views, mut memberships) = (raft.views(), raft.memberships());
        let both = async {
            views.wait_for(|view| view.leader == Some(NodeId(1))).await.unwrap();
            memberships.wait_for(wanted).await.unwrap().clone()
        };
        tokio::time::timeout(Duration::from_secs(10), both).await.expect("node 1 leads")
    };
    let membership = leads(|membership| membership.places.len() == 1).await;
    // The initial membership must be committed before it can be changed.
    raft.group().propose(Command::ProveLeadership).await.unwrap();
    raft.group().take_in(&membership, two, place).await.unwrap();
    let membership = leads(|membership| membership.places.len() == 2).await;
    let term = raft.views().borrow().term;

    let refusal = async |caller: MemberId, request: Vec<u8>| {
        let answer = raft.receive(caller, request).await;
        match codec::decode::<Response>(&answer).unwrap() {
            Response::Refused(why) => why,
            _ => panic!("it was carried out"),
        }
    };
    // Even a member cannot impersonate another one, either as the sender or as the leader.
    let three = MemberId::from(3);
    assert!(refusal(two, forged_append(three, three, me)).await.contains("its connection"));
    assert!(refusal(two, forged_append(two, me, me)).await.contains("sends the vote of"));

    raft.group().change_voters(&membership, None, &[two].into()).await.unwrap();
    leads(|membership| membership.places.len() == 1).await;
    for incarnation in [two, MemberId { incarnation: Incarnation(77), ..two }] {
        assert!(
            refusal(incarnation, forged_append(incarnation, incarnation, me)).await.contains("was removed"),
            "{incarnation}"
        );
    }
    assert_eq!(raft.views().borrow().term, term);
    raft.group().propose(Command::ProveLeadership).await.expect("node 1 still leads");
}

/// A full deduplication table is drained only by time, and keys must still expire on schedule. Ledger time must
/// therefore advance however often a client retries a rejected write.
#[tokio::test(flavor = "multi_thread")]
async fn keys_expire_while_every_write_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let me = MemberId::from(1);
    let settings = RaftSettings { answers_bytes: 300, ..RaftSettings::new(me, directory.path().join("raft")) };
    let raft = RaftNode::open(settings, Arc::new(NoPeers)).await.unwrap();
    begin(&raft, me).await;
    let mut views = raft.views();
    views.wait_for(|view| view.leader == Some(NodeId(1))).await.unwrap();
    let put = async |number: u8| {
        let value = Bytes::from_static(b"v");
        let put = KvOperation::Put { key: Bytes::from(vec![number]), value, expires_in_ms: Some(3_000) };
        raft.write(Write::kv(RequestId([number; 16]), vec![put])).await
    };
    let mut numbers = 0..u8::MAX;
    while put(numbers.next().unwrap()).await.is_ok() {}
    assert!(raft.read(|ledger| ledger.get(&[0]).is_some()).1);

    let deadline = time::now() + Duration::from_secs(20);
    while raft.read(|ledger| ledger.get(&[0]).is_some()).1 {
        assert!(time::now() < deadline, "the key is still there");
        // A stalled disk makes the write fail with `NoQuorum`.
        assert!(matches!(put(u8::MAX).await, Err(ProposeError::Overloaded | ProposeError::NoQuorum)));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_hash_is_refused_while_one_is_computed() {
    let directory = tempfile::tempdir().unwrap();
    let settings = RaftSettings::new(MemberId::from(1), directory.path().join("raft"));
    let raft = RaftNode::open(settings, Arc::new(NoPeers)).await.unwrap();
    {
        let _somebody = raft.hashing.lock();
        assert!(matches!(raft.state_hash(), Err(HashError::Busy)));
    }
    let empty = codec::encode(&State::default()).unwrap();
    assert_eq!(raft.state_hash().unwrap(), (0, *blake3::hash(&empty).as_bytes()));
    raft.shutdown().await;
}
