//! Image jobs on a node: the queue and the worker threads.

mod queue;
pub mod queue_state;
mod workers;

pub(crate) use queue::{Admission, JobStageTimes, ResponseMemoryGuard};
pub use queue::{JobAdmissionRequest, JobQueue};
pub use queue_state::LoadSample;
pub(crate) use workers::random_bytes;
pub use workers::{WorkerContext, start_workers};
