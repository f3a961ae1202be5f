//! The process of a node: its options, how it starts, takes part, stops and stands by. Only this folder knows all parts of a node.

mod address_changes;
mod bind_policy;
mod cluster_version;
mod composition;
mod data_loss;
mod fd_limit;
mod heartbeats;
mod housekeeping;
mod inbound;
mod lan;
pub mod log_position;
mod network;
mod options;
mod presence;
mod raft_status_log;
mod settings;
mod share_link_listener;
mod shutdown;
mod standby;
mod startup;

use std::sync::atomic::{AtomicBool, Ordering};

use log::LevelFilter;

pub use lan::home_addresses;
pub use options::NodeOptions;
pub use startup::run;

/// Logs to standard error as `RUST_LOG` says. Without it, nodes log at `level`, or else at info, and libraries log little.
pub fn init_logging(level: Option<LevelFilter>) {
    // If `RUST_LOG` is only a level, it is for the nodes, and libraries stay as quiet as without it.
    let of_variable = std::env::var("RUST_LOG").ok().and_then(|text| text.trim().parse().ok());
    let level = of_variable.or(level);
    // Strangers can send anything to a port. That is no error of this node and must not fill its log. Faults of `openraft` are logged by
    // our `raft` module. The level may change while the node runs (`set_log_level`), so the filter lets everything of ours pass.
    let default = "trace,openraft=off,actix_server=warn,actix_http=off,tracing::span=off";
    let mut logger = env_logger::Builder::from_default_env();
    // Show the names of modules only if `RUST_LOG` filters by module.
    let names_modules = is_rust_log_set() && of_variable.is_none();
    if !names_modules {
        logger.parse_filters(default);
    }
    logger.format_timestamp_millis().format_target(names_modules).init();
    if !names_modules {
        log::set_max_level(level.unwrap_or(LevelFilter::Info));
        IS_LEVEL_CHOSEN.store(level.is_some(), Ordering::Relaxed);
    }
}

/// Whether a variable says how much is logged. Then the configuration does not.
static IS_LEVEL_CHOSEN: AtomicBool = AtomicBool::new(true);

/// Logs at the level of the configuration from now on, unless a variable says how much is logged.
pub fn set_log_level(level: Option<LevelFilter>) {
    if !IS_LEVEL_CHOSEN.load(Ordering::Relaxed) {
        log::set_max_level(level.unwrap_or(LevelFilter::Info));
    }
}

/// Whether `RUST_LOG` is set. An empty value counts as unset.
pub fn is_rust_log_set() -> bool {
    std::env::var_os("RUST_LOG").is_some_and(|filters| !filters.is_empty())
}
