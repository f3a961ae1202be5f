//! Finds the local IP addresses from which this machine reaches the nodes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use reqwest::Url;

use super::cluster::Cluster;

impl Cluster {
    /// Returns the source addresses that this machine uses to reach the nodes. Loopback addresses are omitted if there
    /// are any others.
    pub async fn addresses_here(&self) -> Vec<IpAddr> {
        let mut found = Vec::new();
        for node in &self.shared.nodes {
            found.extend(address_towards(&node.url).await.filter(|own| !found.contains(own)));
        }
        if found.iter().any(|own| !own.is_loopback()) {
            found.retain(|own| !own.is_loopback());
        }
        found
    }
}

async fn address_towards(url: &str) -> Option<IpAddr> {
    let url = Url::parse(url).ok()?;
    let host = url.host_str()?.trim_matches(['[', ']']);
    let node = tokio::net::lookup_host((host, url.port_or_known_default()?)).await.ok()?.next()?;
    let any: IpAddr = if node.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // Connecting a UDP socket sends no packets. It only selects a route and therefore a local address.
    socket.connect(node).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
