//! Commands that share images and manage their permissions.

pub mod album;
pub mod fetch;
pub mod inbox;
pub mod inbox_selection;
pub mod lease;
pub mod lost_images;
mod permission_command;
pub mod permissions;
pub mod rights;
pub mod serve;
pub mod share;
pub mod share_links;
pub mod share_output;
pub mod subcommand;
pub mod view;
pub mod view_history;
