//! Image workers. They run on dedicated low-priority threads, so that image jobs never delay heartbeats or Raft.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actix::{Actor, Addr, SyncArbiter, SyncContext};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use image_cloud_base::{thread_scheduling, time};
use image_cloud_core::job_admission::CompletedJob;
use image_cloud_image::buffer_pool::process_pool as shared_buffer_pool;
use image_cloud_image::{
    BufferPool, ClusterId, CoverImage, DataKey, ImageError, ImageNonce, ImageSizeLimits, ImageTask, SealKeys,
    SealOptions, buffers,
};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::units::format::format_size;

use super::queue::QueuedImageJob;
use crate::console;
use crate::panic_injection::panic_if_requested;
use crate::state::ClusterKeyFileCache;
use crate::supervisor::{Supervisor, isolate};

/// Keys, limits and settings shared by all workers.
pub(crate) struct WorkerContext {
    /// The cluster keys that encrypt the header of a sealed (encrypted) image.
    pub keys: Arc<ClusterKeyFileCache>,
    /// Unset until the node learns the cluster ID. Seal jobs fail until then.
    pub cluster_id: Arc<OnceLock<ClusterId>>,
    /// The image that a sealed file displays, e.g. *Access Denied*.
    pub cover: CoverImage,
    pub limits: ImageSizeLimits,
    /// Minimum duration of a job. Faster jobs sleep to simulate heavier work.
    pub simulated_delay: Duration,
}

pub(super) type JobResult = Result<CompletedJob, ProblemDetails>;

/// An actor that processes image jobs on its own thread.
pub struct ImageWorker {
    worker_context: Arc<WorkerContext>,
    supervisor: Supervisor,
}

impl Actor for ImageWorker {
    type Context = SyncContext<Self>;

    fn started(&mut self, _context: &mut Self::Context) {
        thread_scheduling::set_background_scheduling();
    }
}

impl ImageWorker {
    /// Starts one worker. Panics if its thread cannot start.
    pub(super) fn start_thread(worker_context: &Arc<WorkerContext>) -> Addr<ImageWorker> {
        let worker_context = Arc::clone(worker_context);
        let supervisor = Supervisor::current();
        SyncArbiter::start(1, move || ImageWorker {
            worker_context: Arc::clone(&worker_context),
            supervisor: supervisor.clone(),
        })
    }

    pub(super) fn run_supervised(&self, job: QueuedImageJob) -> JobResult {
        // The result is `None` after a panic, which makes the supervisor stop the node.
        let result = self.supervisor.run_thread(|| self.run_job(job));
        result.unwrap_or_else(|| Err(ProblemDetails::new(ProblemCode::Dropped, "the node is stopping")))
    }

    fn run_job(&self, job: QueuedImageJob) -> JobResult {
        let QueuedImageJob { mut job_permit, task, image, memory_permit } = job;
        panic_if_requested("image-worker");
        job_permit.start();
        let started = time::now();

        // `isolate` turns a panic into `None`, so a decoder that panics on a malicious file fails only this request.
        let outcome = isolate(|| self.process(&task, &image, &mut shared_buffer_pool()).map(buffers::freeze));
        drop(memory_permit);
        let output = match outcome {
            Some(result) => result?,
            None => {
                let detail = "cannot decode the file: it is corrupt or malicious";
                return Err(ProblemDetails::new(ProblemCode::BadImage, detail));
            }
        };

        let elapsed = time::now().since(started);
        let remaining_delay = self.worker_context.simulated_delay.saturating_sub(elapsed);
        if !remaining_delay.is_zero() {
            std::thread::sleep(remaining_delay);
        }

        // The job ran here, and was not placed on another node.
        let placed_on = None;
        console::show_job(placed_on, || {
            let verb = match task {
                ImageTask::Seal { .. } => "encrypted",
                ImageTask::Label { .. } => "labeled",
            };
            let size = format_size(image.len() as u64);
            let took_ms = time::now().since(started).as_secs_f64() * 1000.0;
            format!("{verb} an image of {size} in {took_ms:.1} ms")
        });
        Ok(job_permit.finish(output, task, &image))
    }

    fn process(&self, task: &ImageTask, file: &[u8], pool: &mut BufferPool) -> Result<Vec<u8>, ProblemDetails> {
        panic_if_requested("decoder");
        let image_error = |error: ImageError| error.problem();
        match task {
            ImageTask::Label { label, form } => {
                image_cloud_image::label(file, label, &self.worker_context.limits, *form, pool).map_err(image_error)
            }
            ImageTask::Seal { form, name, terms } => {
                let Some(cluster_id) = self.worker_context.cluster_id.get() else {
                    let detail = "this node has no cluster ID yet; it can encrypt images only after the first election";
                    return Err(ProblemDetails::new(ProblemCode::NoClusterId, detail));
                };
                let keys = SealKeys {
                    cluster_key: self.worker_context.keys.current(),
                    cluster_id: *cluster_id,
                    image_nonce: ImageNonce(random_bytes()?),
                    data_key: DataKey(random_bytes()?),
                };
                let options =
                    SealOptions { cover: self.worker_context.cover.clone(), form: *form, terms: terms.clone() };
                image_cloud_image::seal(file, name, &keys, &options, &self.worker_context.limits, pool)
                    .map_err(image_error)
            }
        }
    }
}

/// Returns cryptographically secure random bytes.
pub fn random_bytes<const N: usize>() -> Result<[u8; N], ProblemDetails> {
    let mut bytes = [0; N];
    let result = SystemRandom::new().fill(&mut bytes);
    result.map_err(|_| ProblemDetails::new(ProblemCode::Internal, "the system random number generator failed"))?;
    Ok(bytes)
}
