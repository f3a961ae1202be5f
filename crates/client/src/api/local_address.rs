//! Finds the local IP addresses from which this machine reaches the nodes.

use std::net::IpAddr;

use image_cloud_base::platform::net::route_source;
use reqwest::Url;

use super::cluster_client::Cluster;

impl Cluster {
    /// Returns the source addresses that this machine uses to reach the nodes. Loopback addresses are omitted if there
    /// are any others.
    pub async fn local_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for node in &self.shared.nodes() {
            if let Some(address) = local_address_for(&node.url).await
                && !addresses.contains(&address)
            {
                addresses.push(address);
            }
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
    let port = url.port_or_known_default()?;
    let remote = tokio::net::lookup_host((host, port)).await.ok()?.next()?;
    route_source(remote.ip())
}
