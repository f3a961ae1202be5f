//! The command-line arguments of a single node.

use std::path::PathBuf;

use image_cloud_base::config::StrategyName;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::address::Address;

use crate::lan::HomeArgument;

#[derive(Clone, clap::Args)]
pub struct NodeArguments {
    /// Which node of the configuration this is
    pub node: Option<NodeId>,
    /// The configuration file [default: config/cluster.toml, else cluster.toml here or beside the directory of --secrets]
    #[arg(long, env = "CLOUD_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Address for people and programs (HTTP)
    #[arg(long, env = "CLOUD_LISTEN", value_name = "HOST:PORT")]
    pub listen: Option<Address>,
    /// Address for the other nodes [default: the HTTP port + 1000]
    #[arg(long, env = "CLOUD_PEER_LISTEN", value_name = "HOST:PORT")]
    pub peer_listen: Option<Address>,
    /// Directory of logs and secrets [default: data]
    #[arg(long, env = "CLOUD_DATA", value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// This node's bundle from `cloud-node init`; without it the nodes of one machine make their own secrets in data/cluster
    #[arg(long, env = "CLOUD_SECRETS", value_name = "DIR")]
    pub secrets: Option<PathBuf>,
    /// HTTP without TLS, for a proxy with TLS on this machine; every call needs the admin token
    #[arg(long, env = "CLOUD_INSECURE_HTTP")]
    pub insecure_http: bool,
    /// How a coordinator is found
    #[arg(long, env = "CLOUD_STRATEGY", value_enum)]
    pub strategy: Option<StrategyName>,
    /// Image workers; 0 means one per core
    #[arg(long, env = "CLOUD_WORKERS", value_name = "N")]
    pub workers: Option<u32>,
    /// Make every job last at least this many milliseconds
    #[arg(long, env = "CLOUD_SIMULATED_DELAY_MS", value_name = "MS")]
    pub simulated_delay: Option<u64>,
    #[command(flatten)]
    pub home: HomeArgument,
    /// Simulate random failures (by default 20 % every 30 s, for 10 to 20 s)
    #[arg(long, env = "CLOUD_FAILURES")]
    pub failures: bool,
    /// A picture of your own in place of the Access Denied banner
    #[arg(long, env = "CLOUD_COVER", value_name = "FILE")]
    pub cover: Option<PathBuf>,
    /// First start only, one node only: begin with the majority that answers
    #[arg(long)]
    pub bootstrap: bool,
    /// With an empty directory: wait until `client members add` or `replace` takes this node in; a node outside the configuration needs --listen
    #[arg(long, conflicts_with = "bootstrap")]
    pub join: bool,
    /// Seed of jitter and random failures [default: drawn and logged]
    #[arg(long, env = "CLOUD_SEED", value_name = "N")]
    pub seed: Option<u64>,
    /// Stop when standard input ends: for nodes whose parent may die
    #[arg(long, hide = true)]
    pub with_parent: bool,
}
