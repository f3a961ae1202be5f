//! Image jobs on a node: the admission queue and the worker threads.

mod queue;
mod workers;

pub use queue::{Desk, JobOrder, Reservation};
pub(crate) use workers::random_bytes;
pub use workers::{Tools, start_workers};
