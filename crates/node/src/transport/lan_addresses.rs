//! Detects this machine's LAN addresses.

use std::net::IpAddr;

use image_cloud_base::platform::net::{DefaultRoute, INTERNET_ADDRESS, default_route, route_source};
use sysinfo::Networks;

struct NetworkInterface {
    name: String,
    /// Most VPN tunnels have none.
    has_mac_address: bool,
    addresses: Vec<IpAddr>,
}

/// Returns this machine's private IPv4 addresses on the LAN. Empty if it is not on one.
pub fn addresses() -> Vec<IpAddr> {
    let networks = Networks::new_with_refreshed_list();
    let interfaces = networks.iter().map(|(name, network)| NetworkInterface {
        name: name.clone(),
        has_mac_address: !network.mac_address().is_unspecified(),
        addresses: network.ip_networks().iter().map(|network| network.addr).collect(),
    });
    select_lan_addresses(interfaces.collect(), &default_route())
}

/// Returns the address at which other computers, such as `peers`, most likely reach this machine. `None` if it is
/// offline.
pub fn address_toward(peers: &[IpAddr]) -> Option<IpAddr> {
    let (default, lan) = (route_source(INTERNET_ADDRESS), addresses());
    let mut sources = peers.iter().filter_map(|peer| route_source(*peer));
    let direct = sources.find(|source| Some(*source) != default && !source.is_loopback());
    // The bridges of Docker and of virtual machines end in .1, and remain while the machine is offline.
    let likeliest = lan.iter().copied().find(|ip| matches!(ip, IpAddr::V4(ip) if ip.octets()[3] != 1));
    // The default route may lead into a VPN, but it is the only evidence on a network with public addresses.
    direct.or(default.filter(|default| lan.contains(default))).or(likeliest).or(default)
}

/// Selects the private addresses of interfaces with a default route, because a home router is on the LAN. This excludes
/// container, VM and tunnel interfaces. If there is no default route, all interfaces are considered.
fn select_lan_addresses(mut interfaces: Vec<NetworkInterface>, route: &DefaultRoute) -> Vec<IpAddr> {
    match route {
        DefaultRoute::Interfaces(names) => {
            interfaces.retain(|interface| names.is_empty() || names.contains(&interface.name));
        }
        DefaultRoute::Source(source) => {
            interfaces.retain(|interface| interface.has_mac_address);
            let has_route = |interface: &NetworkInterface| source.is_some_and(|ip| interface.addresses.contains(&ip));
            if interfaces.iter().any(has_route) {
                interfaces.retain(has_route);
            }
        }
    }
    interfaces.sort_by(|a, b| a.name.cmp(&b.name));
    let is_private = |address: &IpAddr| matches!(address, IpAddr::V4(address) if address.is_private());
    interfaces.into_iter().flat_map(|interface| interface.addresses).filter(is_private).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME_HOST: &[(&str, bool, &str)] = &[
        ("wlan0", true, "192.168.1.10 fe80::1 fd00::1"),
        ("docker0", true, "172.17.0.1"),
        ("lo", false, "127.0.0.1 ::1"),
        ("tun0", false, "10.8.0.2"),
    ];

    fn select(interfaces: &[(&str, bool, &str)], route: &DefaultRoute) -> String {
        let interfaces = interfaces.iter().map(|&(name, has_mac_address, addresses)| NetworkInterface {
            name: name.to_owned(),
            has_mac_address,
            addresses: addresses.split(' ').map(|address| address.parse().unwrap()).collect(),
        });
        let selected = select_lan_addresses(interfaces.collect(), route);
        selected.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_default_route_interfaces_are_selected() {
        let wlan = DefaultRoute::Interfaces(vec!["wlan0".to_owned()]);
        assert_eq!(select(HOME_HOST, &wlan), "192.168.1.10");
        let all = select(HOME_HOST, &DefaultRoute::Interfaces(Vec::new()));
        assert_eq!(all, "172.17.0.1 10.8.0.2 192.168.1.10", "without a default route, all interfaces apply");
        let public_host = [("docker0", true, "172.17.0.1"), ("wlan0", true, "203.0.113.9")];
        assert_eq!(select(&public_host, &wlan), "", "public addresses must be excluded");
    }

    #[test]
    fn vpn_source_address_is_not_selected() {
        let select_for = |source: &str| select(HOME_HOST, &DefaultRoute::Source(source.parse().ok()));
        assert_eq!(select_for("192.168.1.10"), "192.168.1.10");
        assert_eq!(select_for("10.8.0.2"), "172.17.0.1 192.168.1.10");
        assert_eq!(select_for("no route"), "172.17.0.1 192.168.1.10");
    }
}
