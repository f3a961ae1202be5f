//! Detects this machine's LAN addresses.
//!
//! A machine often has several addresses: on Ethernet or Wi-Fi, on VPN tunnels, and on bridges to its containers or
//! virtual machines. This module uses the kind of interface and the default route to guess which of them other
//! computers can reach.
//!
//! There are three queries. [`addresses`] returns only the private addresses on the LAN. [`plausible_addresses`]
//! returns every address that is worth trying, including those of tunnels. [`address_toward`] returns the single best
//! guess.

use std::net::{IpAddr, Ipv4Addr};

use if_addrs::IfOperStatus;
use image_cloud_base::platform::net::{DefaultRoute, INTERNET_ADDRESS, default_route, route_source};
use image_cloud_protocol::pasted_code::MAX_NODES;

/// How the names of Wi-Fi and Ethernet interfaces start.
const PHYSICAL_NAME_PREFIXES: [&str; 3] = ["wl", "en", "eth"];

struct NetworkInterface {
    name: String,
    /// Whether it is a shared network, like Ethernet or Wi-Fi, instead of a tunnel.
    is_shared: bool,
    /// Whether it is a port without a cable. Such a port still has its static address and its routes.
    is_unplugged: bool,
    addresses: Vec<IpAddr>,
}

impl NetworkInterface {
    fn can_send_from(&self, source: &IpAddr) -> bool {
        !self.is_unplugged && self.addresses.contains(source)
    }
}

/// Returns this machine's private IPv4 addresses on the LAN. Empty if it is not on one.
pub(crate) fn addresses() -> Vec<IpAddr> {
    select_lan_addresses(interfaces(), &default_route())
}

fn interfaces() -> Vec<NetworkInterface> {
    let mut interfaces: Vec<NetworkInterface> = Vec::new();
    for entry in if_addrs::get_if_addrs().unwrap_or_default() {
        let is_unplugged = match entry.oper_status {
            IfOperStatus::Up => false,
            // On Linux and macOS, `if_addrs` reports `Unknown` for every interface that is not running.
            IfOperStatus::Unknown => true,
            // Windows also lists disconnected adapters, whose addresses cannot be used.
            _ => continue,
        };
        // Windows does not flag Wintun adapters as point-to-point, so a missing MAC address also indicates a tunnel.
        let is_shared = !entry.is_p2p && entry.mac_addr.is_some_and(|address| !address.is_zero());
        match interfaces.iter_mut().find(|known| known.name == entry.name) {
            Some(known) => known.addresses.push(entry.ip()),
            None => {
                let addresses = vec![entry.ip()];
                interfaces.push(NetworkInterface { name: entry.name, is_shared, is_unplugged, addresses });
            }
        }
    }
    interfaces
}

/// An IPv4 address of this machine. Candidates sort by the fields in order, with `false` before `true`, which puts the
/// address that other computers most likely reach first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    link: LinkKind,
    is_public: bool,
    route: RouteKind,
    address: IpAddr,
}

/// Whether traffic to the internet leaves from an address. Such an address is preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RouteKind {
    Default,
    Other,
}

/// What an address is connected to, from most to least preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LinkKind {
    Physical,
    Tunnel,
    /// Probably leads only to containers or virtual machines, or nowhere. Such an address exists even while the machine
    /// is offline.
    Internal,
    /// Leads nowhere until a cable is plugged in.
    Unplugged,
}

impl LinkKind {
    fn reaches_other_computers(self) -> bool {
        matches!(self, LinkKind::Physical | LinkKind::Tunnel)
    }
}

/// Returns the IPv4 addresses, likeliest first. `default_source` is the source address of traffic to the internet.
fn rank(interfaces: Vec<NetworkInterface>, default_source: Option<IpAddr>) -> Vec<Candidate> {
    let mut ranked = Vec::new();
    for interface in interfaces {
        for &address in &interface.addresses {
            let IpAddr::V4(ip) = address else { continue };
            if ip.is_loopback() {
                continue;
            }
            let route = if Some(address) == default_source { RouteKind::Default } else { RouteKind::Other };
            let is_bridge = route == RouteKind::Other && looks_like_bridge(&interface.name, ip);
            let link = if interface.is_unplugged {
                LinkKind::Unplugged
            } else if !interface.is_shared {
                LinkKind::Tunnel
            } else if is_bridge || ip.is_link_local() {
                LinkKind::Internal
            } else {
                LinkKind::Physical
            };
            ranked.push(Candidate { link, is_public: is_public(ip), route, address });
        }
    }
    ranked.sort();
    ranked
}

/// Guesses whether an interface is a bridge, whose address usually ends in .1. A machine that hosts a hotspot also has
/// such an address, but on a physical interface.
fn looks_like_bridge(interface_name: &str, ip: Ipv4Addr) -> bool {
    let ends_in_one = ip.octets()[3] == 1;
    let is_physical = PHYSICAL_NAME_PREFIXES.iter().any(|prefix| interface_name.starts_with(prefix));
    ends_in_one && !is_physical
}

fn is_public(ip: Ipv4Addr) -> bool {
    // Mesh VPNs use 100.64.0.0/10, the range that RFC 6598 reserves for carrier-grade NAT.
    let is_carrier_grade_nat = matches!(ip.octets(), [100, 64..128, ..]);
    !ip.is_private() && !ip.is_link_local() && !is_carrier_grade_nat
}

/// Returns the addresses at which other computers may reach this machine, likeliest first. Public ones are included
/// only if it is on no private network.
pub fn plausible_addresses() -> Vec<IpAddr> {
    select_plausible(&rank(interfaces(), route_source(INTERNET_ADDRESS)))
}

fn select_plausible(ranked: &[Candidate]) -> Vec<IpAddr> {
    let has_private = ranked.iter().any(|candidate| !candidate.is_public && candidate.link.reaches_other_computers());
    let mut addresses = Vec::new();
    for candidate in ranked {
        if has_private && candidate.is_public {
            continue;
        }
        addresses.push(candidate.address);
    }
    // A join code holds at most this many addresses.
    addresses.truncate(MAX_NODES);
    addresses
}

/// Returns the address at which other computers, such as `peers`, most likely reach this machine. `None` if it is
/// offline.
pub(crate) fn address_toward(peers: &[IpAddr]) -> Option<IpAddr> {
    let default_source = route_source(INTERNET_ADDRESS);
    // Prefer the address of an interface that has its own route to one of the peers.
    for peer in peers {
        let Some(source) = route_source(*peer) else { continue };
        if Some(source) != default_source && !source.is_loopback() {
            return Some(source);
        }
    }
    let ranked = rank(interfaces(), default_source);
    select_likeliest(&ranked).or(default_source)
}

/// Returns the first address that other computers can reach. A public address qualifies only if it has the default
/// route, or if the default route leads to an unplugged port.
fn select_likeliest(ranked: &[Candidate]) -> Option<IpAddr> {
    let default = ranked.iter().find(|candidate| candidate.route == RouteKind::Default);
    let is_default_unplugged = default.is_some_and(|candidate| candidate.link == LinkKind::Unplugged);
    for candidate in ranked {
        if !candidate.link.reaches_other_computers() {
            continue;
        }
        let is_public_allowed = candidate.route == RouteKind::Default || is_default_unplugged;
        if !candidate.is_public || is_public_allowed {
            return Some(candidate.address);
        }
    }
    None
}

/// Selects the private addresses of interfaces with a default route, because a home router is on the LAN. This excludes
/// container, VM and tunnel interfaces.
fn select_lan_addresses(mut interfaces: Vec<NetworkInterface>, route: &DefaultRoute) -> Vec<IpAddr> {
    match route {
        // There is no default route, so any interface may be on the LAN.
        DefaultRoute::Interfaces(names) if names.is_empty() => {}
        DefaultRoute::Interfaces(names) => {
            let routed: Vec<_> = interfaces.iter().filter(|interface| names.contains(&interface.name)).collect();
            let is_route_unplugged = !routed.is_empty() && routed.iter().all(|interface| interface.is_unplugged);
            if is_route_unplugged {
                // The default route leads nowhere, so any shared network may be the LAN.
                interfaces.retain(|interface| interface.is_shared);
            } else {
                interfaces.retain(|interface| names.contains(&interface.name));
            }
        }
        // The system reveals only the route's source address, which may belong to a VPN. Use the shared network that
        // has this address, or all shared networks if none has it.
        DefaultRoute::Source(source) => {
            interfaces.retain(|interface| interface.is_shared);
            if let Some(source) = source
                && interfaces.iter().any(|interface| interface.can_send_from(source))
            {
                interfaces.retain(|interface| interface.can_send_from(source));
            }
        }
    }

    // Unplugged ports come last. Otherwise, the order is by name.
    interfaces.sort_by(|a, b| (a.is_unplugged, &a.name).cmp(&(b.is_unplugged, &b.name)));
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

    fn parse(interfaces: &[(&str, bool, &str)]) -> Vec<NetworkInterface> {
        let interfaces = interfaces.iter().map(|&(name, is_shared, addresses)| NetworkInterface {
            name: name.to_owned(),
            is_shared,
            is_unplugged: name.ends_with("-unplugged"),
            addresses: addresses.split(' ').map(|address| address.parse().unwrap()).collect(),
        });
        interfaces.collect()
    }

    fn select(interfaces: &[(&str, bool, &str)], route: &DefaultRoute) -> String {
        let selected = select_lan_addresses(parse(interfaces), route);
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
    fn every_private_address_is_plausible_and_a_public_one_only_without_them() {
        let all = [
            ("wlan0", true, "10.42.0.1"),
            ("eth0", true, "203.0.113.9"),
            ("tun0", false, "100.99.0.2"),
            ("docker0", true, "172.17.0.1"),
        ];
        for subset in 0..16 {
            let present: Vec<_> = (0..4).filter(|bit| subset >> bit & 1 == 1).map(|bit| all[bit]).collect();
            let expected = present.iter().filter(|(name, ..)| *name != "eth0" || subset & 0b101 == 0);
            let expected: Vec<IpAddr> = expected.map(|(.., address)| address.parse().unwrap()).collect();
            for default in [all[0].2, all[1].2, all[2].2, "none"] {
                assert_eq!(select_plausible(&rank(parse(&present), default.parse().ok())), expected, "{default}");
            }
        }
    }

    #[test]
    fn vpn_source_address_is_not_selected() {
        let select_for = |source: &str| select(HOME_HOST, &DefaultRoute::Source(source.parse().ok()));
        assert_eq!(select_for("192.168.1.10"), "192.168.1.10");
        assert_eq!(select_for("10.8.0.2"), "172.17.0.1 192.168.1.10");
        assert_eq!(select_for("no route"), "172.17.0.1 192.168.1.10");
    }

    #[test]
    fn typical_laptops_offer_their_network_first_and_keep_their_vpn() {
        let macos = [
            ("bridge100", true, "192.168.64.1"),
            ("en0", true, "fe80::1 203.0.113.11"),
            ("lo0", false, "127.0.0.1"),
            ("utun0", false, "fe80::2"),
        ];
        let windows = [
            ("vEthernet (WSL)", true, "172.20.0.1"),
            ("Tailscale", false, "100.99.0.11"),
            ("Wi-Fi", true, "192.168.1.10"),
        ];
        for (interfaces, expected) in [
            (&macos[..], "203.0.113.11 192.168.64.1"),
            (&windows, "192.168.1.10 100.99.0.11 172.20.0.1"),
            (HOME_HOST, "192.168.1.10 10.8.0.2 172.17.0.1"),
        ] {
            let expected: Vec<IpAddr> = expected.split(' ').map(|address| address.parse().unwrap()).collect();
            assert_eq!(select_plausible(&rank(parse(interfaces), Some(expected[0]))), expected);
        }
    }

    #[test]
    fn unplugged_port_is_last_whichever_interface_has_the_default_route() {
        let port = ("eth0-unplugged", true, "10.0.0.7");
        for working in [("wlan0", true, "192.168.1.10"), ("wlan0", true, "203.0.113.9"), ("tun0", false, "10.8.0.2")] {
            let expected: [IpAddr; 2] = [working.2, port.2].map(|address| address.parse().unwrap());
            for default in expected {
                let ranked = rank(parse(&[port, working]), Some(default));
                assert_eq!(select_plausible(&ranked), expected);
                assert_eq!(select_likeliest(&ranked), Some(expected[0]));
            }
        }
        for route in [DefaultRoute::Interfaces(Vec::new()), DefaultRoute::Source(port.2.parse().ok())] {
            assert_eq!(select(&[port, HOME_HOST[0]], &route), "192.168.1.10 10.0.0.7");
        }
        let only_port = DefaultRoute::Interfaces(vec![port.0.to_owned()]);
        assert_eq!(select(&[port, HOME_HOST[0], HOME_HOST[3]], &only_port), "192.168.1.10 10.0.0.7");
    }

    #[test]
    fn likeliest_address_is_never_internal_and_public_only_with_the_default_route() {
        let interfaces =
            [("docker0", true, "172.17.0.1"), ("eth0", true, "203.0.113.9"), ("eth1", true, "169.254.7.7")];
        let public = "203.0.113.9".parse().ok();
        assert_eq!(select_likeliest(&rank(parse(&interfaces), public)), public);
        assert_eq!(select_likeliest(&rank(parse(&interfaces), None)), None);
    }

    #[test]
    fn default_route_decides_between_private_networks() {
        let interfaces = [("eth0", true, "10.0.0.7"), ("wlan0", true, "192.168.1.10"), ("br0", true, "10.1.0.1")];
        for (.., address) in interfaces {
            let default = address.parse().ok();
            assert_eq!(select_likeliest(&rank(parse(&interfaces), default)), default);
        }
    }
}
