//! Cluster configuration: nodes, settings and their origins, and node secrets.
//!
//! Also contains helpers shared by the CLIs: `--version`, tilde expansion and terminal width.

mod cluster_version;
pub mod env;
mod file;
mod http;
mod legacy_defaults;
mod listing;
mod origins;
pub mod secrets;
mod sections;
mod text_encoding;
mod tilde;
mod toml_errors;
mod validate;
mod version;

pub use cluster_version::max_supported_version;
pub use file::{ClusterConfig, ConfigError, ConfiguredNode, DEFAULT_CONFIG};
pub use http::{HttpConfig, HttpTlsMode};
pub use listing::{SettingWithOrigin, SettingsByKey, format_settings};
pub use origins::SettingOrigins;
pub use sections::{ElectionConfig, ElectionStrategyName, FailureConfig, JobsConfig, LimitsConfig, RecoveryConfig};
pub use tilde::{expand_tilde, parse_arguments, parse_with_command, with_tilde_expansion};
pub use version::with_build_id;

#[cfg(test)]
mod tests;
