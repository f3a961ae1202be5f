//! Image jobs on a node: the admission queue and the worker threads.

mod queue;
mod workers;

pub(crate) use queue::ResponseMemoryGuard;
pub use queue::{JobAdmissionRequest, JobAdmissionResult, JobQueue, LoadSample};
pub(crate) use workers::random_bytes;
pub use workers::{WorkerContext, start_workers};
