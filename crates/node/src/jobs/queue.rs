//! The image job queue: admits jobs (`job_admission.rs` in the core crate), passes them to the workers in a fair order
//! (`job_scheduler.rs`) and caches responses for retried requests. It also measures the node's load.
//!
//! A job is admitted, uploads its image, waits for its *turn* and runs on a worker. A [`Turn`] is the decision of
//! `queue_state.rs` on an admitted job: either a worker is free for it, or it is rejected after all, e.g. *evicted* to
//! make room for another client.
//!
//! The state is behind a mutex, because an actor would cost each upload two thread switches for a few map operations.
//! A job enters the workers' mailbox only when its turn has come, because a mailbox is unbounded and cannot be reordered.
//!
//! A [`Ticket`] is the ID of an admitted job, and a [`JobPermit`] is the guard that holds its slot in the queue.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actix::{Message, Recipient};
use bytes::Bytes;
use image_cloud_base::time;
use image_cloud_core::job_admission::{CompletedJob, JobAdmissionSettings};
use image_cloud_core::job_scheduler::{JobTerms, Ticket};
use image_cloud_image::buffers::max_capacity;
use image_cloud_image::{ImageSizeLimits, ImageTask};
use image_cloud_protocol::id::{NodeId, NodeLoad, RequestId};
use image_cloud_protocol::job::ImageJobKind;
use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::placement::NodeReport;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use super::queue_state::{AdmissionOutcome, JobQueueState, LoadSample, Turn};

/// Decode memory represented by one semaphore permit. One permit per byte would overflow tokio's 32-bit permit count.
const BYTES_PER_MEMORY_UNIT: u64 = 1024;

/// A node's job queue. Clones share the same state.
#[derive(Clone)]
pub(crate) struct JobQueue {
    shared: Arc<Mutex<SharedQueue>>,
    /// Notified whenever a job ends.
    job_ended: Arc<Notify>,
    /// The unreserved part of `decode_budget_bytes`, in units of [`BYTES_PER_MEMORY_UNIT`].
    decode_memory: Arc<Semaphore>,
    /// The memory budget for all images that are being decoded.
    decode_budget_bytes: u64,
    workers: Recipient<QueuedImageJob>,
    limits: ImageSizeLimits,
}

impl JobQueue {
    /// Creates a queue for the already running `workers`. `decode_budget_bytes` limits the total memory of
    /// concurrently decoded images.
    pub(crate) fn new(
        node: NodeId,
        settings: JobAdmissionSettings,
        decode_budget_bytes: u64,
        limits: ImageSizeLimits,
        workers: Recipient<QueuedImageJob>,
    ) -> Self {
        JobQueue {
            shared: Arc::new(Mutex::new(SharedQueue {
                state: JobQueueState::new(node, settings, time::now()),
                turn_senders: BTreeMap::new(),
            })),
            job_ended: Arc::new(Notify::new()),
            decode_memory: Arc::new(Semaphore::new((decode_budget_bytes / BYTES_PER_MEMORY_UNIT) as usize)),
            decode_budget_bytes,
            workers,
            limits,
        }
    }

    /// Returns the load with all its details.
    pub fn sample_load(&self) -> LoadSample {
        self.lock_state().sample_load(time::now())
    }

    /// Returns the time that all workers have spent on jobs.
    pub(crate) fn busy_time(&self) -> Duration {
        self.lock_state().busy_time(time::now())
    }

    /// Returns the load report for a client process. Its backlog omits that process's own jobs.
    pub(crate) fn report_to(&self, process: u64, is_active: bool) -> NodeReport {
        self.lock_state().report_to(time::now(), process, is_active)
    }

    /// Records a tick of a timer that should fire once per `interval`. Late ticks indicate CPU starvation.
    pub fn record_tick(&self, now: MonotonicTime, interval: Duration) {
        self.lock_state().external_load.record_tick(now, interval);
    }

    /// Records the total CPU time and the resident memory of this process, for the load formula.
    pub(crate) fn record_usage(&self, now: MonotonicTime, cpu_time: Duration, memory_bytes: u64) {
        self.lock_state().usage.record(now, cpu_time, memory_bytes);
    }

    #[cfg(test)]
    pub(crate) fn load_inputs(&self) -> image_cloud_load::load_formula::LoadInputs {
        self.lock_state().load_inputs(time::now())
    }

    /// Adds `load` for `duration`, replacing any load that was added before.
    pub fn set_added_load(&self, load: NodeLoad, duration: Duration) {
        self.lock_state().external_load.set_added(time::now(), load, duration);
    }

    /// Admits a job, returns the cached response for a retry, or rejects the job.
    ///
    /// # Errors
    /// Returns `Busy` with a retry delay if a limit is reached, or if the job would miss the deadline in `terms`.
    pub(crate) async fn admit(
        &self,
        request: JobAdmissionRequest,
        terms: JobTerms,
    ) -> Result<Admission, ProblemDetails> {
        // A retry replaces an earlier upload with the same ID that is stuck.
        self.shared.lock().update_and_notify(|state| state.supersede(time::now(), request.id));
        loop {
            // Subscribe before checking, to avoid a lost wakeup.
            let job_ended = self.job_ended.notified();
            let admitted_at = time::now();
            let (turn_sender, turn_receiver) = oneshot::channel();
            let outcome = self.shared.lock().try_admit(admitted_at, &request, terms, turn_sender);

            match outcome {
                AdmissionOutcome::Admitted(ticket) => {
                    let permit = JobPermit {
                        queue: self.clone(),
                        ticket,
                        admitted_at,
                        started_at: Arc::default(),
                        response_to_cache: None,
                    };
                    let job = AdmittedJob { permit, task: request.work, turn_receiver };
                    return Ok(Admission::Admitted(Box::new(job)));
                }
                AdmissionOutcome::Repeated(cached) => {
                    let is_same_job = cached.task == request.work && cached.input_bytes == request.bytes;
                    if !is_same_job {
                        return Err(ProblemDetails::reused_id(request.id));
                    }
                    return Ok(Admission::Repeated { output: cached.output, checksum: cached.input_checksum });
                }
                AdmissionOutcome::Rejected(error) => return Err(error),
                // A job with the same ID has not ended yet. Check again whenever a job ends.
                AdmissionOutcome::InProgress => job_ended.await,
            }
        }
    }

    /// Resolves when no jobs are queued or running.
    pub async fn idle(&self) {
        loop {
            // Subscribe before checking, to avoid a lost wakeup.
            let job_ended = self.job_ended.notified();
            let counters = self.lock_state().admission.counters();
            if counters.queued + counters.running == 0 {
                return;
            }
            job_ended.await;
        }
    }

    /// Accounts for a response's memory until the returned guard is dropped.
    pub fn track_response(&self, bytes: u64) -> ResponseMemoryGuard {
        // A pooled buffer can be larger than its content, so count the most that it may occupy.
        let bytes = max_capacity(bytes);
        self.lock_state().admission.begin_sending(bytes);
        ResponseMemoryGuard { queue: self.clone(), bytes }
    }

    /// Returns the unreserved part of the decode budget.
    #[cfg(test)]
    pub(crate) fn free_decode_bytes(&self) -> u64 {
        self.decode_memory.available_permits() as u64 * BYTES_PER_MEMORY_UNIT
    }

    #[cfg(test)]
    pub(crate) fn image_limits(&self) -> &ImageSizeLimits {
        &self.limits
    }

    /// Returns the number of units of `decode_memory` that a job needs.
    ///
    /// An image that exceeds the whole budget takes all of it and runs alone. Every image within the limits is thus
    /// eventually processed, and memory use is bounded by `decode_budget_bytes` or the largest image.
    fn memory_units_needed(&self, task: &ImageTask, image: &[u8]) -> Result<u32, ProblemDetails> {
        let required_bytes = match task {
            ImageTask::Seal { .. } => image_cloud_image::estimate_seal_memory(image.len() as u64),
            ImageTask::Label { .. } => {
                image_cloud_image::estimate_label_memory(image, &self.limits).map_err(|error| error.problem())?
            }
        };
        let reserved_bytes = required_bytes.min(self.decode_budget_bytes);
        Ok(reserved_bytes.div_ceil(BYTES_PER_MEMORY_UNIT) as u32)
    }

    /// Locks the state. Changes that can start or reject a job must use [`SharedQueue::update_and_notify`] instead.
    fn lock_state(&self) -> MappedMutexGuard<'_, JobQueueState<CachedJobResponse>> {
        MutexGuard::map(self.shared.lock(), |shared| &mut shared.state)
    }
}

/// The metadata of a job, known before its image is read.
#[derive(Clone, Debug)]
pub(crate) struct JobAdmissionRequest {
    /// The request ID, which retries reuse.
    pub id: RequestId,
    pub work: ImageTask,
    /// Size of the image in bytes.
    pub bytes: u64,
}

impl JobAdmissionRequest {
    /// Returns the memory to reserve for the image, in bytes, and the amount of work.
    fn memory_and_work(&self) -> (u64, JobWork) {
        let operation = match self.work {
            ImageTask::Seal { .. } => ImageJobKind::Seal,
            ImageTask::Label { .. } => ImageJobKind::Label,
        };
        (max_capacity(self.bytes), JobWork::new(operation, self.bytes))
    }
}

/// The admission result for a [`JobAdmissionRequest`].
pub(crate) enum Admission {
    /// The job's image may be read. Dropping the job releases its slot.
    Admitted(Box<AdmittedJob>),
    /// A response for this request ID is cached. It is valid only if the new image has the same CRC-32.
    Repeated { output: CompletedJob, checksum: u32 },
}

/// How a job's time divides after its upload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobStageTimes {
    /// Time spent waiting for a worker.
    pub queue: Duration,
    /// Time on the worker.
    pub work: Duration,
}

/// A job with its image, ready for a worker.
#[derive(Message)]
#[rtype(result = "Result<CompletedJob, ProblemDetails>")]
pub(crate) struct QueuedImageJob {
    /// The guard of the job's queue slot, which wraps the job's [`Ticket`].
    pub job_permit: JobPermit,
    pub task: ImageTask,
    pub image: Bytes,
    /// Reserves memory for decoding the image.
    pub memory_permit: OwnedSemaphorePermit,
}

/// A job's output and the request that produced it, so that a different request that reuses the ID can be detected.
#[derive(Clone)]
struct CachedJobResponse {
    output: CompletedJob,
    task: ImageTask,
    input_bytes: u64,
    input_checksum: u32,
}

/// The queue's state, and the requests that wait for their turn.
struct SharedQueue {
    state: JobQueueState<CachedJobResponse>,
    turn_senders: BTreeMap<Ticket, oneshot::Sender<Turn>>,
}

impl SharedQueue {
    /// Makes one attempt to admit a job. If the job is admitted, its turn will be sent to `turn_sender`.
    fn try_admit(
        &mut self,
        now: MonotonicTime,
        request: &JobAdmissionRequest,
        terms: JobTerms,
        turn_sender: oneshot::Sender<Turn>,
    ) -> AdmissionOutcome<CachedJobResponse> {
        let outcome = self.update_and_notify(|state| state.admit(now, request.id, request.memory_and_work(), terms));
        if let AdmissionOutcome::Admitted(ticket) = outcome {
            self.turn_senders.insert(ticket, turn_sender);
        }
        outcome
    }

    /// Changes the state, and then notifies each request whose job may now start or has been rejected.
    fn update_and_notify<T>(&mut self, change: impl FnOnce(&mut JobQueueState<CachedJobResponse>) -> T) -> T {
        let result = change(&mut self.state);
        for (ticket, turn) in self.state.take_turns() {
            if let Some(turn_sender) = self.turn_senders.remove(&ticket) {
                // Sending fails if the request was cancelled. Dropping its `JobPermit` then ends the job.
                let _ = turn_sender.send(turn);
            }
        }
        result
    }
}

/// A job that holds a slot in the queue.
pub(crate) struct AdmittedJob {
    permit: JobPermit,
    task: ImageTask,
    turn_receiver: oneshot::Receiver<Turn>,
}

impl AdmittedJob {
    /// Reads the image from `upload`, waits for a worker and runs the job. An eviction also aborts the upload.
    pub async fn run<E: From<ProblemDetails>>(
        self,
        upload: impl Future<Output = Result<Bytes, E>>,
    ) -> Result<(CompletedJob, JobStageTimes), E> {
        let AdmittedJob { permit: job_permit, task, mut turn_receiver } = self;
        let queue = job_permit.queue.clone();

        let image = tokio::select! {
            biased;
            // A job cannot start before its upload is complete, so a turn that arrives now is always a rejection.
            Ok(Err(rejection)) = &mut turn_receiver => return Err(rejection.into()),
            image = upload => image?,
        };
        let memory_units = queue.memory_units_needed(&task, &image)?;

        // Wait for a free worker.
        let queued_at = time::now();
        queue.shared.lock().update_and_notify(|state| state.enqueue(queued_at, job_permit.ticket));
        let turn = turn_receiver.await.map_err(|_| stopping_error())?;
        if let Err(rejection) = turn {
            return Err(rejection.into());
        }

        // Wait for the memory to decode the image.
        let decode_memory = queue.decode_memory.clone();
        let memory_permit = decode_memory.acquire_many_owned(memory_units).await.map_err(|_| stopping_error())?;

        // Run the job. The worker fills in the start time.
        let admitted_at = job_permit.admitted_at;
        let started_at_cell = job_permit.started_at.clone();
        let job = QueuedImageJob { job_permit, task, image, memory_permit };
        let job_result = queue.workers.send(job).await.map_err(|_| stopping_error())?;
        let output = job_result?;

        let started_at = started_at_cell.get().copied().unwrap_or(queued_at);
        let time_since_admission = output.took;
        let finished_at = admitted_at + time_since_admission;
        let times = JobStageTimes { queue: started_at.since(queued_at), work: finished_at.since(started_at) };
        Ok((output, times))
    }
}

/// Holds the memory reservation of an in-flight response.
pub(crate) struct ResponseMemoryGuard {
    queue: JobQueue,
    bytes: u64,
}

impl Drop for ResponseMemoryGuard {
    fn drop(&mut self) {
        self.queue.lock_state().admission.end_sending(self.bytes);
    }
}

/// The queue slot of an admitted job. It is released on drop, whether the job completes, is discarded from the workers'
/// mailbox or is abandoned by the client.
pub(crate) struct JobPermit {
    queue: JobQueue,
    ticket: Ticket,
    admitted_at: MonotonicTime,
    /// Set by the worker. It is shared with the request, which reads it after the worker has consumed the permit.
    started_at: Arc<OnceLock<MonotonicTime>>,
    /// The response to cache when the slot is released. `None` unless the job has completed.
    response_to_cache: Option<CachedJobResponse>,
}

impl JobPermit {
    /// Marks the job as running.
    pub fn start(&mut self) {
        let mut state = self.queue.lock_state();
        let started_at = *self.started_at.get_or_init(time::now);
        state.start(started_at, self.ticket);
    }

    /// Completes the job. The permit is dropped on return, which caches the output for retries with the same input.
    pub fn finish(mut self, output_image: Bytes, task: ImageTask, input_image: &[u8]) -> CompletedJob {
        let output = CompletedJob { image: output_image, took: time::now().since(self.admitted_at) };
        let input_bytes = input_image.len() as u64;
        let input_checksum = crc32fast::hash(input_image);
        self.response_to_cache = Some(CachedJobResponse { output: output.clone(), task, input_bytes, input_checksum });
        output
    }
}

impl Drop for JobPermit {
    fn drop(&mut self) {
        let response_with_size = self.response_to_cache.take().map(|response| {
            let size = max_capacity(response.output.image.len() as u64);
            (response, size)
        });

        let mut shared = self.queue.shared.lock();
        shared.turn_senders.remove(&self.ticket);
        shared.update_and_notify(|state| state.end(time::now(), self.ticket, response_with_size));
        drop(shared);
        self.queue.job_ended.notify_waiters();
    }
}

fn stopping_error() -> ProblemDetails {
    ProblemDetails::new(ProblemCode::Dropped, "the node is stopping")
}

#[cfg(test)]
mod tests {
    use actix::{Actor, AsyncContext, Context, Handler};
    use image_cloud_image::ImageAccessTerms;
    use image_cloud_protocol::job::SealedImageEncoding;

    use image_cloud_core::job_admission::JobCounters;

    use super::*;

    struct StoppedWorker;

    impl Actor for StoppedWorker {
        type Context = Context<Self>;
    }

    impl Handler<QueuedImageJob> for StoppedWorker {
        type Result = Result<CompletedJob, ProblemDetails>;

        fn handle(&mut self, _: QueuedImageJob, _context: &mut Self::Context) -> Self::Result {
            unreachable!()
        }
    }

    #[tokio::test]
    async fn job_for_stopped_workers_is_dropped_and_frees_its_slot_and_memory() {
        let settings = JobAdmissionSettings {
            workers: 1,
            waiting_per_worker: 1,
            transfer_bytes: 1 << 30,
            repeat_bytes: 1 << 20,
            simulated_load: 0.0,
            smoothing: Duration::from_secs(1),
        };
        // Dropping the context closes the mailbox.
        let workers = Context::<StoppedWorker>::new().address();
        let queue = JobQueue::new(NodeId(1), settings, 2048, ImageSizeLimits::default(), workers.recipient());
        let work = ImageTask::Seal {
            form: SealedImageEncoding::Compact,
            name: "a.png".to_owned(),
            terms: ImageAccessTerms::default(),
        };
        let request = JobAdmissionRequest { id: RequestId([1; 16]), work, bytes: 3 };
        let Ok(Admission::Admitted(job)) = queue.admit(request, JobTerms::default()).await else {
            panic!("not admitted")
        };

        let error = job.run(async { Ok::<_, ProblemDetails>(Bytes::from_static(b"png")) }).await.unwrap_err();
        assert_eq!(error, ProblemDetails::new(ProblemCode::Dropped, "the node is stopping"));
        let counters = queue.sample_load().counters;
        assert_eq!(counters, JobCounters { accepted: 1, ..JobCounters::default() });
        assert_eq!(queue.free_decode_bytes(), 2048);
    }
}
