//! Commands that inspect and administer the cluster.

pub mod backup;
pub mod dashboard;
pub mod events;
mod member_images;
pub mod members;
pub mod raft_log;
pub mod standby;
pub mod state_hash;
pub mod status;
pub mod upgrade;
