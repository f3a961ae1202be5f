//! Records of the clusters that this machine has joined: node addresses and CA certificates. Later commands need no
//! addresses or certificate files, and can fail over when a node is unreachable.
//!
//! Only TLS clusters are recorded. A plaintext cluster is always local and is discovered automatically.

use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use image_cloud_base::config::secrets::{ClusterConnectionDetails, SecretsError, read_secret};
use image_cloud_base::time::unix_millis;
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::sharing_api::ClusterIdentityResponse;

use super::records::{damaged, is_hex_name};
use super::{CLUSTER_ID_PREFIX_LEN, KeyStore};
use crate::api::Cluster;

/// The suffix of cluster records, which are stored next to each cluster's key directory.
const FILE_SUFFIX: &str = ".json";

/// Checks that all records point to the same servers: each must share an address with the first.
///
/// Several records can have the same address if a server was reinstalled, or if two networks use the same private
/// addresses. Records that pass this check may thus still describe different clusters, so the caller must trust the CA
/// of only one of them.
///
/// # Errors
/// Returns all records if one of them shares no address with the first.
pub(crate) fn require_single_cluster(
    clusters: Vec<ClusterConnectionDetails>,
) -> Result<Vec<ClusterConnectionDetails>, Vec<ClusterConnectionDetails>> {
    let Some(first) = clusters.first() else { return Ok(clusters) };
    let first_addresses: BTreeSet<&String> = first.nodes.iter().collect();
    let all_overlap = clusters.iter().all(|cluster| cluster.nodes.iter().any(|node| first_addresses.contains(node)));
    if all_overlap { Ok(clusters) } else { Err(clusters) }
}

impl KeyStore {
    /// Returns the clusters that this machine has joined.
    pub fn clusters(&self) -> Result<Vec<ClusterConnectionDetails>, SecretsError> {
        let mut clusters = Vec::new();
        for name in self.directory().names()? {
            if is_record_name(&name) {
                clusters.push(self.read_cluster(&name)?);
            }
        }
        clusters.retain(|cluster| !cluster.nodes.is_empty());
        Ok(clusters)
    }

    /// Returns the connection details for `cluster`, if this machine has joined it.
    pub fn find_cluster(&self, cluster: ClusterId) -> Result<Option<ClusterConnectionDetails>, SecretsError> {
        let name = record_name(cluster);
        if !self.directory().names()?.contains(&name) {
            return Ok(None);
        }
        let record = self.read_cluster(&name)?;
        // The file name holds only a prefix of the cluster ID, so compare the whole ID.
        if record.cluster != cluster || record.nodes.is_empty() {
            return Ok(None);
        }
        Ok(Some(record))
    }

    /// Returns when `cluster` was last joined with an invitation, in Unix milliseconds. Earlier releases did not record
    /// that time, so this falls back to when the last user was added, or else to 0.
    pub(crate) fn invited_at(&self, cluster: ClusterId) -> u64 {
        let text = std::fs::read_to_string(self.directory().path(&invitation_time_file(cluster))).unwrap_or_default();
        match text.trim().parse() {
            Ok(unix_ms) => unix_ms,
            Err(_) => self.last_user_added_at(cluster).unwrap_or(0),
        }
    }

    /// Returns the modification time of the directory that holds the cluster's users, in Unix milliseconds.
    fn last_user_added_at(&self, cluster: ClusterId) -> Option<u64> {
        let directory = self.directory().path(&KeyStore::cluster_dir_name(cluster));
        let modified = directory.metadata().ok()?.modified().ok()?;
        let since_epoch = modified.duration_since(UNIX_EPOCH).ok()?;
        Some(since_epoch.as_millis() as u64)
    }

    /// Records `cluster` as the one most recently joined with an invitation, even if the clock has been set back.
    pub(crate) fn record_invitation(&self, cluster: ClusterId) -> Result<(), SecretsError> {
        let _lock = self.directory().lock()?;
        let mut latest_invited_at = 0;
        for record in self.clusters().unwrap_or_default() {
            let file_name = invitation_time_file(record.cluster);
            // A cluster without a recorded time is dated by its directory's modification time. Save that time now,
            // because adding a user later would make that cluster look like the most recent one.
            if record.cluster != cluster && !self.directory().has(&file_name) {
                let modified_at = self.invited_at(record.cluster);
                self.directory().write(&file_name, &modified_at.to_string())?;
            }
            latest_invited_at = latest_invited_at.max(self.invited_at(record.cluster));
        }
        let after_all_others = latest_invited_at.saturating_add(1);
        let invited_at = unix_millis().max(after_all_others);
        self.directory().write(&invitation_time_file(cluster), &invited_at.to_string())
    }

    fn read_cluster(&self, name: &str) -> Result<ClusterConnectionDetails, SecretsError> {
        let path = self.directory().path(name);
        serde_json::from_str(&read_secret(&path)?).map_err(|_| damaged(&path, "cluster record"))
    }

    /// Durably records the connection details of a cluster that has just responded with `identity`.
    pub fn remember_cluster(&self, cluster: &Cluster, identity: &ClusterIdentityResponse) -> Result<(), SecretsError> {
        let settings = &cluster.shared.settings;
        let has_tls = |url: &String| url.starts_with("https:");
        // The leader hint is the URL of the leader, or of the node that served the last call.
        let Some(responding_url) = cluster.leader_hint().filter(has_tls) else { return Ok(()) };
        let advertised_urls: Vec<String> = identity.nodes.iter().filter(|url| has_tls(url)).cloned().collect();
        let nodes = if advertised_urls.contains(&responding_url) {
            advertised_urls
        } else {
            // A client that connects indirectly, e.g. through a proxy, cannot reach the members at their advertised
            // addresses. Record the addresses that the client was configured with instead.
            settings.nodes.iter().map(|node| node.url.clone()).filter(has_tls).collect()
        };

        let saved = self.find_cluster(identity.cluster_id)?;
        let mut ca_certs = settings.credentials.authorities.clone();
        // The settings may also trust the CAs of other clusters, which must not enter this record. As long as one of
        // the saved CAs is still trusted, leave the saved CAs unchanged.
        if let Some(saved_cas) = saved.as_ref().map(ClusterConnectionDetails::authorities)
            && saved_cas.iter().any(|ca_cert| ca_certs.contains(ca_cert))
        {
            ca_certs = saved_cas;
        }

        let updated = ClusterConnectionDetails::new(identity.cluster_id, nodes, &ca_certs);
        if saved.as_ref() == Some(&updated) { Ok(()) } else { self.save_cluster(&updated) }
    }

    /// Durably saves a cluster's connection details.
    pub(crate) fn save_cluster(&self, record: &ClusterConnectionDetails) -> Result<(), SecretsError> {
        let json = serde_json::to_string(record).expect("cluster record should serialize to JSON");
        let _lock = self.directory().lock()?;
        self.directory().write(&record_name(record.cluster), &json)
    }
}

fn invitation_time_file(cluster: ClusterId) -> String {
    format!("{}.invited", KeyStore::cluster_dir_name(cluster))
}

fn record_name(cluster: ClusterId) -> String {
    format!("{}{FILE_SUFFIX}", KeyStore::cluster_dir_name(cluster))
}

/// Whether a file is a cluster record, as opposed to a file written by another program.
fn is_record_name(name: &str) -> bool {
    name.strip_suffix(FILE_SUFFIX).is_some_and(|id| is_hex_name(id, CLUSTER_ID_PREFIX_LEN))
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

    #[test]
    fn new_invitation_is_the_latest_even_if_the_clock_was_set_back() {
        let directory = tempfile::tempdir().unwrap();
        let store = KeyStore::open(&directory.path().join("keys")).unwrap();
        let future = u64::MAX / 2;
        let clusters = [1, 2, 3].map(|byte| ClusterId([byte; 32]));
        for (cluster, invited_at) in clusters.into_iter().zip([5, future, 7]) {
            store
                .save_cluster(&ClusterConnectionDetails::new(cluster, vec!["https://127.0.0.1:1".to_owned()], &[]))
                .unwrap();
            store.0.write(&invitation_time_file(cluster), &invited_at.to_string()).unwrap();
        }
        store.record_invitation(clusters[0]).unwrap();
        assert_eq!(clusters.map(|cluster| store.invited_at(cluster)), [future + 1, future, 7]);
    }
}
