//! A single run and its phases: setup, load, report, and an idle cluster until Ctrl-C.
//!
//! A run's *record* is its raw data, from which the *report* is computed. `prepared.own` holds the nodes that the demo
//! started itself. It is `None` for an *attached* cluster, which was already running (`--attach`).

pub(crate) mod argument_parts;
pub(crate) mod arguments;
mod client_command;
pub mod dashboard;
pub(crate) mod describe;
pub(crate) mod idle_after_report;
mod idle_load;
mod instruments;
pub(crate) mod load_phase;
mod node_conditions;
pub(crate) mod nodes_down;
pub(crate) mod resolve;
pub(crate) mod scenario_driver;
pub(crate) mod setup;
mod setup_error;
mod setup_images;
pub(crate) mod value_parsers;

use std::path::Path;

use anyhow::Result;
use image_cloud_base::exit_code;
use image_cloud_base::output::print_result;
use image_cloud_base::terminal::{StandardStream, accepts_escape_codes};
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_web::dashboard::with_report_path;

use self::arguments::DemoArguments;
use self::instruments::Measurements;
use self::load_phase::{RecordedLoad, run_load_into};
use self::nodes_down::NodesDown;
use self::setup::{PreparedLoadTest, prepare_run};
use crate::analyze::report::RunReport;
use crate::analyze::run_analysis::report_of;
use crate::analyze::threshold::ThresholdMetric;
use crate::cluster::replica_check::compare_active_nodes;
use crate::console::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::console::terminal;
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::record::manifest::RunManifest;
use crate::record::request_csv::RequestCsv;
use crate::record::run_record::RunRecord;
use crate::record::{earlier_run, run_directory};
use crate::render::files::write_report_files;
use crate::render::{headline, summary, text};

const DIFFERENT_REPLICAS: &str = "the replicas differ although they applied the same log entries, which is a bug in the \
                                  nodes; hint: see `replicas` in report.json, and the node logs";

/// A run whose load has ended.
pub(crate) struct FinishedRun {
    pub record: RunRecord,
    /// The result of writing the record to the run directory.
    pub write_result: Result<()>,
    pub interrupted_by: Option<ShutdownSignal>,
    pub all_recovered: bool,
}

impl FinishedRun {
    /// Sends the load, and records it in the run directory in place of any earlier run. `manifest` comes from
    /// [`prepare_run`].
    pub async fn send_and_record(
        mut manifest: RunManifest,
        prepared: &mut PreparedLoadTest,
        signals: &ShutdownSignalWatcher,
        down: NodesDown,
    ) -> Result<Self> {
        manifest.details.get_or_insert_default().nodes_kept_down = down.nodes();
        if prepared.own.is_none() {
            manifest.simulated_loads = node_conditions::simulated_loads(&prepared.observer);
        }
        // The demo's own nodes are already writing their logs to the directory.
        let node_logs_to_keep = if prepared.own.is_some() { prepared.run.nodes } else { 0 };
        let subdirectory_to_keep = None;
        earlier_run::remove(&prepared.directory, node_logs_to_keep, subdirectory_to_keep);
        let csv = run_directory::start_recording(&prepared.directory, &manifest.images)?;
        let load = run_load_into(prepared, signals, down, csv).await?;
        let interrupted_by = load.result.cut_short_by;
        let all_recovered = load.result.all_back;
        let (mut manifest, events, csv) = collect_measurements(manifest, prepared, load);
        // Hashing costs the nodes time, so it follows all measurements, and is never asked of a user's cluster.
        if prepared.own.is_some() && interrupted_by.is_none() {
            let reports = prepared.observer.status_results();
            manifest.replicas = compare_active_nodes(&prepared.cluster, &reports).await;
        }
        if manifest.replicas.are_different() {
            manifest.notes.push(DIFFERENT_REPLICAS.to_owned());
        }
        let (record, write_result) = RunRecord::write(&prepared.directory, manifest, events, csv);
        Ok(FinishedRun { record, write_result, interrupted_by, all_recovered })
    }

    /// Prints the report and writes its files. Returns its summary.
    pub fn publish(self, report: &RunReport, arguments: &DemoArguments) -> Result<String> {
        // An interrupted run does not wait for the nodes, so they do not count as having failed to recover.
        let skips_recovery_warning = self.all_recovered || self.interrupted_by.is_some();
        // Show a short summary on a terminal and the full report when output is redirected.
        let summary = summary::render_run_summary(report, skips_recovery_warning, terminal::detect_color_mode());
        if terminal::is_terminal() {
            print_result(&summary);
        } else {
            print_result(&text::render_run_report_body(report));
        }

        // Write errors are returned only after printing, so that the user still gets the results if the disk is full.
        write_report_files(&self.record.directory, report, self.record.requests.records())?;
        if arguments.out.is_none() {
            run_directory::update_latest_link(&report.run.id);
        }
        self.write_result?;
        Ok(summary)
    }
}

/// Says so if `directory` holds a run. Call this just before removing that run, which survives a failed start.
pub(crate) fn announce_replacement(directory: &Path, prepared: &PreparedLoadTest) {
    if earlier_run::check_replaceable(directory) == Ok(true) {
        prepared.progress.println(&format!("note: this run replaces the one in {}", directory.display()));
    }
}

/// Performs the run and returns its exit code.
pub(crate) async fn run(arguments: &DemoArguments, signals: &ShutdownSignalWatcher) -> Result<u8> {
    let start = async {
        let (prepared, manifest) = prepare_run(arguments.resolve()?).await?;
        let down = NodesDown::begin(&prepared).await?;
        anyhow::Ok((down, prepared, manifest))
    };
    let (down, mut prepared, manifest) = match signals.run_until_interrupted(start).await {
        Ok(start_result) => start_result?,
        Err(signal) => return Ok(signal.exit_code()),
    };

    announce_replacement(&prepared.directory, &prepared);
    let finished = FinishedRun::send_and_record(manifest, &mut prepared, signals, down).await?;
    let interrupted_by = finished.interrupted_by;
    let all_recovered = finished.all_recovered;

    let report = report_of(&finished.record);
    prepared.progress.end();
    show_on_live_page(&prepared, &report);
    let summary = finished.publish(&report, &prepared.plan.arguments)?;
    if let Some(signal) = interrupted_by {
        return Ok(signal.exit_code());
    }

    let arguments = &prepared.plan.arguments;
    if arguments.keeps_running(terminal::is_terminal()) {
        let keep_alive = idle_after_report::keep_running(&prepared, report.run.started_unix_ms);
        let is_interrupted = signals.run_until_interrupted(keep_alive).await.is_err();
        if is_interrupted {
            // A terminal still shows the results in its footer, but in a log, later events have buried the summary.
            let repeated_summary = if accepts_escape_codes(StandardStream::Stdout) { "" } else { &summary };
            print_result(&format!("\nstopping\n{repeated_summary}"));
        }
    }
    Ok(exit_code(arguments, &report, all_recovered))
}

fn show_on_live_page(prepared: &PreparedLoadTest, report: &RunReport) {
    let live_stats = &prepared.live_stats;
    let summary = dashboard::final_summary(&report.story, prepared.plan.arguments.op);
    live_stats.set_final_totals(headline::run_totals(&report.metrics));
    live_stats.finish(with_report_path(summary, &prepared.directory));
}

/// Returns the parts of a record: the manifest with the observations, the events and the requests.
fn collect_measurements(
    mut manifest: RunManifest,
    prepared: &PreparedLoadTest,
    load: RecordedLoad<RequestCsv>,
) -> (RunManifest, Vec<NodeEvent>, RequestCsv) {
    let PreparedLoadTest { observer, own, .. } = prepared;
    let RecordedLoad { mut result, sink, measurements, warnings } = load;
    let Measurements { writes, generator_limits, pauses_ms, mut processors, .. } = measurements;
    let start_ms = result.start_unix_ms;
    // A node finds its worker limit only under load.
    let node_warnings = node_conditions::record(&mut manifest, &prepared.plan, &prepared.observer);
    result.notes.extend(node_warnings.iter().cloned());
    manifest.warnings.extend(node_warnings);
    // A short run ends before the quota is first measured.
    processors.quota_cores = processors.quota_cores.or(manifest.processors.quota_cores);
    manifest.run.started_unix_ms = start_ms;
    manifest.run.partial = result.cut_short_by.is_some();
    manifest.warnings.extend(warnings);
    let manifest = RunManifest {
        processors,
        cluster: observer.observations(),
        demo_process: result.demo_process,
        verification: result.verification,
        generator_limits,
        pauses_ms,
        writes,
        rights: result.rights,
        notes: result.notes,
        ..manifest
    };

    let mut events = observer.events();
    if own.is_none() {
        // An attached cluster also reports its history from before this run.
        events.retain(|event| event.at_unix_ms >= start_ms || describes_state(event));
    }
    events.sort_by_key(|event| event.at_unix_ms);
    (manifest, events, sink)
}

/// Whether an event from before the load may be needed to know the nodes' states and roles.
fn describes_state(event: &NodeEvent) -> bool {
    use NodeEventKind::{CoordinatorKnown, Elected, LinkFaults, StateChanged, Transferred};
    matches!(
        event.what,
        StateChanged { .. } | Elected(_) | CoordinatorKnown { .. } | Transferred { .. } | LinkFaults { .. }
    )
}

pub(crate) fn exit_code(arguments: &DemoArguments, report: &RunReport, all_recovered: bool) -> u8 {
    if report.replicas.are_different() || report.has_only_warm_up() {
        return exit_code::FAILURE;
    }
    if !report.meets_thresholds() {
        return exit_code::THRESHOLD_MISSED;
    }
    // A success rate threshold overrides the default of zero failures. Incorrect responses are never tolerated.
    let tolerates_failures =
        arguments.threshold.iter().any(|threshold| threshold.metric == ThresholdMetric::SuccessRate);
    let is_success_rate_acceptable = report.totals.failed == 0 || tolerates_failures;
    let are_view_counts_valid = report.rights.as_ref().is_none_or(ViewReconciliationTotals::is_valid);
    let is_correct = are_view_counts_valid && report.totals.wrong == 0;
    if is_correct && is_success_rate_acceptable && all_recovered { exit_code::SUCCESS } else { exit_code::FAILURE }
}

#[cfg(test)]
pub(crate) mod test_fixtures;

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;
    use image_cloud_protocol::kv::StateHashResponse;

    use super::*;
    use crate::cluster::replica_comparison::ReplicaComparison;
    use crate::test_fixtures::parse_arguments;

    #[test]
    fn only_different_replicas_fail_a_run() {
        let nodes = [1, 2, 3].map(NodeId);
        for (second_state, code, line) in [
            ((7, "a"), 0, "equal on 2 nodes at log index 7; node 3 not compared."),
            ((7, "b"), 1, "DIFFERENT on 2 nodes at log index 7; node 3 not compared."),
            ((6, "b"), 0, "not compared; nodes 1, 2 and 3 were not Active at one log index."),
        ] {
            let responses =
                [(7, "a"), second_state].map(|(commit, hash)| StateHashResponse { commit, hash: hash.to_owned() });
            let replicas = ReplicaComparison::new(&nodes, &nodes.into_iter().zip(responses).collect());
            let report = RunReport { replicas, ..RunReport::default() };
            assert_eq!(exit_code(&parse_arguments(&[]), &report, true), code, "{line}");
            let summary = summary::render_run_summary(&report, true, terminal::ColorMode::Off);
            assert!(summary.contains(&format!("\nReplicas   {line}\n")), "{summary}");
        }
    }

    #[test]
    fn success_rate_threshold_tolerates_failed_requests_but_not_incorrect_responses() {
        for (threshold, wrong, code) in [("p95<1s", 0, 1), ("success_rate>=0.5", 0, 0), ("success_rate>=0.5", 1, 1)] {
            let mut report = RunReport::default();
            report.totals.failed = 1;
            report.totals.wrong = wrong;
            assert_eq!(exit_code(&parse_arguments(&["--threshold", threshold]), &report, true), code, "{threshold}");
        }
    }

    #[test]
    fn run_fails_if_no_request_started_after_its_warm_up() {
        for (requests, code) in [(0, 1), (1, 0)] {
            let mut report = RunReport::default();
            report.conditions.warm_up_s = Some(1.0);
            report.totals.requests = requests;
            assert_eq!(exit_code(&parse_arguments(&[]), &report, true), code);
        }
    }

    #[test]
    fn only_poisson_arrivals_are_random() {
        for (arrivals, seed) in [("uniform", None), ("poisson", Some(7))] {
            let arguments = parse_arguments(&["--rate", "5", "--arrivals", arrivals]);
            assert_eq!(arguments.shape(7, None).poisson_seed, seed);
        }
    }

    #[test]
    fn run_fails_if_a_node_did_not_recover() {
        assert_eq!(exit_code(&parse_arguments(&[]), &RunReport::default(), false), 1);
    }
}
