//! The pure cores: state machines without a clock, without I/O and without a framework. Their only randomness comes from a seeded
//! generator. No core imports another.
//!
//! Cores that act over time have `step(now, input) -> effects`: election, liveness, presence, recovery, failure, placement, compaction,
//! blob_gc. The others have ordinary calls: the replicated state (`ledger`), the admission of jobs (`jobs`), simulated faults of links (`faults`),
//! changes of the members (`membership`), how long a leader waits for more writes (`group_commit`), and where a refused caller is sent
//! (`redirect`).

pub mod admission;
pub mod blob_gc;
pub mod compaction;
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
