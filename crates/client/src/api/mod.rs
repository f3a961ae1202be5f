//! Single calls to the cluster: node addresses, credentials, finding the leader, and errors.
//!
//! [`Cluster`] (`cluster.rs`) holds what all calls share. `nodes.rs` has the calls that each node answers for itself. `leader.rs` finds the
//! leader and sends it a request, for `store.rs`, `members.rs`, `backup.rs`, `upgrade.rs` and `sharing.rs`. `asking.rs` is the **pure**
//! part of `leader.rs`. `announcer.rs` announces image jobs to one node. `living.rs` checks whether a cluster that is believed lost still
//! runs.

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

pub use backup::Download;
pub use cluster::Cluster;
pub use error::{AttemptError, ClientError};
pub use kv::{Consistency, LookedUp, Value};
pub use members::CHANGE_SLACK;
pub use network_faults::LinkFaults;
pub use nodes::{FailTarget, NodeReport, confirmed_coordinator};
pub use restore_guard::Living;
pub use scheme_probe::{find as find_scheme, is_reached, node_runs_at};
pub use settings::{ClientCredentials, ClientSettings, NodeAddress};
pub use signer::{Signer, fresh_id};
pub use standby::{Restarted, VotersLeft};
pub use watch::Watch;
