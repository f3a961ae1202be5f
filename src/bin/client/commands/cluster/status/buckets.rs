//! Shows which nodes store images in an object storage bucket instead of a local directory.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_client::Cluster;
use image_cloud_client::observe::{ClusterOverview, NodeOverview};
use image_cloud_protocol::id::NodeId;
use tokio::time::timeout;

/// Keeps `client status` fast. The query asks for cached values, so only a hung node takes longer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes that use each bucket URL.
pub type NodesByBucket = BTreeMap<String, Vec<NodeId>>;

/// Asks all reachable nodes for their bucket, concurrently.
pub async fn query(cluster: &Cluster, overview: &ClusterOverview) -> NodesByBucket {
    let reachable = overview.nodes.iter().filter(|row| row.is_reachable);
    let responses = join_all(reachable.map(|row| query_node(cluster, row))).await;
    let mut buckets = NodesByBucket::new();
    for (bucket, node) in responses.into_iter().flatten() {
        buckets.entry(bucket).or_default().push(node);
    }
    buckets
}

/// Returns a node's bucket URL and its ID, or `None` if it does not report a bucket in time.
async fn query_node(cluster: &Cluster, row: &NodeOverview) -> Option<(String, NodeId)> {
    let address = row.address.as_ref()?;
    let Ok(Some(bucket)) = timeout(QUERY_TIMEOUT, cluster.blob_bucket_at(address)).await else { return None };
    let node = row.node?;
    Some((bucket, node))
}

/// Returns one line for each bucket, each preceded by a line break.
pub fn describe(buckets: &NodesByBucket) -> String {
    let mut text = String::new();
    for (bucket, nodes) in buckets {
        let (noun, verb) = if nodes.len() == 1 { ("node", "stores") } else { ("nodes", "store") };
        let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
        text += &format!("\n{noun} {} {verb} images in {}", nodes.join(", "), bucket.escape_debug());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bucket_lists_its_own_nodes() {
        let buckets =
            NodesByBucket::from([("s3://a".into(), vec![NodeId(1), NodeId(3)]), ("s3://b".into(), vec![NodeId(2)])]);
        assert_eq!(describe(&buckets), "\nnodes 1, 3 store images in s3://a\nnode 2 stores images in s3://b");
    }
}
