//! Works on a few items at a time, and reports them in order.

use std::ops::ControlFlow;
use std::time::Duration;

use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::api::Cluster;

/// The most items that have started but are not reported. It bounds both the memory for images, and what a user must
/// check after an interruption. docs/sharing.md promises this number.
const MAX_UNREPORTED: usize = 4;

/// How often to check whether the link has room for another image. This is short against an upload that fills a link.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `work` with each index below `count`, and passes the results to `report` in that order, until it breaks.
///
/// Work that transfers images passes its client as `link`. An item then starts only when the link has room, so that its
/// wait does not count against its timeout.
pub async fn run_in_order<F: Future, B>(
    count: usize,
    link: Option<&Cluster>,
    mut work: impl FnMut(usize, Turn) -> F,
    mut report: impl FnMut(usize, F::Output) -> ControlFlow<B>,
) -> ControlFlow<B> {
    let turns = watch::Sender::new(0);
    let mut running = FuturesOrdered::new();
    let mut reported = 0;
    while reported < count {
        let next = reported + running.len();
        let finished = if next == count || running.len() == MAX_UNREPORTED {
            running.next().await
        } else if running.is_empty() || link.is_none_or(|cluster| cluster.link_status().has_room) {
            running.push_back(work(next, Turn { index: next, reported: turns.subscribe() }));
            // The first poll lets the item claim its room.
            running.next().now_or_never().flatten()
        } else {
            timeout(ROOM_CHECK_INTERVAL, running.next()).await.ok().flatten()
        };
        if let Some(result) = finished {
            report(reported, result)?;
            reported += 1;
            turns.send_replace(reported);
            // Local work never waits, and would keep the caller from noticing Ctrl-C. A finished batch ignores it.
            if reported < count {
                yield_now().await;
            }
        }
    }
    ControlFlow::Continue(())
}

/// An item's place in the order. Work that saves its result in its turn gets the same file names in every run, and Ctrl-C
/// leaves no result unreported.
pub struct Turn {
    index: usize,
    reported: watch::Receiver<usize>,
}

impl Turn {
    /// Waits until all earlier items have been reported.
    pub async fn wait(&self) {
        let mut reported = self.reported.clone();
        // The runner outlives its items, so the channel stays open.
        let _ = reported.wait_for(|reported| *reported >= self.index).await;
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
            assert!(run_in_order(count, None, work, report).await.is_continue());
            assert_eq!(reported.into_inner(), Vec::from_iter(0..count), "seed {seed}");
        }
        assert_eq!(most_ahead.get(), 4);
    }
}
