//! Finds the addresses at which this computer and the cluster of a join code reach each other.
//!
//! The membership records one address for each node. A join code also lists further addresses, on which a node listens
//! only temporarily. *Redeeming* the code means presenting it to a node. If that happens at a temporary address, the
//! node *moves*: it restarts at that address, and records it in the membership.

use std::net::IpAddr;
use std::time::Duration;

use image_cloud_base::platform::net::route_source;
use image_cloud_client::Cluster;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::join::JoinCode;
use image_cloud_protocol::units::format::format_list;
use tokio::time::{sleep, timeout};

use super::JoinError;

/// How long a node may take to restart at another address, and to record it.
const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Connects to the members at their recorded addresses, and returns this computer's address on their network.
///
/// If no recorded address is reachable, moves a node to an address that is.
pub async fn contact(code: &JoinCode) -> Result<(Cluster, Option<IpAddr>), JoinError> {
    let (code_client, responding_address) = Cluster::for_join_code(code, &code.nodes).await?;
    // If this query fails, continue with the code's addresses. The caller learns the cause when it redeems the code.
    let recorded = recorded_addresses(&code_client).await.unwrap_or_else(|| code.nodes.clone());
    let (cluster, member_address) = match Cluster::for_join_code(code, &recorded).await {
        Ok(reached) => reached,
        Err(_) => {
            // Only a temporary address is reachable. Redeem the code there, which makes that node move to it.
            let (node_client, _) = Cluster::for_join_code(code, std::slice::from_ref(&responding_address)).await?;
            let joining_node = None;
            node_client.redeem(code, joining_node).await?;
            let node_moved = wait_until_recorded(&node_client, &responding_address);
            let Ok(new_addresses) = timeout(MOVE_TIMEOUT, node_moved).await else {
                return Err(JoinError::Network(format!(
                    "a node responds at {responding_address}, but the cluster uses {}, which this computer cannot \
                     reach; hint: connect this computer to that network",
                    format_list(&recorded)
                )));
            };
            Cluster::for_join_code(code, &new_addresses).await?
        }
    };
    let local_ip = member_address.to_socket_addr().and_then(|address| route_source(address.ip()));
    Ok((cluster, local_ip))
}

/// Waits until the membership includes `address`, and returns all of its addresses.
async fn wait_until_recorded(cluster: &Cluster, address: &HostAndPort) -> Vec<HostAndPort> {
    loop {
        sleep(POLL_INTERVAL).await;
        if let Some(recorded) = recorded_addresses(cluster).await
            && recorded.contains(address)
        {
            return recorded;
        }
    }
}

async fn recorded_addresses(cluster: &Cluster) -> Option<Vec<HostAndPort>> {
    let (_, identity) = cluster.first_identity().await?;
    Some(identity.nodes.iter().filter_map(|url| url.strip_prefix("https://")?.parse().ok()).collect())
}
