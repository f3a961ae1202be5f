//! Records of the clusters that this machine has joined: node addresses and CA certificates. Later commands need no
//! addresses or certificate files, and can fail over when a node is unreachable.
//!
//! Only TLS clusters are recorded. A plaintext cluster is always local and is discovered automatically.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use image_cloud_base::config::secrets::{ClusterConnectionDetails, SecretsError, read_secret};
use image_cloud_base::id::ClusterId;
use image_cloud_base::protocol::sharing_api::ClusterIdentityResponse;
use image_cloud_base::time::unix_millis;

use super::records::{damaged, is_hex_name};
use super::{CLUSTER_ID_PREFIX_LEN, KeyStore};
use crate::api::Cluster;

/// The suffix of cluster records, which are stored next to each cluster's key directory.
const FILE_SUFFIX: &str = ".json";

/// Checks that every record shares an address with the first, e.g. because the server was reinstalled or two networks
/// use the same private addresses. They may still be different clusters, so trust the CA of only one record.
///
/// # Errors
/// Returns all records if one of them shares no address with the first.
pub fn require_single_cluster(
    clusters: Vec<ClusterConnectionDetails>,
) -> Result<Vec<ClusterConnectionDetails>, Vec<ClusterConnectionDetails>> {
    let first_addresses: BTreeSet<&String> = clusters.iter().take(1).flat_map(|cluster| &cluster.nodes).collect();
    let is_same_cluster =
        clusters.iter().all(|cluster| cluster.nodes.iter().any(|node| first_addresses.contains(node)));
    if is_same_cluster { Ok(clusters) } else { Err(clusters) }
}

impl KeyStore {
    /// Returns the clusters that this machine has joined.
    pub fn clusters(&self) -> Result<Vec<ClusterConnectionDetails>, SecretsError> {
        let mut clusters = Vec::new();
        // Skip files written by other programs.
        let is_record =
            |name: &&String| name.strip_suffix(FILE_SUFFIX).is_some_and(|id| is_hex_name(id, CLUSTER_ID_PREFIX_LEN));
        for name in self.0.names()?.iter().filter(is_record) {
            clusters.push(self.read_cluster(name)?);
        }
        clusters.retain(|cluster| !cluster.nodes.is_empty());
        Ok(clusters)
    }

    /// Returns the connection details for `cluster`, if this machine has joined it.
    pub fn find_cluster(&self, cluster: ClusterId) -> Result<Option<ClusterConnectionDetails>, SecretsError> {
        let name = record_name(cluster);
        let joined = self.0.names()?.contains(&name).then(|| self.read_cluster(&name)).transpose()?;
        Ok(joined.filter(|joined| joined.cluster == cluster && !joined.nodes.is_empty()))
    }

    /// Returns when `cluster` was last joined with an invitation, in Unix milliseconds. Earlier releases did not record
    /// that, so the time at which its last user directory was created stands in.
    pub(crate) fn invited_at(&self, cluster: ClusterId) -> u64 {
        let users = self.0.path(&KeyStore::cluster_dir_name(cluster));
        let created_at = || users.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok();
        let text = std::fs::read_to_string(self.0.path(&invited_at_name(cluster))).unwrap_or_default();
        text.trim().parse().unwrap_or_else(|_| created_at().map_or(0, |time| time.as_millis() as u64))
    }

    /// Makes `cluster` the latest invitation, even if the clock has been set back.
    pub(crate) fn record_invitation(&self, cluster: ClusterId) -> Result<(), SecretsError> {
        let _lock = self.0.lock()?;
        let mut latest = 0;
        for other in self.clusters().unwrap_or_default().iter().map(|joined| joined.cluster) {
            // A time that only stands in would move with the next user.
            if other != cluster && !self.0.has(&invited_at_name(other)) {
                self.0.write(&invited_at_name(other), &self.invited_at(other).to_string())?;
            }
            latest = latest.max(self.invited_at(other));
        }
        self.0.write(&invited_at_name(cluster), &unix_millis().max(latest.saturating_add(1)).to_string())
    }

    fn read_cluster(&self, name: &str) -> Result<ClusterConnectionDetails, SecretsError> {
        let path = self.0.path(name);
        serde_json::from_str(&read_secret(&path)?).map_err(|_| damaged(&path, "cluster record"))
    }

    /// Durably records the connection details of a cluster that has just responded with `identity`.
    pub fn remember_cluster(&self, cluster: &Cluster, identity: &ClusterIdentityResponse) -> Result<(), SecretsError> {
        let settings = &cluster.shared.settings;
        let has_tls = |url: &String| url.starts_with("https:");
        let Some(responding_url) = cluster.leader_hint().filter(has_tls) else { return Ok(()) };
        let mut nodes: Vec<String> = identity.nodes.iter().filter(|url| has_tls(url)).cloned().collect();
        // A client that connects indirectly, e.g. through a proxy, cannot reach the members at their advertised
        // addresses.
        if !nodes.contains(&responding_url) {
            nodes = settings.nodes.iter().map(|node| node.url.clone()).filter(has_tls).collect();
        }
        let saved = self.find_cluster(identity.cluster_id)?;
        let mut ca_certs = settings.credentials.authorities.clone();
        // The request may also have trusted the CAs of other clusters.
        if let Some(saved_cas) = saved.as_ref().map(ClusterConnectionDetails::authorities)
            && saved_cas.iter().any(|ca_cert| ca_certs.contains(ca_cert))
        {
            ca_certs = saved_cas;
        }
        let updated = ClusterConnectionDetails::new(identity.cluster_id, nodes, &ca_certs);
        if saved.as_ref() == Some(&updated) { Ok(()) } else { self.save_cluster(&updated) }
    }

    /// Durably saves a cluster's connection details.
    pub(crate) fn save_cluster(&self, joined: &ClusterConnectionDetails) -> Result<(), SecretsError> {
        let json = serde_json::to_string(joined).expect("cluster record should serialize to JSON");
        let _lock = self.0.lock()?;
        self.0.write(&record_name(joined.cluster), &json)
    }
}

fn invited_at_name(cluster: ClusterId) -> String {
    format!("{}.invited", KeyStore::cluster_dir_name(cluster))
}

fn record_name(cluster: ClusterId) -> String {
    format!("{}{FILE_SUFFIX}", KeyStore::cluster_dir_name(cluster))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_record_affects_only_its_own_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let store = KeyStore::open(&directory.path().join("keys")).unwrap();
        let healthy = ClusterConnectionDetails::new(ClusterId([1; 32]), vec!["https://127.0.0.1:1".to_owned()], &[]);
        store.save_cluster(&healthy).unwrap();
        store.0.write(&record_name(ClusterId([2; 32])), "{").unwrap();
        assert_eq!(store.find_cluster(healthy.cluster).unwrap(), Some(healthy));
        assert!(store.find_cluster(ClusterId([2; 32])).is_err());
        assert_eq!(store.find_cluster(ClusterId([3; 32])).unwrap(), None);
    }

    #[test]
    fn clusters_are_ambiguous_unless_they_share_an_address() {
        let cluster = |id: u8, nodes: &[&str]| {
            let nodes = nodes.iter().map(|node| format!("https://{node}")).collect();
            ClusterConnectionDetails::new(ClusterId([id; 32]), nodes, &[])
        };
        let old = cluster(1, &["192.168.1.10:8001", "192.168.1.10:8002"]);
        let new = cluster(2, &["192.168.1.10:8002"]);
        let unrelated = cluster(3, &["10.0.0.1:8001"]);
        assert_eq!(require_single_cluster(Vec::new()).unwrap(), []);
        assert_eq!(require_single_cluster(vec![old.clone(), new.clone()]).unwrap().len(), 2);
        assert!(require_single_cluster(vec![old, unrelated, new]).is_err());
    }
}
