//! Follows a peer's messages to each component that needs them. The node is real, and the test plays its only peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_core::membership::Membership;
use image_cloud_protocol::election::{CandidateStatus, ElectionMessage, ElectionRoundId, Heartbeat, ProbeVerdict};
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::heartbeat_acks::{HeartbeatAcks, PeerAck};
use image_cloud_protocol::id::{Incarnation, LogPosition, MemberId, NodeId, NodeLoad, Term};
use image_cloud_protocol::load::LoadReport;
use image_cloud_protocol::peer_frame::PeerHeartbeat;
use image_cloud_protocol::status::NodeState;

use super::peer_messages::InboundPeerHandler;
use super::settings_tests::with_node;
use crate::transport::listener::PeerMessageHandler;

const PEER: MemberId = MemberId { node: NodeId(2), incarnation: Incarnation(7) };
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The round that a node with seed 1 starts first. See `RoundScheduler::from_seed`.
const FIRST_ROUND: ElectionRoundId = ElectionRoundId { caller: NodeId(1), number: (1 << 20) + 1 };

#[test]
fn peer_messages_reach_their_components() {
    let configure = |config: &mut ClusterConfig| {
        // The first round stays open, and the less loaded node wins it.
        config.election.round_timeout_ms = 600_000;
        config.election.prefer.clear();
    };
    with_node(configure, async |process, _http, node| {
        let handler = InboundPeerHandler { node: Arc::new(node), discovery_host: Some(LOOPBACK) };
        check_refused_campaign(&handler).await;
        check_transport(&handler, &process.options.config);
        check_disk_headroom(&handler);
        check_round_trip(&handler).await;
        let reached_address = *handler.node.shared.reachability.reached_address.borrow();
        assert_eq!(reached_address, None, "only a member on another computer may move the node");
    });
}

/// The node wins the round, but cannot bootstrap a cluster with a peer that has never completed a handshake.
async fn check_refused_campaign(handler: &InboundPeerHandler) {
    let standing = CandidateStatus {
        member: PEER,
        load: NodeLoad::from(1e6),
        last_log: LogPosition::default(),
        state: NodeState::Recovering,
        verdict: ProbeVerdict::Unknown,
    };
    let response = ElectionMessage::LoadResponse { round: FIRST_ROUND, standing, latest: None, voters: Vec::new() };
    let why = format!("node {PEER} has not advertised its addresses");
    let rejection = NodeEventKind::CampaignRefused { campaign_term: Term(0), why };
    repeat_until("the refusal is recorded", || {
        handler.election(PEER, response.clone());
        handler.node.shared.events.since(0).iter().any(|event| event.what == rejection)
    })
    .await;
}

/// The watchdog and the locator act only on an unreachable host, so this reads their state. Their tasks share the
/// test's thread, and cannot change it meanwhile.
fn check_transport(handler: &InboundPeerHandler, config: &ClusterConfig) {
    let peers = &handler.node.peers;
    let addresses = BTreeMap::from([(PEER, config.nodes[1].addresses())]);
    peers.update_membership(&Membership { addresses, ..Membership::default() });
    let has_state = |state: &str| format!("{peers:?}").contains(state);

    assert!(has_state("has_heartbeat_since_check: false"));
    handler.heartbeat(heartbeat().into());
    assert!(has_state("has_heartbeat_since_check: true"));

    assert!(has_state("source: Mutex { data: None"));
    handler.connected(PEER, LOOPBACK);
    assert!(has_state("source: Mutex { data: Some(127.0.0.1)"));
}

fn check_disk_headroom(handler: &InboundPeerHandler) {
    let voters = BTreeSet::from([handler.node.shared.member, PEER]);
    let disk_space = handler.node.raft.disk_space();
    let ledger_bytes = 0;
    let report = LoadReport { disk_headroom_bytes: Some(100), ..LoadReport::default() };
    handler.heartbeat(PeerHeartbeat { report: Some(report), ..heartbeat().into() });
    assert!(!disk_space.try_reserve(101, ledger_bytes, &voters));
    assert!(disk_space.try_reserve(99, ledger_bytes, &voters));
}

async fn check_round_trip(handler: &InboundPeerHandler) {
    let shared = &handler.node.shared;
    let round_trip = Duration::from_millis(50);
    repeat_until("the round trip is published", || {
        let ack = PeerAck::new(shared.member, Some(now() - round_trip), true);
        let acks = HeartbeatAcks::new(now(), vec![ack]);
        handler.heartbeat(PeerHeartbeat { acks: Some(acks), ..heartbeat().into() });
        *shared.quorum_round_trip.lock() >= Some(round_trip)
    })
    .await;
}

fn heartbeat() -> Heartbeat {
    Heartbeat {
        unix_ms: unix_millis(),
        sequence: now().0,
        state: NodeState::Recovering,
        load: NodeLoad::from(0.0),
        pressure: NodeLoad::from(0.0),
        ..Heartbeat::idle(PEER)
    }
}

/// Counts attempts instead of time, because the actor runs between any two, however busy the machine is.
async fn repeat_until(description: &str, attempt: impl Fn() -> bool) {
    for _ in 0..500 {
        if attempt() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting until {description}");
}
