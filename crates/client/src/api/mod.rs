//! The low-level cluster API: node addresses, credentials, leader discovery and errors.
//!
//! [`Cluster`] (`cluster_client.rs`) holds the state shared by all calls. `node_calls.rs` has the calls that target a
//! specific node. `leader.rs` routes requests to the leader for `kv.rs`, `members.rs`, `backup.rs`, `upgrade.rs` and
//! `sharing.rs`. `client_core/` decides when and where each call is sent, and `driver/` sends it. `restore_guard.rs`
//! checks whether a cluster that is presumed lost is still running.

mod backup;
mod backup_archive;
mod blobs;
pub mod client_core;
mod closed_ports;
pub(crate) mod cluster_client;
mod discovery;
pub(crate) mod driver;
mod earlier_backup;
mod error;
pub(crate) mod http;
mod inbox;
mod join;
mod kv;
mod kv_watch;
mod leader;
mod load;
mod local_address;
mod loopback;
pub mod mailbox;
mod members;
mod network_faults;
mod node_calls;
mod node_identity;
pub mod node_poll;
mod owner;
#[cfg(test)]
mod paging_tests;
mod pinned_ca;
pub(crate) mod placement_policy;
mod relay;
mod request_signer;
mod resolver;
mod restore_guard;
mod scheme_probe;
mod settings;
mod share_links;
mod sharing;
mod standby;
mod upgrade;
mod write_guard;

pub use backup::BackupDownload;
pub use backup_archive::{BackupArchiveDownload, BackupArchiveSummary};
pub use client_core::LinkStatus;
pub use cluster_client::Cluster;
pub use discovery::follow_members;
pub use earlier_backup::keep_earlier_backup;
pub use error::{ClientError, NodeRequestError};
pub use kv::{KvLookupResult, ReadConsistency, VersionedValue};
pub use kv_watch::KvWatchStream;
pub use members::MEMBERSHIP_CHANGE_TIMEOUT;
pub use network_faults::NetworkLinkFaults;
pub use node_calls::{NodeStatusResult, SimulatedFailureTarget, confirmed_coordinator, describe_command_error};
pub use request_signer::{UserRequestSigner, new_request_id};
pub use restore_guard::RunningNode;
pub(crate) use scheme_probe::detect_scheme;
pub use scheme_probe::is_reachable;
pub use settings::{ClientCredentials, ClientSettings, NodeAddress, credentials_directory};
pub use standby::{NodeRestartOutcome, RemainingVoters};
pub use write_guard::CHECK_ADVICE;
