//! Lets a node follow its computer to a new IP address.
//!
//! When the address changes, the node restarts within the same process. All other components can therefore assume that
//! the node's address is fixed.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use image_cloud_base::config::{ClusterConfig, HttpTlsMode, JoinedNode};
use image_cloud_base::platform::net;
use image_cloud_base::signals::ShutdownSignalListener;
use image_cloud_base::task::spawn_blocking;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;

use super::options::NodeOptions;
use super::shutdown::{ParentProcess, wait_for_exit_request};
use crate::offline::NodeError;
use crate::transport::lan_addresses::address_toward;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Further options of a node, mainly for changing addresses.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RoamingOptions {
    /// Whether the node moves to another address while its computer lacks the configured one.
    pub follows_computer: bool,
    /// The new addresses of other members' computers, for when all addresses have changed.
    pub via: Vec<IpAddr>,
    /// Called once, when the start can no longer fail. It may block.
    pub on_start: Option<fn(&ClusterConfig)>,
}

/// Chooses the address of a node that follows its computer.
#[derive(Clone, Debug)]
pub(super) struct AddressChooser {
    node: NodeId,
    /// The configured address, or the one that discovery has found since.
    pub preferred: IpAddr,
    policy: AddressPolicy,
    /// The hosts of the other nodes, as known at startup.
    startup_hosts: Vec<IpAddr>,
}

/// Which addresses a node may use besides its preferred one.
#[derive(Clone, Copy, Debug, PartialEq)]
enum AddressPolicy {
    /// The node uses no other address. It waits until its computer has the preferred one.
    Restricted,
    /// The node moves when its computer's address changes.
    Following,
    /// Like `Following`, but the node also tries its computer's other addresses (`discovery.rs`).
    Discoverable,
}

impl AddressChooser {
    /// Returns `None` if the node stays where it is configured. Only a node with one IPv4 network address moves, and only
    /// if TLS protects it on whichever network it finds.
    ///
    /// `joined` is the record that `cloud-node create` or `join` saved.
    pub fn new(options: &NodeOptions, roaming: &RoamingOptions, joined: Option<&JoinedNode>) -> Option<AddressChooser> {
        let node = options.config.node(options.id).ok()?;
        let preferred = network_host(&node.http).filter(IpAddr::is_ipv4)?;
        let has_single_host = network_host(&node.peer_address()) == Some(preferred);
        let allows_tls = options.config.http.tls != HttpTlsMode::Never;
        let can_move = roaming.follows_computer && has_single_host && allows_tls;
        if !can_move {
            return None;
        }

        let nodes = joined.map_or(&options.config.nodes, |joined| &joined.nodes);
        let node_hosts = nodes.iter().filter_map(|node| network_host(&node.http));
        let startup_hosts = roaming.via.iter().copied().chain(node_hosts).collect();
        let was_address_flag_passed = joined.and_then(|joined| joined.has_one_address);
        let policy = match was_address_flag_passed {
            Some(true) => AddressPolicy::Restricted,
            Some(false) => AddressPolicy::Discoverable,
            // There is no record, or it is from before release 0.5.0.
            None => AddressPolicy::Following,
        };
        Some(AddressChooser { node: options.id, preferred, policy, startup_hosts })
    }

    pub fn is_discoverable(&self) -> bool {
        self.policy == AddressPolicy::Discoverable
    }

    /// Returns the best address at the moment, or `None` if there is no usable one. The candidates are, in order:
    ///
    /// 1. An address that the node has moved to (`current`), while it leads to a peer, even if another network is up.
    /// 2. The preferred address, while the computer has it.
    /// 3. The address that leads toward the peers, unless the node is restricted.
    ///
    /// `member_hosts` lists the members' current hosts. It is empty if they are unknown.
    pub fn choose(&self, current: Option<IpAddr>, member_hosts: &[IpAddr]) -> Option<IpAddr> {
        self.choose_with(current, member_hosts, net::is_local, net::route_source, address_toward)
    }

    /// Like [`Self::choose`], with the given queries about the computer's network.
    fn choose_with(
        &self,
        current: Option<IpAddr>,
        member_hosts: &[IpAddr],
        is_local: impl Fn(IpAddr) -> bool,
        route_source: impl Fn(IpAddr) -> Option<IpAddr>,
        address_toward: impl Fn(&[IpAddr]) -> Option<IpAddr>,
    ) -> Option<IpAddr> {
        let is_remote_ipv4 = |host: &IpAddr| host.is_ipv4() && !is_local(*host);
        let peer_hosts = if member_hosts.is_empty() { &self.startup_hosts } else { member_hosts };
        if let Some(current) = current
            && current != self.preferred
            && peer_hosts.iter().any(|host| is_remote_ipv4(host) && route_source(*host) == Some(current))
        {
            return Some(current);
        }
        if is_local(self.preferred) {
            return Some(self.preferred);
        }
        if self.policy == AddressPolicy::Restricted {
            return None;
        }
        let remote_hosts: Vec<IpAddr> =
            member_hosts.iter().chain(&self.startup_hosts).copied().filter(is_remote_ipv4).collect();
        address_toward(&remote_hosts)
    }

    /// Resolves with the best address once it differs from `current`. `member_hosts` returns the members' hosts, if known.
    pub async fn wait_for_change(&self, current: Option<IpAddr>, member_hosts: impl Fn() -> Vec<IpAddr>) -> IpAddr {
        let mut has_warned = false;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let chooser = self.clone();
            let hosts = member_hosts();
            let Ok(best) = spawn_blocking(move || chooser.choose(current, &hosts)).await else { continue };
            let Some(best) = best else {
                if !has_warned {
                    self.warn_offline();
                    has_warned = true;
                }
                continue;
            };
            if current != Some(best) {
                return best;
            }
            // The computer is online, so the next outage gets its own warning.
            has_warned = false;
        }
    }

    fn warn_offline(&self) {
        let node = self.node;
        if self.policy == AddressPolicy::Restricted {
            log::warn!(
                "node {node}: waiting for this computer to get the address {}; hint: to use another one, repeat `cloud-node \
                 create` or `join` with a different --address, or without it",
                self.preferred
            );
        } else {
            log::warn!("node {node}: waiting for this computer to connect to a network");
        }
    }

    /// Waits until the computer is online. Returns `None` if the process must exit instead.
    pub async fn wait_for_network(self, parent: Option<ParentProcess>) -> Result<Option<IpAddr>, NodeError> {
        let mut signals = ShutdownSignalListener::listen().map_err(NodeError::system)?;
        let current_host = None;
        let unknown_member_hosts = Vec::new;
        let ignore_recover_command = async || ();
        Ok(tokio::select! {
            host = self.wait_for_change(current_host, unknown_member_hosts) => Some(host),
            _ = wait_for_exit_request(&mut signals, parent.as_ref(), ignore_recover_command) => None,
        })
    }
}

/// Returns the IP address of `address`, unless it is a host name, a loopback address or a wildcard.
pub(super) fn network_host(address: &HostAndPort) -> Option<IpAddr> {
    let ip = address.to_socket_addr()?.ip();
    if ip.is_loopback() || ip.is_unspecified() { None } else { Some(ip) }
}

/// Makes the node listen on, and advertise, `host`.
pub(super) fn move_to(options: &mut NodeOptions, host: IpAddr) {
    let on_host = |address: &HostAndPort| HostAndPort::from(SocketAddr::new(host, address.port()));
    for node in options.config.nodes.iter_mut().filter(|node| node.id == options.id) {
        node.http = on_host(&node.http);
        node.peer = node.peer.as_ref().map(on_host);
        options.addresses = node.addresses();
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_base::config::{ConfiguredNode, JoinStage};

    use super::*;
    use crate::daemon::settings_tests::node_options;

    fn node(id: u16, host: &str) -> ConfiguredNode {
        let address = |port: u16| format!("{host}:{port}").parse().unwrap();
        ConfiguredNode { id: NodeId(id), http: address(8000 + id), peer: Some(address(7000 + id)) }
    }

    fn options() -> NodeOptions {
        node_options(ClusterConfig {
            nodes: vec![node(1, "192.0.2.1"), node(2, "192.0.2.2")],
            ..ClusterConfig::default()
        })
    }

    #[test]
    fn move_changes_only_this_nodes_host() {
        let mut options = options();
        move_to(&mut options, "192.0.2.9".parse().unwrap());
        assert_eq!(options.config.nodes, [node(1, "192.0.2.9"), node(2, "192.0.2.2")]);
        assert_eq!(options.addresses, node(1, "192.0.2.9").addresses());
    }

    #[test]
    fn node_is_discoverable_only_if_it_joined_without_an_address() {
        use AddressPolicy::{Discoverable, Following, Restricted};
        let roaming = RoamingOptions { follows_computer: true, ..RoamingOptions::default() };
        for (has_one_address, policy) in [(Some(true), Restricted), (Some(false), Discoverable), (None, Following)] {
            let preferred = node(1, "192.0.2.1");
            let joined = JoinedNode { stage: JoinStage::Done, has_one_address, preferred, nodes: Vec::new() };
            let chooser = AddressChooser::new(&options(), &roaming, Some(&joined)).unwrap();
            assert_eq!(chooser.policy, policy);
            assert_eq!(chooser.is_discoverable(), policy == Discoverable);
        }
        assert!(AddressChooser::new(&options(), &RoamingOptions::default(), None).is_none());
    }

    fn host(number: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, number])
    }

    /// Returns a chooser that prefers host 1, and knew a peer at host 2 at startup.
    fn chooser_with(policy: AddressPolicy) -> AddressChooser {
        AddressChooser { node: NodeId(1), preferred: host(1), policy, startup_hosts: vec![host(2)] }
    }

    #[test]
    fn moved_node_returns_to_its_preferred_address_once_the_current_one_leads_to_no_peer() {
        let chooser = chooser_with(AddressPolicy::Following);
        let is_local = |address: IpAddr| address == host(1) || address == host(9);
        let route_source = |to: IpAddr| Some(if to == host(3) { host(1) } else { host(9) });
        let choose = |members: &[IpAddr]| chooser.choose_with(Some(host(9)), members, is_local, route_source, |_| None);
        assert_eq!(choose(&[]), Some(host(9)));
        assert_eq!(choose(&[host(3), host(4)]), Some(host(9)));
        assert_eq!(choose(&[host(3), host(9)]), Some(host(1)));
    }

    #[test]
    fn node_without_its_preferred_address_moves_toward_its_remote_peers_unless_restricted() {
        let members = [host(9), "2001:db8::1".parse().unwrap(), host(3)];
        let toward = |peers: &[IpAddr]| {
            assert_eq!(peers, [host(3), host(2)]);
            Some(host(9))
        };
        for (policy, expected) in [(AddressPolicy::Following, Some(host(9))), (AddressPolicy::Restricted, None)] {
            let chosen =
                chooser_with(policy).choose_with(None, &members, |address| address == host(9), |_| None, toward);
            assert_eq!(chosen, expected);
        }
    }
}
