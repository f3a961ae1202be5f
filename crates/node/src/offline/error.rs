//! Errors from starting or running a node, and from the administrative commands on its files.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use image_cloud_base::config::ConfigError;
use image_cloud_base::config::data_lock::DataInUseError;
use image_cloud_base::config::secrets::SecretsError;
use image_cloud_base::platform::net::FORBIDDEN_PORT_HINT;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::units::format::{format_size, pluralize};
use thiserror::Error;

use crate::data_dir::{DataDirError, UNKNOWN_PID};
use crate::transport::dns::DnsLookupError;

#[derive(Debug, Error)]
pub enum NodeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Secrets(#[from] SecretsError),
    #[error(transparent)]
    DataDirectory(#[from] DataDirError),
    #[error(transparent)]
    Raft(#[from] crate::raft::RaftError),
    #[error(
        "{address} is not a loopback address, but this node has only single-machine secrets; hint: for a cluster on \
         several computers, use `cloud-node create` and `cloud-node join`, or pass a bundle from `cloud-node init` with \
         --secrets; otherwise change {key} in the configuration or the {flag} flag"
    )]
    NotLoopback { address: HostAndPort, key: &'static str, flag: &'static str },
    /// The advertised address is a wildcard.
    #[error(
        "{address} is a wildcard address, which other nodes cannot connect to; hint: put this node's reachable \
         address in the configuration and start it with --listen {address}"
    )]
    UnspecifiedAddress { address: HostAndPort },
    /// `--home`, which serves the home network, was passed for a node with a non-loopback address.
    #[error(
        "--home requires all nodes to listen on loopback, but {address} is already reachable from other machines; \
         hint: omit --home"
    )]
    FoundElsewhere { address: HostAndPort },
    #[error(
        "--home requires a single-machine cluster, but the nodes use the multi-machine secrets bundle {}; hint: omit \
         --home",
        .path.display()
    )]
    HomeWithBundle { path: PathBuf },
    #[error(
        "this machine has no address on a home network; hint: connect to one, pass its address (e.g. \
         --home=192.168.1.10), or omit --home to serve only this machine"
    )]
    NoHomeNetwork,
    #[error("{address} is not an address of this machine{}; hint: correct the address passed to --home", format_lan_addresses(.found))]
    NotOfThisMachine { address: IpAddr, found: Vec<IpAddr> },
    #[error(
        "this would permanently delete {path} ({}), including the log, snapshots and vote of node {id}, and any \
         users, permissions and stored values that no other node has; hint: add --yes to confirm",
        format_size(*.bytes)
    )]
    NotConfirmed { id: NodeId, path: PathBuf, bytes: u64 },
    #[error(
        "this would permanently delete the node data in {} ({}, {}) and the cluster keys, so encrypted images could \
         no longer be opened; hint: add --yes to confirm",
        .data.display(), format_size(*.bytes), pluralize(*.nodes as u64, "node", "nodes")
    )]
    NotConfirmedAll { data: PathBuf, nodes: usize, bytes: u64 },
    /// Binding failed, whether because the port is in use or for another reason.
    #[error("cannot listen on {address}: {source}; hint: {}", listen_hint(.address, .source, .flag))]
    PortInUse { address: HostAndPort, flag: &'static str, source: io::Error },
    #[error("cannot listen on {address}: {source}; hint: correct the host name, or choose another address with {flag}")]
    NoAddress { address: HostAndPort, flag: &'static str, source: DnsLookupError },
    #[error(
        "node {node} stopped because it was removed from the cluster or replaced, so its data in {directory} is \
         obsolete; hint: to rejoin, move that directory aside, start the node with --join, and run `client members \
         replace {node} ADDRESS` if `client members` lists node {node}, or otherwise `client members add {node} \
         ADDRESS`; hint: if it was set up with `cloud-node create` or `join`, run `cloud-node join --start-over` \
         with a new join code instead"
    )]
    Removed { node: NodeId, directory: PathBuf },
    #[error(
        "{path} does not exist and node {id} is not in the configuration; hint: specify another node, or pass its \
         data location with --data"
    )]
    NothingToReset { id: NodeId, path: PathBuf },
    #[error("two of these directories belong to node {node}; hint: inspect them one at a time")]
    SameNode { node: NodeId },
    /// A restore or rescue, which makes one node the cluster's sole member, was rejected.
    #[error(transparent)]
    SoleMember(#[from] super::restore_error::DisasterRecoveryError),
    #[error(
        "{0} (for a node added to a running cluster, pass --listen with its address, plus --join on its first start)"
    )]
    NotConfigured(ConfigError),
    /// The cover, which an encrypted image shows in place of its content, cannot be loaded.
    #[error("cannot use {path} as the cover: {reason}")]
    Cover { path: PathBuf, reason: String },
    #[error(
        "the node's certificate does not match its key ({0}); hint: copy its bundle again or, if it has no bundle, \
         delete only node-N.pem and node-N.key from the secrets directory"
    )]
    Tls(#[from] rustls::Error),
    /// Images cannot be copied to a bucket.
    #[error("{0}")]
    Images(String),
    #[error("cannot run the node: {0}")]
    System(String),
}

fn listen_hint(address: &HostAndPort, error: &io::Error, flag: &str) -> String {
    let remedy = match error.kind() {
        io::ErrorKind::AddrNotAvailable => "this computer does not have that address, so connect it to the network",
        io::ErrorKind::AddrInUse => "stop the process that is using the address",
        io::ErrorKind::PermissionDenied => FORBIDDEN_PORT_HINT,
        _ => "check this computer's network settings and resource limits",
    };
    let is_port_unavailable = matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied);
    if is_port_unavailable && address.is_loopback() {
        // The flag alone would move one node without telling its peers.
        return format!(
            "run `cloud-node ports` to move this directory's nodes to free ports (unless you passed {flag}), or {remedy}"
        );
    }
    format!("{remedy}, or choose another address with {flag} or in the configuration")
}

fn format_lan_addresses(addresses: &[IpAddr]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    if addresses.is_empty() {
        String::new()
    } else {
        format!(" (found {} on the home network)", addresses.join(" and "))
    }
}

impl From<DataInUseError> for NodeError {
    fn from(error: DataInUseError) -> NodeError {
        DataDirError::AlreadyRunning { path: error.path, pid: UNKNOWN_PID.to_owned() }.into()
    }
}

impl NodeError {
    /// Wraps an operating system error.
    pub(crate) fn system(error: io::Error) -> NodeError {
        NodeError::System(error.to_string())
    }

    /// Returns whether the error is caused by invalid usage rather than by the state of the machine.
    pub fn is_usage(&self) -> bool {
        use NodeError::{
            Config, Cover, FoundElsewhere, HomeWithBundle, NotConfigured, NotConfirmed, NotConfirmedAll, NotLoopback,
            NotOfThisMachine, NothingToReset, Secrets, UnspecifiedAddress,
        };
        use SecretsError::{IsCurrent, NoSuchKey};

        if let NodeError::SoleMember(error) = self {
            return error.is_usage();
        }
        matches!(
            self,
            Config(_)
                | NotConfigured(_)
                | NothingToReset { .. }
                | NotLoopback { .. }
                | FoundElsewhere { .. }
                | UnspecifiedAddress { .. }
                | HomeWithBundle { .. }
                | NotOfThisMachine { .. }
                | Cover { .. }
                | NotConfirmed { .. }
                | NotConfirmedAll { .. }
                | Secrets(IsCurrent { .. } | NoSuchKey { .. })
        )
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listen_hint_blames_a_process_only_if_the_port_is_in_use() {
        let address = "10.0.0.1:8001".parse().unwrap();
        let hint = |kind: io::ErrorKind| listen_hint(&address, &kind.into(), "--listen");
        assert!(hint(io::ErrorKind::AddrInUse).starts_with("stop the process"));
        assert!(hint(io::ErrorKind::PermissionDenied).starts_with(FORBIDDEN_PORT_HINT));
        assert!(!hint(io::ErrorKind::Unsupported).contains("process"));
    }
}
