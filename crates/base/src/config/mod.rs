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

pub use cluster_version::newest_level;
pub use file::{ClusterConfig, ConfigError, ConfiguredNode, DEFAULT_CONFIG};
pub use http::{HttpRules, HttpTls};
pub use listing::{Setting, Settings, as_file};
pub use origins::Origins;
pub use sections::{ElectionNumbers, FailureNumbers, JobNumbers, LimitNumbers, RecoveryNumbers, StrategyName};
pub use tilde::{from_home, parse_arguments, parse_as, with_home};
pub use version::with_build;

#[cfg(test)]
mod tests;
