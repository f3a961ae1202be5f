//! State that the node actor, the services and the workers share.

mod cluster_keys;
mod event_log;
mod reachability;
mod shared;
pub(crate) mod worker_limit;

pub(crate) mod quorum;

pub(crate) use cluster_keys::{ClusterKeyFileCache, KEY_CACHE_TTL};
pub use shared::NodeLeadershipView;
pub(crate) use shared::SharedNodeState;
