//! Commands that inject node failures, load and network faults.

pub mod fail;
pub mod heal;
pub mod load;
pub mod network_faults;
pub mod partition;
pub mod slow;
