//! Checks whether a cluster that is believed lost still runs: two copies of one cluster must never run side by side.

use std::collections::BTreeSet;

use futures::future::join_all;
use image_cloud_base::id::{ClusterId, MemberId, NodeId};
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::protocol::sharing::{self, ClusterIdentity};
use image_cloud_base::protocol::status::NodeStatus;

use super::cluster::Cluster;
use super::error::AttemptError;

/// A node that answers, and has the data of the cluster in question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Living {
    /// The node's URL.
    pub address: String,
    /// The node's id, if the node reports it.
    pub node: Option<NodeId>,
}

impl Cluster {
    /// Returns the nodes of the settings that run with the data of this cluster, or of one of its members. All are asked concurrently. A
    /// node that does not answer within the query timeout counts as not running.
    pub async fn living(&self, cluster: ClusterId, members: &BTreeSet<MemberId>) -> Vec<Living> {
        let ask = async |address: &String| {
            let node = match self.get::<NodeStatus>(address, route::STATUS).await {
                Ok(status) => {
                    let is_member = members.contains(&MemberId { node: status.node, incarnation: status.incarnation });
                    let is_of_cluster = status.cluster_id == Some(cluster.to_string());
                    (is_member || is_of_cluster).then_some(Some(status.node))
                }
                Err(AttemptError::Connection(_) | AttemptError::Timeout(_)) => None,
                // A node tells its cluster id even to a client without the admin token, or to one that cannot read the status of its
                // release.
                Err(_) => match self.get::<ClusterIdentity>(address, sharing::route::IDENTITY).await {
                    Ok(identity) => (identity.cluster_id == cluster).then_some(None),
                    // A node that refuses this too, for example because it is busy, may belong to this cluster.
                    Err(error) => error.refusal().is_some_and(|why| why != ProblemCode::NoClusterId).then_some(None),
                },
            };
            node.map(|node| Living { address: address.clone(), node })
        };
        join_all(self.shared.nodes.iter().map(|node| ask(&node.url))).await.into_iter().flatten().collect()
    }
}
