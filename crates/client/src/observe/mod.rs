//! Cluster monitoring: node status, the current coordinator, and events.

pub mod describe;
mod log_comparison;
mod observer;
mod overview;
mod upgrade;

pub use log_comparison::{Held, LogRow, LogTable};
pub use observer::{Look, Observer};
pub use overview::{NodeOverview, Overview};
pub use upgrade::Upgrade;
