use std::sync::Mutex;

use actix::Actor;
use bytes::Bytes;
use image_cloud_base::id::{NodeId, RequestId};
use image_cloud_client::{PlacedBy, Work};

use super::*;
use crate::request_plan::WorkMix;
use crate::verifier::{self, Checker};

/// Echoes each request's image after `answer_time`. With `corrupts_third`, flips one bit in the third response.
#[derive(Default)]
struct FakeService {
    answer_time: Duration,
    seen: Mutex<Vec<RequestId>>,
    corrupts_third: bool,
}

impl Service for FakeService {
    async fn run(&self, job: Job) -> Result<Answer, Refused> {
        tokio::time::sleep(self.answer_time).await;
        let number = {
            let mut seen = self.seen.lock().unwrap();
            seen.push(job.id);
            seen.len()
        };
        let mut image = job.image.to_vec();
        if self.corrupts_third && number == 3 {
            image[5] ^= 1;
        }
        let attempt = Attempt {
            node: Some(NodeId(1)),
            placed_by: PlacedBy::Coordinator,
            took: self.answer_time,
            announce: Duration::ZERO,
            failure: None,
        };
        Ok(Answer {
            image: image.into(),
            node: NodeId(1),
            job_time: self.answer_time,
            repeated: false,
            attempts: vec![attempt],
        })
    }
}

struct SameBytes;

impl Checker for SameBytes {
    fn check(&self, _: &Work, picture: &Picture, answer: &[u8]) -> Result<(), String> {
        verifier::same_bytes(answer, &picture.bytes)
    }
}

struct RunResult {
    records: Vec<Record>,
    findings: verifier::Findings,
}

async fn run(
    fake: Arc<FakeService>,
    clients: u32,
    requests_each: u32,
    model: Model,
    stop: watch::Receiver<bool>,
) -> RunResult {
    let (queue, workers) = verifier::start(Arc::new(SameBytes), 1).unwrap();
    let (records, mut received) = mpsc::channel(16);
    let picture = Picture {
        name: "a.png".into(),
        format: "png",
        size: (1, 1),
        takes_label: false,
        bytes: Bytes::from_static(b"the bytes of a picture"),
    };
    let (mix, labelled) = (WorkMix::Seal, Vec::new());
    let plan = Plan { seed: 3, run_id: "test".into(), clients, requests_each, mix, pictures: 1, labelled };
    let load = Arc::new(Load {
        service: fake,
        plan,
        pictures: vec![picture],
        model,
        verify: Verify::All,
        queue,
        counters: Arc::default(),
        stop,
        records,
        start: now(),
        share: None,
    });
    let collecting = tokio::spawn(async move {
        let mut all = Vec::new();
        while let Some(record) = received.recv().await {
            all.push(record);
        }
        all
    });
    let actors: Vec<_> = (0..clients).map(|number| Client::new(number, load.clone()).start()).collect();
    futures::future::join_all(actors.iter().map(|actor| actor.send(SendAll))).await;
    drop((actors, load));
    let records = collecting.await.unwrap();
    let findings = tokio::task::spawn_blocking(|| workers.finish()).await.unwrap();
    RunResult { records, findings }
}

fn never_stopped() -> (watch::Sender<bool>, watch::Receiver<bool>) {
    watch::channel(false)
}

#[actix::test]
async fn every_client_sends_all_its_requests_once_and_a_wrong_answer_is_found() {
    let fake = Arc::new(FakeService { corrupts_third: true, ..FakeService::default() });
    let (_sender, stop) = never_stopped();
    let result = run(fake.clone(), 4, 5, Model::Closed, stop).await;
    let mut indices: Vec<u64> = result.records.iter().map(|record| record.index).collect();
    indices.sort_unstable();
    assert_eq!(indices, (0..20).collect::<Vec<_>>());
    let mut ids = fake.seen.lock().unwrap().clone();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 20, "each request has an id of its own");
    assert_eq!(result.findings.checked, 20);
    assert_eq!(result.findings.wrong.len(), 1);
    assert!(result.findings.wrong[0].1.contains("at byte 5"));
}

#[actix::test]
async fn a_client_of_the_closed_model_has_one_request_in_flight() {
    let (_sender, stop) = never_stopped();
    let fake = Arc::new(FakeService { answer_time: Duration::from_millis(5), ..FakeService::default() });
    let mut result = run(fake, 1, 6, Model::Closed, stop).await;
    result.records.sort_by_key(|record| record.index);
    for pair in result.records.windows(2) {
        assert!(pair[1].sent >= pair[0].finished, "{pair:?}");
        assert_eq!(pair[1].intended, pair[1].sent);
    }
}

#[actix::test]
async fn latency_in_the_open_model_includes_the_wait_for_a_slow_cluster() {
    // With 8 requests in flight at 50 ms each, one client sends at most 160 req/s, against a target of 1,000 req/s. The
    // 40th request is due at 39 ms but cannot be sent until four rounds of 50 ms have completed.
    let (_sender, stop) = never_stopped();
    let fake = Arc::new(FakeService { answer_time: Duration::from_millis(50), ..FakeService::default() });
    let mut result = run(fake, 1, 40, Model::Open { rate: 1000.0 }, stop).await;
    result.records.sort_by_key(|record| record.index);
    let last = &result.records[39];
    assert_eq!(last.intended.as_millis(), 39);
    assert!(last.sent >= Duration::from_millis(200), "{last:?}");
    assert!(last.latency() >= Duration::from_millis(211), "counted from the intended send: {last:?}");
    assert!(last.service_time() < last.latency());
}

#[actix::test]
async fn a_stop_ends_the_run_and_keeps_the_records_so_far() {
    let (sender, stop) = never_stopped();
    let fake = Arc::new(FakeService { answer_time: Duration::from_millis(2), ..FakeService::default() });
    let counting = fake.clone();
    let stopper = tokio::spawn(async move {
        while counting.seen.lock().unwrap().len() < 10 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        sender.send(true).unwrap();
    });
    let result = run(fake, 2, 100_000, Model::Closed, stop).await;
    stopper.await.unwrap();
    assert!((8..1000).contains(&result.records.len()), "{} records", result.records.len());
}
