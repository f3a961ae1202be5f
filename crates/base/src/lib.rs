//! The lowest layer, shared by nodes and clients: IDs, time, protocol types, user keys, configuration, the load formula
//! and the estimate for job placement.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

/// Logs a message at debug level (`RUST_LOG=debug`). Unlike `log::debug!`, it is not compiled out of release builds;
/// see `log` in the workspace's Cargo.toml.
#[macro_export]
macro_rules! verbose {
    (target: $target:expr, $($text:tt)+) => {
        if log::max_level() >= log::Level::Debug {
            log::logger().log(
                &log::Record::builder()
                    .level(log::Level::Debug)
                    .target($target)
                    .args(format_args!($($text)+))
                    .build(),
            );
        }
    };
    ($($text:tt)+) => {
        $crate::verbose!(target: module_path!(), $($text)+)
    };
}

pub mod buffers;
pub mod cli;
pub mod completion_time;
pub mod config;
pub mod dns;
pub mod exit_code;
pub mod fs;
pub mod id;
pub mod identity;
pub mod load_formula;
pub mod logging;
pub mod output;
pub mod platform;
pub mod protocol;
pub mod signals;
pub mod task;
pub mod terminal;
#[doc(hidden)]
pub mod test_effort;
pub mod thread_scheduling;
pub mod time;
pub mod timer;
pub mod units;
