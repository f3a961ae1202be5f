//! Checks whether a cluster that is presumed lost is still running. Two copies of one cluster must never run at the
//! same time.

use std::collections::BTreeSet;

use futures::future::join_all;
use image_cloud_base::id::{ClusterId, MemberId, NodeId};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::sharing_api::{self, ClusterIdentityResponse};
use image_cloud_base::protocol::status::NodeStatus;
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
        let probe = async |address: &String| {
            let node = match self.get_patiently::<NodeStatus>(address, route::STATUS).await {
                Ok(status) => {
                    let is_member = members.contains(&MemberId { node: status.node, incarnation: status.incarnation });
                    let is_same_cluster = status.cluster_id == Some(cluster.to_string());
                    (is_member || is_same_cluster).then_some(Some(status.node))
                }
                Err(NodeRequestError::Connection(_) | NodeRequestError::Timeout(_)) => None,
                // The cluster ID is available even without the admin token, or when this client cannot parse the node's
                // status format.
                Err(_) => {
                    match self.get_patiently::<ClusterIdentityResponse>(address, sharing_api::route::IDENTITY).await {
                        Ok(identity) => (identity.cluster_id == cluster).then_some(None),
                        // A node that also rejects this request, e.g. because it is busy, may belong to the cluster.
                        Err(error) => {
                            error.problem_code().is_some_and(|code| code != ProblemCode::NoClusterId).then_some(None)
                        }
                    }
                }
            };
            node.map(|node| RunningNode { address: address.clone(), node })
        };
        join_all(self.shared.nodes().iter().map(|node| probe(&node.url))).await.into_iter().flatten().collect()
    }

    /// Waits for the whole query timeout even if the node is silent, because mistaking it for stopped is unsafe.
    async fn get_patiently<T: DeserializeOwned>(&self, url: &str, path: &str) -> Result<T, NodeRequestError> {
        let (request, limit) =
            (self.unsigned_request(Method::GET, &format!("{url}{path}")), self.shared.settings.query_timeout);
        timeout(limit, http::send_for_json(request)).await.unwrap_or(Err(NodeRequestError::Timeout(limit)))
    }
}
