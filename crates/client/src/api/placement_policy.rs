//! How a client chooses the node for an image job.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How a client chooses the node for an image job. All policies retry and fail over in the same way.
///
/// `RoundRobin` and `Single` are baselines for measuring what load balancing gains. With them, the client does not ask
/// the coordinator where to run a job, so the coordinator's count of placements omits those jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlacementPolicy {
    /// The coordinator places each job by load.
    #[default]
    Load,
    /// The client uses the responding nodes in turn.
    RoundRobin,
    /// The client uses the first responding node in its list.
    Single,
}

impl PlacementPolicy {
    /// The name used in flags and reports.
    pub const fn as_str(self) -> &'static str {
        match self {
            PlacementPolicy::Load => "load",
            PlacementPolicy::RoundRobin => "round-robin",
            PlacementPolicy::Single => "single",
        }
    }
}

impl fmt::Display for PlacementPolicy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}
