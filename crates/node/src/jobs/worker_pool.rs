//! Starts image workers when jobs need them, and stops idle ones. With a thread per core, three idle nodes on a large
//! server would use up their user's thread limit.
//!
//! The pool adds each job to a shared backlog, and wakes or starts a worker. That worker runs jobs until the backlog is
//! empty. One worker always remains, so jobs complete even if no thread can start.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use actix::dev::{MessageResponse, OneshotSender};
use actix::{Actor, Addr, Arbiter, AsyncContext, Context, Handler, Message};
use image_cloud_base::platform::process::threads;
use image_cloud_base::time;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;

use super::queue::QueuedImageJob;
use super::workers::{ImageWorker, JobResult, WorkerContext};
use crate::state::worker_limit::WorkerLimit;

/// How long an idle worker is kept, as in tokio's blocking pool.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a pool of up to `count` workers. Its backlog is unbounded, so the job queue limits its length.
/// The pool keeps `worker_limit` up to date.
pub(crate) fn start_pool(
    count: u32,
    worker_context: &Arc<WorkerContext>,
    worker_limit: Arc<WorkerLimit>,
) -> Addr<WorkerPool> {
    let pool = WorkerPool::new(count, worker_context, worker_limit);
    WorkerPool::start_in_arbiter(&Arbiter::current(), |_| pool)
}

/// An actor that passes jobs to the workers.
pub struct WorkerPool {
    workers: Vec<Addr<ImageWorker>>,
    max_workers: usize,
    worker_context: Arc<WorkerContext>,
    backlog: Arc<Mutex<Backlog<PendingJob>>>,
    /// When a worker last failed to start.
    failed_start_at: Option<MonotonicTime>,
    worker_limit: Arc<WorkerLimit>,
}

#[derive(Message)]
#[rtype(result = "()")]
struct PendingJob {
    job: QueuedImageJob,
    reply: OneshotSender<JobResult>,
}

impl Handler<PendingJob> for WorkerPool {
    type Result = ();

    fn handle(&mut self, job: PendingJob, _context: &mut Self::Context) {
        let idle_worker = self.backlog.lock().push(job);
        let Some(worker) = idle_worker.or_else(|| self.start_worker(time::now())) else {
            // The first worker to finish takes the job.
            return;
        };
        // The mailbox is unbounded, so this fails only while the node stops.
        let _ = self.workers[worker].try_send(RunJobs { worker, backlog: self.backlog.clone() });
    }
}

impl WorkerPool {
    fn new(count: u32, worker_context: &Arc<WorkerContext>, worker_limit: Arc<WorkerLimit>) -> WorkerPool {
        let backlog = Backlog { jobs: VecDeque::new(), workers: vec![WorkerState::IdleSince(time::now())] };
        WorkerPool {
            workers: vec![ImageWorker::start_thread(worker_context)],
            max_workers: count as usize,
            worker_context: Arc::clone(worker_context),
            backlog: Arc::new(Mutex::new(backlog)),
            failed_start_at: None,
            worker_limit,
        }
    }

    /// Starts another worker if possible, and returns its index.
    fn start_worker(&mut self, now: MonotonicTime) -> Option<usize> {
        let running = self.workers.len();
        // At the limit, wait until other pools may have released threads.
        let has_just_failed = self.failed_start_at.is_some_and(|at| now.since(at) < IDLE_TIMEOUT);
        if running >= self.max_workers || has_just_failed {
            return None;
        }
        let Some(worker) = threads::try_start(|| ImageWorker::start_thread(&self.worker_context)) else {
            if self.failed_start_at.is_none() {
                log::warn!(
                    "cannot start another thread, so jobs run on {running} of {} image workers; hint: raise the limit \
                     on threads (`ulimit -u`), or lower jobs.workers",
                    self.max_workers
                );
            }
            self.failed_start_at = Some(now);
            self.worker_limit.record_failed_start(running as u32);
            return None;
        };
        self.workers.push(worker);
        self.worker_limit.record_running(self.workers.len() as u32);
        self.backlog.lock().workers.push(WorkerState::Busy);
        Some(running)
    }

    fn stop_idle_workers(&mut self, now: MonotonicTime) {
        let remaining = self.backlog.lock().remove_idle_workers(now);
        // A worker's thread ends when its address is dropped.
        self.workers.truncate(remaining);
    }

    fn on_idle_timer(&mut self, context: &mut Context<Self>) {
        self.stop_idle_workers(time::now());
        // A pending timer would keep the pool alive after its job queue is gone.
        if context.connected() {
            context.run_later(IDLE_TIMEOUT, Self::on_idle_timer);
        }
    }
}

impl Actor for WorkerPool {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.set_mailbox_capacity(self.max_workers);
        context.run_later(IDLE_TIMEOUT, Self::on_idle_timer);
    }
}

impl Handler<QueuedImageJob> for WorkerPool {
    type Result = ReplyFromWorker;

    fn handle(&mut self, job: QueuedImageJob, _context: &mut Self::Context) -> ReplyFromWorker {
        ReplyFromWorker(job)
    }
}

/// Lets a worker reply directly to the request. A reply through the pool would cost another thread switch.
pub struct ReplyFromWorker(QueuedImageJob);

impl MessageResponse<WorkerPool, QueuedImageJob> for ReplyFromWorker {
    fn handle(self, context: &mut Context<WorkerPool>, reply: Option<OneshotSender<JobResult>>) {
        if let Some(reply) = reply {
            context.notify(PendingJob { job: self.0, reply });
        }
    }
}

/// Tells a worker to run jobs until the backlog is empty.
#[derive(Message)]
#[rtype(result = "()")]
struct RunJobs {
    worker: usize,
    backlog: Arc<Mutex<Backlog<PendingJob>>>,
}

impl Handler<RunJobs> for ImageWorker {
    type Result = ();

    fn handle(&mut self, message: RunJobs, _context: &mut Self::Context) {
        loop {
            let next = message.backlog.lock().take(message.worker, time::now());
            let Some(PendingJob { job, reply }) = next else { return };
            let is_cancelled = reply.is_closed();
            if !is_cancelled {
                let _ = reply.send(self.run_supervised(job));
            }
        }
    }
}

/// The waiting jobs and the workers' states. They share a lock, so that no worker falls idle while a job waits.
struct Backlog<Job> {
    jobs: VecDeque<Job>,
    workers: Vec<WorkerState>,
}

#[derive(PartialEq)]
enum WorkerState {
    Busy,
    IdleSince(MonotonicTime),
}

impl<Job> Backlog<Job> {
    /// Adds a job, and returns the worker to wake. That is the first idle one, so that the last ones can stop.
    fn push(&mut self, job: Job) -> Option<usize> {
        self.jobs.push_back(job);
        let worker = self.workers.iter().position(|state| *state != WorkerState::Busy)?;
        self.workers[worker] = WorkerState::Busy;
        Some(worker)
    }

    /// Returns the oldest job. If there is none, the worker becomes idle.
    fn take(&mut self, worker: usize, now: MonotonicTime) -> Option<Job> {
        let job = self.jobs.pop_front();
        if job.is_none() {
            self.workers[worker] = WorkerState::IdleSince(now);
        }
        job
    }

    /// Removes long-idle workers from the end of the list, and returns how many remain.
    fn remove_idle_workers(&mut self, now: MonotonicTime) -> usize {
        while self.workers.len() > 1
            && let Some(WorkerState::IdleSince(since)) = self.workers.last()
            && now.since(*since) >= IDLE_TIMEOUT
        {
            self.workers.pop();
        }
        self.workers.len()
    }
}

#[cfg(test)]
mod tests {

    use image_cloud_base::config::secrets;
    use image_cloud_image::{CoverImage, ImageSizeLimits};
    use image_cloud_protocol::id::NodeId;

    use super::*;
    use crate::state::ClusterKeyFileCache;

    /// Tries every sequence of six steps, with up to three workers.
    #[test]
    fn waiting_job_always_has_a_busy_worker() {
        for sequence in 0..6_usize.pow(6) {
            let mut now = time::now();
            let mut backlog = Backlog { jobs: VecDeque::new(), workers: vec![WorkerState::IdleSince(now)] };
            let mut busy = Vec::new();
            for step in 0..6 {
                match sequence / 6_usize.pow(step) % 6 {
                    worker @ 0..3 => {
                        if busy.contains(&worker) && backlog.take(worker, now).is_none() {
                            busy.retain(|other| *other != worker);
                        }
                    }
                    // A job arrives, and no thread can start.
                    3 => busy.extend(backlog.push(step)),
                    4 if backlog.workers.len() < 3 => {
                        busy.push(backlog.workers.len());
                        backlog.workers.push(WorkerState::Busy);
                    }
                    _ => {
                        now = now + IDLE_TIMEOUT;
                        let needed = busy.iter().max().map_or(1, |last| last + 1);
                        assert_eq!(backlog.remove_idle_workers(now), needed, "{sequence}");
                    }
                }
                assert!(backlog.jobs.is_empty() || !busy.is_empty(), "{sequence}");
            }
        }
    }

    fn pool_of_three() -> WorkerPool {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("cluster");
        secrets::load_or_create(&directory, NodeId(1)).unwrap();
        let worker_context = WorkerContext {
            keys: Arc::new(ClusterKeyFileCache::open(&directory).unwrap()),
            cluster_id: Arc::default(),
            cover: CoverImage::access_denied(),
            limits: ImageSizeLimits::default(),
            simulated_delay: Duration::ZERO,
        };
        WorkerPool::new(3, &Arc::new(worker_context), Arc::default())
    }

    #[test]
    fn pool_grows_to_its_full_size_again_after_a_rest() {
        actix::System::new().block_on(async {
            let mut pool = pool_of_three();
            let mut now = time::now();
            for round in 0..3 {
                for expected in [Some(1), Some(2), None] {
                    assert_eq!(pool.start_worker(now), expected, "round {round}");
                }
                pool.stop_idle_workers(now + IDLE_TIMEOUT);
                assert_eq!(pool.workers.len(), 3, "busy workers must remain");

                // Each worker's thread finds the backlog empty, and becomes idle.
                let busy_at = time::now();
                for (worker, address) in pool.workers.iter().enumerate() {
                    address.send(RunJobs { worker, backlog: pool.backlog.clone() }).await.unwrap();
                }
                pool.stop_idle_workers(busy_at + IDLE_TIMEOUT / 2);
                assert_eq!(pool.workers.len(), 3, "workers must outlast a short rest");

                now = time::now() + IDLE_TIMEOUT;
                pool.stop_idle_workers(now);
                assert_eq!(pool.workers.len(), 1);
            }
        });
    }

    #[test]
    fn pool_waits_after_a_failed_start_and_then_grows_to_its_full_size() {
        actix::System::new().block_on(async {
            let mut pool = pool_of_three();
            let failed_at = time::now();
            pool.failed_start_at = Some(failed_at);
            pool.worker_limit.record_failed_start(1);

            assert_eq!(pool.start_worker(failed_at + IDLE_TIMEOUT / 2), None);
            for expected in [Some(1), Some(2), None] {
                assert_eq!(pool.start_worker(failed_at + IDLE_TIMEOUT), expected);
            }
            assert_eq!(pool.worker_limit.get(), None);
        });
    }
}
