//! Records of the clusters that this machine has joined: node addresses and CA certificates. Later commands need no
//! addresses or certificate files, and can fail over when a node is unreachable.
//!
//! Only TLS clusters are recorded. A plaintext cluster is always local and is discovered automatically.

use std::collections::BTreeSet;

use image_cloud_base::config::secrets::{JoinedCluster, SecretsError, read_secret};
use image_cloud_base::id::ClusterId;
use image_cloud_base::protocol::sharing::ClusterIdentity;

use super::KeyStore;
use crate::api::Cluster;

/// The suffix of cluster records, which are stored next to each cluster's key directory.
const ENDING: &str = ".json";

/// Checks that the records refer to at most one cluster. Records that share an address count as one cluster, because
/// the server was reinstalled or two networks use the same private addresses. The cluster that responds at that address
/// is then used, whichever of the CAs it has.
///
/// # Errors
/// Returns all records if they refer to several clusters.
pub fn only_one(clusters: Vec<JoinedCluster>) -> Result<Vec<JoinedCluster>, Vec<JoinedCluster>> {
    let first: BTreeSet<&String> = clusters.iter().take(1).flat_map(|cluster| &cluster.nodes).collect();
    let is_one = clusters.iter().all(|cluster| cluster.nodes.iter().any(|node| first.contains(node)));
    if is_one { Ok(clusters) } else { Err(clusters) }
}

impl KeyStore {
    /// Returns the clusters that this machine has joined.
    pub fn clusters(&self) -> Result<Vec<JoinedCluster>, SecretsError> {
        let mut clusters = Vec::new();
        for name in self.0.names()?.iter().filter(|name| name.ends_with(ENDING)) {
            // Skip files written by other programs.
            clusters.extend(serde_json::from_str::<JoinedCluster>(&read_secret(&self.0.path(name))?).ok());
        }
        clusters.retain(|cluster| !cluster.nodes.is_empty());
        Ok(clusters)
    }

    /// Returns the connection details for `cluster`, if this machine has joined it.
    pub fn joined(&self, cluster: ClusterId) -> Result<Option<JoinedCluster>, SecretsError> {
        Ok(self.clusters()?.into_iter().find(|known| known.cluster == cluster))
    }

    /// Durably records the connection details of a cluster that has just responded with `about`.
    pub fn remember(&self, cluster: &Cluster, about: &ClusterIdentity) -> Result<(), SecretsError> {
        let settings = &cluster.shared.settings;
        let has_tls = |url: &String| url.starts_with("https:");
        let Some(answered) = cluster.leader_hint().filter(has_tls) else { return Ok(()) };
        let mut nodes: Vec<String> = about.nodes.iter().filter(|url| has_tls(url)).cloned().collect();
        // A client that connects indirectly, e.g. through a proxy, cannot reach the members at their advertised
        // addresses.
        if !nodes.contains(&answered) {
            nodes = settings.nodes.iter().map(|node| node.url.clone()).filter(has_tls).collect();
        }
        let known = self.joined(about.cluster_id)?;
        let mut authorities = settings.credentials.authorities.clone();
        // The request may also have trusted the CAs of other clusters.
        if let Some(known) = known.as_ref().map(JoinedCluster::authorities)
            && known.iter().any(|authority| authorities.contains(authority))
        {
            authorities = known;
        }
        let now = JoinedCluster::new(about.cluster_id, nodes, &authorities);
        if known.as_ref() == Some(&now) { Ok(()) } else { self.keep(&now) }
    }

    /// Durably saves a cluster's connection details.
    pub(super) fn keep(&self, joined: &JoinedCluster) -> Result<(), SecretsError> {
        let text = serde_json::to_string(joined).expect("texts are JSON");
        let _lock = self.0.lock()?;
        self.0.write(&format!("{}{ENDING}", KeyStore::cluster_name(joined.cluster)), &text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_at_the_same_address_are_one_and_others_must_be_chosen() {
        let cluster = |id: u8, nodes: &[&str]| {
            let nodes = nodes.iter().map(|node| format!("https://{node}")).collect();
            JoinedCluster::new(ClusterId([id; 32]), nodes, &[])
        };
        let old = cluster(1, &["192.168.1.10:8001", "192.168.1.10:8002"]);
        let new = cluster(2, &["192.168.1.10:8002"]);
        let elsewhere = cluster(3, &["10.0.0.1:8001"]);
        assert_eq!(only_one(Vec::new()).unwrap(), []);
        assert_eq!(only_one(vec![old.clone(), new.clone()]).unwrap().len(), 2);
        assert!(only_one(vec![old, elsewhere, new]).is_err());
    }
}
