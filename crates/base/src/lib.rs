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

/// Keeps the old names of renamed methods working. Each entry declares a public method that calls the new one:
///
/// ```text
/// async fn old(self: &Self, id: u64) -> bool => new.await;
/// ```
///
/// The methods are deprecated. If the list starts with `hidden:`, they are hidden from the documentation instead.
// Both rules match the same list of entries, and differ only in the attribute that they add. In the example above,
// `$head` is `async fn old`, `$name: $type` is each parameter, `$output` is `bool`, and `$await` is `await`.
#[macro_export]
macro_rules! forward {
    (hidden: $($($head:ident)+ ($($name:ident: $type:ty),*) $(-> $output:ty)? => $new:ident $(.$await:tt)?;)*) => {$(
        #[doc(hidden)]
        pub $($head)+($($name: $type),*) $(-> $output)? { Self::$new($($name),*)$(.$await)? }
    )*};
    ($($($head:ident)+ ($($name:ident: $type:ty),*) $(-> $output:ty)? => $new:ident $(.$await:tt)?;)*) => {$(
        #[deprecated = concat!("renamed to `", stringify!($new), "`")]
        pub $($head)+($($name: $type),*) $(-> $output)? { Self::$new($($name),*)$(.$await)? }
    )*};
}

pub mod buffers;
pub mod cli;
pub mod completion_time;
pub mod config;
#[doc(hidden)]
pub mod deprecated;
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
