//! Runs the woken tasks in order. When there are none, advances the clock to the next timer.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::future::BoxFuture;
use rand::SeedableRng;
use rand::rngs::SmallRng;

/// The deadline of a timer, and a sequence number that orders equal deadlines.
pub(super) type TimerKey = (Duration, u64);

type RunQueue = Arc<Mutex<VecDeque<Arc<TaskWaker>>>>;

/// The ID of the future that was passed to [`run`].
const ROOT_TASK: u64 = 0;

thread_local! {
    static CURRENT: RefCell<Option<Scheduler>> = const { RefCell::new(None) };
}

struct Scheduler {
    elapsed: Duration,
    rng: SmallRng,
    /// Tasks and timers take their numbers from this one counter.
    last_id: u64,
    /// A task is absent while it is being polled.
    tasks: BTreeMap<u64, BoxFuture<'static, ()>>,
    timers: BTreeMap<TimerKey, Waker>,
    queue: RunQueue,
}

struct TaskWaker {
    task: u64,
    is_queued: AtomicBool,
    queue: RunQueue,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let was_queued = self.is_queued.swap(true, Ordering::Relaxed);
        if !was_queued {
            self.queue.lock().unwrap().push_back(self.clone());
        }
    }
}

impl Scheduler {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn enqueue(&self, task: u64) {
        Arc::new(TaskWaker { task, is_queued: AtomicBool::new(false), queue: self.queue.clone() }).wake();
    }

    /// Returns the next woken task. While there is none, advances the clock and fires the earliest timer.
    fn next_task(&mut self) -> Arc<TaskWaker> {
        loop {
            if let Some(waker) = self.queue.lock().unwrap().pop_front() {
                waker.is_queued.store(false, Ordering::Relaxed);
                return waker;
            }
            let ((deadline, _), waker) = self.timers.pop_first().expect("deadlock: no task or timer is left to run");
            self.elapsed = deadline;
            waker.wake();
        }
    }
}

fn with_scheduler<T>(access: impl FnOnce(&mut Scheduler) -> T) -> T {
    CURRENT.with_borrow_mut(|current| access(current.as_mut().expect("no simulation is running on this thread")))
}

/// Ends the simulation, even after a panic.
struct Shutdown;

impl Drop for Shutdown {
    fn drop(&mut self) {
        // Drop each task while the scheduler still exists and is not borrowed, because a destructor may read the clock
        // or spawn another task.
        while let Some(task) = with_scheduler(|scheduler| scheduler.tasks.pop_first()) {
            drop(task);
        }
        // Break the reference cycle between the queue and its wakers.
        with_scheduler(|scheduler| scheduler.queue.lock().unwrap().clear());
        CURRENT.take();
    }
}

/// Runs `root` and the tasks that it spawns, until `root` completes.
pub(super) fn run<F: Future>(seed: u64, root: F) -> F::Output {
    let scheduler = Scheduler {
        elapsed: Duration::ZERO,
        rng: SmallRng::seed_from_u64(seed),
        last_id: ROOT_TASK,
        tasks: BTreeMap::new(),
        timers: BTreeMap::new(),
        queue: RunQueue::default(),
    };
    scheduler.enqueue(ROOT_TASK);
    let previous = CURRENT.replace(Some(scheduler));
    assert!(previous.is_none(), "simulations cannot be nested");
    let _shutdown = Shutdown;
    let mut root = pin!(root);
    loop {
        let task_waker = with_scheduler(Scheduler::next_task);
        let id = task_waker.task;
        let waker = Waker::from(task_waker);
        let context = &mut Context::from_waker(&waker);
        if id == ROOT_TASK {
            if let Poll::Ready(output) = root.as_mut().poll(context) {
                return output;
            }
            continue;
        }
        // A task can still be woken after it has finished.
        let Some(mut task) = with_scheduler(|scheduler| scheduler.tasks.remove(&id)) else { continue };
        if task.as_mut().poll(context).is_pending() {
            with_scheduler(|scheduler| scheduler.tasks.insert(id, task));
        }
    }
}

pub(super) fn spawn(task: BoxFuture<'static, ()>) {
    with_scheduler(|scheduler| {
        let id = scheduler.next_id();
        scheduler.tasks.insert(id, task);
        scheduler.enqueue(id);
    });
}

pub(super) fn fork_rng() -> SmallRng {
    with_scheduler(|scheduler| SmallRng::from_rng(&mut scheduler.rng))
}

/// Returns the virtual time since the simulation started.
pub(super) fn elapsed() -> Duration {
    with_scheduler(|scheduler| scheduler.elapsed)
}

/// Sets a timer for a future deadline, and stores its key in `key`. If `key` is already set, only replaces that timer's
/// waker.
pub(super) fn set_timer(key: &mut Option<TimerKey>, deadline: Duration, waker: &Waker) {
    with_scheduler(|scheduler| {
        let key = *key.get_or_insert_with(|| (deadline, scheduler.next_id()));
        scheduler.timers.insert(key, waker.clone());
    });
}

/// Cancels a timer, which may have outlived its simulation.
pub(super) fn cancel_timer(key: TimerKey) {
    CURRENT.with_borrow_mut(|current| {
        let scheduler = current.as_mut()?;
        scheduler.timers.remove(&key)
    });
}
