//! The load phase of a run: sends requests, injects failures and verifies responses, then waits for the last recovery
//! and verifies the users' rights.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use actix::Actor;
use anyhow::{Context, Result};
use image_cloud_base::task::{spawn, spawn_blocking};
use image_cloud_base::time::{now, unix_millis};
use image_cloud_image::{ClusterKey, ImageSizeLimits};
use tokio::sync::watch;

use crate::failure_scenario::{FailureEndTrigger, FailureScenario, FailureScenarioSettings};
use crate::generator_limits::{GeneratorLimitHit, OpenFileGuard};
use crate::host_info::ProcessUsageMeter;
use crate::interrupt::{ShutdownSignal, ShutdownSignalWatcher};
use crate::load_clients::{
    LoadTestClient, LoadTestContext, LoadTestCounters, RequestArrivalModel, SendAllRequests, SharedClientLimits,
};
use crate::options::FailureInjectionMode;
use crate::report::{ResourceUsage, VerificationStats};
use crate::request_plan::{LoadTestPlan, OperationMix};
use crate::request_record::LoadRequestRecord;
use crate::request_recorder::{RecordSink, RequestRecorder};
use crate::response_check::ImageChecker;
use crate::scenario_driver::{FailureScenarioDriver, POLL_INTERVAL, watch_nodes};
use crate::setup::PreparedLoadTest;
use crate::share_workload;
use crate::share_workload::reconcile::ViewReconciliationTotals;
use crate::verification_workers;
use crate::write_probe::{WriteProbe, WriteProbeGroup, WriteProbeSample};

/// How long to wait after the load for every node to become Active again, in addition to any `--fail-for`.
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
    pub writes: Vec<WriteProbeGroup>,
    pub generator_limits: Vec<GeneratorLimitHit>,
}

/// Sends the planned requests until all complete or the user interrupts, keeping every record in memory.
///
/// # Errors
/// Fails if a thread cannot be spawned or a task panics.
pub async fn run_load(prepared: &mut PreparedLoadTest, signals: &ShutdownSignalWatcher) -> Result<LoadTestResult> {
    let RecordedLoad { mut result, sink, writes, .. } = run_load_into(prepared, signals, Vec::new()).await?;
    result.records = sink;
    result.records.sort_by_key(|record| record.index);
    result.writes = writes.iter().map(|group| group.slowest).collect();
    Ok(result)
}

/// Like [`run_load`], but passes the records to `sink` as they arrive.
pub(crate) async fn run_load_into<S: RecordSink>(
    prepared: &mut PreparedLoadTest,
    signals: &ShutdownSignalWatcher,
    sink: S,
) -> Result<RecordedLoad<S>> {
    let PreparedLoadTest { options, run, host, pictures, progress, cluster, observer, share, answers, own, .. } =
        &*prepared;
    let (duration, fail_for) = (options.arguments.conditions.duration, options.arguments.conditions.fail_for);
    let plan = LoadTestPlan {
        seed: options.seed,
        run_id: run.id.clone(),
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
    // Leave half the cores to the nodes, which need them more than verification does.
    let verify_workers = (host.cores / 2).max(1);
    let checker = Arc::new(ImageChecker { cluster_key, limits: ImageSizeLimits::default() });
    let (queue, workers) = verification_workers::spawn_workers(checker, verify_workers)?;
    let verdicts = queue.verdicts.clone();
    let (records, recorder) = RequestRecorder::start(sink, verdicts.clone(), answers.clone())?;
    let limits = SharedClientLimits::new(duration, prepared.max_in_flight as usize);
    let open_files = OpenFileGuard::start();
    let (stop_sender, stop) = watch::channel(false);
    let counters = Arc::new(LoadTestCounters::default());

    observer.poll().await;
    observer.start_measuring();
    progress.start_clock();
    let usage_meter = ProcessUsageMeter::start();
    let (start, start_unix_ms) = (now(), unix_millis());
    let context = Arc::new(LoadTestContext {
        service: Arc::new(cluster.clone()),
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
    });
    let start_client = |index| LoadTestClient::with_limits(index, context.clone(), limits.clone()).start();
    let clients: Vec<_> = (0..run.clients).map(start_client).collect();
    drop(context);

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
    let watcher = spawn(watch_nodes(observer.clone(), progress.clone(), start_unix_ms));
    let mut clients_done =
        Box::pin(futures::future::join_all(clients.iter().map(|client| client.send(SendAllRequests))));
    let load_phase = signals.run_until_interrupted(async {
        tokio::select! {
            _ = &mut clients_done => {}
            () = driver.drive() => {}
        }
    });
    if load_phase.await.is_err() {
        progress.println("interrupted: waiting 1 s for in-flight requests (interrupt again to exit immediately)");
        // Cannot fail: the clients still hold the receiver.
        let _ = stop_sender.send(true);
        clients_done.await;
    }
    drop(clients);
    let delayed = limits.delayed_requests();
    let in_flight_limit = (delayed > 0).then(|| GeneratorLimitHit::in_flight(prepared.max_in_flight, delayed));
    let generator_limits = in_flight_limit.into_iter().chain(open_files.finish()).collect();
    let demo_process = usage_meter.usage();
    let writes = writer.map(WriteProbe::finish_grouped).unwrap_or_default();

    let recovery_timeout = RECOVERY_TIMEOUT + fail_for.unwrap_or_default();
    // After an interrupt, `run_until_interrupted` skips this work entirely.
    let recovery_phase = signals.run_until_interrupted(async {
        let all_back = wait_for_recovery(&mut driver, options.failures, total, recovery_timeout).await;
        let rights = match share {
            Some(share) => Some(share.prove().await),
            None => None,
        };
        (all_back, rights)
    });
    let recovery_phase = recovery_phase.await;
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
    let clients_waited = Duration::from_micros(counters.waited_for_checks_micros.load(Ordering::Relaxed));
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
    Ok(RecordedLoad { result, sink, writes, generator_limits })
}

/// Waits until every node is Active again, so that the report includes the last recovery. Returns `false` on timeout.
async fn wait_for_recovery(
    driver: &mut FailureScenarioDriver,
    failures: FailureInjectionMode,
    total: u64,
    timeout: Duration,
) -> bool {
    if failures == FailureInjectionMode::None {
        driver.observer.poll().await;
        return true;
    }
    let deadline = now() + timeout;
    loop {
        let snapshot = driver.observer.snapshot();
        driver.step(total, &snapshot).await;
        if !driver.is_failing() && snapshot.is_settled(snapshot.nodes.len()) {
            // Wait for one more poll to pick up the last events.
            tokio::time::sleep(POLL_INTERVAL).await;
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
    match own {
        Some(local_cluster) => {
            notes.push(format!("the load generator, verification and the nodes compete for {} cores", host.cores));
            notes.extend(local_cluster.lock().check().err().map(|error| error.to_string()));
        }
        None => notes.push("event times come from the attached nodes' clocks".to_owned()),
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
