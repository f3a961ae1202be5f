//! Response verification on worker threads, after latency has been measured: reads labels back, unseals images and
//! compares them with the originals byte for byte.
//!
//! The work queue is bounded in bytes. When it is full, backpressure delays the client's next request, and the delay is
//! recorded.
//!
//! A sealed image is an encrypted one. The result for each response, its *verdict*, goes on a `VerdictBoard`. The
//! recorder thread takes it from there before it writes the request's record.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::platform::process::threads;
use image_cloud_base::time::now;
use image_cloud_client::JobSpec;
use image_cloud_image::buffers::max_capacity;
use image_cloud_image::{DataKey, ImageSizeLimits, unseal_with_data_key};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::load::input_images::InputImage;

/// Selects the responses to verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ResponseVerifyMode {
    /// Every response.
    All,
    /// No responses.
    None,
    /// About this many responses, spread evenly over the run.
    Sample(u64),
}

impl ResponseVerifyMode {
    /// Returns `true` if the response to request `index`, out of `total` requests, should be verified.
    pub fn includes(self, index: u64, total: u64) -> bool {
        match self {
            ResponseVerifyMode::All => true,
            ResponseVerifyMode::None => false,
            ResponseVerifyMode::Sample(sample_size) if sample_size >= total => true,
            ResponseVerifyMode::Sample(0) => false,
            ResponseVerifyMode::Sample(sample_size) => is_in_sample(index.into(), sample_size.into(), total.into()),
        }
    }
}

/// Divides the `total` requests into `sample_size` equal ranges, and selects one pseudorandom request from each. A
/// fixed position within the ranges would always select the same operation or client.
fn is_in_sample(index: u128, sample_size: u128, total: u128) -> bool {
    let range_number = index * sample_size / total;
    // The bounds round up, because a range starts at the first whole index on or after its exact boundary.
    let range_start = (range_number * total).div_ceil(sample_size);
    let range_end = ((range_number + 1) * total).div_ceil(sample_size);

    let hash = blake3::hash(&range_number.to_le_bytes());
    let mut random_bytes = [0; 8];
    random_bytes.copy_from_slice(&hash.as_bytes()[..8]);
    let random = u128::from(u64::from_be_bytes(random_bytes));

    let selected = range_start + random % (range_end - range_start);
    index == selected
}

impl std::str::FromStr for ResponseVerifyMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "all" => Ok(ResponseVerifyMode::All),
            "none" | "0" => Ok(ResponseVerifyMode::None),
            number => number
                .parse()
                .map(ResponseVerifyMode::Sample)
                .map_err(|_| "expected all, none or the number of responses to verify".to_owned()),
        }
    }
}

impl std::fmt::Display for ResponseVerifyMode {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ResponseVerifyMode::All => formatter.pad("all"),
            ResponseVerifyMode::None => formatter.pad("none"),
            ResponseVerifyMode::Sample(count) => formatter.pad(&count.to_string()),
        }
    }
}

/// Memory budget for queued responses, in KiB. A larger response waits until the queue is empty.
const MAX_QUEUE_KIB: u32 = 256 * 1024;
/// Maximum number of queued responses.
const MAX_QUEUE_LENGTH: usize = 256;
/// Maximum number of incorrect responses that each worker lists in its results.
const MAX_LISTED_WRONG: usize = 1000;

/// Verifies that responses are correct.
pub(crate) trait ResponseChecker: Send + Sync + 'static {
    /// Verifies the response to one job.
    ///
    /// # Errors
    /// Returns a one-line reason if the response is incorrect.
    fn check(&self, work: &JobSpec, image: &InputImage, response: &[u8]) -> Result<(), String>;

    /// Verifies that a released key unseals the image and yields the original.
    ///
    /// # Errors
    /// Returns a one-line reason if unsealing fails or the result differs from the original.
    fn opens(&self, key: &DataKey, image: &InputImage, sealed: &[u8]) -> Result<(), String> {
        let unsealed = unseal_with_data_key(sealed, key, &ImageSizeLimits::default())
            .map_err(|error| format!("the key does not decrypt the image: {error}"))?;
        compare_bytes(&unsealed, &image.bytes)
    }
}

/// A response awaiting verification.
#[derive(Debug)]
pub(crate) struct VerificationJob {
    /// Request index.
    pub index: u64,
    /// The requested operation.
    pub work: JobSpec,
    /// The input image.
    pub original: InputImage,
    /// The image that the cluster returned.
    pub response: Bytes,
    /// The key released to a recipient, if any, which is then used to unseal the image.
    pub key: Option<DataKey>,
}

/// Aggregated verification results.
#[derive(Debug, Default)]
pub(crate) struct VerificationResults {
    /// Number of responses verified.
    pub checked: u64,
    /// Request index and reason for each incorrect response, up to 1,000 per worker.
    pub wrong: Vec<(u64, String)>,
    /// Total worker time spent on verification.
    pub work: Duration,
}

/// The state of one response's verification.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Pending,
    /// The response is correct, or was not selected for verification.
    Accepted,
    Wrong(String),
}

/// Passes verdicts from the workers to the recorder, by request index. Clones share state.
#[derive(Clone, Debug, Default)]
pub(crate) struct VerdictBoard(Arc<Mutex<PostedVerdicts>>);

#[derive(Debug, Default)]
struct PostedVerdicts {
    /// The verdicts that are pending, or wrong and not yet taken. A response without an entry counts as accepted.
    by_request: BTreeMap<u64, Verdict>,
    wrong_count: u64,
}

impl VerdictBoard {
    /// Marks a response as pending. Call this before the recorder receives its record.
    pub fn mark_pending(&self, index: u64) {
        self.0.lock().by_request.insert(index, Verdict::Pending);
    }

    /// Posts the result for a pending response.
    pub fn post(&self, index: u64, result: Result<(), String>) {
        let mut verdicts = self.0.lock();
        // Removing the pending entry accepts the response, so only a wrong one needs a new entry.
        let was_pending = verdicts.by_request.remove(&index).is_some();
        if was_pending && let Err(reason) = result {
            verdicts.by_request.insert(index, Verdict::Wrong(reason));
            verdicts.wrong_count += 1;
        }
    }

    /// Returns a response's verdict, and forgets it unless it is pending.
    pub fn take(&self, index: u64) -> Verdict {
        let mut verdicts = self.0.lock();
        if verdicts.by_request.get(&index) == Some(&Verdict::Pending) {
            return Verdict::Pending;
        }
        verdicts.by_request.remove(&index).unwrap_or(Verdict::Accepted)
    }

    /// Returns the number of incorrect responses so far.
    pub fn wrong_count(&self) -> u64 {
        self.0.lock().wrong_count
    }
}

/// A job, and its part of the queue's memory budget, which is released when the job is done.
type QueuedVerification = (VerificationJob, OwnedSemaphorePermit);

/// A handle for submitting responses to the workers. Clones share one queue.
#[derive(Clone, Debug)]
pub(crate) struct VerificationQueue {
    sender: mpsc::Sender<QueuedVerification>,
    memory_budget: Arc<Semaphore>,
    pub(crate) verdicts: VerdictBoard,
}

#[derive(Debug)]
pub(crate) struct VerificationWorkers {
    threads: Vec<JoinHandle<VerificationResults>>,
}

/// Returns the number of verification threads for a computer.
///
/// Verifying an image costs about as much as encrypting it, and the operating system divides CPU time evenly among
/// threads. To keep up, verification needs as many threads as the local nodes and the clients, which each have about
/// one per core. The cap is twice that of the clients' threads, for the same reason (see `cli.rs`).
pub(crate) fn worker_count(cores: usize) -> usize {
    (cores * 2).clamp(4, 32)
}

/// Spawns `count` worker threads.
///
/// # Errors
/// Fails if a thread cannot be spawned.
pub(crate) fn spawn_workers(
    checker: Arc<dyn ResponseChecker>,
    count: usize,
) -> std::io::Result<(VerificationQueue, VerificationWorkers)> {
    let (sender, receiver) = mpsc::channel::<QueuedVerification>(MAX_QUEUE_LENGTH);
    let receiver = Arc::new(Mutex::new(receiver));
    let verdicts = VerdictBoard::default();
    let mut threads = Vec::new();
    for number in 1..=count {
        let checker = checker.clone();
        let receiver = receiver.clone();
        let verdicts = verdicts.clone();
        let thread =
            threads::spawn(&format!("check-{number}"), move || run_worker(checker.as_ref(), &receiver, &verdicts))?;
        threads.push(thread);
    }

    let memory_budget = Arc::new(Semaphore::new(MAX_QUEUE_KIB as usize));
    let queue = VerificationQueue { sender, memory_budget, verdicts };
    Ok((queue, VerificationWorkers { threads }))
}

fn run_worker(
    checker: &dyn ResponseChecker,
    receiver: &Mutex<mpsc::Receiver<QueuedVerification>>,
    verdicts: &VerdictBoard,
) -> VerificationResults {
    let mut results = VerificationResults::default();
    loop {
        // Blocking while holding the lock is harmless: the other workers need it only to wait for a job themselves.
        let next = receiver.lock().blocking_recv();
        let Some((job, _memory_permit)) = next else { return results };
        let started_at = now();
        // Treat a panic as an incorrect response. Left uncaught, it would discard this worker's earlier results.
        let verdict = catch_unwind(AssertUnwindSafe(|| verify(checker, &job)))
            .unwrap_or_else(|_| Err("the checker panicked on this response".to_owned()));
        results.work += now().since(started_at);
        results.checked += 1;
        if let Err(reason) = &verdict
            && results.wrong.len() < MAX_LISTED_WRONG
        {
            results.wrong.push((job.index, reason.clone()));
        }
        verdicts.post(job.index, verdict);
    }
}

fn verify(checker: &dyn ResponseChecker, job: &VerificationJob) -> Result<(), String> {
    let VerificationJob { original, response, .. } = job;
    match &job.key {
        Some(key) => checker.opens(key, original, response),
        None => checker.check(&job.work, original, response),
    }
}

impl VerificationQueue {
    /// Queues a response for verification and returns the time spent blocked by backpressure.
    pub async fn submit(&self, job: VerificationJob) -> Duration {
        let started_at = now();
        // The budget counts the response's whole buffer, which may be larger than the response.
        let buffer_bytes = max_capacity(job.response.len() as u64);
        // A response larger than the whole budget takes all of it. Asking for more would wait forever.
        let size_kib = buffer_bytes.div_ceil(1024).clamp(1, u64::from(MAX_QUEUE_KIB)) as u32;
        // Only a wait for a full queue counts as backpressure, not the ordinary cost of queueing.
        let is_full = self.sender.capacity() == 0 || self.memory_budget.available_permits() < size_kib as usize;
        if let Ok(permit) = self.memory_budget.clone().acquire_many_owned(size_kib).await {
            // The send cannot fail: workers exit only after all queue handles, including this one, are dropped.
            let _ = self.sender.send((job, permit)).await;
        }
        if is_full { now().since(started_at) } else { Duration::ZERO }
    }
}

impl VerificationWorkers {
    /// Waits for the queue to drain and merges the workers' results. Blocks until every [`VerificationQueue`] is
    /// dropped.
    pub fn finish(self) -> VerificationResults {
        let mut merged = VerificationResults::default();
        for thread in self.threads {
            match thread.join() {
                Ok(results) => {
                    merged.checked += results.checked;
                    merged.wrong.extend(results.wrong);
                    merged.work += results.work;
                }
                // Checker panics are caught, so this is a bug in the worker loop.
                Err(_) => log::error!("verification worker panicked; its results are lost"),
            }
        }
        merged.wrong.sort();
        merged
    }
}

/// Compares an unsealed image with the original.
///
/// # Errors
/// Reports the offset of the first differing byte.
pub(crate) fn compare_bytes(unsealed: &[u8], original: &[u8]) -> Result<(), String> {
    if unsealed == original {
        return Ok(());
    }
    let offset = unsealed.iter().zip(original).take_while(|(left, right)| left == right).count();
    Err(format!(
        "the decrypted image differs from the original at byte {offset} ({} bytes instead of {})",
        unsealed.len(),
        original.len()
    ))
}

/// Verification results and cost.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VerificationStats {
    /// Number of responses verified.
    pub(crate) checked: u64,
    /// Number of responses that failed verification.
    pub(crate) wrong: u64,
    /// Verification time in seconds, summed over all workers.
    pub(crate) work_s: f64,
    /// Time that clients were blocked by verification backpressure, in seconds, summed over all clients. Excluded from
    /// latency.
    pub(crate) clients_waited_s: f64,
    /// Number of verification workers.
    pub(crate) workers: usize,
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::job::SealedImageEncoding;

    use super::*;

    /// Accepts a response that equals the input image.
    struct EqualityChecker;

    impl ResponseChecker for EqualityChecker {
        fn check(&self, _work: &JobSpec, image: &InputImage, response: &[u8]) -> Result<(), String> {
            compare_bytes(response, &image.bytes)
        }
    }

    fn make_job(index: u64, response: Bytes) -> VerificationJob {
        let bytes = Bytes::from_static(b"the original");
        let image = InputImage { name: "a.png".into(), format: "png", size: (1, 1), takes_label: false, bytes };
        VerificationJob {
            index,
            work: JobSpec::Seal(SealedImageEncoding::Compact),
            original: image,
            response,
            key: None,
        }
    }

    #[test]
    fn sample_has_its_size_and_covers_both_operations_of_a_mix() {
        for (size, total) in [(100, 10_000), (7, 100), (99, 100), (0, 10)] {
            let is_selected = |index: &u64| ResponseVerifyMode::Sample(size).includes(*index, total);
            let sample: Vec<u64> = (0..total).filter(is_selected).collect();
            let labels = sample.iter().filter(|index| *index % 2 == 1).count() as u64;
            assert_eq!(sample.len() as u64, size);
            assert!(size < 99 || (35..=65).contains(&labels), "{labels} of {size} are labels");
        }
    }

    #[tokio::test]
    async fn flipped_bit_is_reported_with_its_offset() {
        let (queue, workers) = spawn_workers(Arc::new(EqualityChecker), 2).unwrap();
        queue.submit(make_job(1, Bytes::from_static(b"the original"))).await;
        queue.submit(make_job(2, Bytes::from_static(b"the originam"))).await;
        queue.submit(make_job(3, Bytes::from_static(b"the"))).await;
        drop(queue);
        let results = workers.finish();
        assert_eq!(results.checked, 3);
        assert_eq!(results.wrong.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [2, 3]);
        assert!(results.wrong[0].1.contains("at byte 11"), "{}", results.wrong[0].1);
        assert!(results.wrong[1].1.contains("3 bytes instead of 12"), "{}", results.wrong[1].1);
    }

    /// Panics on one specific response.
    struct PanickingChecker;

    impl ResponseChecker for PanickingChecker {
        fn check(&self, _work: &JobSpec, _image: &InputImage, response: &[u8]) -> Result<(), String> {
            if response == b"poison" { panic!("simulated decoder panic") } else { Err("wrong".to_owned()) }
        }
    }

    #[tokio::test]
    async fn checker_panic_fails_the_response_and_preserves_other_results() {
        let (queue, workers) = spawn_workers(Arc::new(PanickingChecker), 1).unwrap();
        for (index, response) in [(1, &b"a"[..]), (2, b"poison"), (3, b"b")] {
            queue.submit(make_job(index, Bytes::from_static(response))).await;
        }
        drop(queue);
        let results = workers.finish();
        assert_eq!(results.checked, 3);
        assert_eq!(results.wrong.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [1, 2, 3]);
        assert!(results.wrong[1].1.contains("panicked"), "{}", results.wrong[1].1);
    }

    #[tokio::test]
    async fn oversized_responses_are_processed_one_at_a_time() {
        let (queue, workers) = spawn_workers(Arc::new(EqualityChecker), 1).unwrap();
        let large = Bytes::from(vec![0; (MAX_QUEUE_KIB as usize + 1) << 10]);
        for index in 0..3 {
            queue.submit(make_job(index, large.clone())).await;
        }
        drop(queue);
        assert_eq!(workers.finish().checked, 3);
    }
}
