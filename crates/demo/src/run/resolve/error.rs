//! The errors of a command line that parses, but describes no possible run.

use image_cloud_base::platform::process::OPEN_FILE_LIMIT_SETTING;
use thiserror::Error;

/// Maximum requests in a run without `--duration`.
pub(super) const MAX_TOTAL_REQUESTS: u64 = 5_000_000;

/// Invalid or conflicting arguments (exit code 2). Each message names the flags involved.
#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum CliUsageError {
    #[error("--rate {0} is out of range; hint: use a rate from 0.1 to 100000 req/s")]
    Rate(String),
    #[error(
        "--clients {clients} × --requests {requests} is {total} requests, but a run is limited to {}; hint: lower \
         --clients or --requests",
        MAX_TOTAL_REQUESTS
    )]
    TooMany { clients: u32, requests: u32, total: u64 },
    #[error("--op share requires at least two clients; hint: use --clients 2 or more")]
    Alone,
    #[error(
        "--verify {verify} requires the attached cluster's key: {why}; hint: specify the key with \
         --cluster-key PATH, or use --verify none"
    )]
    NoKey { verify: String, looked_at: String, why: String },
    #[error(
        "--attach \"{0}\" is not a valid address; hint: use http://HOST:PORT or https://HOST:PORT, separating \
         multiple addresses with commas"
    )]
    Address(String),
    #[error("{flag}: {why}")]
    Secret { flag: &'static str, why: String },
    #[error(
        "{flag} has {values} values, but --nodes is {nodes}; hint: specify one value for all nodes, or one per node"
    )]
    ListLength { flag: &'static str, values: usize, nodes: u16 },
    #[error("{flag} cannot be used with {other}; hint: {hint}")]
    Conflict { flag: &'static str, other: &'static str, hint: &'static str },
    #[error(
        "--clients {clients} needs {needed} open files, but the limit is {limit}; hint: use fewer clients, or raise \
         the hard limit to {needed} ({})",
        OPEN_FILE_LIMIT_SETTING
    )]
    OpenFiles { clients: u32, needed: u64, limit: u64 },
}
