//! Pure state machines ("cores") with no clock, I/O or framework dependencies. All randomness comes from a seeded
//! generator, and no core imports another.
//!
//! Time-driven cores expose `step(now, input) -> effects`: `election`, `failure_detector`, `member_presence`,
//! `node_lifecycle`, `failure_injection`, `job_placement`, `log_compaction` and `blob_lifecycle`. The others use plain method
//! calls: the replicated state (`ledger`), the job queue (`job_admission`, `job_scheduler`), network fault injection
//! (`network_faults`), membership changes (`membership`), write batching (`group_commit`), leader redirects
//! (`leader_redirect`), disk reserves (`disk_headroom`), the admin token and key retirements (`secret_sync`) and load
//! measurement (`service_time`, `external_load`).

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod blob_lifecycle;
pub mod disk_headroom;
pub mod election;
pub mod external_load;
pub mod failure_detector;
pub mod failure_injection;
pub mod group_commit;
pub mod heartbeat_filter;
pub mod job_admission;
pub mod job_placement;
pub mod job_scheduler;
pub mod leader_redirect;
pub mod ledger;
pub mod log_compaction;
pub mod member_presence;
pub mod membership;
pub mod network_faults;
pub mod node_lifecycle;
pub mod pause_detector;
pub mod secret_sync;
pub mod service_time;
