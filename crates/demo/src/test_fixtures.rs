//! Synthetic records and events for the demo's tests.

use std::time::Duration;

use clap::{CommandFactory, FromArgMatches};
use image_cloud_client::JobPlacementSource;
use image_cloud_protocol::election::{CampaignKind, CandidateStatus, ElectionCause, ElectionResult, ProbeVerdict};
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::{Incarnation, LogPosition, MemberId, NodeId, NodeLoad, Term};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};

use crate::analyze::failure::NodeFailureReport;
use crate::analyze::report::RunReport;
use crate::analyze::run_analysis::analyze;
use crate::analyze::statistics::{RequestStatistics, StatisticsBuilder};
use crate::cluster::failure_scenario::ScenarioObservation;
use crate::cluster::history::{ClusterObservations, Silence};
use crate::cluster::members::Members;
use crate::cluster::node_stats::{NodeReportRow, ResourceUsage};
use crate::load::host_info::HostMachineSpecs;
use crate::load::request_record::{LoadRequestKind, LoadRequestOutcome, LoadRequestRecord, RequestAttemptRecord};
use crate::load::verification_workers::VerificationStats;
use crate::record::manifest::RunManifest;
use crate::record::settings::{InputImageStats, LoadTestSettings, ToolVersion};
use crate::run::arguments::DemoArguments;

/// Wall-clock start time of the synthetic runs.
pub const START_UNIX_MS: u64 = 1_795_230_000_000;

/// Returns a parser of [`DemoArguments`] that ignores this process's variables.
pub fn parser() -> clap::Command {
    DemoArguments::command().mut_args(|argument| argument.env(None))
}

pub fn parse_arguments(words: &[&str]) -> DemoArguments {
    let matches = parser().no_binary_name(true).try_get_matches_from(words).unwrap();
    DemoArguments::from_arg_matches(&matches).unwrap()
}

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
        LoadRequestOutcome::Responded { node: NodeId(node), job_time: Duration::from_millis(5), bytes_out: 110_000 };
    LoadRequestRecord {
        times: None,
        is_warm_up: false,
        index,
        client: index as u32 % 50,
        kind: LoadRequestKind::Seal,
        image_index: index as usize % 2,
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
        verdict: ProbeVerdict::Gone,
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
        transferred_to: None,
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

/// Returns one request with each outcome, in order of completion.
pub fn varied_records() -> Vec<LoadRequestRecord> {
    let mut retried = success_record(0, 2, 1000, 1250);
    retried.intended = Duration::from_micros(999_999);
    retried.attempts.splice(..0, [3, 1].map(|node| attempt(Some(node), JobPlacementSource::Client, Some("timeout"))));
    let not_sent =
        LoadRequestRecord { attempts: vec![], outcome: LoadRequestOutcome::NotSent, ..success_record(3, 1, 9, 9000) };
    vec![retried, failed_record(1, "busy", 0, 2000), corrupt_record(2, 1, 5, 4000), not_sent]
}

pub fn images() -> Vec<InputImageStats> {
    let image = |(name, format): (&str, &'static str)| InputImageStats {
        name: name.to_owned(),
        format: format.to_owned(),
        width: 640,
        height: 480,
        bytes: 100_000,
        ..InputImageStats::default()
    };
    [("demo-1.jpg", "jpeg"), ("demo-2.png", "png")].map(image).into()
}

/// Returns the manifest of a closed-loop run with three local nodes.
pub fn manifest() -> RunManifest {
    let node = |id: u16| NodeReportRow {
        node: NodeId(id),
        address: format!("127.0.0.1:800{id}"),
        state: Some(NodeState::Active),
        is_coordinator: id == 2,
        jobs_done: 20,
        placements: if id == 2 { 30 } else { 0 },
        load_mean: 0.5,
        load_max: NodeLoad::from_hundredths(125),
        usage: ResourceUsage { cpu_ms: 3000, cpu_cores: 0.5, memory_max_bytes: 88 << 20 },
        ..NodeReportRow::default()
    };
    RunManifest {
        tool: ToolVersion {
            name: "image-cloud demo".to_owned(),
            version: "0.1.0".to_owned(),
            profile: "debug build".to_owned(),
        },
        host: HostMachineSpecs { cores: 2, memory_bytes: 8 << 30, os: "linux".to_owned() },
        run: LoadTestSettings {
            id: "20261121-031446-7f3a".to_owned(),
            started_unix_ms: START_UNIX_MS,
            seed: 42,
            model: "closed".to_owned(),
            clients: 50,
            requests_each: 2,
            operation: "seal".to_owned(),
            failures: "scenario".to_owned(),
            verify: "all".to_owned(),
            nodes: 3,
            workers_per_node: Some(1),
            ..LoadTestSettings::default()
        },
        target_in_flight: Some(50),
        images: images(),
        verification: VerificationStats { checked: 60, wrong: 0, work_s: 0.31, clients_waited_s: 0.0, workers: 1 },
        thresholds: vec!["p95<250ms".to_owned(), "success_rate>=1".to_owned()],
        cluster: ClusterObservations { nodes: (1..=3).map(node).collect(), ..ClusterObservations::default() },
        demo_process: ResourceUsage { cpu_ms: 900, cpu_cores: 0.15, memory_max_bytes: 60 << 20 },
        notes: vec!["the demo and its nodes share the machine".to_owned()],
        ..RunManifest::default()
    }
}

/// Returns six seconds of requests, of which one is retried and one fails.
pub fn sample_records() -> Vec<LoadRequestRecord> {
    let record = |index| success_record(index, 1 + (index % 3) as u16, index * 100, index * 100 + 40 + index % 7);
    let mut records: Vec<_> = (0..60).map(record).collect();
    records[25].attempts.insert(0, attempt(Some(1), JobPlacementSource::Coordinator, Some("timeout")));
    records.push(failed_record(60, "timeout", 2000, 4500));
    in_completion_order(&records)
}

/// Returns a fixed report with two elections, one failure, three nodes and two images.
pub fn sample_report() -> RunReport {
    RunReport { files: vec!["runs/x/report.json".to_owned()], ..build_report(&events(), &[], &sample_records(), None) }
}

pub fn build_report(
    events: &[NodeEvent],
    silences: &[Silence],
    records: &[LoadRequestRecord],
    rate: Option<f64>,
) -> RunReport {
    let mut manifest = manifest();
    manifest.run.rate = rate;
    manifest.cluster.silences = silences.to_vec();
    analyze(&manifest, events, &in_completion_order(records))
}

/// Returns copies of `records` in order of completion.
pub fn in_completion_order(records: &[LoadRequestRecord]) -> Vec<LoadRequestRecord> {
    let mut sorted = records.to_vec();
    sorted.sort_by_key(|record| record.finished);
    sorted
}

pub fn statistics(records: &[LoadRequestRecord]) -> RequestStatistics {
    let mut builder = StatisticsBuilder::default();
    for record in &in_completion_order(records) {
        builder.add(record);
    }
    builder.finish()
}

/// Returns the failures of a run, oldest first.
pub fn failures(events: &[NodeEvent], silences: &[Silence], records: &[LoadRequestRecord]) -> Vec<NodeFailureReport> {
    let mut manifest = RunManifest::default();
    manifest.run.started_unix_ms = START_UNIX_MS;
    manifest.cluster.silences = silences.to_vec();
    analyze(&manifest, events, &in_completion_order(records)).failures
}

/// Returns a membership of exactly the observed nodes.
pub fn members_of(observed: &ScenarioObservation) -> Members {
    let mut members = Members::default();
    for (&node, &state) in &observed.nodes {
        members.set(node, state == Some(NodeState::Active));
    }
    members
}

/// Writes a run directory with its reports, as the demo does.
pub fn write_run(
    directory: &std::path::Path,
    manifest: RunManifest,
    events: Vec<NodeEvent>,
    records: &[LoadRequestRecord],
) -> RunReport {
    use crate::load::request_recorder::RecordSink;
    std::fs::create_dir_all(directory).unwrap();
    let mut csv = crate::record::run_directory::start_recording(directory, &manifest.images).unwrap();
    records.iter().for_each(|record| csv.accept(record.clone()));
    let (record, written) = crate::record::run_record::RunRecord::write(directory, manifest, events, csv);
    written.unwrap();
    let report = crate::analyze::run_analysis::report_of(&record);
    crate::render::files::write_report_files(directory, &report, record.requests.records()).unwrap();
    report
}

/// Asserts that `text` has each phrase, however its words are aligned or wrapped.
#[track_caller]
pub fn assert_phrases(text: &str, phrases: &[&str]) {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for phrase in phrases {
        assert!(words.contains(phrase), "{phrase:?} is missing in\n{text}");
    }
}
