//! Pure state machines ("cores") with no clock, I/O or framework dependencies. All randomness comes from a seeded
//! generator, and no core imports another.
//!
//! Time-driven cores expose `step(now, input) -> effects`: `election`, `failure_detector`, `presence`, `recovery`, `failure_injection`,
//! `placement`, `compaction` and `blob_gc`. The others use plain method calls: the replicated state (`ledger`), job
//! admission (`admission`), network fault injection (`network_faults`), membership changes (`membership`), write batching
//! (`group_commit`) and leader redirects (`redirect`).

pub mod admission;
pub mod blob_gc;
pub mod compaction;
mod deprecated;
pub mod election;
pub mod failure_detector;
pub mod failure_injection;
pub mod group_commit;
pub mod ledger;
pub mod membership;
pub mod network_faults;
pub mod placement;
pub mod presence;
pub mod recovery;
pub mod redirect;
