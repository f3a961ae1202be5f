//! Notices that a command is about to use the nodes of another user of this computer.
//!
//! On a shared server, everyone's configuration starts with the same loopback ports. If Ann's nodes have them, Ben's
//! cannot start, and his commands would reach her cluster. They fail instead, unless he names that cluster.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::sync::LazyLock;

use image_cloud_base::config::secrets::CA_CERT_FILE;
use image_cloud_base::config::{ClusterConfig, JoinedNode};
use image_cloud_base::platform::listeners::{self, Listener};

use super::{ClusterOptions, has_formed_cluster};

/// Linux distributions reserve lower IDs for root and services (`UID_MIN` in `/etc/login.defs`).
const MIN_ORDINARY_USER_ID: u32 = 1000;

/// From systemd's dynamic service users to `nobody`, which in a container also stands for every user outside it.
const HIGH_SERVICE_USER_IDS: RangeInclusive<u32> = 61184..=65534;

pub const OWN_CLUSTER_ADVICE: &str =
    "to use your own cluster, change to its directory, or run `cloud-node ports` and then `cloud-node up`";

/// Read once per process, because the kernel needs longer to list its sockets than a line of `client shell` takes.
static LISTENERS: LazyLock<Vec<Listener>> = LazyLock::new(listeners::of_other_users);

/// Another ordinary user, who listens on a configured address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtherUser {
    id: u32,
    pub(super) address: SocketAddr,
}

impl OtherUser {
    /// Looks for another user at the addresses in `config`, unless the user has named a cluster or has run one here.
    pub fn find(options: &ClusterOptions, config: &ClusterConfig) -> Option<OtherUser> {
        if names_cluster(options) || has_own_cluster(config) {
            return None;
        }
        OtherUser::among(&LISTENERS, &loopback_addresses(config))
    }

    fn among(listeners: &[Listener], addresses: &[SocketAddr]) -> Option<OtherUser> {
        for &address in addresses {
            for listener in listeners {
                if is_ordinary_user(listener.user_id) && accepts(listener.address, address) {
                    return Some(OtherUser { id: listener.user_id, address });
                }
            }
        }
        None
    }
}

impl fmt::Display for OtherUser {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} belongs to another user of this computer (UID {})", self.address, self.id)
    }
}

fn names_cluster(options: &ClusterOptions) -> bool {
    let has_addresses = options.nodes.iter().any(|text| !text.trim().is_empty());
    let has_credentials = options.ca.is_some() || options.admin_token_file.is_some();
    has_addresses || has_credentials || options.cluster.is_some() || options.config.is_some()
}

/// Generated secrets and node directories are not enough, because a failed start may leave both.
fn has_own_cluster(config: &ClusterConfig) -> bool {
    let has_ca = config.secrets_directory().join(CA_CERT_FILE).exists();
    let was_given_secrets = config.secrets.is_some() || JoinedNode::exists(config);
    has_ca && (was_given_secrets || has_formed_cluster(config))
}

fn loopback_addresses(config: &ClusterConfig) -> Vec<SocketAddr> {
    let local_nodes = config.nodes.iter().filter(|node| node.http.is_loopback());
    local_nodes.filter_map(|node| node.http.to_string().to_socket_addrs().ok()).flatten().collect()
}

fn is_ordinary_user(id: u32) -> bool {
    id >= MIN_ORDINARY_USER_ID && !HIGH_SERVICE_USER_IDS.contains(&id)
}

/// Whether a socket that is bound to `bound` receives the connections to `target`.
fn accepts(bound: SocketAddr, target: SocketAddr) -> bool {
    // By default, the IPv6 wildcard also covers IPv4.
    let covers_family = bound.is_ipv6() || target.is_ipv4();
    let is_wildcard = bound.ip().is_unspecified() && covers_family;
    bound.port() == target.port() && (is_wildcard || bound.ip() == target.ip())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_an_ordinary_user_at_a_configured_address_is_reported() {
        let addresses = loopback_addresses(&ClusterConfig::default());
        let users = [(0, false), (999, false), (1000, true), (61184, false), (65534, false), (200_000, true)];
        let sockets = [
            ("127.0.0.1:8001", true),
            ("0.0.0.0:8002", true),
            ("[::]:8003", true),
            ("127.0.0.1:8004", false),
            ("127.0.0.2:8001", false),
            ("[::1]:8001", false),
        ];
        for (user_id, is_ordinary) in users {
            for (address, is_reached) in sockets {
                let listener = Listener { address: address.parse().unwrap(), user_id };
                let found = OtherUser::among(&[listener], &addresses);
                assert_eq!(found.is_some(), is_ordinary && is_reached, "{listener:?}");
            }
        }
    }

    #[test]
    fn files_of_a_failed_start_are_not_a_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let config = ClusterConfig { data: directory.path().to_owned(), ..ClusterConfig::default() };
        for file in ["cluster/selected", "cluster/ca.pem", "node-2/node.toml", "node-2/raft.begun"] {
            assert!(!has_own_cluster(&config), "before {file}");
            let path = config.data.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        assert!(has_own_cluster(&config));
    }

    #[test]
    fn message_names_the_configured_address_and_its_user() {
        let listeners = [("0.0.0.0:7000", 1001), ("0.0.0.0:8002", 1002)]
            .map(|(address, user_id)| Listener { address: address.parse().unwrap(), user_id });
        let message = OtherUser::among(&listeners, &loopback_addresses(&ClusterConfig::default())).unwrap().to_string();
        assert!(message.starts_with("127.0.0.1:8002 ") && message.contains("(UID 1002)"), "{message}");
    }
}
