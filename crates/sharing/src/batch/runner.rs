//! Works on a few items at a time, and reports them in order.

use std::ops::ControlFlow;
use std::time::Duration;

use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use image_cloud_client::api::Cluster;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::timeout;

/// The most items that have started but are not reported, unless they transfer images. It bounds both the memory for
/// images, and what is in doubt after an interruption.
const MAX_UNREPORTED: usize = 4;

/// How often to check whether there is capacity for another image. An upload that saturates the network link takes much
/// longer than this.
const CAPACITY_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `work` with each index below `count`, and passes the results to `report` in that order. Stops early if
/// `report` returns `Break`.
///
/// If the work transfers images, pass the `cluster`. Enough items then run to keep its workers busy. An item starts only
/// when the network link has spare capacity, so that waiting for the network does not count against the item's timeout.
///
/// All items share one thread, which reading a pipe blocks for any length of time. Such an item therefore starts while no
/// other runs: the earlier ones have been reported, and the timeouts of the later ones have not started.
pub async fn run_in_order<F: Future, B>(
    count: usize,
    cluster: Option<&Cluster>,
    reads_pipe: impl Fn(usize) -> bool,
    mut work: impl FnMut(usize, Turn) -> F,
    mut report: impl FnMut(usize, F::Output) -> ControlFlow<B>,
) -> ControlFlow<B> {
    // Publishes the number of reported items, for which each `Turn` waits.
    let reported_sender = watch::Sender::new(0);
    let mut running = FuturesOrdered::new();
    let mut reported_count = 0;
    while reported_count < count {
        let next_index = reported_count + running.len();
        let have_all_started = next_index >= count;
        let is_pipe_waiting = !have_all_started && !running.is_empty() && reads_pipe(next_index);
        // `None` means that the oldest item has not finished yet.
        let oldest_result = if have_all_started || is_pipe_waiting {
            // No item can start, so wait for the oldest one.
            running.next().await
        } else if running.is_empty() || has_capacity(cluster, running.len()) {
            // Start an item. One item may always run, even if the link is busy.
            let turn = Turn { index: next_index, reported_count: reported_sender.subscribe() };
            running.push_back(work(next_index, turn));
            // Poll once without waiting, so that the new item claims its share of the link before the next check.
            running.next().now_or_never().flatten()
        } else {
            // Capacity can also grow without a result: an upload ends, or a node reports its workers.
            timeout(CAPACITY_CHECK_INTERVAL, running.next()).await.unwrap_or(None)
        };

        if let Some(result) = oldest_result {
            report(reported_count, result)?;
            reported_count += 1;
            reported_sender.send_replace(reported_count);
            // Work without network requests never yields, so yield here to let the caller notice Ctrl-C. After the last
            // item, there is nothing left to interrupt.
            if reported_count < count {
                yield_now().await;
            }
        }
    }
    ControlFlow::Continue(())
}

fn has_capacity(cluster: Option<&Cluster>, unreported_count: usize) -> bool {
    match cluster {
        Some(cluster) => unreported_count < cluster.batch_size() && cluster.link_status().has_room,
        None => unreported_count < MAX_UNREPORTED,
    }
}

/// An item's place in the order. An item should wait for its turn before saving its result. Files then get the same
/// names in every run, and Ctrl-C leaves no saved result unreported.
pub struct Turn {
    index: usize,
    reported_count: watch::Receiver<usize>,
}

impl Turn {
    /// Waits until all earlier items have been reported.
    pub async fn wait(&self) {
        let mut receiver = self.reported_count.clone();
        // The runner outlives its items, so the channel stays open.
        let _ = receiver.wait_for(|count| *count >= self.index).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[tokio::test]
    async fn items_of_any_duration_are_reported_in_order_and_at_most_four_start_ahead() {
        let most_ahead = Cell::new(0);
        for seed in 0..100 {
            let mut rng = StdRng::seed_from_u64(seed);
            let count = rng.random_range(0..30);
            let delays: Vec<u32> = (0..count).map(|_| rng.random_range(0..20)).collect();
            let reported = RefCell::new(Vec::new());
            let work = async |index: usize, turn: Turn| {
                most_ahead.set(most_ahead.get().max(index + 1 - reported.borrow().len()));
                for _ in 0..delays[index] {
                    yield_now().await;
                }
                if index.is_multiple_of(3) {
                    turn.wait().await;
                    assert_eq!(reported.borrow().len(), index, "seed {seed}");
                }
                index
            };
            let report = |_, result| {
                reported.borrow_mut().push(result);
                ControlFlow::<()>::Continue(())
            };
            assert!(run_in_order(count, None, |_| false, work, report).await.is_continue());
            assert_eq!(reported.into_inner(), Vec::from_iter(0..count), "seed {seed}");
        }
        assert_eq!(most_ahead.get(), 4);
    }

    #[tokio::test]
    async fn no_other_item_runs_while_a_pipe_is_read() {
        for seed in 0..100 {
            let mut rng = StdRng::seed_from_u64(seed);
            let is_pipe: Vec<bool> = (0..20).map(|_| rng.random_bool(0.3)).collect();
            let delays: Vec<u32> = (0..20).map(|_| rng.random_range(0..5)).collect();
            let unreported = Cell::new(0);
            let work = async |index: usize, _| {
                assert!(!is_pipe[index] || unreported.get() == 0, "seed {seed}, item {index}");
                unreported.set(unreported.get() + 1);
                for _ in 0..delays[index] {
                    yield_now().await;
                }
            };
            let report = |_, ()| {
                unreported.set(unreported.get() - 1);
                ControlFlow::<()>::Continue(())
            };
            assert!(run_in_order(20, None, |index| is_pipe[index], work, report).await.is_continue());
        }
    }
}
