//! Finds the local IP addresses from which this machine reaches the nodes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use reqwest::Url;

use super::cluster_client::Cluster;

impl Cluster {
    /// Returns the source addresses that this machine uses to reach the nodes. Loopback addresses are omitted if there
    /// are any others.
    pub async fn local_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for node in &self.shared.nodes {
            addresses.extend(local_address_for(&node.url).await.filter(|address| !addresses.contains(address)));
        }
        if addresses.iter().any(|address| !address.is_loopback()) {
            addresses.retain(|address| !address.is_loopback());
        }
        addresses
    }
}

async fn local_address_for(url: &str) -> Option<IpAddr> {
    let url = Url::parse(url).ok()?;
    let host = url.host_str()?.trim_matches(['[', ']']);
    let remote = tokio::net::lookup_host((host, url.port_or_known_default()?)).await.ok()?.next()?;
    let unspecified: IpAddr =
        if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((unspecified, 0)).ok()?;
    // Connecting a UDP socket sends no packets. It only selects a route and therefore a local address.
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
