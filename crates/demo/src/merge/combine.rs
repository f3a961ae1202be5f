//! Combines the records of concurrent runs into the record of one run.
//!
//! Each run, called a part here, recorded its times on the clock of its own machine. A run normally also measures how
//! far each node's clock is from its own. The first part with such measurements is the reference, and the merged run
//! uses its clock. Two parts that measured the same node can be aligned through that node's clock. The times of any
//! other part are taken as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use image_cloud_base::cli::variants;
use image_cloud_protocol::event::NodeEvent;
use image_cloud_protocol::time::format_utc;
use thiserror::Error;

use super::images::merge_images;
use crate::analyze::run_analysis::report_of;
use crate::cluster::history::ClusterObservations;
use crate::cluster::node_load::MAX_POINTS;
use crate::load::generator_limits::GeneratorLimitHit;
use crate::load::processor_meter::ProcessorUsage;
use crate::load::request_plan::OperationMix;
use crate::load::request_record::LoadRequestRecord;
use crate::load::request_recorder::RecordSink;
use crate::load::verification_workers::VerificationStats;
use crate::record::condition_list::ConditionList;
use crate::record::manifest::{MergedRunSummary, RunManifest};
use crate::record::run_directory;
use crate::record::run_record::RunRecord;
use crate::record::settings::{LoadTestSettings, RunConditions, ToolVersion};

/// A warning is given if all runs were active together for less than this fraction of the combined time span.
const MIN_OVERLAP: f64 = 0.75;
const DIFFERENT_CLUSTERS: &str = "the runs used different clusters, so the report has no failures or elections; hint: \
    send the load to one cluster with --attach URL";
const LOST_CONTACT: &str =
    "the load generator lost contact with nodes, which affects the merged results; see its own report";
/// An index that matches no input image.
const UNKNOWN_IMAGE: usize = usize::MAX;
// `requests.csv` numbers requests and clients from 1, so adding 1 to an index must not overflow.
const MAX_REQUEST_INDEX: u64 = u64::MAX - 1;
const MAX_CLIENT_INDEX: u32 = u32::MAX - 1;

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

/// The merge of several runs.
pub struct MergedRun<'a> {
    parts: Vec<Part<'a>>,
    /// For each part, the index of each of its images among the merged run's images.
    image_indices: Vec<Vec<usize>>,
    /// Problems that affect the merged results. They are also the first notes in the manifest.
    pub warnings: Vec<String>,
    pub manifest: RunManifest,
    pub events: Vec<NodeEvent>,
}

impl<'a> MergedRun<'a> {
    /// Merges `first` and the other runs into a run with the given ID.
    pub fn new(first: &'a RunRecord, others: &'a [RunRecord], id: &str) -> Result<MergedRun<'a>, MergeError> {
        let merged = MergedRun::started_together(first, others, id);
        check_distinct(&merged.parts)?;
        match classify_overlap(&merged.manifest.merged_from, merged.manifest.run.started_unix_ms) {
            Overlap::Disjoint(error) => Err(error),
            Overlap::Sufficient | Overlap::Short { .. } => Ok(merged),
        }
    }

    /// Merges runs that are known to belong together, even if they were too short to overlap.
    pub fn started_together(first: &'a RunRecord, others: &'a [RunRecord], id: &str) -> MergedRun<'a> {
        let records = || [first].into_iter().chain(others);
        let reference = records().find(|record| !record.manifest.cluster.clocks.is_empty()).unwrap_or(first);
        let parts: Vec<Part<'a>> = records().map(|record| Part::new(record, &reference.manifest)).collect();
        let merged_from: Vec<MergedRunSummary> = parts.iter().flat_map(|part| part.original_runs.clone()).collect();
        let start_ms = parts.iter().map(Part::start_ms).min().unwrap_or(0);

        let mut warnings = collect_warnings(&parts, &merged_from, start_ms);
        let mut manifest = merge_manifests(&parts, merged_from, id, start_ms);
        for condition in manifest.inherited_conditions.disagreements() {
            warnings.push(format!("the runs differ in {condition}"));
        }
        let images = merge_images(&Vec::from_iter(manifests(&parts)));
        manifest.images = images.images;
        manifest.image_checksums = images.checksums;
        let mut events = Vec::new();
        if all_used_same_cluster(&parts) {
            manifest.cluster = merge_observations(&parts, start_ms);
            events = merge_events(&parts);
        } else {
            warnings.push(DIFFERENT_CLUSTERS.to_owned());
            // The clusters' histories cannot be combined, so mark the empty history as incomplete.
            manifest.cluster.has_gaps = true;
            manifest.conditions.nodes.clear();
        }

        manifest.notes = warnings.clone();
        manifest.notes.extend(merge_remarks(&parts, |manifest| &manifest.notes));
        manifest.warnings = merge_remarks(&parts, |manifest| &manifest.warnings);
        MergedRun { parts, image_indices: images.indices_by_run, warnings, manifest, events }
    }

    /// Writes the merged record to `directory`, like [`RunRecord::write`]. Fails if the requests cannot be copied.
    /// Otherwise returns the record, which is usable even if a write failed, and the result of writing it.
    pub fn write(self, directory: &Path) -> anyhow::Result<(RunRecord, anyhow::Result<()>)> {
        let mut csv = run_directory::start_recording(directory, &self.manifest.images)?;
        // The rows of the warm-up come before those of the measured load.
        for is_warm_up in [true, false] {
            for record in self.requests(is_warm_up) {
                csv.accept(record);
            }
        }
        if let Some(problem) = self.parts.iter().find_map(|part| part.record.requests.problem()) {
            anyhow::bail!("{problem}; hint: merge the runs again with `demo merge`");
        }
        Ok(RunRecord::write(directory, self.manifest, self.events, csv))
    }

    /// Returns the requests of either the warm-up or the measured load, in order of completion. Each run's requests and
    /// clients are numbered after those of the runs before it.
    pub fn requests(&self, is_warm_up: bool) -> impl Iterator<Item = LoadRequestRecord> {
        let mut request_offset = 0_u64;
        let mut client_offset = 0_u32;
        let mut streams = Vec::new();
        for (part, image_indices) in self.parts.iter().zip(&self.image_indices) {
            let RunRecord { manifest, requests, .. } = part.record;
            let delay = self.start_delay(part, is_warm_up);
            // The rows are read twice: once to count the requests, and once to renumber them.
            let rows = || requests.rows().filter(move |record| record.is_warm_up == is_warm_up);
            let request_count = rows().map(|record| record.index + 1).max().unwrap_or(0);
            let renumbered = rows().map(move |record| LoadRequestRecord {
                index: record.index.saturating_add(request_offset).min(MAX_REQUEST_INDEX),
                client: record.client.saturating_add(client_offset).min(MAX_CLIENT_INDEX),
                image_index: image_indices.get(record.image_index).copied().unwrap_or(UNKNOWN_IMAGE),
                intended: record.intended + delay,
                sent: record.sent + delay,
                finished: record.finished + delay,
                ..record
            });
            streams.push(renumbered.peekable());
            request_offset = request_offset.saturating_add(request_count);
            client_offset = client_offset.saturating_add(manifest.run.clients);
        }

        // Each stream is in order of completion, so the next request is the earliest of their first requests.
        std::iter::from_fn(move || {
            let heads = streams.iter_mut().filter_map(|stream| {
                let finished = stream.peek()?.finished;
                Some((finished, stream))
            });
            let (_, earliest_stream) = heads.min_by_key(|(finished, _)| *finished)?;
            earliest_stream.next()
        })
    }

    /// Returns how much later a part's warm-up or measured load started than that of the merged run.
    fn start_delay(&self, part: &Part<'_>, is_warm_up: bool) -> Duration {
        let mut delay = Duration::from_millis(part.start_ms() - self.manifest.run.started_unix_ms);
        if is_warm_up {
            // A warm-up ends when the measured load starts, so a shorter warm-up starts later.
            let longest_warm_up = self.manifest.conditions.warm_up();
            delay += longest_warm_up.saturating_sub(part.record.manifest.conditions.warm_up());
        }
        delay
    }
}

/// One of the runs to merge.
struct Part<'a> {
    record: &'a RunRecord,
    /// Adding this to one of the run's times converts it to the merged run's clock.
    shift_ms: i64,
    /// A summary of the run or, if it is itself a merge, of each run in it.
    original_runs: Vec<MergedRunSummary>,
    /// Whether its load generator lost contact with a node. The merged report cannot show that, because the node still
    /// responded to the other runs.
    has_lost_contact: bool,
}

impl<'a> Part<'a> {
    fn new(record: &'a RunRecord, reference: &RunManifest) -> Part<'a> {
        let shift_ms = clock_shift_ms(&record.manifest, reference);
        let mut original_runs = record.manifest.merged_from.clone();
        let mut has_lost_contact = false;
        let is_single_run = original_runs.is_empty();
        if is_single_run {
            let report = report_of(record);
            has_lost_contact = !report.connection_losses.is_empty();
            original_runs.push(MergedRunSummary {
                id: report.run.id,
                path: record.directory.display().to_string(),
                started_unix_ms: report.run.started_unix_ms,
                duration_s: report.totals.duration_s,
                clients: report.run.clients,
                requests: report.totals.requests,
                metrics: report.metrics,
            });
        }
        for run in &mut original_runs {
            run.started_unix_ms = run.started_unix_ms.saturating_add_signed(shift_ms);
        }
        Part { record, shift_ms, original_runs, has_lost_contact }
    }

    /// Converts one of the run's times to the merged run's clock.
    fn to_merged_clock(&self, at_ms: u64) -> u64 {
        at_ms.saturating_add_signed(self.shift_ms)
    }

    /// Prefixes a remark with the directory of the run that it is about.
    fn prefix_with_directory(&self, remark: &str) -> String {
        format!("{}: {remark}", self.record.directory.display())
    }

    fn start_ms(&self) -> u64 {
        self.to_merged_clock(self.record.manifest.run.started_unix_ms)
    }

    /// Returns how many jobs the nodes did while this run observed them.
    fn jobs_done(&self) -> u128 {
        self.record.manifest.cluster.nodes.iter().map(|row| u128::from(row.jobs_done)).sum()
    }

    /// Returns the busy fraction of the machine's cores or of the load generator's CPU quota, whichever is higher.
    fn utilization(&self) -> f64 {
        let manifest = &self.record.manifest;
        let cores = manifest.host.cores.max(1) as f64;
        // The period from 0 to `f64::MAX` covers the whole run. The idle time is summed over all cores.
        let (idle_time, measured_time) = manifest.processors.idle.during(0.0, f64::MAX);
        let machine_busy = if measured_time > 0.0 { 1.0 - idle_time / measured_time / cores } else { 0.0 };
        let quota_cores = manifest.processors.quota_cores.unwrap_or(cores);
        let quota_used = manifest.demo_process.cpu_cores / quota_cores;
        machine_busy.max(quota_used)
    }

    /// Returns the machine's processor usage on the merged run's clock.
    fn shifted_processor_usage(&self) -> ProcessorUsage {
        let mut usage = self.record.manifest.processors.clone();
        usage.generator.shift(self.shift_ms);
        usage.idle.shift(self.shift_ms);
        usage.throttled.shift(self.shift_ms);
        usage
    }
}

fn manifests<'a>(parts: &[Part<'a>]) -> impl Iterator<Item = &'a RunManifest> {
    parts.iter().map(|part| &part.record.manifest)
}

/// Returns how far the clock of `reference` is ahead of the clock of `manifest`, or 0 if that is unknown.
fn clock_shift_ms(manifest: &RunManifest, reference: &RunManifest) -> i64 {
    if !used_same_cluster(manifest, reference) {
        return 0;
    }
    // Each node that both runs measured gives one estimate. An offset is the node's clock minus the run's clock, so the
    // node's clock cancels out in the difference of two offsets.
    let mut estimates = Vec::new();
    for own in &manifest.cluster.clocks {
        if let Some(other) = reference.cluster.clocks.iter().find(|other| other.node == own.node) {
            let error_ms = own.error_ms.saturating_add(other.error_ms);
            let shift_ms = own.offset_ms.saturating_sub(other.offset_ms);
            estimates.push((error_ms, shift_ms));
        }
    }
    // Take the estimate with the smallest error and, among those, the lowest shift.
    estimates.into_iter().min().map_or(0, |(_, shift_ms)| shift_ms)
}

fn all_used_same_cluster(parts: &[Part<'_>]) -> bool {
    for (index, left) in manifests(parts).enumerate() {
        for right in manifests(&parts[index + 1..]) {
            if !used_same_cluster(left, right) {
                return false;
            }
        }
    }
    true
}

/// Returns whether two runs used the same cluster. Earlier releases did not record the cluster's ID, so their runs are
/// assumed to share a cluster if both used `--attach`.
fn used_same_cluster(left: &RunManifest, right: &RunManifest) -> bool {
    match (&left.cluster.cluster_id, &right.cluster.cluster_id) {
        (Some(left), Some(right)) => left == right,
        _ => !left.run.attached.is_empty() && !right.run.attached.is_empty(),
    }
}

/// Checks that no run is included twice, whether directly or through an earlier merge.
fn check_distinct(parts: &[Part<'_>]) -> Result<(), MergeError> {
    let mut seen = BTreeMap::new();
    for Part { record, original_runs, .. } in parts {
        let path = record.directory.display();
        let name = if record.manifest.merged_from.is_empty() { path.to_string() } else { format!("a part of {path}") };
        for run in original_runs {
            let identity = (&run.id, run.requests, run.clients);
            let earlier_name = seen.insert(identity, name.clone());
            if let Some(first) = earlier_name {
                return Err(MergeError::SameRun { first, second: name, id: run.id.clone() });
            }
        }
    }
    Ok(())
}

/// For how long all runs were active together.
enum Overlap {
    Sufficient,
    /// Less than [`MIN_OVERLAP`] of the combined time span.
    Short {
        warning: String,
    },
    /// One run ended before another started.
    Disjoint(MergeError),
}

/// `start_ms` is when the first run started.
fn classify_overlap(runs: &[MergedRunSummary], start_ms: u64) -> Overlap {
    let start = |run: &MergedRunSummary| run.started_unix_ms.saturating_sub(start_ms) as f64 / 1000.0;
    let end = |run: &MergedRunSummary| start(run) + run.duration_s;
    let Some(first_to_end) = runs.iter().min_by(|left, right| end(left).total_cmp(&end(right))) else {
        return Overlap::Sufficient;
    };
    let Some(last_to_start) = runs.iter().max_by_key(|run| run.started_unix_ms) else { return Overlap::Sufficient };
    let overlap_s = end(first_to_end) - start(last_to_start);
    let span_s = runs.iter().map(end).fold(0.0, f64::max);
    if overlap_s <= 0.0 {
        let duration_ms = (first_to_end.duration_s * 1000.0) as u64;
        let ended = format_utc(first_to_end.started_unix_ms.saturating_add(duration_ms));
        return Overlap::Disjoint(MergeError::NoOverlap {
            early: first_to_end.path.clone(),
            ended,
            late: last_to_start.path.clone(),
            gap_s: overlap_s.abs(),
        });
    }
    if overlap_s < MIN_OVERLAP * span_s {
        let warning = format!(
            "the runs overlap for only {overlap_s:.1} s of {span_s:.1} s, so the results understate their combined \
             load; hint: start them together with the same --duration"
        );
        return Overlap::Short { warning };
    }
    Overlap::Sufficient
}

fn collect_warnings(parts: &[Part<'_>], merged_from: &[MergedRunSummary], start_ms: u64) -> Vec<String> {
    let mut warnings: Vec<String> = parts.iter().flat_map(|part| part.record.warnings.clone()).collect();
    // Runs that do not overlap at all are rejected by `MergedRun::new`, but accepted by `started_together`.
    if let Overlap::Short { warning } = classify_overlap(merged_from, start_ms) {
        warnings.push(warning);
    }
    for part in parts {
        if part.has_lost_contact {
            warnings.push(part.prefix_with_directory(LOST_CONTACT));
        }
    }

    if manifests(parts).any(|manifest| manifest.run.partial) {
        warnings.push("at least one run was interrupted".to_owned());
    }
    let mut view_counts = manifests(parts).filter_map(|manifest| manifest.rights.as_ref());
    if view_counts.any(|counts| !counts.is_valid()) {
        warnings.push("at least one run found incorrect view counts; see its own report".to_owned());
    }
    warnings
}

/// Lists a remark once if all parts have it, and otherwise with the directory of each part that has it.
fn merge_remarks(parts: &[Part<'_>], remarks_of: fn(&RunManifest) -> &[String]) -> Vec<String> {
    let sets: Vec<BTreeSet<&String>> = manifests(parts).map(|manifest| remarks_of(manifest).iter().collect()).collect();
    let mut merged = Vec::new();
    for (index, part) in parts.iter().enumerate() {
        for remark in remarks_of(&part.record.manifest) {
            let is_common = sets.iter().all(|set| set.contains(remark));
            if !is_common {
                merged.push(part.prefix_with_directory(remark));
            } else if index == 0 {
                merged.push(remark.clone());
            }
        }
    }
    merged
}

/// Merges everything except the notes, the images and the observations of the cluster. The list of conditions has every
/// part's values. A field of `run` or `conditions` holds only one, which is the first part's if they cannot be combined.
/// A manifest measures only one machine, so the busiest one is chosen.
fn merge_manifests(parts: &[Part<'_>], merged_from: Vec<MergedRunSummary>, id: &str, start_ms: u64) -> RunManifest {
    let first = &parts[0].record.manifest;
    // Saturated machines are equally busy. The ID then decides, so that the order of the runs does not.
    let busiest = parts.iter().max_by(|left, right| {
        let by_id = left.record.manifest.run.id.cmp(&right.record.manifest.run.id);
        left.utilization().total_cmp(&right.utilization()).then(by_id)
    });
    let busiest = busiest.unwrap_or(&parts[0]);
    let earliest = parts.iter().min_by_key(|part| part.start_ms()).unwrap_or(&parts[0]);
    let lists: Vec<ConditionList> = manifests(parts).map(ConditionList::of).collect();
    RunManifest {
        tool: ToolVersion { profile: first.tool.profile.clone(), ..ToolVersion::current() },
        host: busiest.record.manifest.host.clone(),
        demo_process: busiest.record.manifest.demo_process.clone(),
        processors: busiest.shifted_processor_usage(),
        run: merge_settings(parts, id, start_ms),
        conditions: merge_conditions(parts),
        // These two sums are `None` unless every part has a value.
        planned: manifests(parts).try_fold(0_u64, |sum, manifest| sum.checked_add(manifest.planned?)),
        target_in_flight: manifests(parts).try_fold(0_u32, |sum, manifest| sum.checked_add(manifest.target_in_flight?)),
        verification: manifests(parts)
            .map(|manifest| &manifest.verification)
            .fold(VerificationStats::default(), add_verification),
        generator_limits: merge_generator_limits(parts),
        pauses_ms: merge_pauses(parts),
        node_settings: first.node_settings.clone(),
        simulated_loads: earliest.record.manifest.simulated_loads.clone(),
        inherited_conditions: ConditionList::merge(&Vec::from_iter(&lists)),
        merged_from,
        ..RunManifest::default()
    }
}

fn merge_settings(parts: &[Part<'_>], id: &str, start_ms: u64) -> LoadTestSettings {
    let first = &parts[0].record.manifest.run;
    // The merged run has a target rate only if every part has one.
    let rate: Option<f64> = manifests(parts).map(|manifest| manifest.run.rate).sum();
    let is_mix = manifests(parts).any(|manifest| manifest.run.operation != first.operation);
    LoadTestSettings {
        id: id.to_owned(),
        started_unix_ms: start_ms,
        model: if rate.is_some() { "open".to_owned() } else { "closed".to_owned() },
        rate,
        clients: manifests(parts).map(|manifest| manifest.run.clients).fold(0, u32::saturating_add),
        // Zero means that there is no fixed number, as in a run with a `--duration`.
        requests_each: if have_same_length(parts) { first.requests_each } else { 0 },
        operation: if is_mix { variants::name(&OperationMix::Mix) } else { first.operation.clone() },
        failures: failure_injector(parts).run.failures.clone(),
        partial: manifests(parts).any(|manifest| manifest.run.partial),
        ..first.clone()
    }
}

fn merge_conditions(parts: &[Part<'_>]) -> RunConditions {
    let first = &parts[0].record.manifest.conditions;
    RunConditions {
        duration_s: if have_same_length(parts) { first.duration_s } else { None },
        warm_up_s: manifests(parts).filter_map(|manifest| manifest.conditions.warm_up_s).reduce(f64::max),
        down: manifests(parts).map(|manifest| manifest.conditions.down).max().unwrap_or(0),
        fail_for_s: failure_injector(parts).conditions.fail_for_s,
        ..first.clone()
    }
}

/// Returns whether all parts were configured with the same number of requests per client and the same duration.
fn have_same_length(parts: &[Part<'_>]) -> bool {
    let first = &parts[0].record.manifest;
    manifests(parts).all(|other| {
        other.run.requests_each == first.run.requests_each && other.conditions.duration_s == first.conditions.duration_s
    })
}

/// Returns the first run that injected failures, or the first of all runs if none did.
fn failure_injector<'a>(parts: &[Part<'a>]) -> &'a RunManifest {
    manifests(parts).find(|manifest| manifest.run.failures != "none").unwrap_or(&parts[0].record.manifest)
}

/// Returns the start and end of each period in which a load generator did not run, in time order.
fn merge_pauses(parts: &[Part<'_>]) -> Vec<(u64, u64)> {
    let mut pauses = BTreeSet::new();
    for part in parts {
        for &(from, until) in &part.record.manifest.pauses_ms {
            pauses.insert((part.to_merged_clock(from), part.to_merged_clock(until)));
        }
    }
    pauses.into_iter().collect()
}

/// Returns the limits that held a load generator back. A part's list may also say that the records of one of its
/// machines were lost. That entry is dropped, because this merge may be adding those records.
fn merge_generator_limits(parts: &[Part<'_>]) -> Vec<GeneratorLimitHit> {
    let mut limits = Vec::new();
    for part in parts {
        for limit in &part.record.manifest.generator_limits {
            if limit.limits_load() {
                limits.push(GeneratorLimitHit { message: part.prefix_with_directory(&limit.message), ..limit.clone() });
            }
        }
    }
    limits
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

/// Merges what the parts observed of their cluster. The nodes' counters and load come from the part that saw the most
/// jobs. The silences, which are periods in which a node did not respond, come from all parts.
fn merge_observations(parts: &[Part<'_>], start_ms: u64) -> ClusterObservations {
    let Some(most_complete) = parts.iter().max_by_key(|part| part.jobs_done()) else {
        return ClusterObservations::default();
    };
    let mut merged =
        ClusterObservations { silences: Vec::new(), until_ms: 0, ..most_complete.record.manifest.cluster.clone() };

    // The load history must start with the merged run, so it is padded for the time before that part started.
    let delay_ms = most_complete.start_ms() - start_ms;
    let rounded_delay_s = (delay_ms + 500) / 1000;
    let missing_points = rounded_delay_s / merged.node_load.interval_s.max(1);
    for loads in merged.node_load.by_node.values_mut() {
        let padding = std::iter::repeat_n(None, missing_points as usize);
        *loads = padding.chain(loads.clone()).take(MAX_POINTS).collect();
    }

    // Convert to the merged run's clock. An offset is the node's clock minus the run's, so the shift is subtracted.
    merged.usage.shift(most_complete.shift_ms);
    for clock in &mut merged.clocks {
        clock.offset_ms = clock.offset_ms.saturating_sub(most_complete.shift_ms);
    }

    for part in parts {
        let cluster = &part.record.manifest.cluster;
        for silence in &cluster.silences {
            merged.silences.push(silence.map_times(|at_ms| part.to_merged_clock(at_ms)));
        }
        merged.until_ms = merged.until_ms.max(part.to_merged_clock(cluster.until_ms));
        for (node, workers) in &cluster.worker_limits {
            merged.worker_limits.entry(*node).or_insert(*workers);
        }
        if cluster.has_gaps {
            merged.has_gaps = true;
        }
    }
    merged
}

/// Returns the events in time order. Every run recorded the same cluster, so most events occur in several. Their times
/// differ slightly, so events are matched by their contents, which is everything but the time.
fn merge_events(parts: &[Part<'_>]) -> Vec<NodeEvent> {
    let mut events = Vec::new();
    // A node may log the same contents repeatedly. The merge has each as often as the part that has it most often.
    let mut merged_counts: BTreeMap<String, u32> = BTreeMap::new();
    for part in parts {
        let mut part_counts: BTreeMap<String, u32> = BTreeMap::new();
        for event in &part.record.events {
            let contents = format!("{:?}", NodeEvent { at_unix_ms: 0, ..event.clone() });
            let count_in_part = part_counts.entry(contents.clone()).or_default();
            *count_in_part += 1;

            let count_in_merge = merged_counts.entry(contents).or_default();
            if *count_in_part > *count_in_merge {
                *count_in_merge += 1;
                events.push(NodeEvent { at_unix_ms: part.to_merged_clock(event.at_unix_ms), ..event.clone() });
            }
        }
    }
    events.sort_by_key(|event| event.at_unix_ms);
    events
}

#[cfg(test)]
mod tests;
