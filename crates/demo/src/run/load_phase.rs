//! The load phase of a run: sends requests, injects failures and verifies responses, then waits for the last recovery
//! and verifies the users' rights.

use std::sync::Arc;

use std::time::Duration;

use actix::Actor;
use anyhow::{Context, Result};
use futures::future::{OptionFuture, maybe_done};
use image_cloud_base::output::NonBlockingOutput;
use image_cloud_base::task::{spawn, spawn_blocking};
use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_client::Cluster;
use image_cloud_image::{ClusterKey, ImageSizeLimits};
use tokio::sync::watch;

use crate::cluster::failure_scenario::{FailureEndTrigger, FailureScenario, FailureScenarioSettings};
use crate::cluster::node_stats::ResourceUsage;
use crate::console::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::load::client_limits::SharedClientLimits;
use crate::load::clients::{LoadTestClient, SendAllRequests};
use crate::load::generator_limits::GeneratorMonitor;
use crate::load::request_plan::{LoadTestPlan, OperationMix};
use crate::load::request_record::LoadRequestRecord;
use crate::load::request_recorder::{RecordSink, RequestRecorder};
use crate::load::request_task::{LoadTestContext, LoadTestCounters, RequestArrivalModel};
use crate::load::response_check::ImageChecker;
use crate::load::share_workload;
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::load::verification_workers;
use crate::load::verification_workers::{ResponseVerifyMode, VerificationStats};
use crate::load::write_probe::WriteProbeSample;
use crate::run::instruments::{Instruments, Measurements};
use crate::run::nodes_down::NodesDown;
use crate::run::options::FailureInjectionMode;
use crate::run::scenario_driver::{FailureScenarioDriver, watch_nodes};
use crate::run::setup::PreparedLoadTest;

/// How long to wait after the load for every node to become Active again, after their failures have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The results of the load phase.
pub struct LoadTestResult {
    /// One record per request, in plan order.
    pub records: Vec<LoadRequestRecord>,
    /// Verification counts and cost.
    pub verification: VerificationStats,
    pub start_unix_ms: u64,
    /// Probe writes to the key-value store during the load. Empty for an attached cluster.
    pub writes: Vec<WriteProbeSample>,
    /// CPU time and memory of the demo process.
    pub demo_process: ResourceUsage,
    /// Notes for the report.
    pub notes: Vec<String>,
    /// The signal that interrupted the load, if any.
    pub cut_short_by: Option<ShutdownSignal>,
    /// Whether all nodes recovered in time.
    pub all_back: bool,
    /// The rights proof, with `--op share`.
    pub rights: Option<ViewReconciliationTotals>,
}

/// The results of a load phase whose records went to a sink.
pub(crate) struct RecordedLoad<S> {
    /// Its `records` and `writes` are empty.
    pub result: LoadTestResult,
    pub sink: S,
    pub measured: Measurements,
}

/// Sends the planned requests until all complete or the user interrupts, keeping every record in memory.
///
/// # Errors
/// Fails if a thread cannot be spawned or a task panics.
pub async fn run_load(prepared: &mut PreparedLoadTest, signals: &ShutdownSignalWatcher) -> Result<LoadTestResult> {
    let down = NodesDown::begin(prepared).await?;
    let RecordedLoad { mut result, sink, measured } = run_load_into(prepared, signals, down, Vec::new()).await?;
    result.records = sink;
    result.records.retain(|record| !record.is_warm_up);
    result.records.sort_by_key(|record| record.index);
    result.writes = measured.writes.iter().map(|group| group.slowest).collect();
    Ok(result)
}

/// Like [`run_load`], but starts at once, and passes the records to `sink` as they arrive.
pub(crate) async fn run_load_into<S: RecordSink>(
    prepared: &mut PreparedLoadTest,
    signals: &ShutdownSignalWatcher,
    mut down: NodesDown,
    sink: S,
) -> Result<RecordedLoad<S>> {
    let PreparedLoadTest { options, run, host, pictures, progress, cluster, observer, share, answers, .. } = &*prepared;
    let conditions = &options.arguments.conditions;
    let (plan, shape) = (request_plan(prepared), conditions.shape.shape(options.seed, conditions.team.share));
    let total = plan.total();

    let verify_workers = verification_workers::worker_count(host.cores);

    let (queue, workers) = verification_workers::spawn_workers(Arc::new(image_checker(prepared)), verify_workers)?;
    let verdicts = queue.verdicts.clone();
    let (records, recorder) = RequestRecorder::start(sink, verdicts.clone(), answers.clone(), shape.head_start)?;

    let limits = SharedClientLimits::with_shape(conditions.duration, prepared.max_in_flight as usize, shape);
    let (stop_sender, stop) = watch::channel(false);
    let counters = Arc::new(LoadTestCounters::default());

    let _output = NonBlockingOutput::begin();
    let monitor = GeneratorMonitor::start();
    let start = now() + shape.head_start;
    let start_unix_ms = observer.run_time_ms(start);
    let context = LoadTestContext {
        service: Arc::new(prepared.behind_links.as_ref().map_or(cluster, |(cluster, _)| cluster).clone()),
        plan,
        pictures: pictures.clone(),
        model: run.rate.map_or(RequestArrivalModel::Closed, |rate| RequestArrivalModel::Open { rate }),
        verify: options.arguments.verify,
        queue,
        counters: counters.clone(),
        stop,
        records,
        start,
        share: share.clone(),
    };
    let joins =
        prepared.own.is_none().then(|| spawn(observer.clone().share_nodes_with(Cluster::clone(&context.service))));
    let mut clients_done = maybe_done(Box::pin(run_clients(context, limits.clone(), conditions.shape.warm_up)));
    let watcher = spawn(watch_nodes(observer.clone(), progress.clone(), start_unix_ms));
    if let Some(warm_up) = conditions.shape.warm_up {
        progress.println(&format!("warming up for {} s", warm_up.as_secs_f64()));
        // The load phase below handles an interrupt.
        let _ = signals.run_until_interrupted(tokio::time::timeout(start.since(now()), &mut clients_done)).await;
    }
    let instruments = Instruments::start(prepared, start, monitor)?;
    progress.start_clock();

    let mut driver = scenario_driver(prepared, counters.clone(), start, total);

    let load_phase = signals.run_until_interrupted(async {
        tokio::select! {
            () = &mut clients_done => {}
            () = driver.drive_with(answers) => {}
            () = down.renew(prepared) => {}
        }
    });
    if load_phase.await.is_err() {
        progress.println("interrupted: waiting 1 s for in-flight requests (interrupt again to exit immediately)");
        // Cannot fail: the clients still hold the receiver.
        let _ = stop_sender.send(true);
        clients_done.await;
    }
    let measured = instruments.finish(prepared, &limits, &counters);
    down.end(&mut driver).await;
    // After an interrupt, `run_until_interrupted` skips this work entirely.
    let recovery_phase = signals.run_until_interrupted(recover(prepared, &mut driver, total, !down.is_empty())).await;
    observer.complete_history().await;
    joins.into_iter().chain([watcher]).for_each(|task| task.abort());
    observer.flush_lines(start_unix_ms).iter().for_each(|line| progress.println(line));
    let finish = spawn_blocking(|| (workers.finish(), recorder.finish()));
    let (findings, sink) = finish.await.context("the verification workers failed")?;
    let sink = sink.context("the request recorder failed")?;

    let cut_short_by = recovery_phase.as_ref().err().copied();
    let (all_back, rights) = recovery_phase.unwrap_or_default();
    let notes = report_notes(&driver, prepared, cut_short_by.is_some());
    let verification = VerificationStats {
        checked: findings.checked,
        wrong: verdicts.wrong_count(),
        work_s: findings.work.as_secs_f64(),
        clients_waited_s: measured.clients_waited.as_secs_f64(),
        workers: verify_workers,
    };
    let result = LoadTestResult {
        records: Vec::new(),
        verification,
        start_unix_ms,
        writes: Vec::new(),
        demo_process: measured.demo_process.clone(),
        notes,
        cut_short_by,
        all_back,
        rights,
    };
    Ok(RecordedLoad { result, sink, measured })
}

fn request_plan(PreparedLoadTest { options, run, pictures, .. }: &PreparedLoadTest) -> LoadTestPlan {
    let conditions = &options.arguments.conditions;
    LoadTestPlan {
        seed: options.seed,
        // Two machines can have the same run ID.
        run_id: conditions.team.share.map_or_else(|| run.id.clone(), |share| format!("{} {}", run.id, share.index)),
        clients: run.clients,
        // A timed run ends before its plan does.
        requests_each: if conditions.duration.is_some() { u32::MAX } else { run.requests_each },
        mix: options.arguments.op,
        pictures: pictures.len(),
        labelled: (0..pictures.len()).filter(|&index| pictures[index].takes_label).collect(),
    }
}

fn image_checker(PreparedLoadTest { options, own, .. }: &PreparedLoadTest) -> ImageChecker {
    let local_key = own.as_ref().map(|local_cluster| ClusterKey::new(local_cluster.lock().key().0));
    let cluster_key = local_key.or_else(|| options.cluster_key.as_ref().map(|key| ClusterKey::new(key.0)));
    ImageChecker { cluster_key, limits: ImageSizeLimits::default() }
}

fn scenario_driver(
    prepared: &PreparedLoadTest,
    counters: Arc<LoadTestCounters>,
    start: MonotonicTime,
    total: u64,
) -> FailureScenarioDriver {
    let PreparedLoadTest { options, cluster, observer, progress, own, .. } = prepared;
    let conditions = &options.arguments.conditions;
    let inputs = own.as_ref().map(|local_cluster| local_cluster.lock().inputs());
    let ending = if inputs.is_some() { FailureEndTrigger::OnCommand } else { FailureEndTrigger::Estimated };
    let scenario = (options.failures == FailureInjectionMode::Scenario).then(|| {
        FailureScenario::new(FailureScenarioSettings { total, ending })
            .with_timing(conditions.duration, conditions.fail_for)
    });
    FailureScenarioDriver {
        cluster: cluster.clone(),
        inputs,
        observer: observer.clone(),
        counters,
        progress: progress.clone(),
        scenario,
        start,
        troubles: Vec::new(),
        commanded: 0,
    }
}

/// Waits for the failed nodes, and then checks the users' rights. Returns whether all nodes are back.
async fn recover(
    prepared: &PreparedLoadTest,
    driver: &mut FailureScenarioDriver,
    total: u64,
    has_down_nodes: bool,
) -> (bool, Option<ViewReconciliationTotals>) {
    let conditions = &prepared.options.arguments.conditions;
    let remote_failures = conditions.team.remote_failures;
    let timeout = RECOVERY_TIMEOUT + remote_failures.unwrap_or(conditions.failure_overhang());
    let has_failures =
        prepared.options.failures != FailureInjectionMode::None || has_down_nodes || remote_failures.is_some();
    let all_back = !has_failures || wait_for_recovery(driver, total, timeout).await;
    (all_back, OptionFuture::from(prepared.share.as_ref().map(|share| share.prove())).await)
}

/// Runs the client actors until all their requests have an outcome. A warm-up has its own actors, which end when those
/// of the measured load begin.
async fn run_clients(load: LoadTestContext<Cluster>, limits: Arc<SharedClientLimits>, warm_up: Option<Duration>) {
    let warm_up = warm_up.map(|warm_up| {
        let run_id = format!("{} warm-up", load.plan.run_id);
        let load = LoadTestContext {
            service: load.service.clone(),
            plan: LoadTestPlan { run_id, requests_each: u32::MAX, ..load.plan.clone() },
            pictures: load.pictures.clone(),
            model: load.model,
            verify: ResponseVerifyMode::None,
            queue: load.queue.clone(),
            counters: Arc::default(),
            stop: load.stop.clone(),
            records: load.records.clone(),
            start: load.start - warm_up,
            share: None,
        };
        (Arc::new(load), limits.for_warm_up())
    });
    let measured = (Arc::new(load), limits);
    let run_actor = async |index, phase: Option<&(Arc<LoadTestContext<Cluster>>, Arc<SharedClientLimits>)>| {
        if let Some((load, limits)) = phase {
            let actor = LoadTestClient::with_limits(index, load.clone(), limits.clone()).start();
            // Fails only if the whole actor system has stopped.
            let _ = actor.send(SendAllRequests).await;
        }
    };
    let run_client = async |index| {
        let (first, second) = (run_actor(index, warm_up.as_ref()), run_actor(index, Some(&measured)));
        match measured.0.model {
            RequestArrivalModel::Closed => drop((first.await, second.await)),
            RequestArrivalModel::Open { .. } => drop(tokio::join!(first, second)),
        }
    };
    futures::future::join_all((0..measured.0.plan.clients).map(run_client)).await;
}

/// Waits until every node is Active again, so that the report includes the last recovery. Returns `false` on timeout.
async fn wait_for_recovery(driver: &mut FailureScenarioDriver, total: u64, timeout: Duration) -> bool {
    let deadline = now() + timeout;
    loop {
        let snapshot = driver.observer.snapshot();
        driver.step(total, &snapshot).await;
        if !driver.is_failing() && snapshot.is_settled(snapshot.nodes.len()) {
            return true;
        }
        if now() >= deadline {
            let seconds = timeout.as_secs();
            driver.troubles.push(format!("not all nodes became Active within {seconds} s of the end of the load test"));
            return false;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn report_notes(driver: &FailureScenarioDriver, prepared: &mut PreparedLoadTest, is_interrupted: bool) -> Vec<String> {
    let PreparedLoadTest { options, run, host, notes, own, .. } = prepared;
    let mut notes = std::mem::take(notes);
    if let Some(local_cluster) = own {
        notes.push(format!("the load generator, verification and the nodes compete for {} cores", host.cores));
        notes.extend(local_cluster.lock().check().err().map(|error| error.to_string()));
    }
    let expected = if run.nodes > 1 { 2 } else { 1 };
    if driver.scenario.is_some() && driver.commanded < expected && !is_interrupted {
        let next_step = if options.arguments.conditions.duration.is_some() {
            "use a longer --duration"
        } else {
            "send more requests"
        };
        notes.push(format!(
            "only {} of the scenario's {expected} failures were injected: the load ended before every node was Active \
             again with a known coordinator; {next_step} to run the full scenario",
            driver.commanded
        ));
    }
    if options.arguments.op == OperationMix::Share {
        notes.extend(
            is_interrupted.then(|| "the view counts were not checked, because the run was interrupted".to_owned()),
        );
        if run.rate.is_none() {
            notes.push(format!(
                "each client simulates a user on several devices, with {} requests in flight",
                share_workload::REQUESTS_IN_FLIGHT_PER_CLIENT
            ));
        }
        notes.push("asked_again: a node redirected the recipient to the coordinator or did not respond".to_owned());
        if own.is_none() {
            notes.push(format!("the users demo-{}-N remain registered in the attached cluster", run.id));
        }
    }
    notes.extend(driver.troubles.iter().cloned());
    notes
}
