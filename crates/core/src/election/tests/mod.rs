//! Edge cases and exact timeouts of a single node. The scripts in `tests/elections/` cover each rule's main case. Most
//! test names start with the rule under test (E0 to E9).

mod bootstrap;
mod campaign;
mod check_quorum;
mod confirm_coordinator;
mod leadership_transfer;
mod load_oscillation;
mod node_states;
mod peers;
mod reasons;
mod round;
mod slow_disks;
mod transfer_policy;

use std::time::Duration;

use image_cloud_protocol::election::{CampaignKind, ElectionResult, ProbeVerdict};
use image_cloud_protocol::id::{Incarnation, LogPosition};

use image_cloud_protocol::election::ElectionCause;

use super::*;

pub const GONE: ProbeVerdict = ProbeVerdict::Gone;
pub const ALIVE: ProbeVerdict = ProbeVerdict::Alive;

pub fn node(number: u16) -> NodeId {
    NodeId(number)
}

pub fn member(number: u16) -> MemberId {
    MemberId { node: node(number), incarnation: Incarnation(100 + u64::from(number)) }
}

pub fn members() -> Vec<MemberId> {
    vec![member(1), member(2), member(3)]
}

pub fn leadership(term: u64, leader: u16) -> ElectedCoordinator {
    ElectedCoordinator { term: Term(term), node: node(leader) }
}

pub fn log(term: u64, length: u64) -> LogPosition {
    LogPosition { term: Term(term), length }
}

pub fn round(initiator: u16, number: u64) -> ElectionRoundId {
    ElectionRoundId { caller: node(initiator), number }
}

pub fn ms(milliseconds: u64) -> MonotonicTime {
    MonotonicTime::from_millis(milliseconds)
}

/// Fixed timings without jitter, so that the tests do not depend on the defaults.
pub fn settings(node_id: u16) -> ElectionSettings {
    ElectionSettings {
        round_timeout: Duration::from_millis(60),
        nominee_timeout: Duration::from_millis(150),
        lease: Duration::from_millis(300),
        transfer_timeout: Duration::from_millis(400),
        back_off: Duration::from_millis(40),
        jitter: Duration::ZERO,
        leaderless_timeout: Duration::from_secs(5),
        ..ElectionSettings::new(member(node_id), vec![node(1), node(2), node(3)])
    }
}

pub fn view(term: u64, leader: Option<u16>) -> RaftView {
    RaftView {
        term: Term(term),
        leader: leader.map(NodeId),
        last_log: log(1, 10),
        voters: members(),
        ..RaftView::default()
    }
}

pub fn standing(node_id: u16, load: u32, verdict: ProbeVerdict) -> CandidateStatus {
    CandidateStatus {
        member: member(node_id),
        load: NodeLoad::from_hundredths(load),
        last_log: log(1, 10),
        state: NodeState::Active,
        verdict,
    }
}

pub fn local_load(load: u32) -> ElectionInput {
    ElectionInput::LocalStatus { load: NodeLoad::from_hundredths(load), state: NodeState::Active }
}

/// Returns node `node_id` with the given load, following node 1, the coordinator of term 1.
pub fn follower(node_id: u16, load: u32) -> Election {
    follower_with(settings(node_id), load)
}

pub fn follower_with(settings: ElectionSettings, load: u32) -> Election {
    let mut election = Election::new(settings, 0);
    // Apply the Raft state first, or the empty node would start to bootstrap.
    assert_eq!(
        election.step(ms(0), ElectionInput::Raft(view(1, Some(1)))),
        [ElectionEffect::CoordinatorConfirmed(leadership(1, 1))]
    );
    assert_eq!(election.step(ms(0), local_load(load)), []);
    election
}

pub fn suspected(node_id: u16) -> ElectionInput {
    ElectionInput::Suspected { node: node(node_id), cause: ElectionCause::ConnectionRefused }
}

/// A heartbeat from an Active node with load 0.07 that reports `coordinator`.
pub fn heartbeat(from: u16, coordinator: ElectedCoordinator) -> ElectionInput {
    ElectionInput::Heartbeat(Heartbeat {
        sequence: 1,
        load: NodeLoad::from_hundredths(7),
        last_log: log(1, 10),
        coordinator: Some(coordinator),
        ..Heartbeat::idle(member(from))
    })
}

pub fn received(from: u16, message: ElectionMessage) -> ElectionInput {
    ElectionInput::Received { from: member(from), message }
}

pub fn send(to: u16, message: ElectionMessage) -> ElectionEffect {
    ElectionEffect::Send { to: node(to), message }
}

pub fn query(id: ElectionRoundId, vacancy: Option<ElectedCoordinator>, cause: ElectionCause) -> ElectionMessage {
    ElectionMessage::LoadQuery { round: id, vacancy, cause }
}

pub fn response(id: ElectionRoundId, standing: CandidateStatus, latest: Option<ElectedCoordinator>) -> ElectionMessage {
    ElectionMessage::LoadResponse { round: id, standing, latest, voters: members() }
}

pub fn nomination(id: ElectionRoundId, standings: Vec<CandidateStatus>, campaign: CampaignKind) -> ElectionMessage {
    let (vacancy, cause) = (Some(leadership(1, 1)), ElectionCause::ConnectionRefused);
    ElectionMessage::Election { round: id, vacancy, cause, standings, campaign }
}

pub fn probe_result(id: ElectionRoundId, verdict: ProbeVerdict) -> ElectionInput {
    ElectionInput::Verdict { round: id, node: node(1), verdict }
}

pub fn campaign(campaign: CampaignKind, term: u64) -> ElectionEffect {
    ElectionEffect::Campaign { campaign, term: Term(term), vacancy: Some(leadership(1, 1)), members: vec![] }
}

pub fn campaign_rejected(term: u64) -> ElectionInput {
    ElectionInput::CampaignRefused { term: Term(term), why: "no".into() }
}

/// The effects of starting a round to replace node 1, the coordinator of term 1: queries to all peers and a probe of
/// node 1.
pub fn round_effects(initiator: u16, number: u64) -> Vec<ElectionEffect> {
    let id = round(initiator, number);
    let query_to = |to| send(to, query(id, Some(leadership(1, 1)), ElectionCause::ConnectionRefused));
    let peer_queries = [1, 2, 3].into_iter().filter(|peer| *peer != initiator).map(query_to);
    peer_queries.chain([ElectionEffect::RequestVerdict { round: id, node: node(1) }]).collect()
}

/// Returns node 2 or 3 in the middle of its own round to replace node 1. Its probe reported node 1 as gone, and it is
/// waiting for its peer's response.
pub fn initiator_in_round(node_id: u16, load: u32) -> Election {
    let mut election = follower(node_id, load);
    let mut effects = vec![ElectionEffect::CoordinatorLost];
    effects.extend(round_effects(node_id, 1));
    assert_eq!(election.step(ms(10), suspected(1)), effects);
    assert_eq!(election.step(ms(11), probe_result(round(node_id, 1), GONE)), []);
    election
}
