//! Errors from starting or running a node, and from the administrative commands on its files.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use image_cloud_base::config::ConfigError;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::address::Address;
use image_cloud_base::units::format::{format_size, pluralize};
use thiserror::Error;

use crate::transport::dns::ResolveError;

#[derive(Debug, Error)]
pub enum NodeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Secrets(#[from] SecretsError),
    #[error(transparent)]
    DataDirectory(#[from] super::data_dir::DataDirError),
    #[error(transparent)]
    Raft(#[from] crate::raft::RaftError),
    #[error(
        "{address} is not a loopback address, and this node has only the secrets of one machine: make a bundle for each node with \
         `cloud-node init --out DIR`, for one more node of a running cluster with `--add N=HOST:PORT`, copy DIR/node-N to its machine and \
         start it with --secrets node-N; or change {key} in the configuration, or the flag {flag}"
    )]
    NotLoopback { address: Address, key: &'static str, flag: &'static str },
    #[error(
        "{address} stands for all addresses of a machine, and tells the other nodes nothing: write the address at which they find this one \
         into the configuration, and start it with --listen {address}"
    )]
    FoundNowhere { address: Address },
    #[error(
        "{address} is found by other machines already: --home is for a cluster whose nodes all listen on loopback; leave it out"
    )]
    FoundElsewhere { address: Address },
    #[error(
        "the nodes have the bundle of secrets {}, for a cluster on several machines: --home is for a cluster on this one; leave it out",
        .path.display()
    )]
    HomeWithBundle { path: PathBuf },
    #[error(
        "this machine has no address in a home network: connect it to one, or name its address, as in --home=192.168.1.10; without --home \
         the nodes serve this machine alone"
    )]
    NoHomeNetwork,
    #[error("{address} is not an address of this machine{}: correct --home", format_lan_addresses(.found))]
    NotOfThisMachine { address: IpAddr, found: Vec<IpAddr> },
    #[error(
        "this would delete {path} ({}): the log, the snapshots and the vote of node {id}, which nothing brings back; to do so, add --yes",
        format_size(*.bytes)
    )]
    NotConfirmed { id: NodeId, path: std::path::PathBuf, bytes: u64 },
    #[error(
        "this would delete {} ({}): all that {} have, and the cluster's keys, without which no locked picture opens any more, and which nothing \
         brings back; to do so, add --yes",
        .data.display(), format_size(*.bytes), pluralize(*.nodes as u64, "node", "nodes")
    )]
    NotConfirmedAll { data: PathBuf, nodes: usize, bytes: u64 },
    #[error(
        "cannot listen on {address}: {source}; stop what holds it, or choose another with {flag} or in the configuration"
    )]
    PortInUse { address: Address, flag: &'static str, source: io::Error },
    #[error("cannot listen on {address}: {source}; correct the name, or choose another address with {flag}")]
    NoAddress { address: Address, flag: &'static str, source: ResolveError },
    #[error(
        "node {node} was removed from the cluster, or replaced in it, and has stopped: its data in {directory} is of no use any more; to \
         bring it back delete that directory, start it with --join, and run `client members replace {node} ADDRESS` if `client members` \
         shows a node {node}, else `client members add {node} ADDRESS`"
    )]
    Removed { node: NodeId, directory: PathBuf },
    #[error(
        "there is no {path}, and no node {id} in the configuration: name another node, or where its data is with --data"
    )]
    NothingToReset { id: NodeId, path: PathBuf },
    #[error("two of these directories are of node {node}: show them one after the other")]
    SameNode { node: NodeId },
    #[error(transparent)]
    SoleMember(#[from] super::restore_error::DisasterRecoveryError),
    #[error("{0}; one that was added to a running cluster needs its address, with --listen, and the first time --join")]
    NotConfigured(ConfigError),
    #[error("cannot use {path} as the cover: {reason}")]
    Cover { path: std::path::PathBuf, reason: String },
    #[error(
        "the node's certificate and key do not belong together ({0}): copy its bundle again; without a bundle, delete these two files alone, \
         node-N.pem and node-N.key, from the directory of the secrets"
    )]
    Tls(#[from] rustls::Error),
    #[error("the node cannot run: {0}")]
    System(String),
}

fn format_lan_addresses(addresses: &[IpAddr]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    if addresses.is_empty() {
        String::new()
    } else {
        format!(", which is {} in the home network", addresses.join(" and "))
    }
}

impl NodeError {
    /// Wraps an operating system error.
    pub fn system(error: io::Error) -> NodeError {
        NodeError::System(error.to_string())
    }

    /// Returns whether the error is caused by invalid usage rather than by the state of the machine.
    pub fn is_usage(&self) -> bool {
        use NodeError::{
            Config, Cover, FoundElsewhere, FoundNowhere, HomeWithBundle, NotConfigured, NotConfirmed, NotConfirmedAll,
            NotLoopback, NotOfThisMachine, NothingToReset, Secrets,
        };
        use SecretsError::{IsCurrent, NoSuchKey};
        matches!(
            self,
            Config(_)
                | NotConfigured(_)
                | NothingToReset { .. }
                | NotLoopback { .. }
                | FoundElsewhere { .. }
                | FoundNowhere { .. }
                | HomeWithBundle { .. }
                | NotOfThisMachine { .. }
                | Cover { .. }
                | NotConfirmed { .. }
                | NotConfirmedAll { .. }
                | Secrets(IsCurrent { .. } | NoSuchKey { .. })
        ) || matches!(self, NodeError::SoleMember(error) if error.is_usage())
    }

    /// Returns whether the backup or disk used for recovery is corrupt.
    pub fn is_corruption(&self) -> bool {
        matches!(self, NodeError::SoleMember(error) if error.is_corruption())
    }

    /// Returns whether the node was removed from the cluster, in which case restarting it will not help.
    pub const fn is_removal(&self) -> bool {
        matches!(self, NodeError::Removed { .. })
    }
}
