use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use actix::Actor;
use bytes::Bytes;
use image_cloud_client::{JobPlacementSource, JobSpec};
use image_cloud_protocol::id::{NodeId, RequestId};

use image_cloud_client::{Job, JobAttempt, JobOutput};
use tokio::sync::{mpsc, watch};

use super::*;
use crate::load::input_images::InputImage;
use crate::load::load_shape::LoadShape;
use crate::load::request_plan::{LoadTestPlan, OperationMix};
use crate::load::request_record::{FailedRequestError, LoadRequestOutcome, LoadRequestRecord};
use crate::load::share_workload::plan::ShareWorkloadPlan;
use crate::load::verification_workers::{self, ResponseChecker, ResponseVerifyMode};

/// Echoes each request's image after `latency`. With `corrupts_third`, flips one bit in the third response.
#[derive(Default)]
struct FakeLoadTestTarget {
    latency: Duration,
    seen: Mutex<Vec<RequestId>>,
    started: AtomicUsize,
    corrupts_third: bool,
    panics_on_third: bool,
}

impl LoadTestTarget for FakeLoadTestTarget {
    async fn run(&self, job: Job) -> Result<JobOutput, FailedRequestError> {
        self.started.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(self.latency).await;
        let number = {
            let mut seen = self.seen.lock().unwrap();
            seen.push(job.id);
            seen.len()
        };
        assert!(!self.panics_on_third || number != 3, "simulated bug");
        let mut image = job.image.to_vec();
        if self.corrupts_third && number == 3 {
            image[5] ^= 1;
        }
        let attempt = JobAttempt {
            node: Some(NodeId(1)),
            placed_by: JobPlacementSource::Coordinator,
            took: self.latency,
            announce: Duration::ZERO,
            failure: None,
        };
        Ok(JobOutput {
            image: image.into(),
            node: NodeId(1),
            job_time: self.latency,
            repeated: false,
            attempts: vec![attempt],
        })
    }
}

struct SameBytesChecker;

impl ResponseChecker for SameBytesChecker {
    fn check(&self, _: &JobSpec, image: &InputImage, output: &[u8]) -> Result<(), String> {
        verification_workers::compare_bytes(output, &image.bytes)
    }
}

struct LoadClientTestResult {
    records: Vec<LoadRequestRecord>,
    findings: verification_workers::VerificationResults,
}

async fn run(
    fake: Arc<FakeLoadTestTarget>,
    clients: u32,
    requests_each: u32,
    model: RequestArrivalModel,
    stop: watch::Receiver<bool>,
) -> LoadClientTestResult {
    let max_in_flight_per_client = 8;
    let limits = SharedClientLimits::new(None, max_in_flight_per_client, LoadShape::default());
    run_with_limits(fake, clients, requests_each, model, stop, &limits).await
}

async fn run_with_limits(
    fake: Arc<FakeLoadTestTarget>,
    clients: u32,
    requests_each: u32,
    model: RequestArrivalModel,
    stop: watch::Receiver<bool>,
    limits: &Arc<SharedClientLimits>,
) -> LoadClientTestResult {
    let (queue, workers) = verification_workers::spawn_workers(Arc::new(SameBytesChecker), 1).unwrap();
    let (records, mut receiver) = mpsc::channel(16);
    let image = InputImage {
        name: "a.png".into(),
        format: "png",
        size: (1, 1),
        takes_label: false,
        bytes: Bytes::from_static(b"the bytes of a picture"),
    };
    let (mix, labelled) = (OperationMix::Seal, Vec::new());
    let plan = LoadTestPlan { seed: 3, run_id: "test".into(), clients, requests_each, mix, images: 1, labelled };
    let load = Arc::new(LoadTestContext {
        service: fake,
        plan,
        images: vec![image],
        model,
        verify: ResponseVerifyMode::All,
        queue,
        counters: Arc::default(),
        stop,
        records,
        start: now(),
        share: None,
    });
    let collector = tokio::spawn(async move {
        let mut records = Vec::new();
        while let Some(record) = receiver.recv().await {
            records.push(record);
        }
        records
    });
    let actors: Vec<_> =
        (0..clients).map(|number| LoadTestClient::with_limits(number, load.clone(), limits.clone()).start()).collect();
    futures::future::join_all(actors.iter().map(|actor| actor.send(SendAllRequests))).await;
    drop((actors, load));
    let records = collector.await.unwrap();
    let findings = tokio::task::spawn_blocking(|| workers.finish()).await.unwrap();
    LoadClientTestResult { records, findings }
}

fn stop_channel() -> (watch::Sender<bool>, watch::Receiver<bool>) {
    watch::channel(false)
}

#[actix::test]
async fn each_request_is_sent_once_and_corruption_is_detected() {
    let fake = Arc::new(FakeLoadTestTarget { corrupts_third: true, ..FakeLoadTestTarget::default() });
    let (_sender, stop) = stop_channel();
    let result = run(fake.clone(), 4, 5, RequestArrivalModel::Closed, stop).await;
    let mut indices: Vec<u64> = result.records.iter().map(|record| record.index).collect();
    indices.sort_unstable();
    assert_eq!(indices, (0..20).collect::<Vec<_>>());
    let mut ids = fake.seen.lock().unwrap().clone();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 20, "request IDs should be unique");
    assert_eq!(result.findings.checked, 20);
    assert_eq!(result.findings.wrong.len(), 1);
    assert!(result.findings.wrong[0].1.contains("at byte 5"));
}

#[actix::test]
async fn closed_loop_client_has_one_request_in_flight() {
    let (_sender, stop) = stop_channel();
    let fake = Arc::new(FakeLoadTestTarget { latency: Duration::from_millis(5), ..FakeLoadTestTarget::default() });
    let mut result = run(fake, 1, 6, RequestArrivalModel::Closed, stop).await;
    result.records.sort_by_key(|record| record.index);
    for pair in result.records.windows(2) {
        assert!(pair[1].sent >= pair[0].finished, "{pair:?}");
        assert_eq!(pair[1].intended, pair[1].sent);
    }
}

#[actix::test]
async fn open_loop_latency_includes_queueing_delay() {
    // With 8 requests in flight at 50 ms each, one client sends at most 160 req/s, against a target of 1,000 req/s. The
    // 40th request is due at 39 ms but cannot be sent until four rounds of 50 ms have completed.
    let (_sender, stop) = stop_channel();
    let fake = Arc::new(FakeLoadTestTarget { latency: Duration::from_millis(50), ..FakeLoadTestTarget::default() });
    let mut result = run(fake, 1, 40, RequestArrivalModel::Open { rate: 1000.0 }, stop).await;
    result.records.sort_by_key(|record| record.index);
    let last = &result.records[39];
    assert_eq!(last.intended.as_millis(), 39);
    assert!(last.sent >= Duration::from_millis(200), "{last:?}");
    assert!(
        last.latency() >= Duration::from_millis(211),
        "latency should be measured from the scheduled send time: {last:?}"
    );
    assert!(last.service_time() < last.latency());
}

#[actix::test]
async fn stop_ends_run_and_keeps_records() {
    let (sender, stop) = stop_channel();
    let fake = Arc::new(FakeLoadTestTarget { latency: Duration::from_millis(2), ..FakeLoadTestTarget::default() });
    let service = fake.clone();
    let stopper = tokio::spawn(async move {
        while service.seen.lock().unwrap().len() < 10 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        sender.send(true).unwrap();
    });
    let result = run(fake, 2, 100_000, RequestArrivalModel::Closed, stop).await;
    stopper.await.unwrap();
    assert!((8..1000).contains(&result.records.len()), "{} records", result.records.len());
}

#[actix::test]
async fn requests_that_are_open_at_a_stop_are_recorded_as_interrupted() {
    for (model, expected) in [(RequestArrivalModel::Closed, 3), (RequestArrivalModel::Open { rate: 1e6 }, 8)] {
        let (sender, stop) = stop_channel();
        let fake = Arc::new(FakeLoadTestTarget { latency: Duration::from_secs(3600), ..FakeLoadTestTarget::default() });
        let interrupt = async {
            while fake.started.load(Ordering::Relaxed) < expected {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            sender.send(true).unwrap();
        };
        let (result, ()) = tokio::join!(run(fake.clone(), 3, 100, model, stop), interrupt);
        let failures: Vec<_> = result.records.iter().map(LoadRequestRecord::failure).collect();
        assert_eq!(failures, vec![Some("interrupted"); expected]);
    }
}

#[actix::test]
async fn request_that_panics_is_recorded_and_the_client_continues() {
    let (_sender, stop) = stop_channel();
    let fake = Arc::new(FakeLoadTestTarget { panics_on_third: true, ..FakeLoadTestTarget::default() });
    let result = run(fake, 1, 4, RequestArrivalModel::Closed, stop).await;
    let failures: Vec<_> = result.records.iter().map(LoadRequestRecord::failure).collect();
    assert_eq!(failures, [None, None, Some("panicked"), None]);
}

/// Runs for 100 ms against a target that responds after 300 ms. Returns the outcomes, and how many found no slot.
async fn run_timed(clients: u32, model: RequestArrivalModel, max_in_flight: usize) -> (Vec<LoadRequestRecord>, u64) {
    let (_sender, stop) = stop_channel();
    let fake = Arc::new(FakeLoadTestTarget { latency: Duration::from_millis(300), ..FakeLoadTestTarget::default() });
    let limits = SharedClientLimits::new(Some(Duration::from_millis(100)), max_in_flight, LoadShape::default());
    let result = run_with_limits(fake, clients, u32::MAX, model, stop, &limits).await;
    (result.records, limits.delayed_requests())
}

#[actix::test]
async fn ramp_holds_each_client_back_until_its_start() {
    let (_sender, stop) = stop_channel();
    let shape = LoadShape { ramp: Duration::from_millis(200), ..LoadShape::default() };
    let limits = SharedClientLimits::new(None, 1, shape);
    let result = run_with_limits(Arc::default(), 2, 3, RequestArrivalModel::Closed, stop, &limits).await;
    assert_eq!(result.records.len(), 6);
    for record in result.records {
        assert!(record.sent >= shape.schedule(record.client, 2).start_offset(), "{record:?}");
    }
}

#[actix::test]
async fn timed_closed_loop_stops_sending_and_waits_for_requests_in_flight() {
    let (records, delayed) = run_timed(3, RequestArrivalModel::Closed, 1).await;
    assert!(records.len() <= 3 && records.iter().all(|record| record.failure().is_none()), "{records:?}");
    assert_eq!(delayed, 0);
}

#[actix::test]
async fn timed_open_loop_sends_rate_times_duration_without_a_limit_per_client() {
    let (records, delayed) = run_timed(1, RequestArrivalModel::Open { rate: 2000.0 }, 1000).await;
    assert_eq!((records.len(), delayed), (200, 0));
    assert!(records.iter().all(|record| record.failure().is_none()));
}

#[actix::test]
async fn requests_without_a_slot_are_counted_and_dropped_when_a_timed_run_ends() {
    let (records, delayed) = run_timed(2, RequestArrivalModel::Open { rate: 200.0 }, 5).await;
    let not_sent = records.iter().filter(|record| record.outcome == LoadRequestOutcome::NotSent).count();
    assert_eq!((records.len(), not_sent, delayed), (20, 15, 15));
}

#[test]
fn timed_run_spreads_its_verification_sample_over_time() {
    let limits = SharedClientLimits::new(Some(Duration::from_secs(10)), 1, LoadShape::default());
    let is_selected = |at_ms: &u64| {
        limits.try_select_for_verification(
            ResponseVerifyMode::Sample(4),
            &crate::test_fixtures::success_record(0, 1, 0, *at_ms),
            u64::MAX,
        )
    };
    let selected: Vec<u64> = (1..=150).map(|tick| tick * 100).filter(is_selected).collect();
    assert_eq!(selected, [100, 2600, 5100, 7600]);
}

#[test]
fn one_image_per_owner_has_just_enough_recipients_for_all_clients() {
    for clients in 2..=100 {
        let plan = ShareWorkloadPlan { seed: 7, clients, requests_each: 10 };
        let recipients: u32 = (0..plan.owners()).map(|image| plan.rights(image).len() as u32).sum();
        assert!((clients..clients + plan.owners()).contains(&recipients), "{recipients} for {clients} clients");
    }
}
