//! The exit codes of all three programs. Scripts depend on these numbers, so they never change.

pub const SUCCESS: u8 = 0;
/// The command failed, fully or in part, or one of its checks did.
pub const FAILURE: u8 = 1;
/// The arguments or the configuration are invalid. Clap uses the same code.
pub const USAGE: u8 = 2;
pub const NOT_FOUND: u8 = 3;
/// The cluster or a node is not ready. The same command may succeed later.
pub const UNAVAILABLE: u8 = 4;
pub const DENIED: u8 = 5;
/// The cluster no longer admits this node, because it was removed or replaced.
pub const NODE_REMOVED: u8 = DENIED;
pub const CORRUPT: u8 = 6;
/// A load test missed a `--threshold`. k6 uses the same code.
pub const THRESHOLD_MISSED: u8 = 99;

/// A process that exits because of a signal returns this plus the signal's number, as shells do.
pub const SIGNAL_BASE: u8 = 128;
/// Ctrl-C, or SIGINT.
pub const INTERRUPTED: u8 = SIGNAL_BASE + 2;
/// SIGTERM.
pub const TERMINATED: u8 = SIGNAL_BASE + 15;
