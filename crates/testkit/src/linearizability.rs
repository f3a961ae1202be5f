//! Linearizability test of the ledger on real processes. Many clients read and write a few keys while a nemesis kills,
//! pauses, fails and partitions nodes, delays messages, drops large packets, skews clocks and restores stale data. The
//! history is then checked by commit index.
//!
//! For a full run, use `HISTORIES=200 OPERATIONS=10000 cargo test --release --test stress linearizability --
//! --nocapture`. `SEED=7` reproduces the nemesis's fault sequence, but not its exact timing.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::kv::{Batch, BatchOperation, BulkAnswer, BulkRequest, Item, Written};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::time;
use image_cloud_client::{AttemptError, ClientError, ClientSettings, Cluster, Consistency};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sim::history::{Answer, Call, NEVER, Question, Seen, Told, by_index};

use crate::TestCluster;
use crate::nemesis::Nemesis;

const KEYS: usize = 8;
const COUNTERS: usize = 2;

/// Timeout after which a call's outcome is unknown. One client in ten uses the short timeout, so that histories include
/// unknown outcomes.
const PATIENCE: Duration = Duration::from_secs(5);
const LITTLE_PATIENCE: Duration = Duration::from_millis(300);

/// A test client. It remembers the last value that it read, for compare-and-swap.
struct Caller {
    number: usize,
    users: Cluster,
    rng: SmallRng,
    last_seen: Option<(Bytes, Seen)>,
}

impl Caller {
    fn new(cluster: &TestCluster, nodes: u16, number: usize, seed: u64) -> Caller {
        let addresses = (1..=nodes).map(|node| cluster.url(node).parse().unwrap()).collect();
        let mut settings = ClientSettings::new(addresses, seed);
        settings.request_deadline = if number % 10 == 1 { LITTLE_PATIENCE } else { PATIENCE };
        let users = Cluster::new(settings).unwrap();
        Caller { number, users, rng: SmallRng::seed_from_u64(seed), last_seen: None }
    }

    async fn calls(mut self, count: usize) -> Vec<Call> {
        let mut calls = Vec::with_capacity(count);
        for round in 0..count {
            let made = self.call(round).await;
            if made.iter().all(|call| call.answer.is_none()) {
                // Back off: with no node responding, calls would fail in a tight loop and test nothing.
                tokio::time::sleep(Duration::from_millis(self.rng.random_range(50..250))).await;
            }
            calls.extend(made);
        }
        calls
    }

    /// Makes one call, or two in a bulk request.
    async fn call(&mut self, round: usize) -> Vec<Call> {
        let key = format!("k{}", self.rng.random_range(0..KEYS));
        let counter = format!("n{}", self.rng.random_range(0..COUNTERS));
        let kind = self.rng.random_range(0..20);
        let began = time::now().0;
        let made = match kind {
            0..6 => vec![self.get(key).await],
            6 => vec![self.get(counter).await],
            7 => vec![self.list().await],
            _ => {
                let operations = self.operations(kind, key.clone(), counter, round);
                match self.number % 2 {
                    0 => vec![self.write(round, operations).await],
                    _ => self.write_and_get(round, operations, key).await.into(),
                }
            }
        };
        let now = time::now().0;
        let call = |(question, answer): (Question, Option<Answer>)| {
            let ended = if answer.is_some() { now } else { NEVER };
            Call { client: self.number, began, ended, question, answer }
        };
        made.into_iter().map(call).collect()
    }

    fn operations(&mut self, kind: u32, key: String, counter: String, round: usize) -> Vec<BatchOperation> {
        let value = format!("{}-{round}", self.number);
        let put = |key: String| BatchOperation::Put {
            key,
            value: Some(value.clone()),
            value_base64: None,
            expires_in_ms: None,
        };
        let require =
            |key: String, present, mod_revision, value| BatchOperation::Require { key, present, mod_revision, value };
        let by = self.rng.random_range(-5..=5);
        let add = BatchOperation::Add { key: counter, by, floor: Some(-20) };
        let (last_key, last) = match &self.last_seen {
            Some((key, seen)) => (String::from_utf8_lossy(key).into_owned(), Some(seen)),
            None => (key.clone(), None),
        };
        match (kind, last) {
            (8..11, _) => vec![put(key)],
            (11, _) => vec![BatchOperation::Delete { key }],
            (12, _) => vec![require(key.clone(), Some(false), None, None), put(key)],
            (13, Some(last)) => {
                vec![require(last_key.clone(), None, Some(last.mod_revision), None), put(last_key)]
            }
            (14, Some(last)) => {
                let value = String::from_utf8_lossy(&last.value).into_owned();
                vec![require(last_key.clone(), None, None, Some(value)), put(last_key)]
            }
            (15, _) => vec![put(key.clone()), add, BatchOperation::Delete { key: format!("{key}-gone") }],
            (16, _) => vec![put(key.clone()), require(key, Some(false), None, None)],
            _ => vec![add],
        }
    }

    async fn write(&mut self, round: usize, operations: Vec<BatchOperation>) -> (Question, Option<Answer>) {
        let batch = Batch { operations };
        let asked = batch.operations.iter().map(|operation| operation.clone().into_operation().unwrap()).collect();
        let answer = match self.users.write(self.id(round), &batch).await {
            Ok(written) => Some(done(written)),
            Err(ClientError::Exchange { source: AttemptError::Refused(problem), .. }) => refused(*problem),
            Err(_) => None,
        };
        (Question::Write(asked), answer)
    }

    /// Sends a write and a read in one bulk request.
    async fn write_and_get(
        &mut self,
        round: usize,
        operations: Vec<BatchOperation>,
        key: String,
    ) -> [(Question, Option<Answer>); 2] {
        let asked = operations.iter().map(|operation| operation.clone().into_operation().unwrap()).collect();
        let write = BulkRequest::Write { id: self.id(round), operations };
        let read = BulkRequest::Read { key: key.clone(), stale: false };
        let answers = self.users.bulk(vec![write, read]).await.unwrap_or_default();
        let key = Bytes::from(key);
        let answer = |answer| match answer {
            BulkAnswer::Written(written) => Some(done(written)),
            BulkAnswer::Refused(problem) => refused(problem),
            BulkAnswer::Read { commit, revision, item } => {
                Some(Answer { commit, revision, told: Told::found(&key, item.map(|item| seen(&item))) })
            }
        };
        let mut answers = answers.into_iter().map(answer);
        let mut next = || answers.next().flatten();
        [(Question::Write(asked), next()), (Question::Get(key.clone()), next())]
    }

    fn id(&self, round: usize) -> RequestId {
        RequestId(((self.number as u128 + 1) << 64 | round as u128).to_be_bytes())
    }

    async fn get(&mut self, key: String) -> (Question, Option<Answer>) {
        let found = self.users.look_up(&key, Consistency::Linearizable).await.ok();
        let key = Bytes::from(key);
        let answer = found.map(|found| {
            let seen = found.value.map(|value| Seen {
                value: value.bytes,
                create_revision: value.create_revision,
                mod_revision: value.mod_revision,
                version: value.version,
            });
            self.last_seen = seen.clone().map(|seen| (key.clone(), seen)).or(self.last_seen.take());
            Answer { commit: found.commit, revision: found.revision, told: Told::found(&key, seen) }
        });
        (Question::Get(key), answer)
    }

    async fn list(&mut self) -> (Question, Option<Answer>) {
        let listed = self.users.list_keys("", None, 1000, Consistency::Linearizable).await.ok();
        let answer = listed.map(|listed| {
            let items = listed.items.iter().map(|item| (Bytes::from(item.key.clone()), seen(item)));
            let told = Told::Found(items.collect());
            Answer { commit: listed.commit, revision: listed.revision, told }
        });
        (Question::List, answer)
    }
}

fn seen(item: &Item) -> Seen {
    let Item { create_revision, mod_revision, version, .. } = *item;
    Seen { value: item.bytes().unwrap().into(), create_revision, mod_revision, version }
}

fn done(written: Written) -> Answer {
    Answer { commit: written.commit, revision: written.revision, told: Told::Done(written.results) }
}

/// Converts an error into a response if the ledger itself rejected the write.
fn refused(problem: Problem) -> Option<Answer> {
    match problem.code {
        ProblemCode::Conflict => Some(Answer {
            commit: problem.commit.expect("a refusal of the ledger has its place"),
            revision: problem.revision.expect("a refusal of the ledger has its place"),
            told: Told::Refused(problem.detail),
        }),
        ProblemCode::BadRequest | ProblemCode::TooLarge => panic!("{problem:?}"),
        _ => None,
    }
}

/// Records and checks one history.
pub async fn run(seed: u64, nodes: u16, concurrency: usize, operations: usize) {
    println!("SEED={seed}: {nodes} nodes, {operations} calls of {concurrency} callers");
    let start = time::now();
    let mut cluster = crate::nemesis::start(nodes);
    let mut nemesis = Nemesis::new(seed, &cluster).await;
    let each = operations.div_ceil(concurrency);
    let callers: Vec<_> = (0..concurrency)
        .map(|number| {
            let caller = Caller::new(&cluster, nodes, number, seed.wrapping_mul(1000) + number as u64);
            tokio::spawn(caller.calls(each))
        })
        .collect();
    // Ensure that even the shortest history includes a leader kill.
    nemesis.rest().await;
    let leader = cluster.settled().await.node.0;
    nemesis.kill(&mut cluster, &[leader]).await;
    while !callers.iter().all(|caller| caller.is_finished()) {
        nemesis.rest().await;
        nemesis.strike(&mut cluster).await;
    }
    let mut calls: Vec<Call> = Vec::new();
    for caller in callers {
        calls.extend(caller.await.unwrap());
    }
    cluster.settled().await;
    let mut last = Caller::new(&cluster, nodes, concurrency, seed);
    calls.push(
        crate::wait_for("a last list", async || {
            let began = time::now().0;
            let (question, answer) = last.list().await;
            answer.as_ref()?;
            Some(Call { client: concurrency, began, ended: time::now().0, question, answer })
        })
        .await,
    );
    cluster.replicas_are_equal(&(1..=nodes).collect::<Vec<_>>()).await;
    let took = time::now().since(start);
    let check = time::now();
    let summary = by_index::check(&calls).unwrap_or_else(|why| {
        // Timing is not reproducible, so save the history.
        let kept = crate::paths::artifact(&format!("history-{seed}.txt"));
        std::fs::write(&kept, format!("{calls:#?}")).unwrap();
        panic!("SEED={seed}: {why}; the history is in {}", kept.display())
    });
    let checked = time::now().since(check);
    println!("{took:.1?}, checked in {checked:.1?}: {summary:?}, {:?}", nemesis.done);
    let answered = summary.changes + summary.refusals + summary.reads;
    assert!(answered * 10 > operations * 7, "hardly anything was answered: {summary:?}");
}
