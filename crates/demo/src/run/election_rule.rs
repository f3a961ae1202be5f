//! `--election`: the rules that a run can compare, as settings of its nodes.

use image_cloud_base::config::{ElectionConfig, ElectionStrategyName};
use image_cloud_base::id::NodeId;
use serde::{Deserialize, Serialize};

/// A heartbeat, and the election timeouts of the Raft paper. The defaults suit Raft as a fallback, and are much longer.
const RAFT_TIMINGS_MS: [u64; 3] = [35, 150, 300];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ElectionRule {
    /// The least-loaded node wins
    Load,
    /// The node with the highest ID wins, as in the classic Bully algorithm
    HighestId,
    /// The first node whose random timeout expires wins
    Raft,
}

impl ElectionRule {
    pub fn apply(self, config: &mut ElectionConfig, nodes: u16) {
        let is_raft = self == ElectionRule::Raft;
        config.strategy = if is_raft { ElectionStrategyName::Raft } else { ElectionStrategyName::Bully };
        config.prefer = (1..=nodes).rev().filter(|_| self == ElectionRule::HighestId).map(NodeId).collect();
        if is_raft && raft_timings(config) == raft_timings(&ElectionConfig::default()) {
            [config.raft_heartbeat_ms, config.raft_election_min_ms, config.raft_election_max_ms] = RAFT_TIMINGS_MS;
        }
    }

    /// Returns what a reader needs to know about the rule, given the resulting settings.
    pub fn note(self, config: &ElectionConfig) -> Option<String> {
        let [heartbeat, min, max] = raft_timings(config);
        match self {
            ElectionRule::Load => None,
            ElectionRule::HighestId => Some(
                "The highest-id election applies the classic Bully rule, but uses Image Cloud's messages and \
                 Raft's confirmation."
                    .to_owned(),
            ),
            ElectionRule::Raft => {
                Some(format!("The raft election has a {heartbeat} ms heartbeat and timeouts of {min} to {max} ms."))
            }
        }
    }
}

fn raft_timings(config: &ElectionConfig) -> [u64; 3] {
    [config.raft_heartbeat_ms, config.raft_election_min_ms, config.raft_election_max_ms]
}
