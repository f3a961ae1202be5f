//! Synthetic records and events for the demo's tests.

use std::time::Duration;

use image_cloud_base::id::{Incarnation, LogPosition, MemberId, NodeId, NodeLoad, Term};
use image_cloud_base::protocol::election::{
    CampaignKind, CandidateStatus, ElectionCause, ElectionResult, ProbeVerdict,
};
use image_cloud_base::protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_client::JobPlacementSource;

use crate::request_record::{LoadRequestKind, LoadRequestOutcome, LoadRequestRecord, RequestAttemptRecord};

/// Wall-clock start time of the synthetic runs.
pub const START_UNIX_MS: u64 = 1_795_230_000_000;

pub fn attempt(node: Option<u16>, placed_by: JobPlacementSource, failure: Option<&str>) -> RequestAttemptRecord {
    RequestAttemptRecord {
        node: node.map(NodeId),
        placed_by,
        took: Duration::from_millis(100),
        failure: failure.map(str::to_owned),
    }
}

pub fn success_record(index: u64, node: u16, sent_ms: u64, finished_ms: u64) -> LoadRequestRecord {
    let outcome =
        LoadRequestOutcome::Answered { node: NodeId(node), job_time: Duration::from_millis(5), bytes_out: 110_000 };
    LoadRequestRecord {
        index,
        client: index as u32 % 50,
        kind: LoadRequestKind::Seal,
        picture: index as usize % 2,
        intended: Duration::from_millis(sent_ms),
        sent: Duration::from_millis(sent_ms),
        finished: Duration::from_millis(finished_ms),
        bytes_in: 100_000,
        attempts: vec![attempt(Some(node), JobPlacementSource::Coordinator, None)],
        outcome,
    }
}

pub fn failed_record(index: u64, reason: &str, sent_ms: u64, finished_ms: u64) -> LoadRequestRecord {
    LoadRequestRecord {
        attempts: vec![attempt(Some(1), JobPlacementSource::Client, Some(reason))],
        outcome: LoadRequestOutcome::Failed { reason: reason.to_owned(), detail: "no response within 30 s".to_owned() },
        ..success_record(index, 1, sent_ms, finished_ms)
    }
}

pub fn corrupt_record(index: u64, node: u16, sent_ms: u64, finished_ms: u64) -> LoadRequestRecord {
    let outcome =
        LoadRequestOutcome::Wrong { node: NodeId(node), why: "the decrypted image differs at byte 17".to_owned() };
    LoadRequestRecord { outcome, ..success_record(index, node, sent_ms, finished_ms) }
}

pub fn event(node: u16, seq: u64, at_ms: i64, kind: NodeEventKind) -> NodeEvent {
    let at_unix_ms = START_UNIX_MS.saturating_add_signed(at_ms);
    NodeEvent { seq, at_unix_ms, node: NodeId(node), term: Term(1), state: NodeState::Active, what: kind }
}

pub fn state_change(node: u16, seq: u64, at_ms: i64, from: NodeState, to: NodeState) -> NodeEvent {
    event(node, seq, at_ms, NodeEventKind::StateChanged { from, to, why: "commanded".to_owned() })
}

pub fn election_event(node: u16, seq: u64, at_ms: i64, term: u64, cause: ElectionCause) -> NodeEvent {
    let standing = |id: u16, hundredths: u32| CandidateStatus {
        member: MemberId { node: NodeId(id), incarnation: Incarnation(7) },
        load: NodeLoad::from_hundredths(hundredths),
        last_log: LogPosition { term: Term(1), length: 3 },
        state: NodeState::Active,
        finding: ProbeVerdict::Gone,
    };
    let others = (1..=3).filter(|other| *other != node).map(|other| standing(other, 50 + u32::from(other)));
    let result = ElectionResult {
        coordinator: ElectedCoordinator { term: Term(term), node: NodeId(node) },
        vacancy: None,
        caller: Some(NodeId(3)),
        cause,
        standings: std::iter::once(standing(node, 25)).chain(others).collect(),
        campaign: Some(CampaignKind::AgreedDeath),
        votes: vec![NodeId(node), NodeId(3)],
        voters: 3,
        took_micros: 23_400,
        handed_over_to: None,
    };
    event(node, seq, at_ms, NodeEventKind::Elected(result))
}

/// Returns two elections and one failure: the first coordinator fails at 2.0 s, starts recovering at 4.0 s and is
/// Active at 4.14 s.
pub fn events() -> Vec<NodeEvent> {
    use NodeState::{Active, Failed, Recovering};
    vec![
        election_event(1, 1, -400, 1, ElectionCause::FirstStart),
        state_change(1, 2, 2000, Active, Failed),
        election_event(2, 1, 2180, 2, ElectionCause::Silence),
        state_change(1, 3, 4000, Failed, Recovering),
        event(1, 4, 4140, NodeEventKind::Recovered { from: Some(NodeId(2)), entries: 12, took_ms: 140 }),
        state_change(1, 5, 4140, Recovering, Active),
    ]
}
