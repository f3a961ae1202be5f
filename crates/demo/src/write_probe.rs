//! Measures write availability under node failures by repeatedly setting a key in the demo's own cluster during the
//! load.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::protocol::kv::{KvAtomicBatch, KvBatchOperation};
use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_client::Cluster;
use image_cloud_client::api::new_request_id;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

/// Delay between writes. At up to ten writes per second, the overhead is negligible.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// The result of one write. Times are relative to the start of the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteProbeSample {
    pub sent: Duration,
    /// Completion time.
    pub finished: Duration,
    /// Whether the write was acknowledged, and is therefore durable on a majority of nodes.
    pub is_done: bool,
}

/// Writes in the background until [`finish`](WriteProbe::finish) is called.
pub struct WriteProbe {
    samples: Arc<Mutex<Vec<WriteProbeSample>>>,
    load_start: MonotonicTime,
    task: JoinHandle<()>,
}

/// A write that has been pending for longer than this when the load ends is recorded as failed.
const PENDING_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

impl WriteProbe {
    pub fn start(cluster: Cluster, load_start: MonotonicTime) -> WriteProbe {
        let samples = Arc::new(Mutex::new(Vec::new()));
        let task = tokio::spawn(write_loop(cluster, load_start, samples.clone()));
        WriteProbe { samples, load_start, task }
    }

    /// Stops the probe and returns all completed writes, plus the pending one if it has timed out.
    pub fn finish(self) -> Vec<WriteProbeSample> {
        self.task.abort();
        let finished = now().since(self.load_start);
        let mut samples = std::mem::take(&mut *self.samples.lock());
        let sent = samples.last().map_or(Duration::ZERO, |last| last.finished + WRITE_INTERVAL);
        if finished.saturating_sub(sent) > PENDING_WRITE_TIMEOUT {
            samples.push(WriteProbeSample { sent, finished, is_done: false });
        }
        samples
    }
}

async fn write_loop(cluster: Cluster, load_start: MonotonicTime, samples: Arc<Mutex<Vec<WriteProbeSample>>>) {
    for sequence in 0_u64.. {
        let put = KvBatchOperation::Put {
            key: "demo/write".to_owned(),
            value: Some(sequence.to_string()),
            value_base64: None,
            expires_in_ms: None,
        };
        let sent = now().since(load_start);
        let is_done = cluster.write(new_request_id(), &KvAtomicBatch { operations: vec![put] }).await.is_ok();
        let sample = WriteProbeSample { sent, finished: now().since(load_start), is_done };
        samples.lock().push(sample);
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}
