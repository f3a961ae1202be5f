//! The vocabulary of all other crates: IDs, time types and units, and the types of the wire, the log and the API, with
//! one module per topic. It depends on no runtime, TLS or command-line crate.

pub mod address;
pub mod backup;
pub mod backup_archive;
pub mod blobs;
pub mod cluster_version;
pub mod codec;
pub mod election;
pub mod election_cause;
mod election_display;
pub mod election_reasons;
pub mod event;
mod forward_compat;
pub mod heartbeat_acks;
pub mod id;
pub mod inbox;
pub mod invitation;
pub mod job;
pub mod join;
pub mod kv;
pub mod ledger;
pub mod ledger_error;
pub mod load;
pub mod log_tail;
pub mod mailbox;
pub mod membership;
pub mod message_summary;
pub mod narration;
pub mod network_faults;
pub mod node_counters;
pub mod owner;
pub mod pasted_code;
pub mod peer_frame;
pub mod placement;
pub mod problem_details;
pub mod reported_settings;
pub mod rights;
pub mod secret_sync;
pub mod share_links;
pub mod sharing_api;
pub mod state_sync;
pub mod status;
pub mod time;
pub mod units;
pub mod upload_progress;
pub mod user;

// The OpenAPI document quotes the comment of `UnixMillis`, whose link has this path.
#[cfg(doc)]
use crate as protocol;
