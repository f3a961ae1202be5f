//! `--election`: selects the rule by which the demo's nodes elect their coordinator, so that runs can compare rules.

use image_cloud_base::config::{ElectionConfig, ElectionStrategyName};
use image_cloud_protocol::id::NodeId;
use serde::{Deserialize, Serialize};

// `--election raft` uses the election timeouts of the Raft paper. The nodes' default timings are much longer, because
// Raft's election is normally only a fallback.
const RAFT_HEARTBEAT_MS: u64 = 35;
const RAFT_ELECTION_MIN_MS: u64 = 150;
const RAFT_ELECTION_MAX_MS: u64 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ElectionRule {
    /// The least-loaded node wins
    Load,
    /// The node with the highest ID wins each election
    HighestId,
    /// The first node whose random timeout expires wins
    Raft,
}

impl ElectionRule {
    /// Returns the rule that nodes with these settings follow. This is the inverse of [`Self::apply`].
    pub fn from_settings(strategy: ElectionStrategyName, prefers_highest_id: bool) -> ElectionRule {
        match strategy {
            ElectionStrategyName::Bully if prefers_highest_id => ElectionRule::HighestId,
            ElectionStrategyName::Bully => ElectionRule::Load,
            ElectionStrategyName::Raft => ElectionRule::Raft,
        }
    }

    /// Configures a cluster of `nodes` nodes for this rule. Raft timings that the user has configured are kept.
    /// Reports name the rule by these settings, so [`Self::from_settings`] must recognize them.
    pub fn apply(self, config: &mut ElectionConfig, nodes: u16) {
        config.strategy = match self {
            ElectionRule::Load | ElectionRule::HighestId => ElectionStrategyName::Bully,
            ElectionRule::Raft => ElectionStrategyName::Raft,
        };
        config.prefer = match self {
            ElectionRule::HighestId => (1..=nodes).rev().map(NodeId).collect(),
            ElectionRule::Load | ElectionRule::Raft => Vec::new(),
        };
        let relies_on_raft_timeouts = match self {
            ElectionRule::Raft => true,
            ElectionRule::Load | ElectionRule::HighestId => false,
        };
        if relies_on_raft_timeouts && has_default_raft_timings(config) {
            config.raft_heartbeat_ms = RAFT_HEARTBEAT_MS;
            config.raft_election_min_ms = RAFT_ELECTION_MIN_MS;
            config.raft_election_max_ms = RAFT_ELECTION_MAX_MS;
        }
    }

    /// Returns the report's note about the rule. `config` is the result of [`Self::apply`].
    pub fn note(self, config: &ElectionConfig) -> Option<String> {
        match self {
            ElectionRule::Load => None,
            ElectionRule::HighestId => Some(
                "The highest-id election picks the highest ID, with Image Cloud's messages and Raft's confirmation. \
                 Unlike in classic Bully, a returning node with a higher ID takes over only after the delay of the \
                 transfer policy."
                    .to_owned(),
            ),
            ElectionRule::Raft => Some(format!(
                "The raft election has a {} ms heartbeat and timeouts of {} to {} ms.",
                config.raft_heartbeat_ms, config.raft_election_min_ms, config.raft_election_max_ms
            )),
        }
    }
}

fn has_default_raft_timings(config: &ElectionConfig) -> bool {
    let default = ElectionConfig::default();
    config.raft_heartbeat_ms == default.raft_heartbeat_ms
        && config.raft_election_min_ms == default.raft_election_min_ms
        && config.raft_election_max_ms == default.raft_election_max_ms
}
