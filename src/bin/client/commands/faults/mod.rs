//! Commands that inject node failures and network faults.

pub mod fail;
pub mod heal;
pub mod network_faults;
pub mod partition;
pub mod slow;
