//! The load phase of a run: sends requests, injects failures and verifies responses, then waits for the last recovery
//! and verifies the users' rights.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::Actor;
use anyhow::{Context, Result};
use futures::future::maybe_done;
use image_cloud_base::task::{spawn, spawn_blocking};
use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use image_cloud_image::{ClusterKey, ImageSizeLimits};
use tokio::sync::watch;

use crate::cluster::failure_scenario::{FailureEndTrigger, FailureScenario, FailureScenarioSettings};
use crate::cluster::node_stats::ResourceUsage;
use crate::console::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::load::client_limits::SharedClientLimits;
use crate::load::clients::{LoadTestClient, SendAllRequests};
use crate::load::generator_limits::{GeneratorLimitHit, GeneratorMonitor};
use crate::load::host_info::ProcessUsageMeter;
use crate::load::request_plan::{LoadTestPlan, OperationMix};
use crate::load::request_record::LoadRequestRecord;
use crate::load::request_recorder::{RecordSink, RequestRecorder};
use crate::load::request_task::{LoadTestContext, LoadTestCounters, RequestArrivalModel};
use crate::load::response_check::ImageChecker;
use crate::load::share_workload;
use crate::load::share_workload::reconcile::ViewReconciliationTotals;
use crate::load::verification_workers;
use crate::load::verification_workers::{ResponseVerifyMode, VerificationStats};
use crate::load::write_probe::{WriteProbe, WriteProbeGroup, WriteProbeSample};
use crate::run::nodes_down::NodesDown;
use crate::run::options::FailureInjectionMode;
use crate::run::scenario_driver::{FailureScenarioDriver, watch_nodes};
use crate::run::setup::PreparedLoadTest;

/// How long to wait after the load for every node to become Active again, in addition to any `--fail-for`.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Verification counts as a limit if the clients spend this fraction of their time waiting for it.
const MIN_WAITING_FRACTION: f64 = 0.01;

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
    pub writes: Vec<WriteProbeGroup>,
    pub generator_limits: Vec<GeneratorLimitHit>,
    /// When the load generator did not run, on the run's clock.
    pub pauses_ms: Vec<(u64, u64)>,
}

/// Sends the planned requests until all complete or the user interrupts, keeping every record in memory.
///
/// # Errors
/// Fails if a thread cannot be spawned or a task panics.
pub async fn run_load(prepared: &mut PreparedLoadTest, signals: &ShutdownSignalWatcher) -> Result<LoadTestResult> {
    let down = NodesDown::begin(prepared).await?;
    let RecordedLoad { mut result, sink, writes, .. } = run_load_into(prepared, signals, down, Vec::new()).await?;
    result.records = sink;
    result.records.retain(|record| !record.is_warm_up);
    result.records.sort_by_key(|record| record.index);
    result.writes = writes.iter().map(|group| group.slowest).collect();
    Ok(result)
}

/// Like [`run_load`], but starts at once, and passes the records to `sink` as they arrive.
pub(crate) async fn run_load_into<S: RecordSink>(
    prepared: &mut PreparedLoadTest,
    signals: &ShutdownSignalWatcher,
    mut down: NodesDown,
    sink: S,
) -> Result<RecordedLoad<S>> {
    let PreparedLoadTest { options, run, host, pictures, progress, cluster, observer, share, answers, own, .. } =
        &*prepared;
    let conditions = &options.arguments.conditions;
    let (duration, fail_for) = (conditions.duration, conditions.fail_for);
    let plan = LoadTestPlan {
        seed: options.seed,
        // Two machines can have the same run ID.
        run_id: conditions.team.share.map_or_else(|| run.id.clone(), |share| format!("{} {}", run.id, share.index)),
        clients: run.clients,
        // A timed run ends before its plan does.
        requests_each: if duration.is_some() { u32::MAX } else { run.requests_each },
        mix: options.arguments.op,
        pictures: pictures.len(),
        labelled: (0..pictures.len()).filter(|&index| pictures[index].takes_label).collect(),
    };
    let total = plan.total();
    let local_key = own.as_ref().map(|local_cluster| ClusterKey::new(local_cluster.lock().key().0));
    let cluster_key = local_key.or_else(|| options.cluster_key.as_ref().map(|key| ClusterKey::new(key.0)));
    let verify_workers = verification_workers::worker_count(host.cores);
    let checker = Arc::new(ImageChecker { cluster_key, limits: ImageSizeLimits::default() });
    let (queue, workers) = verification_workers::spawn_workers(checker, verify_workers)?;
    let verdicts = queue.verdicts.clone();
    let (records, recorder) = RequestRecorder::start(sink, verdicts.clone(), answers.clone())?;
    let shape = conditions.shape.shape(options.seed, conditions.team.share);
    let limits = SharedClientLimits::with_shape(duration, prepared.max_in_flight as usize, shape);
    let (stop_sender, stop) = watch::channel(false);
    let counters = Arc::new(LoadTestCounters::default());

    let (mut usage_meter, monitor) = (ProcessUsageMeter::start(), GeneratorMonitor::start());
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
    let mut clients_done = maybe_done(Box::pin(run_clients(context, limits.clone(), conditions.shape.warm_up)));
    let watcher = spawn(watch_nodes(observer.clone(), progress.clone(), start_unix_ms));
    if let Some(warm_up) = conditions.shape.warm_up {
        progress.println(&format!("warming up for {} s", warm_up.as_secs_f64()));
        // The load phase below handles an interrupt.
        let _ = signals.run_until_interrupted(tokio::time::timeout(start.since(now()), &mut clients_done)).await;
        usage_meter = ProcessUsageMeter::start();
    }
    observer.start_measuring();
    progress.start_clock();

    // Never write keys to an attached cluster.
    let writer = own.as_ref().map(|_| WriteProbe::start(cluster.clone(), start));
    let inputs = own.as_ref().map(|local_cluster| local_cluster.lock().inputs());
    let ending = if inputs.is_some() { FailureEndTrigger::OnCommand } else { FailureEndTrigger::Estimated };
    let scenario = (options.failures == FailureInjectionMode::Scenario)
        .then(|| FailureScenario::new(FailureScenarioSettings { total, ending }).with_timing(duration, fail_for));
    let mut driver = FailureScenarioDriver {
        cluster: cluster.clone(),
        inputs,
        observer: observer.clone(),
        counters: counters.clone(),
        progress: progress.clone(),
        scenario,
        start,
        troubles: Vec::new(),
        commanded: 0,
    };
    let load_phase = signals.run_until_interrupted(async {
        tokio::select! {
            () = &mut clients_done => {}
            () = driver.drive() => {}
            () = down.renew(prepared) => {}
        }
    });
    if load_phase.await.is_err() {
        progress.println("interrupted: waiting 1 s for in-flight requests (interrupt again to exit immediately)");
        // Cannot fail: the clients still hold the receiver.
        let _ = stop_sender.send(true);
        clients_done.await;
    }
    let (mut generator_limits, pauses) = monitor.finish();
    let pauses_ms =
        pauses.iter().map(|(from, until)| (observer.run_time_ms(*from), observer.run_time_ms(*until))).collect();
    let delayed = limits.delayed_requests();
    generator_limits.extend((delayed > 0).then(|| GeneratorLimitHit::in_flight(prepared.max_in_flight, delayed)));
    let clients_waited = Duration::from_micros(counters.waited_for_checks_micros.load(Ordering::Relaxed));
    let waiting = clients_waited.div_duration_f64(now().since(start)) / f64::from(prepared.max_in_flight);
    generator_limits
        .extend((waiting >= MIN_WAITING_FRACTION).then(|| GeneratorLimitHit::verification(verify_workers, waiting)));
    let demo_process = usage_meter.usage();
    let writes = writer.map(WriteProbe::finish_grouped).unwrap_or_default();

    let remote_failures = conditions.team.remote_failures;
    let recovery_timeout = RECOVERY_TIMEOUT + fail_for.or(remote_failures).unwrap_or_default();
    let has_failures = options.failures != FailureInjectionMode::None || !down.is_empty() || remote_failures.is_some();
    down.end(&mut driver).await;
    // After an interrupt, `run_until_interrupted` skips this work entirely.
    let recovery_phase = signals.run_until_interrupted(async {
        let all_back = !has_failures || wait_for_recovery(&mut driver, total, recovery_timeout).await;
        let rights = match share {
            Some(share) => Some(share.prove().await),
            None => None,
        };
        (all_back, rights)
    });
    let recovery_phase = recovery_phase.await;
    observer.complete_history().await;
    watcher.abort();
    observer.flush_lines(start_unix_ms).iter().for_each(|line| progress.println(line));
    let finish = spawn_blocking(|| (workers.finish(), recorder.finish()));
    let (findings, sink) = finish.await.context("the verification workers failed")?;
    let sink = sink.context("the request recorder failed")?;

    let cut_short_by = recovery_phase.as_ref().err().copied();
    let (all_back, rights) = recovery_phase.unwrap_or_default();
    let mut notes = report_notes(&driver, prepared, cut_short_by.is_some());
    if !all_back && cut_short_by.is_none() {
        notes.push(format!(
            "not all nodes became Active within {} s of the end of the load test",
            recovery_timeout.as_secs()
        ));
    }
    let verification = VerificationStats {
        checked: findings.checked,
        wrong: verdicts.wrong_count(),
        work_s: findings.work.as_secs_f64(),
        clients_waited_s: clients_waited.as_secs_f64(),
        workers: verify_workers,
    };
    let result = LoadTestResult {
        records: Vec::new(),
        verification,
        start_unix_ms,
        writes: Vec::new(),
        demo_process,
        notes,
        cut_short_by,
        all_back,
        rights,
    };
    Ok(RecordedLoad { result, sink, writes, generator_limits, pauses_ms })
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
