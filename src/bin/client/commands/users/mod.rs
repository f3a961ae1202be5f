//! Commands that manage users and their keys.

pub mod join;
pub mod keys;
pub mod manage;
pub mod register;
pub mod whoami;
