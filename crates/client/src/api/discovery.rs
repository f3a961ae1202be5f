//! Keeps a running client's addresses current while nodes join, move and leave.
//!
//! Each node *advertises* the members' addresses in the cluster identity, which needs no credentials. While the client
//! is in use, a background task reads that list from one node after another, so no request waits for it.
//!
//! - An advertised address is added once it responds as the same cluster, unless the client already reaches that node
//!   at another address, such as a tunnel. A client without a token cannot tell, and uses both.
//! - An address is removed once it is silent and no longer advertised. A proxy's address was never advertised, so it
//!   stays unless its node is added at another one.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::task::spawn;
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::membership::MAX_MEMBERS;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::sharing_api::{ClusterIdentityResponse, route};
use tokio::time::{sleep, timeout};

use super::cluster_client::{Cluster, ClusterClientState};
use super::node_poll::fetch_status;
use super::placement_policy::PlacementPolicy;
use super::{NodeAddress, NodeRequestError, http};

/// A join or a move itself takes seconds. Most commands end sooner than this, and thus send no query at all.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// A query on a new TLS connection takes three round trips, and the slowest supported links have round trips of 1 s.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// Lets `cluster` and its clones use nodes that join or move, until the last clone is dropped. Needs a tokio runtime.
pub fn follow_members(cluster: &Cluster) {
    spawn(refresh_while_in_use(Arc::downgrade(&cluster.shared)));
}

async fn refresh_while_in_use(client: Weak<ClusterClientState>) {
    let mut discovery = Discovery::default();
    let mut previous_use = None;
    loop {
        sleep(REFRESH_INTERVAL).await;
        let Some(shared) = client.upgrade() else { return };
        let latest_use = Some(shared.driver.core().used_at());
        if latest_use != previous_use {
            previous_use = latest_use;
            let cluster = Cluster { shared, placement: PlacementPolicy::default(), has_stall_timeout: false };
            discovery.refresh(&cluster).await;
        }
    }
}

#[derive(Default)]
struct Discovery {
    /// The ID in the first response. Another cluster may later take over one of the addresses.
    cluster_id: Option<ClusterId>,
    /// The client's addresses that a node has advertised at some time.
    once_advertised: BTreeSet<String>,
    /// Selects the node to ask. The nodes take turns, because a partitioned one has an outdated list.
    turn: usize,
}

impl Discovery {
    async fn refresh(&mut self, cluster: &Cluster) {
        let sources = cluster.shared.driver.core().responsive_addresses();
        if sources.is_empty() {
            return;
        }
        let source = &sources[self.turn % sources.len()].url;
        self.turn += 1;
        let Some(identity) = fetch_identity(cluster, source).await else { return };
        let cluster_id = *self.cluster_id.get_or_insert(identity.cluster_id);
        if identity.cluster_id != cluster_id {
            return;
        }

        let advertised = usable_urls(source, &identity.nodes);
        let unknown = advertised.iter().filter(|url| cluster.shared.index_of(url).is_none());
        join_all(unknown.map(|url| add_if_needed(cluster, cluster_id, url))).await;

        for NodeAddress { url, .. } in cluster.shared.nodes() {
            if advertised.contains(&url) {
                self.once_advertised.insert(url);
            } else if self.once_advertised.contains(&url) {
                cluster.shared.driver.core().remove_if_silent(&url);
            }
        }
    }
}

/// Returns the advertised URLs that have the scheme of `source`, so that no node can lead a client from TLS to
/// plaintext.
fn usable_urls(source: &str, advertised: &[String]) -> BTreeSet<String> {
    let has_tls = |url: &str| url.starts_with("https:");
    let addresses = advertised.iter().take(MAX_MEMBERS).filter_map(|url| url.parse::<NodeAddress>().ok());
    addresses.map(|address| address.url).filter(|url| has_tls(url) == has_tls(source)).collect()
}

/// Adds `url` if it leads to a node of this cluster that the client does not reach yet.
async fn add_if_needed(cluster: &Cluster, cluster_id: ClusterId, url: &str) {
    let Some(identity) = fetch_identity(cluster, url).await else { return };
    if identity.cluster_id != cluster_id {
        return;
    }
    let Ok(result) = timeout(QUERY_TIMEOUT, fetch_status(cluster, url)).await else { return };
    let node = match result {
        Ok(response) => Some(response.status.node),
        // A client without a token learns the node's ID from its first job.
        Err(NodeRequestError::Refused(problem)) if problem.code == ProblemCode::Unauthorized => None,
        Err(_) => return,
    };

    let mut core = cluster.shared.driver.core();
    let is_reached = node.is_some() && core.responsive_addresses().iter().any(|known| known.node == node);
    if !is_reached {
        verbose!("found a node at {url}");
        core.add_node(&NodeAddress { node, url: url.to_owned() });
    }
}

/// Sends no token, because the address may belong to another cluster. The query bypasses the client's core, so that it
/// does not count as a use of the client.
async fn fetch_identity(cluster: &Cluster, node_url: &str) -> Option<ClusterIdentityResponse> {
    let url = format!("{node_url}{}", route::IDENTITY);
    let request = cluster.shared.driver.pool.client().get(url);
    let result = timeout(QUERY_TIMEOUT, http::send_for_json(request)).await.ok()?;
    result.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_urls_never_change_the_scheme() {
        let advertised = ["http://127.0.0.1:2", "HTTPS://127.0.0.1:3/", "127.0.0.1:2", "nonsense::"].map(str::to_owned);
        assert_eq!(usable_urls("https://127.0.0.1:1", &advertised), ["https://127.0.0.1:3".to_owned()].into());
        assert_eq!(usable_urls("http://127.0.0.1:1", &advertised), ["http://127.0.0.1:2".to_owned()].into());
    }
}
