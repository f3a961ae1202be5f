//! The files of a node: its data directory, its secrets, and how a cluster goes on from one disk or from a backup.

pub mod data_dir;
mod error;
pub mod init;
pub mod key_command;
pub mod reset;
pub mod restore;
pub mod restore_error;

pub use error::NodeError;
