//! The settings that a node adds to its status, so that a load generator can state the conditions of its measurements.

use serde::{Deserialize, Serialize};

/// Response header of the status: [`ReportedSettings`] as JSON. Nodes in standby do not send it.
pub const NODE_SETTINGS: &str = "x-node-settings";

pub const DEBUG_BUILD: &str = "debug";
pub const RELEASE_BUILD: &str = "release";
/// The build profile of the running binary.
pub const CURRENT_BUILD: &str = if cfg!(debug_assertions) { DEBUG_BUILD } else { RELEASE_BUILD };

/// The settings and conditions in effect on a node. `None` means unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ReportedSettings {
    pub simulated_delay_ms: Option<u64>,
    pub waiting_per_worker: Option<u32>,
    pub strategy: Option<String>,
    /// The node's [`CURRENT_BUILD`].
    pub build: Option<String>,
    /// The `failures.random` setting.
    pub random_failures: Option<bool>,
    /// How many workers were running when another one last failed to start, unless more have run since. For a node
    /// that reports its `build`, `None` means that it has found no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker_limit: Option<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_settings_are_unknown_and_later_ones_are_ignored() {
        let json = r#"{"simulated_delay_ms": 20, "later": 1}"#;
        let settings: ReportedSettings = serde_json::from_str(json).unwrap();
        assert_eq!(settings, ReportedSettings { simulated_delay_ms: Some(20), ..ReportedSettings::default() });
    }
}
