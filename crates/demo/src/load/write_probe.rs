//! Measures write availability under node failures by repeatedly setting a key in the demo's own cluster during the
//! load.
//!
//! To bound its memory in a long run, the probe merges consecutive writes into *groups*.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use image_cloud_client::api::new_request_id;
use image_cloud_protocol::kv::{KvAtomicBatch, KvBatchOperation};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

use crate::bounded_series::{BoundedSeries, Merge};

/// Delay between writes. At up to ten writes per second, the overhead is negligible.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of groups. Each write has a group of its own in runs of up to 13 minutes.
const MAX_GROUPS: usize = 8192;

/// The result of one write. Times are relative to the start of the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteProbeSample {
    pub sent: Duration,
    /// Completion time.
    pub finished: Duration,
    /// Whether the write was acknowledged, and is therefore durable on a majority of nodes.
    pub is_done: bool,
}

impl WriteProbeSample {
    fn latency(&self) -> Duration {
        self.finished.saturating_sub(self.sent)
    }
}

/// Consecutive writes, represented by the slowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteProbeGroup {
    pub slowest: WriteProbeSample,
    /// Number of acknowledged writes.
    pub done: u64,
    /// Number of failed writes.
    pub failed: u64,
}

impl From<WriteProbeSample> for WriteProbeGroup {
    fn from(sample: WriteProbeSample) -> WriteProbeGroup {
        if sample.is_done {
            WriteProbeGroup { slowest: sample, done: 1, failed: 0 }
        } else {
            WriteProbeGroup { slowest: sample, done: 0, failed: 1 }
        }
    }
}

impl Merge for Option<WriteProbeGroup> {
    fn merge(&mut self, other: Self) {
        let Some(other) = other else { return };
        let Some(group) = self else {
            *self = Some(other);
            return;
        };
        if other.slowest.latency() >= group.slowest.latency() {
            group.slowest = other.slowest;
        }
        group.done += other.done;
        group.failed += other.failed;
    }
}

struct WriteHistory {
    /// One group per time interval, or `None` if no write started in that interval.
    groups: BoundedSeries<Option<WriteProbeGroup>>,
    /// The start of the first write that is not in `groups` yet. That write is either pending or still to be sent.
    unrecorded_write_start: Duration,
}

impl WriteHistory {
    fn record(&mut self, sample: WriteProbeSample) {
        self.groups.record(sample.sent, Some(sample.into()));
        self.unrecorded_write_start = sample.finished + WRITE_INTERVAL;
    }
}

/// Writes in the background until [`finish_grouped`](WriteProbe::finish_grouped) is called.
pub(crate) struct WriteProbe {
    history: Arc<Mutex<WriteHistory>>,
    load_start: MonotonicTime,
    task: JoinHandle<()>,
}

/// A write that has been pending for longer than this when the load ends is recorded as failed.
const PENDING_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

impl WriteProbe {
    pub fn start(cluster: Cluster, load_start: MonotonicTime) -> WriteProbe {
        let groups = BoundedSeries::new(WRITE_INTERVAL, MAX_GROUPS);
        let history = Arc::new(Mutex::new(WriteHistory { groups, unrecorded_write_start: Duration::ZERO }));
        let task = tokio::spawn(write_loop(cluster, load_start, history.clone()));
        WriteProbe { history, load_start, task }
    }

    /// Stops the probe and returns all completed writes, plus the pending one if it has timed out.
    pub fn finish_grouped(self) -> Vec<WriteProbeGroup> {
        self.task.abort();
        let mut history = self.history.lock();
        // If no write is pending, `unrecorded_write_start` lies in the future and the latency is zero.
        let pending = WriteProbeSample {
            sent: history.unrecorded_write_start,
            finished: now().since(self.load_start),
            is_done: false,
        };
        if pending.latency() > PENDING_WRITE_TIMEOUT {
            history.record(pending);
        }
        history.groups.buckets().iter().flatten().copied().collect()
    }
}

async fn write_loop(cluster: Cluster, load_start: MonotonicTime, history: Arc<Mutex<WriteHistory>>) {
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
        history.lock().record(sample);
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_history_is_bounded_and_keeps_counts_and_the_slowest_write() {
        let groups = BoundedSeries::new(WRITE_INTERVAL, MAX_GROUPS);
        let mut history = WriteHistory { groups, unrecorded_write_start: Duration::ZERO };
        for number in 0..50_000 {
            let (sent, is_done) = (history.unrecorded_write_start, number != 777);
            let finished = sent + Duration::from_millis(if is_done { 5 } else { 900 });
            history.record(WriteProbeSample { sent, finished, is_done });
        }
        assert!(history.groups.buckets().len() <= MAX_GROUPS);
        let mut total = None;
        history.groups.buckets().iter().for_each(|group| total.merge(*group));
        let WriteProbeGroup { slowest, done, failed } = total.unwrap();
        assert_eq!((done, failed, (slowest.finished - slowest.sent).as_millis()), (49_999, 1, 900));
    }
}
