//! The image job queue: admits jobs (`crates/core/src/job_admission.rs`), dispatches them to the workers and caches
//! responses for retried requests. It also measures the node's load.
//!
//! The admission state is behind a mutex, because an actor would cost each upload two thread switches for a few map
//! operations. The workers' mailbox is unbounded, so admission control also bounds the queue length.

use std::sync::Arc;
use std::time::Duration;

use actix::{Message, Recipient};
use bytes::Bytes;
use futures::future::BoxFuture;
use image_cloud_base::id::{NodeLoad, RequestId};
use image_cloud_base::protocol::job::ImageJobKind;
use image_cloud_base::protocol::load::{AddedLoad, JobWork, LoadParts, LoadReport};
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::time::{self, MonotonicTime};
use image_cloud_core::external_load::ExternalLoad;
use image_cloud_core::job_admission::{
    AdmissionController, CompletedJob, JobAdmissionDecision, JobAdmissionSettings, JobCounters, JobPhase,
    OverloadRejection,
};
use image_cloud_core::service_time::ServiceTimeEstimator;
use image_cloud_image::{ImageSizeLimits, ImageTask};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Decode memory represented by one semaphore permit. One permit per byte would overflow tokio's 32-bit permit count.
const BYTES_PER_PERMIT: u64 = 1024;

/// The metadata of a job, known before its image is read.
#[derive(Clone, Debug)]
pub struct JobAdmissionRequest {
    /// The request ID, which retries reuse.
    pub id: RequestId,
    pub work: ImageTask,
    /// Size of the image in bytes.
    pub bytes: u64,
}

impl JobAdmissionRequest {
    fn size(&self) -> JobWork {
        let operation = match self.work {
            ImageTask::Seal { .. } => ImageJobKind::Seal,
            ImageTask::Label { .. } => ImageJobKind::Label,
        };
        JobWork::new(operation, self.bytes)
    }
}

/// The admission result for a [`JobAdmissionRequest`].
pub enum JobAdmissionResult {
    /// The job is admitted and its image may be read. Dropping the callback unused releases the job's slot.
    Admitted(SubmitJobCallback),
    /// A response for this request ID is cached. It is valid only if the new image has the same checksum.
    Repeated {
        done: CompletedJob,
        /// CRC-32 of the original request's image.
        checksum: u32,
    },
}

/// Callback that runs an admitted job on its image.
pub type SubmitJobCallback = Box<dyn FnOnce(Bytes) -> BoxFuture<'static, Result<CompletedJob, ProblemDetails>> + Send>;

/// A job with its image, ready for a worker.
#[derive(Message)]
#[rtype(result = "Result<CompletedJob, ProblemDetails>")]
pub struct QueuedImageJob {
    /// The job's queue slot, released on drop.
    pub ticket: JobPermit,
    pub work: ImageTask,
    pub image: Bytes,
    /// Reserves memory for decoding the image.
    pub permit: OwnedSemaphorePermit,
}

/// A node's load at one instant.
#[derive(Clone, Copy, Debug)]
pub struct LoadSample {
    /// The smoothed load, for elections.
    pub load: NodeLoad,
    /// The instantaneous load, for job placement.
    pub pressure: NodeLoad,
    pub counters: JobCounters,
    pub report: LoadReport,
    pub added: Option<AddedLoad>,
}

/// The state machines of a [`JobQueue`]. They share one mutex, so that a [`LoadSample`] is consistent.
struct JobQueueState {
    admission: AdmissionController<CachedJobResponse>,
    service_time: ServiceTimeEstimator,
    external_load: ExternalLoad,
}

/// A node's job queue. Clones share the same state.
#[derive(Clone)]
pub struct JobQueue {
    state: Arc<Mutex<JobQueueState>>,
    simulated_load: NodeLoad,
    finished: Arc<Notify>,
    decode_memory: Arc<Semaphore>,
    decode_bytes: u64,
    workers: Recipient<QueuedImageJob>,
    limits: ImageSizeLimits,
}

impl JobQueue {
    /// Creates a queue for the already running `workers`. `decode_bytes` limits the total memory of concurrently
    /// decoded images.
    pub fn new(
        settings: JobAdmissionSettings,
        decode_bytes: u64,
        limits: ImageSizeLimits,
        workers: Recipient<QueuedImageJob>,
    ) -> Self {
        JobQueue {
            simulated_load: NodeLoad::from(settings.simulated_load),
            state: Arc::new(Mutex::new(JobQueueState {
                admission: AdmissionController::new(settings, time::now()),
                service_time: ServiceTimeEstimator::default(),
                external_load: ExternalLoad::default(),
            })),
            finished: Arc::new(Notify::new()),
            decode_memory: Arc::new(Semaphore::new((decode_bytes / BYTES_PER_PERMIT) as usize)),
            decode_bytes,
            workers,
            limits,
        }
    }

    /// Returns the smoothed load, the instantaneous load and the counters.
    pub fn load(&self) -> (NodeLoad, NodeLoad, JobCounters) {
        let LoadSample { load, pressure, counters, .. } = self.sample_load();
        (load, pressure, counters)
    }

    /// Returns the load with all its details.
    pub fn sample_load(&self) -> LoadSample {
        let mut state = self.state();
        let now = time::now();
        let added = state.external_load.added(now);
        let parts_with = |admission_load: NodeLoad, cpu_starvation| LoadParts {
            cpu_starvation,
            added: added.map(|added| added.load).unwrap_or_default(),
            // The admission controller's load consists of the jobs and the simulated load.
            ..LoadParts { simulated: self.simulated_load, ..LoadParts::default() }.with_total(admission_load)
        };
        let cpu_starvation = state.external_load.cpu_starvation();
        let parts = parts_with(state.admission.load(now), cpu_starvation);
        LoadSample {
            load: parts.total(),
            pressure: parts_with(state.admission.pressure(), cpu_starvation).total(),
            counters: state.admission.counters(),
            report: LoadReport { parts, work: state.service_time.report(now), ..LoadReport::default() },
            added,
        }
    }

    /// Records a tick of a timer that should fire once per `interval`. Late ticks indicate CPU starvation.
    pub fn record_tick(&self, now: MonotonicTime, interval: Duration) {
        self.state().external_load.record_tick(now, interval);
    }

    /// Adds `load` for `duration`, replacing any load that was added before.
    pub fn set_added_load(&self, load: NodeLoad, duration: Duration) {
        self.state().external_load.set_added(time::now(), load, duration);
    }

    /// Admits a job, returns the cached response for a retry, or rejects the job.
    ///
    /// # Errors
    /// Returns `Busy` with a retry delay if a limit is reached.
    pub async fn reserve(&self, request: JobAdmissionRequest) -> Result<JobAdmissionResult, ProblemDetails> {
        loop {
            // Subscribe before checking, to avoid a lost wakeup.
            let finished = self.finished.notified();
            match self.try_admit(&request) {
                JobAdmissionDecision::Admitted => break,
                JobAdmissionDecision::Repeated(CachedJobResponse { output: done, task: work, bytes, checksum })
                    if work == request.work && bytes == request.bytes =>
                {
                    return Ok(JobAdmissionResult::Repeated { done, checksum });
                }
                JobAdmissionDecision::Repeated(_) => return Err(ProblemDetails::reused_id(request.id)),
                JobAdmissionDecision::Busy(busy) => return Err(busy_error(busy)),
                JobAdmissionDecision::InProgress => finished.await,
            }
        }
        let job_permit = JobPermit::new(self.clone(), &request);
        let queue = self.clone();
        Ok(JobAdmissionResult::Admitted(Box::new(move |image| Box::pin(queue.execute(job_permit, request, image)))))
    }

    fn try_admit(&self, request: &JobAdmissionRequest) -> JobAdmissionDecision<CachedJobResponse> {
        let mut state = self.state();
        let decision = state.admission.try_admit(time::now(), request.id, request.bytes);
        if matches!(decision, JobAdmissionDecision::Admitted) {
            state.service_time.admit(request.size());
        }
        decision
    }

    async fn execute(
        self,
        job_permit: JobPermit,
        request: JobAdmissionRequest,
        image: Bytes,
    ) -> Result<CompletedJob, ProblemDetails> {
        let required_bytes = match request.work {
            ImageTask::Seal { .. } => image_cloud_image::estimate_seal_memory(image.len() as u64),
            ImageTask::Label { .. } => {
                image_cloud_image::estimate_label_memory(&image, &self.limits).map_err(|error| error.problem())?
            }
        };
        // An image that exceeds the whole budget takes all of it and runs alone. Every image within the limits is thus
        // eventually processed, and memory use is bounded by `decode_bytes` or the largest image.
        let permits = required_bytes.min(self.decode_bytes).div_ceil(BYTES_PER_PERMIT) as u32;
        let memory_permit = self.decode_memory.clone().acquire_many_owned(permits).await;
        let memory_permit =
            memory_permit.map_err(|_| ProblemDetails::new(ProblemCode::Dropped, "the node is stopping"))?;
        let item = QueuedImageJob { ticket: job_permit, work: request.work, image, permit: memory_permit };
        match self.workers.send(item).await {
            Ok(result) => result,
            Err(error) => {
                Err(ProblemDetails::new(ProblemCode::Dropped, format!("cannot dispatch the job to a worker: {error}")))
            }
        }
    }

    /// Resolves when no jobs are queued or running.
    pub async fn idle(&self) {
        loop {
            // Subscribe before checking, to avoid a lost wakeup.
            let finished = self.finished.notified();
            let counters = self.state().admission.counters();
            if counters.queued + counters.running == 0 {
                return;
            }
            finished.await;
        }
    }

    /// Accounts for a response's memory until the returned guard is dropped.
    pub fn track_response(&self, bytes: u64) -> ResponseMemoryGuard {
        self.state().admission.begin_sending(bytes);
        ResponseMemoryGuard { queue: self.clone(), bytes }
    }

    fn state(&self) -> MutexGuard<'_, JobQueueState> {
        self.state.lock()
    }
}

/// Holds the memory reservation of an in-flight response.
pub struct ResponseMemoryGuard {
    queue: JobQueue,
    bytes: u64,
}

impl Drop for ResponseMemoryGuard {
    fn drop(&mut self) {
        self.queue.state().admission.end_sending(self.bytes);
    }
}

/// The queue slot of an admitted job. It is released on drop, whether the job completes, is discarded from the workers'
/// queue or is abandoned by the client.
pub struct JobPermit {
    queue: JobQueue,
    id: RequestId,
    bytes: u64,
    work: JobWork,
    admitted_at: MonotonicTime,
    started_at: Option<MonotonicTime>,
    cached: Option<CachedJobResponse>,
}

impl JobPermit {
    fn new(queue: JobQueue, request: &JobAdmissionRequest) -> Self {
        JobPermit {
            queue,
            id: request.id,
            bytes: request.bytes,
            work: request.size(),
            admitted_at: time::now(),
            started_at: None,
            cached: None,
        }
    }

    /// Marks the job as running.
    pub fn start(&mut self) {
        let now = time::now();
        self.started_at = Some(now);
        let mut state = self.queue.state();
        state.admission.start(now);
        state.service_time.start(now, self.id, self.work);
    }

    /// Marks the job as complete and caches the output for retries with the same input.
    pub fn finish(mut self, image: Bytes, task: ImageTask, original: &[u8]) -> CompletedJob {
        let output = CompletedJob { image, took: time::now().since(self.admitted_at) };
        let checksum = crc32fast::hash(original);
        self.cached = Some(CachedJobResponse { output: output.clone(), task, bytes: self.bytes, checksum });
        output
    }
}

impl Drop for JobPermit {
    fn drop(&mut self) {
        let now = time::now();
        let phase =
            self.started_at.map_or(JobPhase::Queued, |started_at| JobPhase::Running { took: now.since(started_at) });
        let cached = self.cached.take().map(|cached| {
            let size = cached.output.image.len() as u64;
            (cached, size)
        });
        let mut state = self.queue.state();
        // A failed job would make a broken node seem the fastest, and a paused job would make a healthy node seem slow.
        let was_paused = self.started_at.is_some_and(|start| state.external_load.was_paused_since(now, start));
        state.service_time.finish(now, self.id, self.work, cached.is_some() && !was_paused);
        state.admission.finish(now, self.id, self.bytes, phase, cached);
        drop(state);
        self.queue.finished.notify_waiters();
    }
}

/// A job's output and the request that produced it, so that a different request that reuses the ID can be detected.
#[derive(Clone)]
struct CachedJobResponse {
    output: CompletedJob,
    task: ImageTask,
    bytes: u64,
    checksum: u32,
}

fn busy_error(busy: OverloadRejection) -> ProblemDetails {
    let retry_after_ms = busy.retry_after.as_millis() as u64;
    let detail = format!(
        "the node is busy: limit on {} reached; hint: retry in {retry_after_ms} ms or use another node",
        busy.bound
    );
    ProblemDetails::new(ProblemCode::Busy, detail).retry_after(retry_after_ms)
}
