//! The list of placement policies. `client_core/placement.rs` implements them.
//!
//! `demo --placement` takes its values from this list, and its help from the comments on the variants.

use std::fmt;

use image_cloud_base::cli::variants;
use serde::{Deserialize, Serialize};

/// How a client chooses the node for an image job. All policies retry and fail over in the same way.
///
/// `RoundRobin` and `Single` are baselines for measuring what load balancing gains. With them, the client does not ask
/// the coordinator where to run a job, so the coordinator's count of placements omits those jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum PlacementPolicy {
    /// By load: the coordinator chooses if asking it costs little time, and otherwise the client
    #[default]
    Load,
    /// By load: clients always wait for the coordinator's choice while it responds
    Coordinator,
    /// Clients use the nodes in turn
    RoundRobin,
    /// Clients use one node, and another only if it fails
    Single,
}

impl PlacementPolicy {
    /// The name used in flags and reports: the variant's name in kebab case.
    pub const fn as_str(self) -> &'static str {
        match self {
            PlacementPolicy::Load => "load",
            PlacementPolicy::Coordinator => "coordinator",
            PlacementPolicy::RoundRobin => "round-robin",
            PlacementPolicy::Single => "single",
        }
    }

    /// Whether the policy steers jobs away from busy nodes. The demo's report needs this to name a run's bottleneck.
    pub const fn avoids_busy_nodes(self) -> bool {
        match self {
            PlacementPolicy::Load | PlacementPolicy::Coordinator => true,
            PlacementPolicy::RoundRobin | PlacementPolicy::Single => false,
        }
    }
}

impl fmt::Display for PlacementPolicy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&variants::name(self))
    }
}
