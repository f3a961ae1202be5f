//! Finds the addresses at which this computer and the cluster of a join code reach each other.

use std::net::IpAddr;
use std::time::Duration;

use image_cloud_base::platform::net::route_source;
use image_cloud_base::protocol::address::HostAndPort;
use image_cloud_base::protocol::join::JoinCode;
use image_cloud_base::units::format::format_list;
use tokio::time::{sleep, timeout};

use super::JoinError;
use crate::Cluster;

/// How long a node may take to restart at another address, and to record it.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Connects to the members at their recorded addresses, and returns this computer's address on their network.
///
/// A code also lists addresses on which a node listens only for now. If no other responds, redeeming the code at one of
/// them makes the node move there.
pub async fn contact(code: &JoinCode) -> Result<(Cluster, Option<IpAddr>), JoinError> {
    let (listed, responding) = Cluster::for_join_code(code, &code.nodes).await?;
    // Without a response, redeeming the code reports the cause.
    let recorded = recorded_addresses(&listed).await.unwrap_or_else(|| code.nodes.clone());
    let (cluster, member) = match Cluster::for_join_code(code, &recorded).await {
        Ok(reached) => reached,
        Err(_) => {
            let (node, _) = Cluster::for_join_code(code, std::slice::from_ref(&responding)).await?;
            node.redeem(code, None).await?;
            let moved = timeout(MOVE_TIMEOUT, wait_until_recorded(&node, &responding)).await.map_err(|_| {
                JoinError::Network(format!(
                    "a node responds at {responding}, but the cluster uses {}, which this computer cannot reach; hint: \
                     connect this computer to that network",
                    format_list(&recorded)
                ))
            })?;
            Cluster::for_join_code(code, &moved).await?
        }
    };
    Ok((cluster, member.to_socket_addr().and_then(|member| route_source(member.ip()))))
}

async fn wait_until_recorded(node: &Cluster, address: &HostAndPort) -> Vec<HostAndPort> {
    loop {
        sleep(POLL_INTERVAL).await;
        if let Some(recorded) = recorded_addresses(node).await.filter(|recorded| recorded.contains(address)) {
            return recorded;
        }
    }
}

async fn recorded_addresses(cluster: &Cluster) -> Option<Vec<HostAndPort>> {
    let (_, identity) = cluster.first_identity().await?;
    Some(identity.nodes.iter().filter_map(|url| url.strip_prefix("https://")?.parse().ok()).collect())
}
