//! Wire, log and storage types, one module per topic, and their codec.

pub mod address;
pub mod backup;
pub mod blobs;
pub mod cluster_version;
pub mod codec;
pub mod election;
pub mod election_cause;
mod election_display;
pub mod event;
pub mod forward_compat;
pub mod inbox;
pub mod invitation;
pub mod job;
pub mod kv;
pub mod ledger;
pub mod ledger_error;
pub mod log_tail;
pub mod membership;
pub mod network_faults;
pub mod peer_frame;
pub mod problem_details;
pub mod rights;
pub mod share_links;
pub mod sharing_api;
pub mod state_sync;
pub mod status;
pub mod user;
