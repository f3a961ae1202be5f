//! Measures write availability under node failures by repeatedly setting a key in the demo's own cluster during the
//! load.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::protocol::kv::{Batch, BatchOperation};
use image_cloud_base::time::{Moment, now};
use image_cloud_client::Cluster;
use image_cloud_client::api::fresh_id;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

/// Delay between writes. At up to ten writes per second, the overhead is negligible.
const PAUSE: Duration = Duration::from_millis(100);

/// The result of one write. Times are relative to the start of the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write {
    pub sent: Duration,
    /// Completion time.
    pub finished: Duration,
    /// Whether the write was acknowledged, and is therefore durable on a majority of nodes.
    pub is_done: bool,
}

/// Writes in the background until [`finish`](Writer::finish) is called.
pub struct Writer {
    writes: Arc<Mutex<Vec<Write>>>,
    load_began: Moment,
    task: JoinHandle<()>,
}

/// A write that has been pending for longer than this when the load ends is recorded as failed.
const PATIENCE: Duration = Duration::from_secs(1);

impl Writer {
    pub fn start(cluster: Cluster, load_began: Moment) -> Writer {
        let writes = Arc::new(Mutex::new(Vec::new()));
        let task = tokio::spawn(write_repeatedly(cluster, load_began, writes.clone()));
        Writer { writes, load_began, task }
    }

    /// Stops the probe and returns all completed writes, plus the pending one if it has timed out.
    pub fn finish(self) -> Vec<Write> {
        self.task.abort();
        let finished = now().since(self.load_began);
        let mut writes = std::mem::take(&mut *self.writes.lock());
        let sent = writes.last().map_or(Duration::ZERO, |last| last.finished + PAUSE);
        if finished.saturating_sub(sent) > PATIENCE {
            writes.push(Write { sent, finished, is_done: false });
        }
        writes
    }
}

async fn write_repeatedly(cluster: Cluster, load_began: Moment, writes: Arc<Mutex<Vec<Write>>>) {
    for number in 0_u64.. {
        let put = BatchOperation::Put {
            key: "demo/write".to_owned(),
            value: Some(number.to_string()),
            value_base64: None,
            expires_in_ms: None,
        };
        let sent = now().since(load_began);
        let is_done = cluster.write(fresh_id(), &Batch { operations: vec![put] }).await.is_ok();
        let write = Write { sent, finished: now().since(load_began), is_done };
        writes.lock().push(write);
        tokio::time::sleep(PAUSE).await;
    }
}
