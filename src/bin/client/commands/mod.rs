//! The commands, grouped by subject. Each file holds one command, or a few related ones.

pub mod cluster;
pub mod faults;
pub mod images;
pub mod kv;
pub mod sharing;
pub mod shell;
pub mod users;
