//! Code that only programs written against earlier releases call, such as the old names of renamed methods. New code
//! must not call it.

use crate::analyze::in_memory::ReportInputs;
use crate::analyze::in_memory::ResponseTimestamps;
use crate::analyze::leadership::Election;
use crate::analyze::report::{LoadTestReport, RunReport, ThresholdResult};
use crate::analyze::statistics::RequestStatistics;
use crate::analyze::threshold::MetricThreshold;
use crate::cluster::local_cluster::{LocalCluster, LocalClusterError, LocalClusterSettings, run_node_process};
use crate::cluster::observer::{DemoClusterObserver, PolledClusterState};
use crate::compare_runs::side::Side;
use crate::compare_runs::{CompareArguments, Comparison, names, read_and_warn};
use crate::console::interrupt::ShutdownSignalWatcher;
use crate::console::progress::{ProgressDisplay, RequestRateMeter};
use crate::format::format_offset;
use crate::load::client_limits::{MAX_IN_FLIGHT_PER_CLIENT, SharedClientLimits};
use crate::load::clients::LoadTestClient;
use crate::load::host_info::HostMachineSpecs;
use crate::load::input_images::InputImage;
use crate::load::request_record::{LoadRequestRecord, in_completion_order};
use crate::load::request_task::{LoadTestContext, LoadTestTarget};
use crate::load::share_workload::ShareWorkload;
use crate::load::share_workload::plan::ShareWorkloadPlan;
use crate::load::share_workload::reconcile::{ImageViewAccounting, ViewReconciliationTotals};
use crate::load::write_probe::{WriteProbe, WriteProbeSample};
use crate::record::manifest::RunManifest;
use crate::record::metrics::LoadTestMetrics;
use crate::record::run_record::{RecordedRunError, write_events};
use crate::record::settings::{LoadTestSettings, ToolVersion};
use crate::render::files::write_report_files;
use crate::render::hdr_histogram::write_hlog;
use crate::render::svg::RunTimeline;
use crate::render::text::{render_manifest_header, render_run_report, render_run_report_body};
use crate::run::load_phase::{LoadTestResult, RecordedLoad, run_load_into};
use crate::run::nodes_down::NodesDown;
use crate::run::options::DemoRunOptions;
use crate::run::setup::{PreparedLoadTest, prepare_run};
use anyhow::Result;
use image_cloud_base::cli::print_error;
use image_cloud_base::forward;
use image_cloud_base::id::NodeId;
use image_cloud_base::output::print_result;
use image_cloud_base::protocol::event::NodeEvent;
use image_cloud_client::api::Cluster;
use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

impl LocalCluster {
    /// Starts the nodes without waiting for them to become ready.
    ///
    /// # Errors
    /// Fails if there are no free ports, or a directory or process cannot be created.
    pub fn start(settings: &LocalClusterSettings) -> std::result::Result<LocalCluster, LocalClusterError> {
        Self::start_with_jobs(settings, &[])
    }

    forward! {
        fn end_nodes(self: &mut Self) => stop_nodes;
    }
}

impl PolledClusterState {
    forward! {
        fn marks(self: &Self) -> String => compact_line;
    }
}

impl DemoClusterObserver {
    forward! {
        async fn look(self: &Self) -> Vec<NodeEvent> => poll.await;
        fn note_killed(self: &Self, node: NodeId, reason: &str) => record_kill;
        async fn until_settled(
            self: &Self, expected: usize, on_poll: impl FnMut(&[NodeEvent]) -> Result<(), LocalClusterError>
        ) -> Result<PolledClusterState, LocalClusterError> => wait_until_settled.await;
        fn begin_load(self: &Self) => start_measuring;
    }

    /// Polls until the cluster has settled with at least `expected` nodes. Passes each poll's new events to
    /// `on_poll`, which can abort the wait by returning an error.
    ///
    /// # Errors
    /// Returns [`LocalClusterError::NotReady`] after 30 seconds, or the error from `on_poll`.
    pub async fn wait_until_settled(
        &self,
        expected: usize,
        on_poll: impl FnMut(&[NodeEvent]) -> std::result::Result<(), LocalClusterError>,
    ) -> std::result::Result<PolledClusterState, LocalClusterError> {
        self.wait_until(|state| state.is_settled(expected), on_poll).await
    }
}

impl DemoRunOptions {
    #[deprecated(note = "renamed to `MAX_TOTAL_REQUESTS`")]
    pub const TOTAL_LIMIT: u64 = Self::MAX_TOTAL_REQUESTS;
}

impl ResponseTimestamps {
    forward! {
        fn of(records: &[LoadRequestRecord]) -> ResponseTimestamps => from_records;
    }
}

impl ProgressDisplay {
    forward! {
        fn say(self: &Self, text: &str) => println;
    }
}

impl RequestRateMeter {
    forward! {
        fn look(self: &mut Self, elapsed: Duration, done: u64) -> f64 => record;
    }
}

impl LoadRequestRecord {
    forward! {
        fn answered_by(self: &Self) -> Option<NodeId> => successful_node;
    }
}

impl ToolVersion {
    forward! {
        const fn this() -> ToolVersion => current;
    }
}

impl ThresholdResult {
    forward! {
        fn all(thresholds: &[MetricThreshold], metrics: &LoadTestMetrics) -> Vec<ThresholdResult> => evaluate_all;
    }
}

impl LoadTestReport {
    forward! {
        fn of(statistics: &RequestStatistics, inputs: ReportInputs) -> LoadTestReport => new;
        fn keeps_thresholds(self: &Self) -> bool => meets_thresholds;
    }
}

impl ShareWorkload {
    forward! {
        async fn begin(plan: ShareWorkloadPlan, cluster: Cluster, originals: Vec<InputImage>, run_id: &str)
            -> Result<ShareWorkload> => setup.await;
    }
}

impl ViewReconciliationTotals {
    forward! {
        fn of(accounts: &[ImageViewAccounting]) -> ViewReconciliationTotals => from_accounts;
        const fn hold(self: &Self) -> bool => is_valid;
    }
}

impl RequestStatistics {
    forward! {
        fn of(records: &[LoadRequestRecord]) -> RequestStatistics => from_records;
    }
}

impl MetricThreshold {
    forward! {
        fn is_kept(self: &Self, metrics: &LoadTestMetrics) -> bool => is_met;
    }
}

/// Writes all report files, including the events.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn write_report(
    directory: &Path,
    report: &LoadTestReport,
    statistics: &RequestStatistics,
    records: &[LoadRequestRecord],
    events: &[NodeEvent],
) -> Result<()> {
    let report = LoadTestReport { latencies: statistics.all.clone(), ..report.clone() };
    write_report_files(directory, &RunReport::from(&report), in_completion_order(records).into_iter())?;
    write_events(directory, events)?;
    Ok(())
}

/// Encodes the interval log in microseconds. Each second has one histogram for all successful requests, one per
/// operation and one per node.
///
/// # Errors
/// Fails if serialization fails, which should not happen for latency histograms.
pub fn encode_hlog(records: &[LoadRequestRecord], start_unix_ms: u64) -> std::result::Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    write_hlog(&mut bytes, in_completion_order(records), start_unix_ms).map_err(|error| error.to_string())?;
    Ok(bytes)
}

/// Renders the `<svg>` element.
pub fn render_chart(report: &LoadTestReport) -> String {
    RunTimeline::new(&RunReport::from(report)).draw().into_element()
}

/// Renders the chart as a standalone file, which needs no stylesheet.
pub fn render_svg_file(report: &LoadTestReport) -> String {
    RunTimeline::new(&RunReport::from(report)).draw().into_file()
}

/// Renders the contents of `report.txt`.
pub fn render_text(report: &LoadTestReport) -> String {
    render_run_report(&RunReport::from(report))
}

/// Renders the report without its header.
pub fn render_body(report: &LoadTestReport) -> String {
    render_run_report_body(&RunReport::from(report))
}

/// Sends the planned requests until all complete or the user interrupts, keeping every record in memory.
///
/// # Errors
/// Fails if a thread cannot be spawned or a task panics.
pub async fn run_load(prepared: &mut PreparedLoadTest, signals: &ShutdownSignalWatcher) -> Result<LoadTestResult> {
    let down = NodesDown::begin(prepared).await?;
    let in_memory_sink = Vec::new();
    let RecordedLoad { mut result, sink, measurements, .. } =
        run_load_into(prepared, signals, down, in_memory_sink).await?;
    result.records = sink;
    result.records.retain(|record| !record.is_warm_up);
    result.records.sort_by_key(|record| record.index);
    result.writes = measurements.writes.iter().map(|group| group.slowest).collect();
    Ok(result)
}

/// Runs this process as a node. Called when the first argument is `NODE_ARGUMENT`. `arguments` are the remaining
/// ones: node ID, seed, the directory and an optional cover image.
pub fn run_as_node(arguments: &[String]) -> ExitCode {
    let arguments: Vec<OsString> = arguments.iter().map(OsString::from).collect();
    run_node_process(&arguments)
}

/// Prints the comparison table of two single runs.
pub fn compare_single_runs(arguments: &CompareArguments) -> ExitCode {
    match read_and_compare(arguments) {
        Ok(table) => {
            print_result(&table);
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_error(&error);
            ExitCode::from(error.exit_code())
        }
    }
}

fn read_and_compare(arguments: &CompareArguments) -> std::result::Result<String, RecordedRunError> {
    let [before_name, after_name] = names::of([&arguments.before, &arguments.after]);
    let before = Side::single(before_name, read_and_warn(&arguments.before)?);
    let after = Side::single(after_name, read_and_warn(&arguments.after)?);
    Ok(Comparison::of([&before, &after]).to_text())
}

impl<S: LoadTestTarget> LoadTestClient<S> {
    /// Creates the client with the given zero-based index.
    pub fn new(client_index: u32, load: Arc<LoadTestContext<S>>) -> Self {
        let duration = None;
        Self::with_limits(client_index, load, SharedClientLimits::new(duration, MAX_IN_FLIGHT_PER_CLIENT))
    }
}

impl WriteProbe {
    /// Like [`finish_grouped`](WriteProbe::finish_grouped), but returns only the slowest write of each group.
    pub fn finish(self) -> Vec<WriteProbeSample> {
        self.finish_grouped().iter().map(|group| group.slowest).collect()
    }
}

/// Renders the run settings and seed for a run with the default conditions.
pub fn render_header(tool: &ToolVersion, host: &HostMachineSpecs, run: &LoadTestSettings) -> String {
    let manifest = RunManifest { tool: tool.clone(), host: host.clone(), run: run.clone(), ..RunManifest::default() };
    render_manifest_header(&manifest)
}

/// Formats an election with its time.
pub fn format_election(election: &Election) -> String {
    format!("{}  {}", format_offset(election.at_s), election.result)
}

/// Prepares a run. Dropping the future stops everything it has started.
///
/// # Errors
/// Returns a [`SetupError`](crate::run::setup::SetupError) or a system error.
pub async fn prepare(options: DemoRunOptions) -> Result<PreparedLoadTest> {
    let (prepared, _manifest) = prepare_run(options.into()).await?;
    Ok(prepared)
}
