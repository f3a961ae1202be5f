//! Response verification on worker threads, after latency has been measured: reads labels back, unseals images and
//! compares them with the originals byte for byte.
//!
//! The work queue is bounded in bytes. When it is full, backpressure delays the client's next request, and the delay is
//! recorded.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::time::now;
use image_cloud_client::Work;
use image_cloud_image::{DataKey, Limits, unseal_with};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::images::Picture;

/// Selects the responses to verify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verify {
    /// Every response.
    All,
    /// No responses.
    None,
    /// About this many responses, spread evenly over the run.
    Sample(u64),
}

impl Verify {
    /// Returns `true` if the response to request `index`, out of `total` requests, should be verified.
    pub fn includes(self, index: u64, total: u64) -> bool {
        match self {
            Verify::All => true,
            Verify::None => false,
            Verify::Sample(wanted) if wanted >= total => true,
            // True whenever `index * wanted / total` increments, which happens exactly `wanted` times at even
            // intervals.
            Verify::Sample(wanted) => {
                let steps = |number: u64| u128::from(number) * u128::from(wanted) / u128::from(total);
                steps(index + 1) > steps(index)
            }
        }
    }
}

impl std::str::FromStr for Verify {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "all" => Ok(Verify::All),
            "none" | "0" => Ok(Verify::None),
            number => number
                .parse()
                .map(Verify::Sample)
                .map_err(|_| format!("\"{text}\" is not all, none or a number of answers to check")),
        }
    }
}

impl std::fmt::Display for Verify {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Verify::All => formatter.pad("all"),
            Verify::None => formatter.pad("none"),
            Verify::Sample(count) => formatter.pad(&count.to_string()),
        }
    }
}

/// Memory budget for queued responses, in KiB. A larger response waits until the queue is empty.
const QUEUE_KIB: u32 = 256 * 1024;
/// Maximum number of queued responses.
const QUEUE_LENGTH: usize = 256;

/// Verifies that responses are correct.
pub trait Checker: Send + Sync + 'static {
    /// Verifies the response to one job.
    ///
    /// # Errors
    /// Returns a one-line reason if the response is incorrect.
    fn check(&self, work: &Work, picture: &Picture, answer: &[u8]) -> Result<(), String>;

    /// Verifies that a released key unseals the image and yields the original.
    ///
    /// # Errors
    /// Returns a one-line reason if unsealing fails or the result differs from the original.
    fn opens(&self, key: &DataKey, picture: &Picture, sealed: &[u8]) -> Result<(), String> {
        let opened = unseal_with(sealed, key, &Limits::default());
        same_bytes(&opened.map_err(|error| format!("the key does not open the picture: {error}"))?, &picture.bytes)
    }
}

/// A response awaiting verification.
#[derive(Debug)]
pub struct Check {
    /// Request index.
    pub index: u64,
    /// The requested operation.
    pub work: Work,
    /// The input image.
    pub picture: Picture,
    pub answer: Bytes,
    /// The key released to a recipient, if any, which is then used to unseal the image.
    pub key: Option<DataKey>,
}

/// Aggregated verification results.
#[derive(Debug, Default)]
pub struct Findings {
    /// Number of responses verified.
    pub checked: u64,
    /// Request index and reason for each incorrect response.
    pub wrong: Vec<(u64, String)>,
    /// Total worker time spent on verification.
    pub work: Duration,
}

type Queued = (Check, OwnedSemaphorePermit);

/// A handle for submitting responses to the workers. Clones share one queue.
#[derive(Clone, Debug)]
pub struct Queue {
    sender: mpsc::Sender<Queued>,
    memory: Arc<Semaphore>,
}

#[derive(Debug)]
pub struct Workers {
    threads: Vec<JoinHandle<Findings>>,
}

/// Spawns `count` worker threads.
///
/// # Errors
/// Fails if a thread cannot be spawned.
pub fn start(checker: Arc<dyn Checker>, count: usize) -> std::io::Result<(Queue, Workers)> {
    let (sender, receiver) = mpsc::channel::<Queued>(QUEUE_LENGTH);
    let receiver = Arc::new(Mutex::new(receiver));
    let threads = (0..count)
        .map(|number| {
            let (checker, receiver) = (checker.clone(), receiver.clone());
            std::thread::Builder::new()
                .name(format!("check-{}", number + 1))
                .spawn(move || check_all(checker.as_ref(), &receiver))
        })
        .collect::<Result<_, _>>()?;
    Ok((Queue { sender, memory: Arc::new(Semaphore::new(QUEUE_KIB as usize)) }, Workers { threads }))
}

fn check_all(checker: &dyn Checker, receiver: &Mutex<mpsc::Receiver<Queued>>) -> Findings {
    let mut findings = Findings::default();
    loop {
        // One worker blocks on the channel while the others block on the mutex, which is equivalent.
        let next = receiver.lock().blocking_recv();
        let Some((check, _memory)) = next else { return findings };
        let begin = now();
        // Treat a panic as an incorrect response. Left uncaught, it would discard this worker's earlier results.
        let run_check = || match &check.key {
            Some(key) => checker.opens(key, &check.picture, &check.answer),
            None => checker.check(&check.work, &check.picture, &check.answer),
        };
        let verdict = catch_unwind(AssertUnwindSafe(run_check))
            .unwrap_or_else(|_| Err("the check panicked on this answer".to_owned()));
        findings.work += now().since(begin);
        findings.checked += 1;
        if let Err(why) = verdict {
            findings.wrong.push((check.index, why));
        }
    }
}

impl Queue {
    /// Queues a response for verification and returns the time spent blocked by backpressure.
    pub async fn submit(&self, check: Check) -> Duration {
        let begin = now();
        let size_kib = (check.answer.len() as u64).div_ceil(1024).clamp(1, u64::from(QUEUE_KIB)) as u32;
        if let Ok(memory) = self.memory.clone().acquire_many_owned(size_kib).await {
            // The send cannot fail: workers exit only after all queue handles, including this one, are dropped.
            let _ = self.sender.send((check, memory)).await;
        }
        now().since(begin)
    }
}

impl Workers {
    /// Waits for the queue to drain and merges the workers' results. Blocks until every [`Queue`] is dropped.
    pub fn finish(self) -> Findings {
        let mut all = Findings::default();
        for thread in self.threads {
            match thread.join() {
                Ok(findings) => {
                    all.checked += findings.checked;
                    all.wrong.extend(findings.wrong);
                    all.work += findings.work;
                }
                // Checker panics are caught, so this is a bug in the worker loop.
                Err(_) => log::error!("a checking worker panicked; its findings are lost"),
            }
        }
        all.wrong.sort();
        all
    }
}

/// Compares an unsealed image with the original.
///
/// # Errors
/// Reports the offset of the first differing byte.
pub fn same_bytes(opened: &[u8], original: &[u8]) -> Result<(), String> {
    if opened == original {
        return Ok(());
    }
    let equal = opened.iter().zip(original).take_while(|(left, right)| left == right).count();
    Err(format!(
        "the opened original differs from the picture that was sent at byte {equal} ({} bytes instead of {})",
        opened.len(),
        original.len()
    ))
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::job::SealForm;

    use super::*;

    /// Accepts a response that equals the input image.
    struct SameBytes;

    impl Checker for SameBytes {
        fn check(&self, _work: &Work, picture: &Picture, answer: &[u8]) -> Result<(), String> {
            same_bytes(answer, &picture.bytes)
        }
    }

    fn check(index: u64, answer: Bytes) -> Check {
        let bytes = Bytes::from_static(b"the original");
        let picture = Picture { name: "a.png".into(), format: "png", size: (1, 1), takes_label: false, bytes };
        Check { index, work: Work::Seal(SealForm::Compact), picture, answer, key: None }
    }

    #[tokio::test]
    async fn a_flipped_bit_is_reported_with_its_position() {
        let (queue, workers) = start(Arc::new(SameBytes), 2).unwrap();
        queue.submit(check(1, Bytes::from_static(b"the original"))).await;
        queue.submit(check(2, Bytes::from_static(b"the originam"))).await;
        queue.submit(check(3, Bytes::from_static(b"the"))).await;
        drop(queue);
        let findings = workers.finish();
        assert_eq!(findings.checked, 3);
        assert_eq!(findings.wrong.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [2, 3]);
        assert!(findings.wrong[0].1.contains("at byte 11"), "{}", findings.wrong[0].1);
        assert!(findings.wrong[1].1.contains("3 bytes instead of 12"), "{}", findings.wrong[1].1);
    }

    /// Panics on one specific response.
    struct PanickingChecker;

    impl Checker for PanickingChecker {
        fn check(&self, _work: &Work, _picture: &Picture, answer: &[u8]) -> Result<(), String> {
            if answer == b"poison" { panic!("as a decoder may") } else { Err("wrong".to_owned()) }
        }
    }

    #[tokio::test]
    async fn a_panic_in_a_check_counts_as_a_wrong_answer_and_keeps_the_other_findings() {
        let (queue, workers) = start(Arc::new(PanickingChecker), 1).unwrap();
        for (index, answer) in [(1, &b"a"[..]), (2, b"poison"), (3, b"b")] {
            queue.submit(check(index, Bytes::from_static(answer))).await;
        }
        drop(queue);
        let findings = workers.finish();
        assert_eq!(findings.checked, 3);
        assert_eq!(findings.wrong.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [1, 2, 3]);
        assert!(findings.wrong[1].1.contains("panicked"), "{}", findings.wrong[1].1);
    }

    #[tokio::test]
    async fn answers_larger_than_the_queue_pass_one_at_a_time() {
        let (queue, workers) = start(Arc::new(SameBytes), 1).unwrap();
        let large = Bytes::from(vec![0; (QUEUE_KIB as usize + 1) << 10]);
        for index in 0..3 {
            queue.submit(check(index, large.clone())).await;
        }
        drop(queue);
        assert_eq!(workers.finish().checked, 3);
    }
}
