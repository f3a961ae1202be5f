//! Commands that inspect and administer the cluster.

pub mod backup;
pub mod dashboard;
pub mod events;
pub mod hash;
pub mod log;
pub mod members;
pub mod shutdown;
pub mod status;
pub mod upgrade;
