//! Detects this machine's LAN addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use sysinfo::Networks;

/// The kernel's IPv4 routing table.
const ROUTE_TABLE_PATH: &str = "/proc/net/route";

/// Returns this machine's private IPv4 addresses on the LAN. Empty if it is not on one.
pub fn addresses() -> Vec<IpAddr> {
    // Without a routing table, all interfaces are considered.
    let routes = std::fs::read_to_string(ROUTE_TABLE_PATH).unwrap_or_default();
    let networks = Networks::new_with_refreshed_list();
    let interfaces = networks.iter().map(|(name, network)| {
        let addresses = network.ip_networks().iter().map(|network| network.addr).collect();
        (name.clone(), addresses)
    });
    select_lan_addresses(&interfaces.collect(), &routes)
}

/// Selects the private addresses of interfaces with a default route, because a home router is on the LAN. This excludes
/// container, VM and tunnel interfaces. If there is no default route, all interfaces are considered.
fn select_lan_addresses(interfaces: &BTreeMap<String, Vec<IpAddr>>, routes: &str) -> Vec<IpAddr> {
    let default_interfaces = routes.lines().filter_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        // The columns are interface, destination, gateway, flags, three counters, and the mask.
        let is_default = columns.get(1) == Some(&"00000000") && columns.get(7) == Some(&"00000000");
        is_default.then(|| columns[0])
    });
    let default_interfaces: Vec<&str> = default_interfaces.collect();
    let is_selected = |name: &str| default_interfaces.is_empty() || default_interfaces.contains(&name);
    let is_private = |address: &IpAddr| matches!(address, IpAddr::V4(address) if address.is_private());
    let addresses = interfaces.iter().filter(|(name, _)| is_selected(name)).flat_map(|(_, addresses)| addresses);
    addresses.copied().filter(is_private).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n";

    #[test]
    fn only_default_route_interfaces_are_selected() {
        let interfaces = |list: &[(&str, &str)]| -> BTreeMap<String, Vec<IpAddr>> {
            let parse = |text: &str| text.split(' ').map(|address| address.parse().unwrap()).collect();
            list.iter().map(|(name, addresses)| ((*name).to_owned(), parse(addresses))).collect()
        };
        let home_host = interfaces(&[
            ("docker0", "172.17.0.1"),
            ("lo", "127.0.0.1 ::1"),
            ("wlan0", "192.168.1.10 fe80::1 fd00::1"),
        ]);
        let join = |addresses: Vec<IpAddr>| addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let default_route = "wlan0\t00000000\t0101A8C0\t0003\t0\t0\t600\t00000000\t0\t0\t0\n";
        let docker_route = "docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n";
        assert_eq!(
            join(select_lan_addresses(&home_host, &format!("{HEADER}{default_route}{docker_route}"))),
            "192.168.1.10"
        );
        assert_eq!(
            join(select_lan_addresses(&home_host, HEADER)),
            "172.17.0.1 192.168.1.10",
            "without a default route, all interfaces apply"
        );
        let public_host = interfaces(&[("docker0", "172.17.0.1"), ("wlan0", "203.0.113.9")]);
        assert_eq!(join(select_lan_addresses(&public_host, default_route)), "", "public addresses must be excluded");
    }
}
