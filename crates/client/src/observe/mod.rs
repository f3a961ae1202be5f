//! Cluster monitoring: node status, the current coordinator, and events.

pub mod describe;
mod log_comparison;
mod observer;
mod overview;
mod upgrade;

pub use log_comparison::{EntryStatus, LogRow, LogTable};
pub use observer::{Observer, PollResult};
pub use overview::{NodeOverview, Overview};
pub use upgrade::UpgradeStatus;
