//! The runtime of a cluster node. See the `image-cloud` crate docs for an overview of all layers.

#[macro_use(verbose)]
extern crate image_cloud_base;

pub mod actor;
pub mod admin;
pub mod daemon;
mod deprecated;
pub mod http;
pub mod jobs;
pub mod raft;
pub mod services;
pub mod state;
pub mod transport;
pub mod upgrade;
