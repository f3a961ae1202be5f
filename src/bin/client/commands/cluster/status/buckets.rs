//! Shows which nodes store images in a bucket.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::id::NodeId;
use image_cloud_client::Cluster;
use image_cloud_client::observe::{ClusterOverview, NodeOverview};
use tokio::time::timeout;

/// A node of an older release ignores the request for cached values, and takes two seconds if it has no quorum.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes that use each bucket URL.
pub type NodesByBucket = BTreeMap<String, Vec<NodeId>>;

pub async fn query(cluster: &Cluster, overview: &ClusterOverview) -> NodesByBucket {
    let query = async |row: &NodeOverview| {
        let bucket = timeout(QUERY_TIMEOUT, cluster.blob_bucket_at(row.address.as_ref()?)).await.ok()??;
        Some((bucket, row.node?))
    };
    let mut buckets = NodesByBucket::new();
    for (bucket, node) in
        join_all(overview.nodes.iter().filter(|row| row.answers).map(query)).await.into_iter().flatten()
    {
        buckets.entry(bucket).or_default().push(node);
    }
    buckets
}

/// Returns one line for each bucket, each preceded by a line break.
pub fn describe(buckets: &NodesByBucket) -> String {
    let line = |(bucket, nodes): (&String, &Vec<NodeId>)| {
        let (noun, verb) = if nodes.len() == 1 { ("node", "stores") } else { ("nodes", "store") };
        let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
        format!("\n{noun} {} {verb} images in {}", nodes.join(", "), bucket.escape_debug())
    };
    buckets.iter().map(line).collect()
}
