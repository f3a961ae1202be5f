//! What nodes and clients need from their computer: configuration, secrets, user keys, clocks, files and the terminal.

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

pub mod cli;
pub mod config;
pub mod dns;
pub mod exit_code;
pub mod fs;
pub mod identity;
pub mod logging;
pub mod output;
pub mod platform;
pub mod signals;
pub mod task;
pub mod terminal;
#[doc(hidden)]
pub mod test_effort;
pub mod thread_scheduling;
pub mod time;
pub mod timer;
