//! Node administration: the data directory, secrets, and disaster recovery from a single disk or a backup.

mod backup_file;
mod error;
pub mod init;
pub mod key_command;
pub mod migrate_images;
pub mod reset;
pub mod restore;
pub mod restore_error;
pub mod restore_images;
pub mod start_over;

pub use error::NodeError;
