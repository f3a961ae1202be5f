//! Checks whether a cluster that is presumed lost is still running. Two copies of one cluster must never run at the
//! same time.

use std::collections::BTreeSet;

use futures::future::join_all;
use image_cloud_protocol::id::{ClusterId, MemberId, NodeId};
use image_cloud_protocol::job::route;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::sharing_api;
use image_cloud_protocol::sharing_api::ClusterIdentityResponse;
use image_cloud_protocol::status::NodeStatus;
use reqwest::Method;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::cluster_client::Cluster;
use super::error::NodeRequestError;
use super::http;

/// A responding node that holds the cluster's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningNode {
    /// The node's URL.
    pub address: String,
    /// The node's ID, if it reported one.
    pub node: Option<NodeId>,
}

impl Cluster {
    /// Returns the configured nodes that are running with the data of `cluster` or of one of its `members`. Nodes are
    /// queried concurrently, and those that exceed the query timeout are treated as stopped.
    pub async fn find_running_nodes(&self, cluster: ClusterId, members: &BTreeSet<MemberId>) -> Vec<RunningNode> {
        let nodes = self.shared.nodes();
        let probes = nodes.iter().map(|node| self.running_node_at(&node.url, cluster, members));
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns the node at `address` if it is running and may hold the cluster's data.
    async fn running_node_at(
        &self,
        address: &str,
        cluster: ClusterId,
        members: &BTreeSet<MemberId>,
    ) -> Option<RunningNode> {
        match self.get_with_full_timeout::<NodeStatus>(address, route::STATUS).await {
            Ok(status) => {
                let is_member = members.contains(&MemberId { node: status.node, incarnation: status.incarnation });
                let is_same_cluster = status.cluster_id == Some(cluster.to_string());
                let holds_data = is_member || is_same_cluster;
                holds_data.then(|| RunningNode { address: address.to_owned(), node: Some(status.node) })
            }
            Err(NodeRequestError::Connection(_) | NodeRequestError::Timeout(_)) => None,
            Err(_) => {
                // Something is listening, but its status is unavailable, e.g. because this client lacks the admin token
                // or cannot parse the format. The identity route reports the cluster ID in both cases.
                let identity_result: Result<ClusterIdentityResponse, _> =
                    self.get_with_full_timeout(address, sharing_api::route::IDENTITY).await;
                let may_hold_data = match identity_result {
                    Ok(identity) => identity.cluster_id == cluster,
                    // This node belongs to no cluster yet.
                    Err(NodeRequestError::Refused(problem)) if problem.code == ProblemCode::NoClusterId => false,
                    // Any other rejection, e.g. by a busy node, may come from a node of the cluster.
                    Err(NodeRequestError::Refused(_)) => true,
                    Err(_) => false,
                };
                may_hold_data.then(|| RunningNode { address: address.to_owned(), node: None })
            }
        }
    }

    /// Fetches JSON. Unlike other queries, it does not give up early on a silent node, because mistaking a running node
    /// for a stopped one is unsafe.
    async fn get_with_full_timeout<T: DeserializeOwned>(&self, url: &str, path: &str) -> Result<T, NodeRequestError> {
        let request = self.unsigned_request(Method::GET, &format!("{url}{path}"));
        let limit = self.shared.settings.query_timeout;
        timeout(limit, http::send_for_json(request)).await.unwrap_or(Err(NodeRequestError::Timeout(limit)))
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::Incarnation;

    use super::*;
    use crate::test_fixtures::{connect, identity_json, json_response, rejection, start_node, status};

    #[tokio::test]
    async fn only_nodes_that_may_hold_the_data_count_as_running() {
        let cluster = ClusterId([1; 32]);
        let members = [(1, 7), (3, 6)]
            .map(|(node, incarnation)| MemberId { node: NodeId(node), incarnation: Incarnation(incarnation) });
        let mut nodes = Vec::new();
        for bytes in [
            json_response(&status(1)),
            json_response(&NodeStatus { cluster_id: Some(cluster.to_string()), ..status(2) }),
            json_response(&identity_json(1)),
            rejection(ProblemCode::Busy),
            // The remaining nodes have another data directory, another cluster, and no cluster.
            json_response(&status(3)),
            json_response(&identity_json(2)),
            rejection(ProblemCode::NoClusterId),
        ] {
            nodes.push(start_node(move |_| bytes.clone()).await);
        }
        let running = connect(&nodes).find_running_nodes(cluster, &BTreeSet::from(members)).await;
        let at = |index: usize, node| RunningNode { address: nodes[index].url.clone(), node };
        assert_eq!(running, [at(0, Some(NodeId(1))), at(1, Some(NodeId(2))), at(2, None), at(3, None)]);
    }
}
