//! The settings that a node adds to its status, so that a load generator can state the conditions of its measurements.

use serde::{Deserialize, Serialize};

use super::forward_compat::if_known;
use crate::config::{ClusterConfig, ElectionStrategyName};

/// Response header of the status: [`ReportedSettings`] as JSON. Older nodes and nodes in standby do not send it.
pub const NODE_SETTINGS: &str = "x-node-settings";

/// The settings in effect on a node, named as in the configuration. `None` means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ReportedSettings {
    pub simulated_delay_ms: Option<u64>,
    pub waiting_per_worker: Option<u32>,
    #[serde(deserialize_with = "if_known")]
    pub strategy: Option<ElectionStrategyName>,
}

impl ReportedSettings {
    pub fn from_config(config: &ClusterConfig) -> ReportedSettings {
        ReportedSettings {
            simulated_delay_ms: Some(config.jobs.simulated_delay_ms),
            waiting_per_worker: Some(config.jobs.waiting_per_worker),
            strategy: Some(config.election.strategy),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_unrecognized_settings_are_unknown() {
        let json = r#"{"simulated_delay_ms": 20, "strategy": "ring", "later": 1}"#;
        let settings: ReportedSettings = serde_json::from_str(json).unwrap();
        assert_eq!(settings, ReportedSettings { simulated_delay_ms: Some(20), ..ReportedSettings::default() });
    }
}
