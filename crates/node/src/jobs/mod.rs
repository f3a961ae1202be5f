//! Image jobs on a node: the queue and the worker threads.

mod queue;
pub mod queue_state;
mod smoothed_usage;
mod worker_pool;
mod workers;

pub(crate) use queue::{Admission, JobAdmissionRequest, JobQueue, JobStageTimes};
pub use queue_state::LoadSample;
pub(crate) use worker_pool::start_pool;
pub(crate) use workers::{WorkerContext, random_bytes};
