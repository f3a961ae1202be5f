//! Cluster configuration: nodes, settings and their origins, and node secrets.
//!
//! Also contains helpers shared by the CLIs: `--version` and tilde expansion.

mod base_url;
mod bounded_file;
mod bucket_url;
mod build_id;
mod cluster_version;
pub mod data_lock;
mod decode_text_file;
mod edit_settings;
mod effective_settings;
pub mod env;
mod file;
mod http;
mod joined_node;
mod legacy_defaults;
pub mod node_ports;
pub mod secrets;
mod sections;
mod setting_origins;
mod tilde;
mod toml_errors;
mod validate;

pub use base_url::parse_base_url;
pub use bounded_file::read_bounded;
pub use bucket_url::BucketUrl;
pub use build_id::with_build_id;
pub use cluster_version::max_supported_version;
pub use decode_text_file::TextEncodingError;
pub use edit_settings::text_with_settings;
pub use effective_settings::{SettingWithOrigin, SettingsByKey, format_settings};
pub use file::{ClusterConfig, ConfigError, ConfiguredNode};
pub use http::{HttpConfig, HttpTlsMode};
pub use joined_node::{JoinStage, JoinedNode};
pub use sections::{ElectionConfig, ElectionStrategyName, FailureConfig, JobsConfig, LimitsConfig, RecoveryConfig};
pub use setting_origins::SettingOrigins;
pub use tilde::{expand_tilde, parse_with_command, with_tilde_expansion};

#[cfg(test)]
mod tests;
