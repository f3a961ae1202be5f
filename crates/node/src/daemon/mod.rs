//! The node process: options, startup, shutdown and standby. This is the only module that depends on all of a node's
//! components. This file sets up logging, and `startup.rs` has the entry point.

mod address_changes;
mod bind_policy;
mod data_loss;
mod discovery;
mod fd_limit;
mod heartbeats;
mod housekeeping;
mod joined_node;
mod lan;
mod member_events;
mod network;
mod options;
mod own_address;
mod peer_messages;
#[cfg(test)]
mod peer_messages_tests;
mod persist_cluster_version;
pub mod raft_log_source;
mod raft_status_log;
mod repeated_warnings;
mod settings;
#[cfg(test)]
mod settings_tests;
mod share_link_listener;
mod shutdown;
mod standby;
mod startup;
mod usage_sampler;
mod wiring;

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

use env_logger::{Target, WriteStyle};
use image_cloud_base::cli::{format_error, format_warning};
use image_cloud_base::logging::{filters_from_env, quiet_libraries, read_rust_log};
use image_cloud_base::output::QueuedStderr;
use image_cloud_base::terminal::{StandardStream, accepts_color};
use log::{Level, LevelFilter};

use crate::console;

pub use lan::lan_addresses;
pub use options::NodeOptions;
pub use own_address::RoamingOptions;
pub use startup::{run, run_roaming};

/// Whether the configuration file controls the log level. This is true only if this module has set up the logger, with
/// neither `RUST_LOG` nor an explicit `level`.
static USES_CONFIGURED_LEVEL: AtomicBool = AtomicBool::new(false);

/// Initializes logging to stderr according to `RUST_LOG`. If it is unset, nodes log at `level` (default: info) and
/// dependencies are mostly silenced. While a node runs, logging never waits for stderr.
pub fn init_logging(level: Option<LevelFilter>) {
    let mut logger = new_logger();
    logger.target(Target::Pipe(Box::new(QueuedStderr)));
    // `env_logger` writes to the queue instead of stderr, so it cannot detect by itself whether to use colors.
    let is_color_disabled = std::env::var_os("RUST_LOG_STYLE").is_some_and(|style| style == "never");
    if accepts_color(StandardStream::Stderr) && !is_color_disabled {
        logger.write_style(WriteStyle::Always);
    }
    if StandardStream::Stderr.is_terminal() && !has_module_filters() {
        console::IS_TERMINAL.store(true, Ordering::Relaxed);
        logger.format(|out, record| {
            if console::is_concise() {
                writeln!(out, "{}", console::format_record(record))
            } else {
                writeln!(out, "[{} {:<5}] {}", out.timestamp_millis(), record.level(), record.args())
            }
        });
    }
    configure_filters(&mut logger);
    repeated_warnings::install(logger.build());
    set_initial_level(level);
}

/// Like [`init_logging`], for commands that do not run a node: prints `error:`, `warning:` and `hint:` lines.
pub fn init_command_logging(level: Option<LevelFilter>) {
    let mut logger = new_logger();
    logger.format(|out, record| match record.level() {
        Level::Error => writeln!(out, "{}", format_error(record.args())),
        Level::Warn => writeln!(out, "{}", format_warning(record.args())),
        level => {
            let timestamp = out.timestamp_millis();
            writeln!(out, "[{timestamp} {level:<5} {}] {}", record.target(), record.args())
        }
    });
    configure_filters(&mut logger);
    logger.init();
    set_initial_level(level);
}

/// Returns the level in `RUST_LOG`, if the variable holds only a level, such as `debug`.
fn env_level() -> Option<LevelFilter> {
    std::env::var("RUST_LOG").ok()?.trim().parse().ok()
}

/// Whether `RUST_LOG` holds more than a level, such as `info,openraft=debug`.
fn has_module_filters() -> bool {
    is_rust_log_set() && env_level().is_none()
}

/// Creates a logger that ignores `RUST_LOG`, because `env_logger` can panic while it warns of an invalid filter.
/// [`configure_filters`] applies the variable instead.
fn new_logger() -> env_logger::Builder {
    let mut logger = env_logger::Builder::new();
    logger.parse_write_style(&std::env::var("RUST_LOG_STYLE").unwrap_or_default());
    logger
}

fn configure_filters(logger: &mut env_logger::Builder) {
    let has_module_filters = has_module_filters();
    let filters = if has_module_filters {
        filters_from_env("info")
    } else {
        // The level can change at run time (`set_log_level`), so the filter must pass all of our own records.
        quiet_libraries("trace")
    };
    logger.parse_filters(&filters);
    // Show module names only if `RUST_LOG` filters by module.
    logger.format_timestamp_millis().format_target(has_module_filters);
}

fn set_initial_level(level: Option<LevelFilter>) {
    let explicit_level = env_level().or(level);
    if !has_module_filters() {
        log::set_max_level(explicit_level.unwrap_or(LevelFilter::Info));
        USES_CONFIGURED_LEVEL.store(explicit_level.is_none(), Ordering::Relaxed);
    }
}

/// Applies the configured log level, unless an environment variable overrides it.
pub(crate) fn set_log_level(level: Option<LevelFilter>) {
    if USES_CONFIGURED_LEVEL.load(Ordering::Relaxed) {
        log::set_max_level(level.unwrap_or(LevelFilter::Info));
    }
}

/// Whether `RUST_LOG` is set. An empty or invalid value counts as unset.
pub fn is_rust_log_set() -> bool {
    matches!(read_rust_log(), Ok(Some(_)))
}
