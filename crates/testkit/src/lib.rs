//! Shared helpers for the integration tests and benchmarks: real clusters, fault injection, and waiting on conditions.
//!
//! Every helper compiles on Linux, macOS and Windows. A test that cannot run on one of them says why, e.g.
//! `#[cfg_attr(windows, ignore = "needs SIGSTOP")]`.

#![allow(clippy::unwrap_used, reason = "tests and their helpers report failures by panicking")]

pub mod binary_paths;
mod cli_fixture;
mod cluster;
pub mod computer;
pub mod config;
pub mod demo;
pub mod files;
pub mod http;
pub mod json_schema;
pub mod kv;
pub mod ld_preload;
pub mod linearizability;
mod linux_only;
pub mod local_pages;
pub mod membership;
pub mod namespaces;
pub mod nemesis;
pub mod node_runner;
pub mod p2p;
pub mod program;
pub mod s3;
pub mod share_link;
pub mod signals;
pub mod single_raft;
pub mod users;
pub mod wait;

pub use cli_fixture::SharingFixture;
pub use cluster::{RELAXED_TIMINGS, TestCluster, write_with_retries};
pub use linux_only::{HOST_LOCK, require_linux};
pub use wait::{WAIT_TIMEOUT, wait_for};

/// Reads a numeric environment variable, used to scale up a test.
pub fn env_or(name: &str, default: u64) -> u64 {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number"));
    std::env::var(name).map_or(default, parse)
}

/// Raises the open file limit. The usual default of 256 or 1,024 is too low for concurrent tests.
pub fn allow_many_sockets() {
    image_cloud_base::platform::process::raise_open_file_limit();
}

/// Returns a small PNG whose pixels depend on `seed`.
pub fn test_png(seed: u8) -> Vec<u8> {
    let image = image::RgbImage::from_fn(96, 64, |x, y| image::Rgb([seed, (x * 2) as u8, (y * 3) as u8 ^ seed]));
    let mut file = std::io::Cursor::new(Vec::new());
    image.write_to(&mut file, image::ImageFormat::Png).unwrap();
    file.into_inner()
}
