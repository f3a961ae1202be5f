//! One running node. The table of all layers stands at the head of the crate `image-cloud`.

#[macro_use(verbose)]
extern crate image_cloud_base;

pub mod actor;
pub mod admin;
pub mod daemon;
pub mod http;
pub mod jobs;
pub mod raft;
pub mod services;
pub mod state;
pub mod transport;
pub mod upgrade;
