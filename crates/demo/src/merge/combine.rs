//! Combines the records of concurrent runs into the record of one run.
//!
//! The merged run uses the clock of its first run that measured any. Runs against the same cluster have measured their offsets from the
//! same nodes, which gives their offsets from each other. Other runs are aligned by their wall clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use image_cloud_base::protocol::event::NodeEvent;
use image_cloud_base::time::format_utc;
use thiserror::Error;

use crate::analyze::run_analysis::report_of;
use crate::cluster::history::ClusterObservations;
use crate::cluster::node_load::MAX_POINTS;
use crate::load::generator_limits::GeneratorLimitHit;
use crate::load::request_record::LoadRequestRecord;
use crate::load::request_recorder::RecordSink;
use crate::load::verification_workers::VerificationStats;
use crate::record::manifest::{MergedRunSummary, RunManifest};
use crate::record::run_directory;
use crate::record::run_record::RunRecord;
use crate::record::settings::{InputImageStats, LoadTestSettings, ToolVersion};

/// A warning is given if all runs were active together for less than this fraction of the combined time span.
const MIN_OVERLAP: f64 = 0.75;
const DIFFERENT_CLUSTERS: &str = "the runs used different clusters, so the report has no failures or elections; hint: \
    send the load to one cluster with --attach URL";

#[derive(Debug, Error, PartialEq)]
pub enum MergeError {
    #[error("{first} and {second} are the same run ({}); hint: list each run once", .id.escape_debug())]
    SameRun { first: String, second: String, id: String },
    #[error(
        "the runs do not overlap in time: {early} ended at {ended}, {gap_s:.1} s before {late} started; hint: if they \
         ran together, correct the clock skew between the machines (e.g. with NTP) and run them again; hint: to \
         compare consecutive runs, use `demo compare`"
    )]
    NoOverlap { early: String, ended: String, late: String, gap_s: f64 },
}

/// One of the runs to merge.
struct Part<'a> {
    record: &'a RunRecord,
    /// Converts its times to the merged run's clock.
    shift_ms: i64,
    /// The run itself, or the runs from which it was merged.
    singles: Vec<MergedRunSummary>,
    /// The other runs' responses hide this from the merged analysis.
    has_lost_contact: bool,
}

impl<'a> Part<'a> {
    fn new(record: &'a RunRecord, reference: &RunManifest) -> Part<'a> {
        let manifest = &record.manifest;
        let shared_clocks =
            manifest.cluster.clocks.iter().filter(|_| share_cluster(manifest, reference)).filter_map(|own| {
                let other = reference.cluster.clocks.iter().find(|other| other.node == own.node)?;
                Some((own.error_ms.saturating_add(other.error_ms), own.offset_ms.saturating_sub(other.offset_ms)))
            });
        let mut part = Part {
            record,
            shift_ms: shared_clocks.min().map_or(0, |(_, shift)| shift),
            has_lost_contact: false,
            singles: manifest.merged_from.clone(),
        };
        if part.singles.is_empty() {
            let report = report_of(record).base;
            part.has_lost_contact = !report.connection_losses.is_empty();
            part.singles.push(MergedRunSummary {
                id: report.run.id,
                path: record.directory.display().to_string(),
                started_unix_ms: report.run.started_unix_ms,
                duration_s: report.totals.duration_s,
                clients: report.run.clients,
                requests: report.totals.requests,
                metrics: report.metrics,
            });
        }
        let shift_ms = part.shift_ms;
        part.singles
            .iter_mut()
            .for_each(|single| single.started_unix_ms = single.started_unix_ms.saturating_add_signed(shift_ms));
        part
    }

    fn shift(&self, at_ms: u64) -> u64 {
        at_ms.saturating_add_signed(self.shift_ms)
    }

    /// Names the run in one of its remarks.
    fn attribute(&self, remark: &str) -> String {
        format!("{}: {remark}", self.record.directory.display())
    }

    fn start_ms(&self) -> u64 {
        self.shift(self.record.manifest.run.started_unix_ms)
    }
}

/// Earlier releases did not record the cluster's ID.
fn share_cluster(left: &RunManifest, right: &RunManifest) -> bool {
    match (&left.cluster.cluster_id, &right.cluster.cluster_id) {
        (Some(left), Some(right)) => left == right,
        _ => !left.run.attached.is_empty() && !right.run.attached.is_empty(),
    }
}

/// The merge of several runs.
pub struct MergedRun<'a> {
    parts: Vec<Part<'a>>,
    /// The manifest's notes start with these.
    pub warnings: Vec<String>,
    pub manifest: RunManifest,
    pub events: Vec<NodeEvent>,
}

impl<'a> MergedRun<'a> {
    /// Merges `first` and the other runs into a run with the given ID.
    pub fn new(first: &'a RunRecord, others: &'a [RunRecord], id: &str) -> Result<MergedRun<'a>, MergeError> {
        let merged = MergedRun::started_together(first, others, id);
        check_distinct(&merged.parts)?;
        check_overlap(&merged.manifest.merged_from, merged.manifest.run.started_unix_ms)?;
        Ok(merged)
    }

    /// Merges runs that are known to belong together, even if they were too short to overlap.
    pub fn started_together(first: &'a RunRecord, others: &'a [RunRecord], id: &str) -> MergedRun<'a> {
        let records = || [first].into_iter().chain(others);
        let reference = records().find(|record| !record.manifest.cluster.clocks.is_empty()).unwrap_or(first);
        let parts: Vec<Part<'a>> = records().map(|record| Part::new(record, &reference.manifest)).collect();
        let manifests = || parts.iter().map(|part| &part.record.manifest);
        let merged_from: Vec<MergedRunSummary> = parts.iter().flat_map(|part| part.singles.clone()).collect();
        let start_ms = parts.iter().map(Part::start_ms).min().unwrap_or(0);
        let mut notes: Vec<String> = parts.iter().flat_map(|part| part.record.warnings.clone()).collect();
        notes.extend(check_overlap(&merged_from, start_ms).ok().flatten());
        let lost_contact =
            "the load generator lost contact with nodes, which affects the merged results; see its own report";
        notes.extend(parts.iter().filter(|part| part.has_lost_contact).map(|part| part.attribute(lost_contact)));

        let mut differs = |name: &str, value: fn(&RunManifest) -> String| {
            let values = Vec::from_iter(manifests().map(value).collect::<BTreeSet<_>>());
            notes.extend(
                (values.len() > 1).then(|| format!("the runs differ in their {name} setting: {}", values.join(", "))),
            );
            values.len() > 1
        };
        differs("model", |manifest| manifest.run.model.to_owned());
        differs("placement", |manifest| manifest.conditions.placement.clone());
        differs("nodes", |manifest| manifest.run.nodes.to_string());
        differs("verify", |manifest| manifest.run.verify.clone());
        let is_mix = differs("operation", |manifest| manifest.run.operation.clone());
        let injector = manifests().find(|manifest| manifest.run.failures != "none").unwrap_or(&first.manifest);
        let rate = manifests().map(|manifest| manifest.run.rate).sum::<Option<f64>>();
        let run = LoadTestSettings {
            id: id.to_owned(),
            started_unix_ms: start_ms,
            model: if rate.is_some() { "open" } else { "closed" },
            rate,
            clients: manifests().map(|manifest| manifest.run.clients).fold(0, u32::saturating_add),
            operation: if is_mix { "mix".to_owned() } else { first.manifest.run.operation.clone() },
            failures: injector.run.failures.clone(),
            partial: manifests().any(|manifest| manifest.run.partial),
            ..first.manifest.run.clone()
        };
        notes.extend(run.partial.then(|| "at least one run was interrupted".to_owned()));
        let has_faults = manifests().any(|manifest| manifest.rights.as_ref().is_some_and(|rights| !rights.is_valid()));
        notes.extend(has_faults.then(|| "at least one run found incorrect view counts; see its own report".to_owned()));
        let is_one_cluster = manifests()
            .enumerate()
            .all(|(index, left)| manifests().skip(index + 1).all(|right| share_cluster(left, right)));
        let (cluster, events) = if is_one_cluster {
            (merge_observations(&parts, start_ms), merge_events(&parts))
        } else {
            notes.push(DIFFERENT_CLUSTERS.to_owned());
            (ClusterObservations { has_gaps: true, ..ClusterObservations::default() }, Vec::new())
        };
        let mut images: Vec<InputImageStats> = manifests().flat_map(|manifest| manifest.images.clone()).collect();
        let mut names = BTreeSet::new();
        images.retain(|image| names.insert(image.name.clone()));
        let utilization = |part: &&Part<'_>| {
            let manifest = &part.record.manifest;
            let cores = manifest.host.cores.max(1) as f64;
            let (idle, covered) = manifest.processors.idle.during(0.0, f64::MAX);
            let busy = if covered > 0.0 { 1.0 - idle / covered / cores } else { 0.0 };
            busy.max(manifest.demo_process.cpu_cores / manifest.processors.quota_cores.unwrap_or(cores))
        };
        let busiest =
            parts.iter().max_by(|left, right| utilization(left).total_cmp(&utilization(right))).unwrap_or(&parts[0]);
        let mut processors = busiest.record.manifest.processors.clone();
        [&mut processors.generator, &mut processors.idle, &mut processors.throttled]
            .into_iter()
            .for_each(|time| time.shift(busiest.shift_ms));
        let busiest = &busiest.record.manifest;
        let pauses = parts.iter().flat_map(|part| {
            part.record.manifest.pauses_ms.iter().map(|(from, until)| (part.shift(*from), part.shift(*until)))
        });
        let warnings = notes.clone();
        notes.extend(parts.iter().flat_map(|part| part.record.manifest.notes.iter().map(|note| part.attribute(note))));
        let limits = parts.iter().flat_map(|part| {
            // The records of a lost machine may be among the other parts.
            let limits = part.record.manifest.generator_limits.iter().filter(|limit| limit.limits_load());
            limits.map(|limit| GeneratorLimitHit { message: part.attribute(&limit.message), ..limit.clone() })
        });
        let mut manifest = RunManifest {
            tool: ToolVersion { profile: first.manifest.tool.profile, ..ToolVersion::current() },
            host: busiest.host.clone(),
            demo_process: busiest.demo_process.clone(),
            conditions: first.manifest.conditions.clone(),
            planned: manifests().try_fold(0_u64, |sum, manifest| sum.checked_add(manifest.planned?)),
            target_in_flight: manifests().try_fold(0_u32, |sum, manifest| sum.checked_add(manifest.target_in_flight?)),
            verification: manifests()
                .map(|manifest| &manifest.verification)
                .fold(VerificationStats::default(), add_verification),
            generator_limits: limits.collect(),
            pauses_ms: pauses.collect::<BTreeSet<_>>().into_iter().collect(),
            node_settings: first.manifest.node_settings.clone(),
            processors,
            run,
            images,
            cluster,
            notes,
            merged_from,
            ..RunManifest::default()
        };
        let amount = |manifest: &RunManifest| (manifest.run.requests_each, manifest.conditions.duration_s);
        if manifests().any(|other| amount(other) != amount(&first.manifest)) {
            (manifest.run.requests_each, manifest.conditions.duration_s) = (0, None);
        }
        manifest.conditions.warm_up_s = manifests().filter_map(|part| part.conditions.warm_up_s).reduce(f64::max);
        manifest.conditions.fail_for_s = injector.conditions.fail_for_s;
        manifest.conditions.nodes.retain(|_| is_one_cluster);
        MergedRun { parts, warnings, manifest, events }
    }

    /// Writes the merged record to `directory`, like [`RunRecord::write`].
    pub fn write(self, directory: &Path) -> anyhow::Result<(RunRecord, anyhow::Result<()>)> {
        let mut csv = run_directory::start_recording(directory, &self.manifest.images)?;
        for is_warm_up in [true, false] {
            self.requests(is_warm_up).for_each(|record| csv.accept(record));
        }
        if let Some(problem) = self.parts.iter().find_map(|part| part.record.requests.problem()) {
            anyhow::bail!("{problem}; hint: merge the runs again with `demo merge`");
        }
        Ok(RunRecord::write(directory, self.manifest, self.events, csv))
    }

    /// Returns the requests of the warm-up or the others, in order of completion. Each run's requests and clients are
    /// numbered after those of the runs before it.
    pub fn requests(&self, is_warm_up: bool) -> impl Iterator<Item = LoadRequestRecord> {
        let (mut first_index, mut first_client) = (0_u64, 0_u32);
        let mut streams = Vec::new();
        for part in &self.parts {
            let RunRecord { manifest, requests, .. } = part.record;
            let shorter_by = self.manifest.conditions.warm_up().saturating_sub(manifest.conditions.warm_up());
            let delay = Duration::from_millis(part.start_ms() - self.manifest.run.started_unix_ms)
                + shorter_by * is_warm_up.into();
            let rows = || requests.rows().filter(move |record| record.is_warm_up == is_warm_up);
            let position =
                |image: &InputImageStats| self.manifest.images.iter().position(|other| other.name == image.name);
            let pictures: Vec<Option<usize>> = manifest.images.iter().map(position).collect();
            let index_count = rows().map(|record| record.index + 1).max().unwrap_or(0);
            let convert = move |record: LoadRequestRecord| LoadRequestRecord {
                index: record.index.saturating_add(first_index).min(u64::MAX - 1),
                client: record.client.saturating_add(first_client).min(u32::MAX - 1),
                picture: pictures.get(record.picture).copied().flatten().unwrap_or(usize::MAX),
                intended: record.intended + delay,
                sent: record.sent + delay,
                finished: record.finished + delay,
                ..record
            };
            streams.push(rows().map(convert).peekable());
            (first_index, first_client) =
                (first_index.saturating_add(index_count), first_client.saturating_add(manifest.run.clients));
        }
        std::iter::from_fn(move || {
            let heads = streams.iter_mut().filter_map(|stream| Some((stream.peek()?.finished, stream)));
            heads.min_by_key(|(finished, _)| *finished)?.1.next()
        })
    }
}

fn check_distinct(parts: &[Part<'_>]) -> Result<(), MergeError> {
    let mut seen = BTreeMap::new();
    for Part { record, singles, .. } in parts {
        let path = record.directory.display();
        let name = if record.manifest.merged_from.is_empty() { path.to_string() } else { format!("a part of {path}") };
        for single in singles {
            if let Some(first) = seen.insert((&single.id, single.requests, single.clients), name.clone()) {
                return Err(MergeError::SameRun { first, second: name, id: single.id.clone() });
            }
        }
    }
    Ok(())
}

/// Checks that all runs were active together at some time. Returns a warning if that time was short.
fn check_overlap(runs: &[MergedRunSummary], start_ms: u64) -> Result<Option<String>, MergeError> {
    let start = |run: &MergedRunSummary| run.started_unix_ms.saturating_sub(start_ms) as f64 / 1000.0;
    let end = |run: &MergedRunSummary| start(run) + run.duration_s;
    let early = runs.iter().min_by(|left, right| end(left).total_cmp(&end(right)));
    let Some((early, late)) = early.zip(runs.iter().max_by_key(|run| run.started_unix_ms)) else { return Ok(None) };
    let (overlap_s, duration_s) = (end(early) - start(late), runs.iter().map(end).fold(0.0, f64::max));
    if overlap_s <= 0.0 {
        let ended = format_utc(early.started_unix_ms.saturating_add((early.duration_s * 1000.0) as u64));
        return Err(MergeError::NoOverlap {
            early: early.path.clone(),
            ended,
            late: late.path.clone(),
            gap_s: overlap_s.abs(),
        });
    }
    Ok((overlap_s < MIN_OVERLAP * duration_s).then(|| {
        format!(
            "the runs overlap for only {overlap_s:.1} s of {duration_s:.1} s, so the results understate their combined \
             load; hint: start them together with the same --duration"
        )
    }))
}

fn add_verification(sum: VerificationStats, part: &VerificationStats) -> VerificationStats {
    VerificationStats {
        checked: sum.checked.saturating_add(part.checked),
        wrong: sum.wrong.saturating_add(part.wrong),
        work_s: sum.work_s + part.work_s,
        clients_waited_s: sum.clients_waited_s + part.clients_waited_s,
        workers: sum.workers.saturating_add(part.workers),
    }
}

/// Keeps every run's silences. The nodes' counters and load come from the run that saw them do the most jobs.
fn merge_observations(parts: &[Part<'_>], start_ms: u64) -> ClusterObservations {
    let jobs =
        |part: &&Part<'_>| part.record.manifest.cluster.nodes.iter().map(|row| u128::from(row.jobs_done)).sum::<u128>();
    let Some(longest) = parts.iter().max_by_key(jobs) else { return ClusterObservations::default() };
    let mut merged =
        ClusterObservations { silences: Vec::new(), until_ms: 0, ..longest.record.manifest.cluster.clone() };
    let delay = (longest.start_ms() - start_ms + 500) / 1000 / merged.node_load.interval_s.max(1);
    for loads in merged.node_load.by_node.values_mut() {
        *loads = std::iter::repeat_n(None, delay as usize).chain(loads.clone()).take(MAX_POINTS).collect();
    }
    merged.usage.shift(longest.shift_ms);
    merged.clocks.iter_mut().for_each(|clock| clock.offset_ms = clock.offset_ms.saturating_sub(longest.shift_ms));
    for part in parts {
        let cluster = &part.record.manifest.cluster;
        merged.silences.extend(cluster.silences.iter().map(|silence| silence.map_times(|at_ms| part.shift(at_ms))));
        merged.until_ms = merged.until_ms.max(part.shift(cluster.until_ms));
        merged.has_gaps |= cluster.has_gaps;
    }
    merged
}

/// Returns the events in time order. Every run recorded the same cluster, so most events occur in several. Their times
/// differ slightly, so events are matched by their contents.
fn merge_events(parts: &[Part<'_>]) -> Vec<NodeEvent> {
    let (mut events, mut merged) = (Vec::new(), BTreeMap::<String, u32>::new());
    for part in parts {
        let mut unmatched = merged.clone();
        for event in &part.record.events {
            let key = format!("{:?}", NodeEvent { at_unix_ms: 0, ..event.clone() });
            if let Some(count @ 1..) = unmatched.get_mut(&key) {
                *count -= 1;
            } else {
                *merged.entry(key).or_default() += 1;
                events.push(NodeEvent { at_unix_ms: part.shift(event.at_unix_ms), ..event.clone() });
            }
        }
    }
    events.sort_by_key(|event| event.at_unix_ms);
    events
}

#[cfg(test)]
mod tests;
