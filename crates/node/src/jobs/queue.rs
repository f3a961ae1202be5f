//! The desk takes image jobs: it admits them (`core/jobs.rs`), passes them to the workers, and keeps answers for repeated requests.
//!
//! The admission core is behind a lock. With an actor instead, each upload would cross threads twice for a few map operations. The workers'
//! queue is unbounded, so the core also limits how many jobs wait.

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

/// How much decoding memory one permit stands for. A permit for each byte would be too many, as tokio takes their number in 32 bits.
const PERMIT_BYTES: u64 = 1024;

/// A job as it arrives, before its image is read.
#[derive(Clone, Debug)]
pub struct JobOrder {
    /// The request id, which is the same in every attempt.
    pub id: RequestId,
    pub work: Task,
    /// Size of the image in bytes.
    pub bytes: u64,
}

/// The answer to a [`JobOrder`].
pub enum Reservation {
    /// The job is admitted, and its image may be read. Dropping the promise unused frees the job's place.
    Admitted(Promise),
    /// A request with this id was answered before. The answer is valid only if the new image has the same checksum.
    Repeated {
        done: Done,
        /// CRC-32 of the image that was answered.
        checksum: u32,
    },
}

/// Does an admitted job, once it is called with the image.
pub type Promise = Box<dyn FnOnce(Bytes) -> BoxFuture<'static, Result<Done, Problem>> + Send>;

/// A job whose image has arrived, for a worker.
#[derive(Message)]
#[rtype(result = "Result<Done, Problem>")]
pub struct Order {
    /// The job's place, which is freed when the ticket is dropped.
    pub ticket: Ticket,
    pub work: Task,
    pub image: Bytes,
    /// Reserves memory for decoding the image.
    pub permit: OwnedSemaphorePermit,
}

/// The desk of one node. Clones share it.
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
    /// `workers` must have been started. `decode_bytes` limits the memory of pictures that are decoded at the same time.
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

    /// The smoothed load, the load at this moment, and the counters.
    pub fn load(&self) -> (Load, Load, Counters) {
        let mut jobs = self.jobs();
        (jobs.load(time::now()), jobs.pressure(), jobs.counters())
    }

    /// Admits a job, answers a repeated one, or refuses it.
    ///
    /// # Errors
    /// `Busy` with the time to wait.
    pub async fn reserve(&self, order: JobOrder) -> Result<Reservation, Problem> {
        loop {
            // Listen before looking, so that an end between the two is not missed.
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
        // A picture that needs more than there is for all takes all of it: it waits for the others, and they wait for it. So every picture
        // that the limits allow gets its turn, and memory stays bounded by `decode_bytes` or by the largest of them.
        let permits = decoded.min(self.decode_bytes).div_ceil(PERMIT_BYTES) as u32;
        let permit = self.decode_memory.clone().acquire_many_owned(permits).await;
        let permit = permit.map_err(|_| Problem::new(ProblemCode::Dropped, "the node is stopping"))?;
        let order = Order { ticket, work: order.work, image, permit };
        match self.workers.send(order).await {
            Ok(result) => result,
            Err(error) => Err(Problem::new(ProblemCode::Dropped, format!("no worker took the job: {error}"))),
        }
    }

    /// Resolves when no accepted job is left.
    pub async fn idle(&self) {
        loop {
            // Listen before looking, so that an end between the two is not missed.
            let finished = self.finished.notified();
            let counters = self.jobs().counters();
            if counters.queued + counters.running == 0 {
                return;
            }
            finished.await;
        }
    }

    /// Counts the memory of an answer until the returned value is dropped.
    pub fn sending(&self, bytes: u64) -> Leaving {
        self.jobs().begin_sending(bytes);
        Leaving { desk: self.clone(), bytes }
    }

    fn jobs(&self) -> MutexGuard<'_, Jobs<Answer>> {
        self.jobs.lock()
    }
}

/// An answer that is being sent.
pub struct Leaving {
    desk: Desk,
    bytes: u64,
}

impl Drop for Leaving {
    fn drop(&mut self) {
        self.desk.jobs().end_sending(self.bytes);
    }
}

/// The place of one admitted job. It is given back when the ticket is dropped, wherever that happens: at the end of the job, in
/// the worker's queue, or when the client goes away.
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

    /// Notes that a worker has begun the job.
    pub fn start(&mut self) {
        let now = time::now();
        self.started = Some(now);
        self.desk.jobs().start(now);
    }

    /// Notes that the job is done, and keeps the finished image for repetitions of the request with the same original.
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

/// A finished image, and the request that it answers. Another request that reuses the id must not get this answer.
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
