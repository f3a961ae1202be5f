//! The load phase of a run: sends requests, injects failures and verifies responses, then waits for the last recovery
//! and verifies the view counts of `--op share`.
//!
//! The client actors pass each response to the verification workers, and each request's record to the recorder thread.
//! The recorder adds the workers' verdict to the record and hands it to a sink, such as the run's CSV file.
//!
//! `prepared.own` holds the nodes that the demo started itself. It is `None` for an *attached* cluster, which was
//! already running (`--attach`). `--op share` is the workload in which users share images, whereas `team.share` is this
//! machine's part of a load that comes from several machines.

use std::sync::Arc;
use std::time::Duration;

use actix::Actor;
use anyhow::{Context, Result};
use futures::future::maybe_done;
use image_cloud_base::output::NonBlockingOutput;
use image_cloud_base::task::{spawn, spawn_blocking};
use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use image_cloud_client::api::follow_members;
use image_cloud_image::{ClusterKey, ImageSizeLimits};
use image_cloud_protocol::time::MonotonicTime;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::cluster::failure_scenario::{FailureEndTrigger, FailureScenario, FailureScenarioSettings};
use crate::cluster::node_stats::ResourceUsage;
use crate::console::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::load::client_limits::SharedClientLimits;
use crate::load::clients::{LoadTestClient, SendAllRequests};
use crate::load::generator_limits::GeneratorMonitor;
use crate::load::request_plan::LoadTestPlan;
use crate::load::request_record::LoadRequestRecord;
use crate::load::request_recorder::{RecordSink, RequestRecorder, WarmUp};
use crate::load::request_task::{LoadTestContext, LoadTestCounters, RequestArrivalModel};
use crate::load::response_check::ImageChecker;
use crate::load::share_workload;
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::load::verification_workers::{
    self, ResponseVerifyMode, VerdictBoard, VerificationQueue, VerificationStats, VerificationWorkers,
};
use crate::run::arguments::FailureInjectionMode;
use crate::run::instruments::{Instruments, Measurements};
use crate::run::node_conditions::fail_at_random;
use crate::run::nodes_down::NodesDown;
use crate::run::scenario_driver::{FailureScenarioDriver, watch_nodes};
use crate::run::setup::PreparedLoadTest;

/// How long to wait after the load for every node to become Active again, after their failures have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The results of the load phase.
pub(crate) struct LoadTestResult {
    /// Verification counts and cost.
    pub verification: VerificationStats,
    pub start_unix_ms: u64,
    /// CPU time and memory of the demo process.
    pub demo_process: ResourceUsage,
    /// Notes for the report.
    pub notes: Vec<String>,
    /// The signal that interrupted the load, if any.
    pub cut_short_by: Option<ShutdownSignal>,
    /// Whether all nodes recovered in time.
    pub all_back: bool,
    /// With `--op share`, the comparison of the views that recipients got with the cluster's audit reports.
    pub rights: Option<ViewReconciliationTotals>,
}

/// The results of a load phase whose records went to a sink.
pub(crate) struct RecordedLoad<S> {
    pub result: LoadTestResult,
    pub sink: S,
    pub measurements: Measurements,
    /// The notes about planned failures that did not happen.
    pub warnings: Vec<String>,
}

/// Sends the planned requests until all complete or the user interrupts, and passes their records to `sink` as they
/// arrive. The nodes of `--down` must already have failed.
pub(crate) async fn run_load_into<S: RecordSink>(
    prepared: &mut PreparedLoadTest,
    signals: &ShutdownSignalWatcher,
    mut down: NodesDown,
    sink: S,
) -> Result<RecordedLoad<S>> {
    let PreparedLoadTest { plan, progress, observer, .. } = &*prepared;
    let arguments = &plan.arguments;
    let load_plan = request_plan(prepared);
    let total_requests = load_plan.total();
    let shape = arguments.shape(plan.seed, arguments.share);
    let warm_up_length = shape.warm_up_length;
    let closed_loop_clients = plan.arguments.rate.is_none().then_some(load_plan.clients);
    let warm_up = WarmUp { length: warm_up_length, closed_loop_clients };
    let (threads, verification_queue, record_sender) = ResponseThreads::start(prepared, sink, warm_up)?;

    // Set up the clients. `start` is the start of the measured load, which follows the warm-up.
    let limits = SharedClientLimits::new(arguments.duration, prepared.max_in_flight as usize, shape);
    let (stop_sender, stop_receiver) = watch::channel(false);
    // While this guard exists, a slow terminal cannot stall the load.
    let _non_blocking_output = NonBlockingOutput::begin();
    let monitor = GeneratorMonitor::start();
    let start = now() + warm_up_length;
    let start_unix_ms = observer.run_time_ms(start);
    let context = client_context(prepared, load_plan, start, verification_queue, record_sender, stop_receiver);
    let counters = context.counters.clone();
    // The demo's own nodes never move, and its clients must stay on their emulated links.
    if prepared.own.is_none() {
        follow_members(&context.service);
    }
    let watcher = spawn(watch_nodes(observer.clone(), prepared.progress.clone(), start_unix_ms));
    // The clients start when this future is first awaited. `maybe_done` allows awaiting it again after it completes.
    let mut clients_done = maybe_done(Box::pin(run_clients(context, limits.clone(), arguments.warm_up)));
    run_warm_up(prepared, signals, &mut clients_done, start).await;

    let instruments = Instruments::start(prepared, start, monitor)?;
    progress.start_clock();
    let mut driver = scenario_driver(prepared, counters.clone(), start, total_requests);
    run_measured_load(prepared, signals, &mut clients_done, &mut driver, &mut down, &stop_sender).await;
    let measurements = instruments.finish(prepared, &limits, &counters);

    // Let the cluster recover. After an interrupt, `run_until_interrupted` skips the wait entirely.
    down.end(&mut driver).await;
    let recovery = signals.run_until_interrupted(recover(prepared, &mut driver, total_requests, &down)).await;
    observer.complete_history().await;
    stop_watcher(prepared, &watcher, start_unix_ms);

    let (verification, sink) = threads.finish(measurements.clients_waited).await?;
    driver.count_observed_failures();
    let warnings = scenario_warnings(&driver, prepared, recovery.is_err());
    prepared.notes.extend(warnings.iter().cloned());
    let result = assemble_result(prepared, &driver, recovery, verification, &measurements, start_unix_ms);
    Ok(RecordedLoad { result, sink, measurements, warnings })
}

/// If the run has a warm-up, lets the clients send requests until `start`, when the measured load begins.
async fn run_warm_up(
    prepared: &PreparedLoadTest,
    signals: &ShutdownSignalWatcher,
    clients_done: &mut (impl Future<Output = ()> + Unpin),
    start: MonotonicTime,
) {
    let Some(warm_up) = prepared.plan.arguments.warm_up else { return };
    prepared.progress.println(&format!("warming up for {} s", warm_up.as_secs_f64()));
    let run_until_start = tokio::time::timeout(start.since(now()), clients_done);
    // The result can be ignored: after an interrupt, the next `run_until_interrupted` reports that interrupt again.
    let _ = signals.run_until_interrupted(run_until_start).await;
}

/// Injects failures until the clients are done. After an interrupt, tells the clients to stop and waits for them.
async fn run_measured_load(
    prepared: &PreparedLoadTest,
    signals: &ShutdownSignalWatcher,
    clients_done: &mut (impl Future<Output = ()> + Unpin),
    driver: &mut FailureScenarioDriver,
    down: &mut NodesDown,
    stop_sender: &watch::Sender<bool>,
) {
    let PreparedLoadTest { progress, live_stats, .. } = prepared;
    // Of these three futures, only `clients_done` ever completes.
    let load_phase = signals.run_until_interrupted(async {
        tokio::select! {
            () = &mut *clients_done => {}
            () = driver.drive(live_stats) => {}
            () = down.renew(prepared) => {}
        }
    });
    let is_interrupted = load_phase.await.is_err();
    if is_interrupted {
        progress.println("interrupted: waiting 1 s for in-flight requests (interrupt again to exit immediately)");
        // Cannot fail: the clients still hold the receiver.
        let _ = stop_sender.send(true);
        clients_done.await;
    }
}

/// Builds [`RecordedLoad::result`], moving the notes of `prepared` into it.
fn assemble_result(
    prepared: &mut PreparedLoadTest,
    driver: &FailureScenarioDriver,
    recovery: Result<Recovery, ShutdownSignal>,
    verification: VerificationStats,
    measurements: &Measurements,
    start_unix_ms: u64,
) -> LoadTestResult {
    let interrupted_by = recovery.as_ref().err().copied();
    let Recovery { all_recovered, view_counts } = recovery.unwrap_or_default();
    let notes = take_report_notes(driver, prepared, interrupted_by.is_some());
    LoadTestResult {
        verification,
        start_unix_ms,
        demo_process: measurements.demo_process.clone(),
        notes,
        cut_short_by: interrupted_by,
        all_back: all_recovered,
        rights: view_counts,
    }
}

/// The threads that verify and record the responses.
struct ResponseThreads<S> {
    recorder: RequestRecorder<S>,
    verdicts: VerdictBoard,
    workers: VerificationWorkers,
    worker_count: usize,
}

impl<S: RecordSink> ResponseThreads<S> {
    /// Returns the threads, the workers' queue of responses, and the recorder's channel.
    fn start(
        prepared: &PreparedLoadTest,
        sink: S,
        warm_up: WarmUp,
    ) -> Result<(Self, VerificationQueue, mpsc::Sender<LoadRequestRecord>)> {
        let worker_count = verification_workers::worker_count(prepared.host.cores);
        let (queue, workers) = verification_workers::spawn_workers(Arc::new(image_checker(prepared)), worker_count)?;
        let verdicts = queue.verdicts.clone();
        let live_stats = prepared.live_stats.clone();
        let (record_sender, recorder) = RequestRecorder::start(sink, verdicts.clone(), live_stats, warm_up)?;
        Ok((ResponseThreads { recorder, verdicts, workers, worker_count }, queue, record_sender))
    }

    /// Waits until every response is verified and recorded. Returns the verification's results and the sink.
    async fn finish(self, clients_waited: Duration) -> Result<(VerificationStats, S)> {
        let ResponseThreads { recorder, verdicts, workers, worker_count } = self;
        let join_threads = spawn_blocking(|| {
            // The workers finish first, because the recorder needs their last verdicts.
            let findings = workers.finish();
            let sink = recorder.finish();
            (findings, sink)
        });
        let (findings, sink) = join_threads.await.context("the verification workers failed")?;
        let sink = sink.context("the request recorder failed")?;
        let verification = VerificationStats {
            checked: findings.checked,
            wrong: verdicts.wrong_count(),
            work_s: findings.work.as_secs_f64(),
            clients_waited_s: clients_waited.as_secs_f64(),
            workers: worker_count,
        };
        Ok((verification, sink))
    }
}

/// Returns the state that the clients of the measured load share.
fn client_context(
    prepared: &PreparedLoadTest,
    load_plan: LoadTestPlan,
    start: MonotonicTime,
    queue: VerificationQueue,
    records: mpsc::Sender<LoadRequestRecord>,
    stop: watch::Receiver<bool>,
) -> LoadTestContext<Cluster> {
    // With emulated links or a `--timeout`, the load has a separate client.
    let cluster = match &prepared.behind_links {
        Some((cluster, _links)) => cluster,
        None => &prepared.cluster,
    };
    let model = match prepared.run.rate {
        Some(rate) => RequestArrivalModel::Open { rate },
        None => RequestArrivalModel::Closed,
    };
    LoadTestContext {
        service: Arc::new(cluster.clone()),
        plan: load_plan,
        images: prepared.images.clone(),
        model,
        verify: prepared.plan.arguments.verify,
        queue,
        counters: Arc::default(),
        stop,
        records,
        start,
        share: prepared.share.clone(),
    }
}

/// Stops the watcher, and prints the events that it has not printed yet.
fn stop_watcher(prepared: &PreparedLoadTest, watcher: &JoinHandle<()>, start_unix_ms: u64) {
    watcher.abort();
    for line in prepared.observer.flush_lines(start_unix_ms) {
        prepared.progress.println(&line);
    }
}

fn request_plan(prepared: &PreparedLoadTest) -> LoadTestPlan {
    let PreparedLoadTest { plan, run, images, .. } = prepared;
    let arguments = &plan.arguments;
    // Two machines can have the same run ID. Adding the machine's index keeps their request IDs distinct.
    let run_id = match arguments.share {
        Some(machine) => format!("{} {}", run.id, machine.index),
        None => run.id.clone(),
    };
    LoadTestPlan {
        seed: plan.seed,
        run_id,
        clients: run.clients,
        // With `--duration`, only the time limits the number of requests.
        requests_each: if arguments.duration.is_some() { u32::MAX } else { run.requests_each },
        mix: plan.arguments.op,
        images: images.len(),
        labelled: (0..images.len()).filter(|&index| images[index].takes_label).collect(),
    }
}

fn image_checker(prepared: &PreparedLoadTest) -> ImageChecker {
    let cluster_key = match &prepared.own {
        Some(local_cluster) => Some(ClusterKey::new(local_cluster.lock().key().0)),
        None => prepared.plan.cluster_key.as_ref().map(|key| ClusterKey::new(key.0)),
    };
    ImageChecker { cluster_key, limits: ImageSizeLimits::default() }
}

fn scenario_driver(
    prepared: &PreparedLoadTest,
    counters: Arc<LoadTestCounters>,
    start: MonotonicTime,
    total_requests: u64,
) -> FailureScenarioDriver {
    let PreparedLoadTest { plan, cluster, observer, progress, own, .. } = prepared;
    let arguments = &plan.arguments;
    let node_stdins = own.as_ref().map(|local_cluster| local_cluster.lock().inputs());
    // The demo can end a failure only through a node's stdin. For attached nodes, it estimates the length in advance.
    let ending = if node_stdins.is_some() { FailureEndTrigger::OnCommand } else { FailureEndTrigger::Estimated };
    let scenario = (plan.failures == FailureInjectionMode::Scenario).then(|| {
        FailureScenario::new(FailureScenarioSettings { total: total_requests, ending })
            .with_timing(arguments.duration, arguments.fail_for)
    });
    FailureScenarioDriver {
        cluster: cluster.clone(),
        inputs: node_stdins,
        observer: observer.clone(),
        counters,
        progress: progress.clone(),
        scenario,
        start,
        troubles: Vec::new(),
        commanded: 0,
    }
}

/// The state of the cluster after the load.
#[derive(Default)]
struct Recovery {
    all_recovered: bool,
    /// `None` unless the run uses `--op share`.
    view_counts: Option<ViewReconciliationTotals>,
}

/// Waits for the failed nodes to recover, and then checks the view counts of `--op share`.
async fn recover(
    prepared: &PreparedLoadTest,
    driver: &mut FailureScenarioDriver,
    total_requests: u64,
    down: &NodesDown,
) -> Recovery {
    let arguments = &prepared.plan.arguments;
    // The overhang is how long a failure may outlast the load. Remote failures are those that another machine or the
    // nodes themselves inject.
    let remote_overhang = arguments.remote_failure_overhang;
    let failures_end_within = remote_overhang.unwrap_or(arguments.failure_overhang());
    let timeout = RECOVERY_TIMEOUT + failures_end_within;
    let injects_failures = prepared.plan.failures != FailureInjectionMode::None || !down.is_empty();

    let mut recovery = Recovery { all_recovered: true, view_counts: None };
    if injects_failures || remote_overhang.is_some() {
        let has_recovered = wait_for_recovery(driver, total_requests, timeout).await;
        // Only the machine that injected the failures knows which nodes must return.
        recovery.all_recovered = has_recovered || !injects_failures;
    }
    if prepared.own.is_none() && fail_at_random(&prepared.observer.reported_settings(), &prepared.plan) {
        wait_for_random_failures(prepared).await;
    }
    if let Some(workload) = &prepared.share {
        // `prove` compares the views that the recipients got with the cluster's audit reports.
        recovery.view_counts = Some(workload.prove().await);
    }
    recovery
}

/// Waits for the nodes that are down as the load ends. A node reports a simulated failure only after it, so until then
/// the failure looks like a crash.
async fn wait_for_random_failures(prepared: &PreparedLoadTest) {
    let deadline = now() + RECOVERY_TIMEOUT;
    // This also waits until a node that has only just failed misses a query.
    prepared.observer.complete_history().await;
    while prepared.observer.awaits_recovery() && now() < deadline {
        tokio::time::sleep(RECOVERY_CHECK_INTERVAL).await;
    }
}

/// The warm-up or the measured load. Each client has one actor per stage.
struct Stage {
    context: Arc<LoadTestContext<Cluster>>,
    limits: Arc<SharedClientLimits>,
}

/// Runs the client actors until all their requests have an outcome.
async fn run_clients(
    context: LoadTestContext<Cluster>,
    limits: Arc<SharedClientLimits>,
    warm_up_length: Option<Duration>,
) {
    let warm_up = warm_up_length.map(|duration| warm_up_stage(&context, &limits, duration));
    let measured = Stage { context: Arc::new(context), limits };
    let clients = (0..measured.context.plan.clients).map(|index| run_client(index, warm_up.as_ref(), &measured));
    futures::future::join_all(clients).await;
}

/// Derives the warm-up from the measured load's `context`. The warm-up has its own request IDs and counters, and is not
/// verified.
fn warm_up_stage(context: &LoadTestContext<Cluster>, limits: &SharedClientLimits, duration: Duration) -> Stage {
    let run_id = format!("{} warm-up", context.plan.run_id);
    let warm_up = LoadTestContext {
        service: context.service.clone(),
        plan: LoadTestPlan { run_id, requests_each: u32::MAX, ..context.plan.clone() },
        images: context.images.clone(),
        model: context.model,
        verify: ResponseVerifyMode::None,
        queue: context.queue.clone(),
        counters: Arc::default(),
        stop: context.stop.clone(),
        records: context.records.clone(),
        start: context.start - duration,
        share: None,
    };
    Stage { context: Arc::new(warm_up), limits: limits.for_warm_up() }
}

async fn run_client(index: u32, warm_up: Option<&Stage>, measured: &Stage) {
    let Some(warm_up) = warm_up else {
        run_actor(index, measured).await;
        return;
    };
    match measured.context.model {
        RequestArrivalModel::Closed => {
            run_actor(index, warm_up).await;
            run_actor(index, measured).await;
        }
        // The measured load must start on schedule, even if requests of the warm-up are still in flight.
        RequestArrivalModel::Open { .. } => {
            tokio::join!(run_actor(index, warm_up), run_actor(index, measured));
        }
    }
}

async fn run_actor(index: u32, stage: &Stage) {
    let actor = LoadTestClient::with_limits(index, stage.context.clone(), stage.limits.clone()).start();
    // Fails only if the whole actor system has stopped.
    let _ = actor.send(SendAllRequests).await;
}

/// Waits until every node is Active again, so that the report includes the last recovery. Returns `false` on timeout.
async fn wait_for_recovery(driver: &mut FailureScenarioDriver, total_requests: u64, timeout: Duration) -> bool {
    let deadline = now() + timeout;
    loop {
        let snapshot = driver.observer.snapshot();
        // Reporting all requests as done lets the scenario end its current failure, and keeps it from starting another.
        driver.step(total_requests, &snapshot).await;
        if driver.has_recovered(&snapshot) {
            return true;
        }
        if now() >= deadline {
            let seconds = timeout.as_secs();
            driver.troubles.push(format!("not all nodes became Active within {seconds} s of the end of the load test"));
            return false;
        }
        tokio::time::sleep(RECOVERY_CHECK_INTERVAL).await;
    }
}

fn take_report_notes(
    driver: &FailureScenarioDriver,
    prepared: &mut PreparedLoadTest,
    is_interrupted: bool,
) -> Vec<String> {
    let PreparedLoadTest { plan, run, host, notes, own, .. } = prepared;
    let mut notes = std::mem::take(notes);
    if let Some(local_cluster) = own {
        notes.push(format!("the load generator, verification and the nodes compete for {} cores", host.cores));
        if let Err(error) = local_cluster.lock().check() {
            notes.push(error.to_string());
        }
    }

    if plan.arguments.op.is_sharing() {
        if is_interrupted {
            notes.push("the view counts were not checked, because the run was interrupted".to_owned());
        }
        if run.rate.is_none() {
            notes.push(format!(
                "each client simulates a user on several devices, with {} requests in flight",
                share_workload::REQUESTS_IN_FLIGHT_PER_CLIENT
            ));
        }
        // This note defines `asked_again`, the reason that the workload records for a retried attempt.
        notes.push("asked_again: a node redirected the recipient to the coordinator or did not respond".to_owned());
        if own.is_none() {
            notes.push(format!("the users demo-{}-N remain registered in the attached cluster", run.id));
        }
    }
    notes.extend(driver.troubles.iter().cloned());
    notes
}

/// Explains why any of the scenario's failures did not happen.
fn scenario_warnings(driver: &FailureScenarioDriver, prepared: &PreparedLoadTest, is_interrupted: bool) -> Vec<String> {
    let PreparedLoadTest { plan, run, .. } = prepared;
    let mut warnings = Vec::new();
    // The scenario fails the coordinator, and then another node if there is one.
    let planned = if run.nodes > 1 { 2 } else { 1 };
    let injected = driver.commanded;
    if driver.scenario.is_some() && injected < planned && !is_interrupted {
        let next_step =
            if plan.arguments.duration.is_some() { "use a longer --duration" } else { "send more requests" };
        let reason = match driver.quorum_skip_reason() {
            Some(reason) => reason,
            None if driver.has_failed_command() => "a node did not accept the command; hint: see the notes".to_owned(),
            None => format!("the load ended too soon; hint: {next_step} to run the full scenario"),
        };
        warnings.push(format!("only {injected} of the scenario's {planned} failures were injected: {reason}"));
    }
    warnings
}

#[cfg(test)]
mod tests;
