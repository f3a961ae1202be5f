//! The low-level cluster API: node addresses, credentials, leader discovery and errors.
//!
//! [`Cluster`] (`cluster.rs`) holds the state shared by all calls. `nodes.rs` has the calls that target a specific
//! node. `leader.rs` routes requests to the leader for `kv.rs`, `members.rs`, `backup.rs`, `upgrade.rs` and
//! `sharing.rs`, using the pure discovery logic in `leader_search.rs`. `announcer.rs` announces image jobs to one node.
//! `restore_guard.rs` checks whether a cluster that is presumed lost is still running.

pub(crate) mod announcer;
mod backup;
mod blobs;
pub(crate) mod cluster;
mod error;
pub(crate) mod http;
mod inbox;
mod kv;
mod latency;
mod leader;
mod leader_search;
mod local_address;
mod members;
mod network_faults;
pub(crate) mod node_state;
mod nodes;
mod pinned_ca;
mod relay;
mod restore_guard;
mod scheme_probe;
mod settings;
mod share_links;
mod sharing;
mod signer;
mod standby;
mod upgrade;
mod watch;

pub use backup::BackupDownload;
pub use cluster::Cluster;
pub use error::{ClientError, NodeRequestError};
pub use kv::{KvLookupResult, ReadConsistency, VersionedValue};
pub use members::MEMBERSHIP_CHANGE_TIMEOUT;
pub use network_faults::NetworkLinkFaults;
pub use nodes::{NodeStatusResult, SimulatedFailureTarget, confirmed_coordinator};
pub use restore_guard::RunningNode;
pub use scheme_probe::{detect_scheme as find_scheme, is_node_at, is_reachable};
pub use settings::{ClientCredentials, ClientSettings, NodeAddress};
pub use signer::{UserRequestSigner, new_request_id};
pub use standby::{NodeRestartOutcome, RemainingVoters};
pub use watch::KvWatchStream;
