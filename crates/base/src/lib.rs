//! Code that nodes and clients share. This is the lowest layer; the documentation of the crate `image-cloud` lists all layers.

/// Logs a message that only `RUST_LOG=debug` shows. Unlike `log::debug!` it stays in release builds: see `log` in the workspace's
/// Cargo.toml.
#[macro_export]
macro_rules! verbose {
    ($($text:tt)+) => {
        if log::max_level() >= log::Level::Debug {
            log::logger().log(
                &log::Record::builder()
                    .level(log::Level::Debug)
                    .target(module_path!())
                    .args(format_args!($($text)+))
                    .build(),
            );
        }
    };
}

pub mod config;
pub mod fs;
pub mod id;
pub mod identity;
pub mod protocol;
pub mod scheduling;
pub mod signals;
pub mod terminal;
pub mod time;
pub mod units;
