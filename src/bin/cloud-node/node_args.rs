//! The command-line arguments of a single node.

use std::net::IpAddr;
use std::path::PathBuf;

use image_cloud_base::config::ElectionStrategyName;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;

use crate::lan::ServeLanArgument;

#[derive(Clone, clap::Args)]
pub struct NodeArguments {
    /// ID of the node to run
    pub node: Option<NodeId>,
    /// Configuration file [default: config/cluster.toml, then cluster.toml in the current directory or next to the
    /// --secrets directory]
    #[arg(long, env = "CLOUD_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Listen address for client traffic (HTTP)
    #[arg(long, env = "CLOUD_LISTEN", value_name = "HOST:PORT")]
    pub listen: Option<HostAndPort>,
    /// Listen address for peer traffic [default: HTTP port + 1000]
    #[arg(long, env = "CLOUD_PEER_LISTEN", value_name = "HOST:PORT")]
    pub peer_listen: Option<HostAndPort>,
    /// Data directory for logs and secrets [default: data]
    #[arg(long, env = "CLOUD_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// This node's secrets bundle from `cloud-node init`; without it, nodes on one machine generate their secrets in
    /// data/cluster
    #[arg(long, env = "CLOUD_SECRETS", value_name = "DIR")]
    pub secrets: Option<PathBuf>,
    /// Serve plain HTTP, for use behind a local TLS proxy; requests still require credentials
    #[arg(long, env = "CLOUD_INSECURE_HTTP")]
    pub insecure_http: bool,
    /// Election strategy
    #[arg(long, env = "CLOUD_STRATEGY", value_enum)]
    pub strategy: Option<ElectionStrategyName>,
    /// Number of image workers; 0 means one per core
    #[arg(long, env = "CLOUD_WORKERS", value_name = "N")]
    pub workers: Option<u32>,
    /// Minimum duration of each job, in milliseconds
    #[arg(long, env = "CLOUD_SIMULATED_DELAY_MS", value_name = "MS")]
    pub simulated_delay: Option<u64>,
    #[command(flatten)]
    pub home: ServeLanArgument,
    /// Simulate random failures (by default a 20% chance every 30 s, lasting 10 to 20 s)
    #[arg(long, env = "CLOUD_FAILURES")]
    pub failures: bool,
    /// Custom cover image to use instead of the Access Denied banner
    #[arg(long, env = "CLOUD_COVER", value_name = "FILE")]
    pub cover: Option<PathBuf>,
    /// Form the cluster as soon as a majority is reachable; use only on first start, on one node
    #[arg(long)]
    pub bootstrap: bool,
    /// Start with an empty data directory and wait to be added by `client members add` or `replace`; a node that is not
    /// in the configuration needs --listen
    #[arg(long, conflicts_with = "bootstrap")]
    pub join: bool,
    /// The new IP address of another node's computer; needed once, after all computers have changed their addresses
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    pub via: Vec<IpAddr>,
    /// Random seed for jitter and simulated failures [default: generated and logged]
    #[arg(long, env = "CLOUD_SEED", value_name = "N")]
    pub seed: Option<u64>,
    /// Exit when stdin closes, so that the node does not outlive its parent process
    #[arg(long, hide = true)]
    pub with_parent: bool,
}
