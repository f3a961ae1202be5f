//! Linearizability test of the ledger on real processes. Many clients read and write a few keys while a nemesis kills,
//! pauses, fails and partitions nodes, delays messages, drops large packets, skews clocks and restores stale data. The
//! history is then checked by commit index.
//!
//! For a full run, use `HISTORIES=200 OPERATIONS=10000 cargo test --profile optimized --test stress linearizability --
//! --nocapture`. `SEED=7` reproduces the nemesis's fault sequence, but not its exact timing.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::time;
use image_cloud_client::{ClientError, ClientSettings, Cluster, NodeRequestError, ReadConsistency};
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::kv::{
    KvAtomicBatch, KvBatchOperation, KvBulkItemResult, KvBulkRequestItem, KvItem, KvWriteResponse,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sim::history::{
    KvRequest, KvResponse, KvResponsePayload, NEVER, RecordedKvCall, VersionedValue, check_by_commit_index,
};

use crate::TestCluster;
use crate::nemesis::Nemesis;

const KEY_COUNT: usize = 8;
const COUNTER_COUNT: usize = 2;

/// Timeout after which a call's outcome is unknown. One client in ten uses the short timeout, so that histories include
/// unknown outcomes.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const SHORT_CALL_TIMEOUT: Duration = Duration::from_millis(300);

/// A test client. It remembers the last value that it read, for compare-and-swap.
struct LinearizabilityTestClient {
    index: usize,
    client: Cluster,
    rng: SmallRng,
    last_seen: Option<(Bytes, VersionedValue)>,
    unknown_writes: usize,
}

impl LinearizabilityTestClient {
    fn new(cluster: &TestCluster, nodes: u16, index: usize, seed: u64) -> LinearizabilityTestClient {
        let addresses = (1..=nodes).map(|node| cluster.url(node).parse().unwrap()).collect();
        let mut settings = ClientSettings::new(addresses, seed);
        settings.request_deadline = if index % 10 == 1 { SHORT_CALL_TIMEOUT } else { CALL_TIMEOUT };
        let client = Cluster::new(settings).unwrap();
        let rng = SmallRng::seed_from_u64(seed);
        LinearizabilityTestClient { index, client, rng, last_seen: None, unknown_writes: 0 }
    }

    async fn run(mut self, count: usize) -> Vec<RecordedKvCall> {
        let mut calls = Vec::with_capacity(count);
        for round in 0..count {
            let round_calls = self.run_round(round).await;
            if round_calls.iter().all(|call| call.response.is_none()) {
                // Back off: with no node responding, calls would fail in a tight loop and test nothing.
                tokio::time::sleep(Duration::from_millis(self.rng.random_range(50..250))).await;
            }
            calls.extend(round_calls);
        }
        calls
    }

    /// Makes one call, or two in a bulk request.
    async fn run_round(&mut self, round: usize) -> Vec<RecordedKvCall> {
        let key = format!("k{}", self.rng.random_range(0..KEY_COUNT));
        let counter = format!("n{}", self.rng.random_range(0..COUNTER_COUNT));
        let kind = self.rng.random_range(0..20);
        let start = time::now().0;
        let round_calls = match kind {
            0..6 => vec![self.get(key).await],
            6 => vec![self.get(counter).await],
            7 => vec![self.list().await],
            _ => {
                let mut operations = self.build_operations(kind, key.clone(), counter, round);
                operations.extend(self.marker(round));
                match self.index % 2 {
                    0 => vec![self.write(round, operations).await],
                    _ => self.write_and_get(round, operations, key).await.into(),
                }
            }
        };
        let now = time::now().0;
        if matches!(round_calls[0], (KvRequest::Write(_), None)) {
            self.unknown_writes += 1;
        }
        let to_call = |(request, response): (KvRequest, Option<KvResponse>)| {
            let end = if response.is_some() { now } else { NEVER };
            RecordedKvCall { client: self.index, start, end, request, response }
        };
        round_calls.into_iter().map(to_call).collect()
    }

    /// Returns a put to a key that the client stops using once a write's outcome is unknown. Later lists then show at
    /// which revision that write was applied. Otherwise, the checker may have too many orders of such writes to try.
    /// Some clients mark nothing, so that single operations and writes without effect occur too.
    fn marker(&self, round: usize) -> Option<KvBatchOperation> {
        let key = format!("client-{}-{}", self.index, self.unknown_writes);
        let put =
            KvBatchOperation::Put { key, value: Some(round.to_string()), value_base64: None, expires_in_ms: None };
        (!self.index.is_multiple_of(5)).then_some(put)
    }

    fn build_operations(&mut self, kind: u32, key: String, counter: String, round: usize) -> Vec<KvBatchOperation> {
        let value = format!("{}-{round}", self.index);
        let put = |key: String| KvBatchOperation::Put {
            key,
            value: Some(value.clone()),
            value_base64: None,
            expires_in_ms: None,
        };
        let require =
            |key: String, present, mod_revision, value| KvBatchOperation::Require { key, present, mod_revision, value };
        let delta = self.rng.random_range(-5..=5);
        let add = KvBatchOperation::Add { key: counter, by: delta, floor: Some(-20) };
        let (last_key, last) = match &self.last_seen {
            Some((key, versioned)) => (String::from_utf8_lossy(key).into_owned(), Some(versioned)),
            None => (key.clone(), None),
        };
        match (kind, last) {
            (8..11, _) => vec![put(key)],
            (11, _) => vec![KvBatchOperation::Delete { key }],
            (12, _) => vec![require(key.clone(), Some(false), None, None), put(key)],
            (13, Some(last)) => {
                vec![require(last_key.clone(), None, Some(last.mod_revision), None), put(last_key)]
            }
            (14, Some(last)) => {
                let value = String::from_utf8_lossy(&last.value).into_owned();
                vec![require(last_key.clone(), None, None, Some(value)), put(last_key)]
            }
            (15, _) => vec![put(key.clone()), add, KvBatchOperation::Delete { key: format!("{key}-gone") }],
            (16, _) => vec![put(key.clone()), require(key, Some(false), None, None)],
            _ => vec![add],
        }
    }

    async fn write(&mut self, round: usize, operations: Vec<KvBatchOperation>) -> (KvRequest, Option<KvResponse>) {
        let batch = KvAtomicBatch { operations };
        let kv_operations =
            batch.operations.iter().map(|operation| operation.clone().into_operation().unwrap()).collect();
        let response = match self.client.write(self.request_id(round), &batch).await {
            Ok(written) => Some(applied_response(written)),
            Err(ClientError::Exchange { source: NodeRequestError::Refused(problem), .. }) => {
                rejected_response(*problem)
            }
            Err(_) => None,
        };
        (KvRequest::Write(kv_operations), response)
    }

    /// Sends a write and a read in one bulk request.
    async fn write_and_get(
        &mut self,
        round: usize,
        operations: Vec<KvBatchOperation>,
        key: String,
    ) -> [(KvRequest, Option<KvResponse>); 2] {
        let kv_operations = operations.iter().map(|operation| operation.clone().into_operation().unwrap()).collect();
        let write = KvBulkRequestItem::Write { id: self.request_id(round), operations };
        let read = KvBulkRequestItem::Read { key: key.clone(), stale: false };
        let responses = self.client.bulk(vec![write, read]).await.unwrap_or_default();
        let key = Bytes::from(key);
        let response = |response| match response {
            KvBulkItemResult::Written(written) => Some(applied_response(written)),
            KvBulkItemResult::Refused(problem) => rejected_response(problem),
            KvBulkItemResult::Read { commit, revision, item } => Some(KvResponse {
                commit,
                revision,
                payload: KvResponsePayload::from_get(&key, item.map(|item| to_versioned_value(&item))),
            }),
        };
        let mut responses = responses.into_iter().map(response);
        let mut next = || responses.next().flatten();
        [(KvRequest::Write(kv_operations), next()), (KvRequest::Get(key.clone()), next())]
    }

    fn request_id(&self, round: usize) -> RequestId {
        RequestId(((self.index as u128 + 1) << 64 | round as u128).to_be_bytes())
    }

    async fn get(&mut self, key: String) -> (KvRequest, Option<KvResponse>) {
        let lookup = self.client.look_up(&key, ReadConsistency::Linearizable).await.ok();
        let key = Bytes::from(key);
        let response = lookup.map(|lookup| {
            let versioned = lookup.value.map(|value| VersionedValue {
                value: value.bytes,
                create_revision: value.create_revision,
                mod_revision: value.mod_revision,
                version: value.version,
            });
            self.last_seen = versioned.clone().map(|versioned| (key.clone(), versioned)).or(self.last_seen.take());
            KvResponse {
                commit: lookup.commit,
                revision: lookup.revision,
                payload: KvResponsePayload::from_get(&key, versioned),
            }
        });
        (KvRequest::Get(key), response)
    }

    async fn list(&mut self) -> (KvRequest, Option<KvResponse>) {
        let listing = self.client.list_keys("", None, 1000, ReadConsistency::Linearizable).await.ok();
        let response = listing.map(|listing| {
            assert!(!listing.more, "too many writes have an unknown outcome; hint: lower OPERATIONS");
            let items = listing.items.iter().map(|item| (Bytes::from(item.key.clone()), to_versioned_value(item)));
            let payload = KvResponsePayload::Found(items.collect());
            KvResponse { commit: listing.commit, revision: listing.revision, payload }
        });
        (KvRequest::List, response)
    }
}

fn to_versioned_value(item: &KvItem) -> VersionedValue {
    let KvItem { create_revision, mod_revision, version, .. } = *item;
    VersionedValue { value: item.bytes().unwrap().into(), create_revision, mod_revision, version }
}

fn applied_response(written: KvWriteResponse) -> KvResponse {
    KvResponse {
        commit: written.commit,
        revision: written.revision,
        payload: KvResponsePayload::Applied(written.results),
    }
}

/// Converts an error into a response if the ledger itself rejected the write.
fn rejected_response(problem: ProblemDetails) -> Option<KvResponse> {
    match problem.code {
        ProblemCode::Conflict => Some(KvResponse {
            commit: problem.commit.expect("a ledger rejection includes its commit index"),
            revision: problem.revision.expect("a ledger rejection includes its revision"),
            payload: KvResponsePayload::Rejected(problem.detail),
        }),
        ProblemCode::BadRequest | ProblemCode::TooLarge => panic!("{problem:?}"),
        _ => None,
    }
}

/// Records and checks one history.
pub async fn run(seed: u64, nodes: u16, concurrency: usize, operations: usize) {
    println!("SEED={seed}: {nodes} nodes, {operations} calls from {concurrency} clients");
    let start = time::now();
    let mut cluster = crate::nemesis::start_cluster(nodes);
    let mut nemesis = Nemesis::new(seed, &cluster).await;
    let calls_per_client = operations.div_ceil(concurrency);
    let tasks: Vec<_> = (0..concurrency)
        .map(|index| {
            let client = LinearizabilityTestClient::new(&cluster, nodes, index, seed.wrapping_mul(1000) + index as u64);
            tokio::spawn(client.run(calls_per_client))
        })
        .collect();
    // Ensure that even the shortest history includes a leader kill.
    nemesis.wait_between_faults().await;
    let leader = cluster.wait_until_stable().await.node.0;
    nemesis.kill(&mut cluster, &[leader]).await;
    while !tasks.iter().all(|task| task.is_finished()) {
        nemesis.wait_between_faults().await;
        nemesis.inject_next_fault(&mut cluster).await;
    }
    let mut calls: Vec<RecordedKvCall> = Vec::new();
    for task in tasks {
        calls.extend(task.await.unwrap());
    }
    cluster.wait_until_stable().await;
    let mut final_client = LinearizabilityTestClient::new(&cluster, nodes, concurrency, seed);
    calls.push(
        crate::wait_for("the final list call succeeds", async || {
            let start = time::now().0;
            let (request, response) = final_client.list().await;
            response.as_ref()?;
            Some(RecordedKvCall { client: concurrency, start, end: time::now().0, request, response })
        })
        .await,
    );
    cluster.assert_replicas_converge(&(1..=nodes).collect::<Vec<_>>()).await;
    let elapsed = time::now().since(start);
    let check_start = time::now();
    let summary = check_by_commit_index::check(&calls).unwrap_or_else(|error| {
        // Timing is not reproducible, so save the history.
        let path = crate::binary_paths::artifact(&format!("history-{seed}.txt"));
        std::fs::write(&path, format!("{calls:#?}")).unwrap();
        panic!("SEED={seed}: {error}; history saved to {}", path.display())
    });
    let check_time = time::now().since(check_start);
    println!("{elapsed:.1?}, checked in {check_time:.1?}: {summary:?}, {:?}", nemesis.fault_counts);
    let completed = summary.changes + summary.rejections + summary.reads;
    assert!(completed * 10 > operations * 7, "too few calls completed: {summary:?}");
}
