//! Moves request records from the clients to a [`RecordSink`] on a dedicated thread, so that no client waits for
//! formatting or the disk. Records reach the sink in order of completion, with the result of their verification.
//!
//! That result is the record's *verdict*. The verification workers post it on a [`VerdictBoard`], often after the
//! record has arrived here.

use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::Duration;

use image_cloud_base::platform::process::threads;
use image_cloud_web::dashboard::request_stats::{LateResponse, SharedRequestStats, record_warm_up};
use tokio::sync::mpsc;

use crate::load::request_record::{LoadRequestOutcome, LoadRequestRecord};
use crate::load::verification_workers::{Verdict, VerdictBoard};

/// Number of records that may wait while the disk stalls before clients have to wait too.
const CHANNEL_CAPACITY: usize = 16_384;
/// Records come from several threads, so they can arrive out of order. Each is held back this long for earlier ones.
const REORDER_WINDOW: Duration = Duration::from_secs(1);

/// The destination of a run's records.
pub(crate) trait RecordSink: Send + 'static {
    fn accept(&mut self, record: LoadRequestRecord);
}

impl RecordSink for Vec<LoadRequestRecord> {
    fn accept(&mut self, record: LoadRequestRecord) {
        self.push(record);
    }
}

/// What the live statistics need to know about a run's warm-up.
#[derive(Clone, Copy)]
pub(crate) struct WarmUp {
    pub length: Duration,
    /// `None` in an open loop.
    pub closed_loop_clients: Option<u32>,
}

/// The recording thread.
pub(crate) struct RequestRecorder<S> {
    thread: JoinHandle<ReorderBuffer<S>>,
}

impl<S: RecordSink> RequestRecorder<S> {
    /// Starts the thread, and returns the channel for the clients' records. The thread also updates `live_stats` for
    /// the live page.
    pub fn start(
        sink: S,
        verdicts: VerdictBoard,
        live_stats: SharedRequestStats,
        warm_up: WarmUp,
    ) -> std::io::Result<(mpsc::Sender<LoadRequestRecord>, RequestRecorder<S>)> {
        let (sender, mut receiver) = mpsc::channel::<LoadRequestRecord>(CHANNEL_CAPACITY);
        let thread = threads::spawn("recorder", move || {
            let mut buffer = ReorderBuffer { sink, verdicts, held: BTreeMap::new() };
            while let Some(record) = receiver.blocking_recv() {
                update_live_stats(&live_stats, &record, warm_up);
                if record.is_warm_up {
                    // Warm-up records are neither verified nor measured, so they bypass the buffer.
                    buffer.sink.accept(record);
                } else {
                    buffer.push(record);
                }
            }
            buffer
        })?;
        Ok((sender, RequestRecorder { thread }))
    }

    /// Blocks until all senders are dropped, and returns the sink, or `None` if the thread panicked. Call this after
    /// verification has finished.
    pub fn finish(self) -> Option<S> {
        let buffer = self.thread.join().ok()?;
        Some(buffer.finish())
    }
}

fn update_live_stats(live_stats: &SharedRequestStats, record: &LoadRequestRecord, warm_up: WarmUp) {
    if record.is_warm_up {
        let latency = if record.successful_node().is_some() { Some(record.latency()) } else { None };
        // The time is `None` if the request finished before the warm-up ended.
        let time_after_warm_up = record.finished.checked_sub(warm_up.length);
        let closed_loop_clients = warm_up.closed_loop_clients;
        let late = time_after_warm_up.map(|run_time| {
            let share = if closed_loop_clients.is_some() { record.work_share_in(run_time) } else { 1.0 };
            LateResponse { run_time, share, closed_loop_clients }
        });
        record_warm_up(live_stats, latency, late);
    } else {
        let success = record.successful_node().map(|node| (node, record.latency()));
        live_stats.record(success);
    }
}

/// Holds records until they are in order and verified.
struct ReorderBuffer<S> {
    sink: S,
    verdicts: VerdictBoard,
    /// Records by completion time and index.
    held: BTreeMap<(Duration, u64), LoadRequestRecord>,
}

impl<S: RecordSink> ReorderBuffer<S> {
    /// Adds a record, and releases those older than the reorder window, up to the first that awaits its verdict.
    fn push(&mut self, record: LoadRequestRecord) {
        let newest_finish_time = record.finished;
        self.held.insert((record.finished, record.index), record);
        while let Some(oldest) = self.held.first_entry()
            && oldest.get().finished + REORDER_WINDOW <= newest_finish_time
        {
            let verdict = self.verdicts.take(oldest.get().index);
            // `take` leaves a pending verdict on the board, so the next `push` checks it again.
            if verdict == Verdict::Pending {
                break;
            }
            let released = oldest.remove();
            self.sink.accept(with_verdict(released, verdict));
        }
    }

    /// Releases all records. Verification has finished by then.
    fn finish(mut self) -> S {
        for record in self.held.into_values() {
            let verdict = self.verdicts.take(record.index);
            self.sink.accept(with_verdict(record, verdict));
        }
        self.sink
    }
}

fn with_verdict(mut record: LoadRequestRecord, verdict: Verdict) -> LoadRequestRecord {
    if let Verdict::Wrong(why) = verdict
        && let Some(node) = record.successful_node()
    {
        record.outcome = LoadRequestOutcome::Wrong { node, why };
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::success_record;

    fn new_buffer() -> ReorderBuffer<Vec<LoadRequestRecord>> {
        ReorderBuffer { sink: Vec::new(), verdicts: VerdictBoard::default(), held: BTreeMap::new() }
    }

    #[test]
    fn records_are_released_in_order_and_only_recent_ones_are_held() {
        let mut buffer = new_buffer();
        // Swap each pair of records, which complete 100 ms apart.
        for index in (0..1000).map(|position| position ^ 1) {
            buffer.push(success_record(index, 1, 0, index * 100));
            assert!(buffer.held.len() <= 11);
        }
        assert!(buffer.finish().iter().map(|record| record.index).eq(0..1000));
    }

    #[test]
    fn record_waits_for_its_verdict() {
        let mut buffer = new_buffer();
        [0, 2].into_iter().for_each(|index| buffer.verdicts.mark_pending(index));
        (0..3).for_each(|index| buffer.push(success_record(index, 1, 0, index * 5000)));
        assert!(buffer.sink.is_empty());
        buffer.verdicts.post(0, Err("differs".to_owned()));
        buffer.push(success_record(3, 1, 0, 15_000));
        assert_eq!(buffer.sink.len(), 2);
        buffer.verdicts.post(2, Err("differs".to_owned()));
        let records = buffer.finish();
        let failures: Vec<_> = records.iter().map(LoadRequestRecord::failure).collect();
        assert_eq!(failures, [Some("wrong_answer"), None, Some("wrong_answer"), None]);
    }
}
