//! The image job queue: admits jobs (`crates/core/src/admission.rs`), dispatches them to the workers and caches
//! responses for retried requests.
//!
//! The admission state is behind a mutex, because an actor would cost each upload two thread switches for a few map
//! operations. The workers' mailbox is unbounded, so admission control also bounds the queue length.

use std::sync::Arc;

use actix::{Message, Recipient};
use bytes::Bytes;
use futures::future::BoxFuture;
use image_cloud_base::id::{Load, RequestId};
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::time::{self, Moment};
use image_cloud_core::admission::{Admission, Busy, Counters, Done, Jobs, Phase, Settings};
use image_cloud_image::{Limits, Task};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Decode memory represented by one semaphore permit. One permit per byte would overflow tokio's 32-bit permit count.
const PERMIT_BYTES: u64 = 1024;

/// The metadata of a job, known before its image is read.
#[derive(Clone, Debug)]
pub struct JobOrder {
    /// The request ID, which retries reuse.
    pub id: RequestId,
    pub work: Task,
    /// Size of the image in bytes.
    pub bytes: u64,
}

/// The admission result for a [`JobOrder`].
pub enum Reservation {
    /// The job is admitted and its image may be read. Dropping the callback unused releases the job's slot.
    Admitted(Promise),
    /// A response for this request ID is cached. It is valid only if the new image has the same checksum.
    Repeated {
        done: Done,
        /// CRC-32 of the original request's image.
        checksum: u32,
    },
}

/// Callback that runs an admitted job on its image.
pub type Promise = Box<dyn FnOnce(Bytes) -> BoxFuture<'static, Result<Done, Problem>> + Send>;

/// A job with its image, ready for a worker.
#[derive(Message)]
#[rtype(result = "Result<Done, Problem>")]
pub struct Order {
    /// The job's queue slot, released on drop.
    pub ticket: Ticket,
    pub work: Task,
    pub image: Bytes,
    /// Reserves memory for decoding the image.
    pub permit: OwnedSemaphorePermit,
}

/// A node's job queue. Clones share the same state.
#[derive(Clone)]
pub struct Desk {
    jobs: Arc<Mutex<Jobs<Answer>>>,
    finished: Arc<Notify>,
    decode_memory: Arc<Semaphore>,
    decode_bytes: u64,
    workers: Recipient<Order>,
    limits: Limits,
}

impl Desk {
    /// Creates a queue for the already running `workers`. `decode_bytes` limits the total memory of concurrently
    /// decoded images.
    pub fn new(settings: Settings, decode_bytes: u64, limits: Limits, workers: Recipient<Order>) -> Self {
        Desk {
            jobs: Arc::new(Mutex::new(Jobs::new(settings, time::now()))),
            finished: Arc::new(Notify::new()),
            decode_memory: Arc::new(Semaphore::new((decode_bytes / PERMIT_BYTES) as usize)),
            decode_bytes,
            workers,
            limits,
        }
    }

    /// Returns the smoothed load, the instantaneous load and the counters.
    pub fn load(&self) -> (Load, Load, Counters) {
        let mut jobs = self.jobs();
        (jobs.load(time::now()), jobs.pressure(), jobs.counters())
    }

    /// Admits a job, returns the cached response for a retry, or rejects the job.
    ///
    /// # Errors
    /// Returns `Busy` with a retry delay if a limit is reached.
    pub async fn reserve(&self, order: JobOrder) -> Result<Reservation, Problem> {
        loop {
            // Subscribe before checking, to avoid a lost wakeup.
            let finished = self.finished.notified();
            let admission = self.jobs().offer(time::now(), order.id, order.bytes);
            match admission {
                Admission::Admitted => break,
                Admission::Repeated(Answer { done, work, bytes, checksum })
                    if work == order.work && bytes == order.bytes =>
                {
                    return Ok(Reservation::Repeated { done, checksum });
                }
                Admission::Repeated(_) => return Err(Problem::reused_id(order.id)),
                Admission::Busy(busy) => return Err(refusal(busy)),
                Admission::InProgress => finished.await,
            }
        }
        let ticket = Ticket::new(self.clone(), &order);
        let desk = self.clone();
        Ok(Reservation::Admitted(Box::new(move |image| Box::pin(desk.perform(ticket, order, image)))))
    }

    async fn perform(self, ticket: Ticket, order: JobOrder, image: Bytes) -> Result<Done, Problem> {
        let decoded = match order.work {
            Task::Seal { .. } => image_cloud_image::sealing_bytes(image.len() as u64),
            Task::Label { .. } => {
                image_cloud_image::decoded_bytes(&image, &self.limits).map_err(|error| error.problem())?
            }
        };
        // An image that exceeds the whole budget takes all of it and runs alone. Every image within the limits is thus
        // eventually processed, and memory use is bounded by `decode_bytes` or the largest image.
        let permits = decoded.min(self.decode_bytes).div_ceil(PERMIT_BYTES) as u32;
        let permit = self.decode_memory.clone().acquire_many_owned(permits).await;
        let permit = permit.map_err(|_| Problem::new(ProblemCode::Dropped, "the node is stopping"))?;
        let order = Order { ticket, work: order.work, image, permit };
        match self.workers.send(order).await {
            Ok(result) => result,
            Err(error) => Err(Problem::new(ProblemCode::Dropped, format!("no worker took the job: {error}"))),
        }
    }

    /// Resolves when no jobs are queued or running.
    pub async fn idle(&self) {
        loop {
            // Subscribe before checking, to avoid a lost wakeup.
            let finished = self.finished.notified();
            let counters = self.jobs().counters();
            if counters.queued + counters.running == 0 {
                return;
            }
            finished.await;
        }
    }

    /// Accounts for a response's memory until the returned guard is dropped.
    pub fn sending(&self, bytes: u64) -> Leaving {
        self.jobs().begin_sending(bytes);
        Leaving { desk: self.clone(), bytes }
    }

    fn jobs(&self) -> MutexGuard<'_, Jobs<Answer>> {
        self.jobs.lock()
    }
}

/// Holds the memory reservation of an in-flight response.
pub struct Leaving {
    desk: Desk,
    bytes: u64,
}

impl Drop for Leaving {
    fn drop(&mut self) {
        self.desk.jobs().end_sending(self.bytes);
    }
}

/// The queue slot of an admitted job. It is released on drop, whether the job completes, is discarded from the workers'
/// queue or is abandoned by the client.
pub struct Ticket {
    desk: Desk,
    id: RequestId,
    bytes: u64,
    admitted: Moment,
    started: Option<Moment>,
    answer: Option<Answer>,
}

impl Ticket {
    fn new(desk: Desk, order: &JobOrder) -> Self {
        Ticket { desk, id: order.id, bytes: order.bytes, admitted: time::now(), started: None, answer: None }
    }

    /// Marks the job as running.
    pub fn start(&mut self) {
        let now = time::now();
        self.started = Some(now);
        self.desk.jobs().start(now);
    }

    /// Marks the job as complete and caches the output for retries with the same input.
    pub fn finish(mut self, image: Bytes, work: Task, original: &[u8]) -> Done {
        let done = Done { image, took: time::now().since(self.admitted) };
        let checksum = crc32fast::hash(original);
        self.answer = Some(Answer { done: done.clone(), work, bytes: self.bytes, checksum });
        done
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let now = time::now();
        let phase = self.started.map_or(Phase::Queued, |started| Phase::Running { took: now.since(started) });
        let answer = self.answer.take().map(|answer| {
            let size = answer.done.image.len() as u64;
            (answer, size)
        });
        self.desk.jobs().finish(now, self.id, self.bytes, phase, answer);
        self.desk.finished.notify_waiters();
    }
}

/// A job's output and the request that produced it, so that a different request that reuses the ID can be detected.
#[derive(Clone)]
struct Answer {
    done: Done,
    work: Task,
    bytes: u64,
    checksum: u32,
}

fn refusal(busy: Busy) -> Problem {
    let milliseconds = busy.retry_after.as_millis() as u64;
    let detail =
        format!("busy: the bound on {} is reached; try again in {milliseconds} ms, or at another node", busy.bound);
    Problem::new(ProblemCode::Busy, detail).retry_after(milliseconds)
}
