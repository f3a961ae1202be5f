//! A process supervisor for local nodes: starts, monitors, restarts and stops them.
//!
//! | Item | Purpose |
//! |---|---|
//! | [`NodeProcesses`], [`CombinedNodeLog`], [`find_free_addresses`] | Child processes, their combined log, and free ports; also used by the demo, tests and benchmarks |
//! | `restart_policy` | Pure restart policy |
//! | [`select_with_size`] | The cluster of `cloud-node up -n` |
//! | [`SettingsMerge`] | Carries the user's edits over to the configuration of `cloud-node up -n` |
//! | [`NodeRunner`] | Supervises the nodes of `cloud-node up` |
//! | [`move_ports()`] | Moves the configured nodes to free ports |
//! | [`LinkAddress`], [`update_caddyfile`] | The public address of share links, and the proxy configuration for it |
//! | [`control_socket`] | The control socket used by `cloud-node down` and other commands |
//!
//! Each node's stdin is a pipe from the runner. If the runner is killed, the pipe closes and the nodes shut down
//! cleanly.

mod address_holder;
mod builds;
mod caddyfile;
mod cluster_size;
mod combined_log;
pub mod control_socket;
mod free_ports;
mod link_address;
mod merge_settings;
mod move_ports;
mod node_data;
mod processes;
mod restart_policy;
mod supervisor;

pub use self::combined_log::{CombinedNodeLog, RotatingLogFile};
pub use address_holder::is_listening;
pub use builds::BuildComparison;
pub use caddyfile::{CaddyfileUpdate, caddyfile_path, update_caddyfile};
pub use cluster_size::{discard_unused_config, select_with_size};
pub use free_ports::{find_free_addresses, find_free_addresses_with_offset};
pub use link_address::LinkAddress;
pub use merge_settings::SettingsMerge;
pub use move_ports::{MovePortsError, MovedCluster, move_ports};
pub use processes::{NodeProcesses, StdinHandles};
pub use supervisor::{NodeRunner, NodeRunnerConfig, ProgressSender};
