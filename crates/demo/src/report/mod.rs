//! The report of a run: **pure**. All output formats are written from the one struct [`Report`].
//!
//! `report.json` is this struct. `docs/report.schema.json` describes it, and `tests/cluster/demo_report.rs` checks that the two agree. The names
//! and meanings in the block `metrics` stay the same in every later version.

mod format;
pub mod hdr;
pub mod html;
pub mod json;
pub mod narrative;
pub mod summary;
pub mod svg;
pub mod text;

use std::collections::BTreeMap;

use image_cloud_base::id::{Load, NodeId};
use image_cloud_base::protocol::status::NodeState;
use serde::Serialize;

use crate::failure_impact::Period;
use crate::outages::{Election, Failure};
use crate::share::reconcile::RightsProof;
use crate::statistics::{Decisions, Latencies, Metrics, Second, Statistics};
use crate::threshold::Threshold;

/// Version of the format of `report.json`. Raise it when a field is removed or changes its meaning.
pub const SCHEMA_VERSION: u32 = 1;

/// The whole report of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub schema_version: u32,
    pub tool: Tool,
    pub host: Host,
    /// The settings of the run.
    pub run: Run,
    pub story: Vec<String>,
    /// The main figures. Their names and meanings never change.
    pub metrics: Metrics,
    pub totals: Totals,
    /// How the jobs were spread over the nodes.
    pub load_balancing: LoadBalancing,
    /// Latencies of right answers by operation.
    pub by_operation: BTreeMap<String, Latencies>,
    /// Latencies of right answers by node.
    pub by_node: BTreeMap<NodeId, Latencies>,
    /// Time from the actual send to the right answer. Only in the open model does it differ from the latency, which also counts the wait
    /// before the send.
    pub service_time: Latencies,
    /// How long the failed requests took until they failed.
    pub failed_requests: Latencies,
    /// Number of failed requests by reason.
    pub errors: BTreeMap<String, u64>,
    /// The first failures, described in words.
    pub error_examples: Vec<String>,
    pub attempts: Attempts,
    pub pictures: Vec<PictureRow>,
    /// Results and costs of the checks.
    pub verification: Verification,
    /// The rights proof of the users' views. `None` without `--op share`.
    pub rights: Option<RightsProof>,
    /// The limits that the user set for the run.
    pub thresholds: Vec<ThresholdRow>,
    /// All elections, oldest first.
    pub elections: Vec<Election>,
    pub failures: Vec<Failure>,
    /// Figures of normal operation, and then of each failure.
    pub periods: Vec<Period>,
    pub nodes: Vec<NodeRow>,
    /// Resources that the demo itself used. It shares the machine with its nodes.
    pub demo_process: Usage,
    /// Figures of each second.
    pub timeline: Vec<Second>,
    /// Notes for the reader of the report.
    pub notes: Vec<String>,
    /// Paths of the files in the run directory.
    pub files: Vec<String>,
}

/// The program that made the report.
#[derive(Clone, Debug, Serialize)]
pub struct Tool {
    pub name: &'static str,
    pub version: &'static str,
    /// `release build` or `debug build`.
    pub profile: &'static str,
}

impl Tool {
    /// Describes this program.
    pub const fn this() -> Tool {
        let profile = if cfg!(debug_assertions) { "debug build" } else { "release build" };
        Tool { name: "image-cloud demo", version: env!("CARGO_PKG_VERSION"), profile }
    }
}

/// The machine on which the demo ran.
#[derive(Clone, Debug, Serialize)]
pub struct Host {
    /// Cores that the process may use.
    pub cores: usize,
    /// Main memory in bytes.
    pub memory_bytes: u64,
    pub os: &'static str,
}

/// The settings of the run.
#[derive(Clone, Debug, Serialize)]
pub struct Run {
    /// Id of the run. The request ids depend on it.
    pub id: String,
    /// When the load began, in milliseconds since 1970.
    pub started_unix_ms: u64,
    pub seed: u64,
    /// `closed`: a client sends its next request after the answer to the last one. `open`: it sends by the clock.
    pub model: &'static str,
    /// Requests per second of all clients, in the open model.
    pub rate: Option<f64>,
    pub clients: u32,
    /// Requests of each client.
    pub requests_each: u32,
    /// `seal`, `label`, `mix` or `share`.
    pub operation: String,
    /// `none`, `scenario` or `random`.
    pub failures: String,
    /// `all`, `none` or a number.
    pub verify: String,
    pub nodes: usize,
    /// Image workers in each node. `None` for an attached cluster.
    pub workers_per_node: Option<usize>,
    /// Addresses of the nodes of an attached cluster.
    pub attached: Vec<String>,
    /// Whether the run was interrupted, so that the report covers only a part of it.
    pub partial: bool,
}

/// Counts of the whole run.
#[derive(Clone, Debug, Serialize)]
pub struct Totals {
    /// Time from the first send to the last result.
    pub duration_s: f64,
    /// Requests with a result, including those that were due but never sent.
    pub requests: u64,
    /// Planned requests. They are more than `requests` only if the run was interrupted.
    pub planned: u64,
    /// Right answers.
    pub successful: u64,
    /// Requests without a right answer.
    pub failed: u64,
    /// Wrong answers, which also count as `failed`.
    pub wrong: u64,
    /// Requests of the open model that were never sent. They also count as `failed`.
    pub not_sent: u64,
    /// Bytes of pictures in answered requests.
    pub bytes_in: u64,
    /// Bytes of right answers.
    pub bytes_out: u64,
}

/// How often the coordinator and the clients chose the node for a job, and how evenly the nodes shared the answers.
#[derive(Clone, Debug, Serialize)]
pub struct LoadBalancing {
    #[serde(flatten)]
    pub decisions: Decisions,
    /// Jain's fairness index of the answers per node: 1 if all n nodes gave equally many, 1/n if one node gave all.
    pub jain_index: Option<f64>,
}

/// All attempts, and why some of them failed.
#[derive(Clone, Debug, Serialize)]
pub struct Attempts {
    /// All attempts of all requests.
    pub total: u64,
    /// Attempts after the first one of each request.
    pub retries: u64,
    /// Number of failed attempts by reason.
    pub failed_by_reason: BTreeMap<String, u64>,
}

/// One of the pictures that were sent.
#[derive(Clone, Debug, Serialize)]
pub struct PictureRow {
    pub name: String,
    pub format: &'static str,
    /// Width in pixels, or 0 if it is not known.
    pub width: u32,
    /// Height in pixels, or 0 if it is not known.
    pub height: u32,
    pub bytes: u64,
    /// Number of right answers for this picture.
    pub answers: u64,
    /// Mean size of an answer.
    pub mean_answer_bytes: Option<u64>,
}

/// Results and costs of the checks.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Verification {
    /// Answers that were checked.
    pub checked: u64,
    /// Answers that were wrong.
    pub wrong: u64,
    /// Time that the checks took, in seconds, all workers together.
    pub work_s: f64,
    /// Time that clients waited because the checks were behind, in seconds, all clients together. No latency includes this time.
    pub clients_waited_s: f64,
    /// Number of workers that checked answers.
    pub workers: usize,
}

/// A limit that the user set, and whether the run kept it.
#[derive(Clone, Debug, Serialize)]
pub struct ThresholdRow {
    /// The limit as the user typed it.
    pub expression: String,
    /// The value that the run reached. `None` if nothing was measured.
    pub value: Option<f64>,
    /// Whether the limit was kept.
    pub ok: bool,
}

impl ThresholdRow {
    /// Compares the run with all of its limits.
    pub fn all(thresholds: &[Threshold], metrics: &Metrics) -> Vec<ThresholdRow> {
        let row = |threshold: &Threshold| ThresholdRow {
            expression: threshold.expression.clone(),
            value: threshold.value(metrics),
            ok: threshold.is_kept(metrics),
        };
        thresholds.iter().map(row).collect()
    }
}

/// Processor time and memory of a process.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Usage {
    /// Processor time during the load, in milliseconds.
    pub cpu_ms: u64,
    /// Mean number of cores in use during the load: 1.5 is one core and a half.
    pub cpu_cores: f64,
    /// Largest resident memory that was seen, in bytes.
    pub memory_max_bytes: u64,
}

/// The figures of one node.
#[derive(Clone, Debug, Serialize)]
pub struct NodeRow {
    pub node: NodeId,
    pub address: String,
    /// Its state at the end of the run. `None` if it did not answer.
    pub state: Option<NodeState>,
    /// Whether it is the coordinator at the end of the run.
    pub is_coordinator: bool,
    /// Right answers that came from this node.
    pub answers: u64,
    /// Jobs that it did during the run, by its own count. They are more than `answers` if an answer was lost.
    pub jobs_done: u64,
    /// Jobs that it refused with `Busy`.
    pub jobs_refused: u64,
    /// Requests that it answered from its cache, because they repeated an earlier request id.
    pub repeats_answered: u64,
    /// How often it chose the node for a job, as the coordinator. Retries count again.
    pub placements: u64,
    /// Mean of its sampled loads.
    pub load_mean: f64,
    /// Largest sampled load.
    pub load_max: Load,
    pub usage: Usage,
}

/// The parts of the report that do not come from the statistics.
#[derive(Clone, Debug)]
pub struct ReportInputs {
    pub host: Host,
    /// The settings of the run.
    pub run: Run,
    /// Number of planned requests.
    pub planned: u64,
    /// The pictures. [`Report::of`] fills in their counts.
    pub pictures: Vec<PictureRow>,
    pub verification: Verification,
    pub thresholds: Vec<Threshold>,
    pub elections: Vec<Election>,
    pub failures: Vec<Failure>,
    pub periods: Vec<Period>,
    /// The nodes. [`Report::of`] fills in the number of their answers.
    pub nodes: Vec<NodeRow>,
    /// Resources that the demo itself used.
    pub demo_process: Usage,
    /// The rights proof of the users' views.
    pub rights: Option<RightsProof>,
    pub notes: Vec<String>,
    pub files: Vec<String>,
}

impl Report {
    /// Makes the report from the statistics and everything else.
    pub fn of(statistics: &Statistics, mut around: ReportInputs) -> Report {
        for (number, picture) in around.pictures.iter_mut().enumerate() {
            let (answers, bytes) = statistics.by_picture.get(&number).copied().unwrap_or_default();
            picture.answers = answers;
            picture.mean_answer_bytes = bytes.checked_div(answers);
        }
        for row in &mut around.nodes {
            row.answers = statistics.by_node.get(&row.node).map_or(0, |latencies| latencies.count());
        }
        let metrics = statistics.metrics();
        let by_operation = statistics.by_operation.iter();
        let sent = statistics.requests - statistics.not_sent;
        let mut report = Report {
            schema_version: SCHEMA_VERSION,
            tool: Tool::this(),
            host: around.host,
            totals: Totals {
                duration_s: statistics.duration.as_secs_f64(),
                requests: statistics.requests,
                planned: around.planned,
                successful: statistics.successful,
                failed: statistics.requests - statistics.successful,
                wrong: statistics.wrong,
                not_sent: statistics.not_sent,
                bytes_in: statistics.bytes_in,
                bytes_out: statistics.bytes_out,
            },
            load_balancing: LoadBalancing {
                decisions: statistics.decisions.clone(),
                jain_index: statistics.balance(around.nodes.len()),
            },
            by_operation: by_operation.map(|(name, latencies)| ((*name).to_owned(), latencies.into())).collect(),
            by_node: statistics.by_node.iter().map(|(node, latencies)| (*node, latencies.into())).collect(),
            service_time: (&statistics.service).into(),
            failed_requests: (&statistics.failed).into(),
            errors: statistics.failures.clone(),
            error_examples: statistics.failure_examples.clone(),
            attempts: Attempts {
                total: statistics.attempts,
                retries: statistics.attempts.saturating_sub(sent),
                failed_by_reason: statistics.retries.clone(),
            },
            pictures: around.pictures,
            verification: around.verification,
            rights: around.rights,
            thresholds: ThresholdRow::all(&around.thresholds, &metrics),
            elections: around.elections,
            failures: around.failures,
            periods: around.periods,
            nodes: around.nodes,
            demo_process: around.demo_process,
            timeline: statistics.seconds.clone(),
            notes: around.notes,
            files: around.files,
            run: around.run,
            story: Vec::new(),
            metrics,
        };
        report.story = narrative::sentences(&report);
        report
    }

    /// Latencies of all right answers, with their number.
    pub fn all_latencies(&self) -> Latencies {
        Latencies { count: self.totals.successful, latency_ms: self.metrics.latency_ms.clone() }
    }

    /// Whether every threshold was kept.
    pub fn keeps_thresholds(&self) -> bool {
        self.thresholds.iter().all(|threshold| threshold.ok)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use image_cloud_base::protocol::event::Event;

    use super::*;
    use crate::outages::{self, Silence};
    use crate::record::Record;
    use crate::{failure_impact, fixture};

    /// A report with fixed input: two elections, a failure, three nodes and two pictures.
    pub fn fixed() -> Report {
        let mut records: Vec<_> = (0..60)
            .map(|turn| fixture::answered(turn, 1 + (turn % 3) as u16, turn * 100, turn * 100 + 40 + turn % 7))
            .collect();
        records[25]
            .attempts
            .insert(0, fixture::attempt(Some(1), image_cloud_client::PlacedBy::Coordinator, Some("timeout")));
        records.push(fixture::failed(60, "timeout", 2000, 4500));
        let mut report = of(&fixture::events(), &[], &records, None);
        report.tool = Tool { name: "image-cloud demo", version: "0.1.0", profile: "debug build" };
        report
    }

    /// The report of a run with these events, silences and records.
    pub fn of(events: &[Event], silences: &[Silence], records: &[Record], rate: Option<f64>) -> Report {
        let statistics = Statistics::of(records);
        let node = |id: u16| NodeRow {
            node: NodeId(id),
            address: format!("127.0.0.1:800{id}"),
            state: Some(NodeState::Active),
            is_coordinator: id == 2,
            answers: 0,
            jobs_done: 20,
            jobs_refused: 0,
            repeats_answered: 0,
            placements: if id == 2 { 30 } else { 0 },
            load_mean: 0.5,
            load_max: Load::from_hundredths(125),
            usage: Usage { cpu_ms: 3000, cpu_cores: 0.5, memory_max_bytes: 88 << 20 },
        };
        let picture = |name: &str, format: &'static str| PictureRow {
            name: name.to_owned(),
            format,
            width: 640,
            height: 480,
            bytes: 100_000,
            answers: 0,
            mean_answer_bytes: None,
        };
        let failures = outages::failures(events, silences, records, fixture::START_UNIX_MS);
        let around = ReportInputs {
            host: Host { cores: 2, memory_bytes: 8 << 30, os: "linux" },
            run: Run {
                id: "20261121-031446-7f3a".to_owned(),
                started_unix_ms: fixture::START_UNIX_MS,
                seed: 42,
                model: "closed",
                rate,
                clients: 50,
                requests_each: 2,
                operation: "seal".to_owned(),
                failures: "scenario".to_owned(),
                verify: "all".to_owned(),
                nodes: 3,
                workers_per_node: Some(1),
                attached: vec![],
                partial: false,
            },
            planned: records.len() as u64,
            pictures: vec![picture("demo-1.jpg", "jpeg"), picture("demo-2.png", "png")],
            verification: Verification { checked: 60, wrong: 0, work_s: 0.31, clients_waited_s: 0.0, workers: 1 },
            thresholds: vec!["p95<250ms".parse().unwrap(), "success_rate>=1".parse().unwrap()],
            elections: outages::elections(events, fixture::START_UNIX_MS),
            periods: failure_impact::periods(&failures, records, &[]),
            failures,
            nodes: (1..=3).map(node).collect(),
            demo_process: Usage { cpu_ms: 900, cpu_cores: 0.15, memory_max_bytes: 60 << 20 },
            rights: None,
            notes: vec!["the demo and its nodes share the machine".to_owned()],
            files: vec!["runs/x/report.json".to_owned()],
        };
        Report::of(&statistics, around)
    }
}
