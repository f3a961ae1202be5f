//! The clusters that this machine has joined with a join code: their admin token, and their current addresses.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::config::secrets::shared_files::{self, CLIENT_FILES};
use image_cloud_base::config::secrets::{
    ADMIN_TOKEN_FILE, ClusterConnectionDetails, SecretsError, cluster_name_from_ca,
};
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::sharing_api::ClusterIdentityResponse;
use rustls::pki_types::CertificateDer;

use super::KeyStore;
use crate::api::{ClientCredentials, ClientSettings, Cluster, NodeAddress};

/// How long to wait for any node to list the members.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);

fn directory_name(cluster: ClusterId) -> String {
    format!("{}.admin", KeyStore::cluster_dir_name(cluster))
}

/// A cluster whose admin token is in the key store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AdministeredCluster {
    /// The URLs of its members.
    pub nodes: Vec<String>,
    /// The directory with its `ca.pem` and `admin.token`.
    pub directory: PathBuf,
}

impl KeyStore {
    /// Returns the first of `clusters` that this machine administers and that responds, and updates its record. If
    /// `urls` is not empty, only those addresses are tried. Blocks for up to two seconds per cluster.
    ///
    /// If no node responds, falls back to the first administered cluster whose record is the only one that lists any of
    /// the tried addresses.
    pub fn find_administered(
        &self,
        clusters: &[ClusterConnectionDetails],
        urls: &[String],
    ) -> Option<AdministeredCluster> {
        let mut fallback = None;
        for record in clusters {
            let Some(directory) = self.admin_directory(record.cluster) else { continue };
            let tried_urls = if urls.is_empty() { &record.nodes } else { urls };
            if let Some(nodes) = self.refresh_member_urls(record, tried_urls) {
                return Some(AdministeredCluster { nodes, directory });
            }
            if fallback.is_none() && is_only_cluster_at(tried_urls, record, clusters) {
                fallback = Some(AdministeredCluster { nodes: record.nodes.clone(), directory });
            }
        }
        fallback
    }

    #[doc(hidden)]
    pub fn save_admin_files(&self, cluster: ClusterId, files: &BTreeMap<String, String>) -> Result<(), SecretsError> {
        shared_files::write(&self.directory().child(&directory_name(cluster))?, CLIENT_FILES, files)
    }

    /// Returns the directory with the cluster's admin token, if this machine administers it.
    pub(crate) fn admin_directory(&self, cluster: ClusterId) -> Option<PathBuf> {
        let directory = self.directory().path(&directory_name(cluster));
        directory.join(ADMIN_TOKEN_FILE).exists().then_some(directory)
    }

    /// Asks the nodes at `urls` for the members' addresses, saves them in the cluster's record, and returns them.
    /// Returns `None` if no node responds, or if the response comes from another cluster.
    pub(crate) fn refresh_member_urls(
        &self,
        record: &ClusterConnectionDetails,
        urls: &[String],
    ) -> Option<Vec<String>> {
        let (responding_url, identity) = query_identity(record.authorities(), urls)?;
        if identity.cluster_id != record.cluster {
            return None;
        }

        let mut updated = record.clone();
        updated.nodes = identity.nodes;
        // Keep the address that responded. The membership lacks it if the node has just moved or is behind a proxy.
        if !updated.nodes.contains(&responding_url) {
            updated.nodes.push(responding_url);
        }
        updated.nodes.retain(|url| url.starts_with("https:"));
        updated.nodes.sort();
        updated.nodes.dedup();
        if updated != *record
            && let Err(error) = self.save_cluster(&updated)
        {
            log::warn!("cannot save the cluster's addresses: {error}");
        }
        Some(updated.nodes)
    }
}

/// Whether the record of `candidate` lists one of `urls`, and no other record in `clusters` does.
fn is_only_cluster_at(
    urls: &[String],
    candidate: &ClusterConnectionDetails,
    clusters: &[ClusterConnectionDetails],
) -> bool {
    let lists_any_url = |cluster: &ClusterConnectionDetails| urls.iter().any(|url| cluster.nodes.contains(url));
    let mut others = clusters.iter().filter(|cluster| *cluster != candidate);
    lists_any_url(candidate) && !others.any(lists_any_url)
}

/// Returns the first of `urls` that responds, and its cluster's identity. The query runs on a separate thread, because
/// the caller may be inside a tokio runtime, where it cannot block on another one.
pub(crate) fn query_identity(
    authorities: Vec<CertificateDer<'static>>,
    urls: &[String],
) -> Option<(String, ClusterIdentityResponse)> {
    let nodes = urls.iter().map(|url| NodeAddress { node: None, url: url.clone() }).collect();
    // A plaintext node has no certificate, so name the cluster. A node of another one then rejects the query.
    let cluster = match &authorities[..] {
        [only_ca] => cluster_name_from_ca(only_ca),
        _ => None,
    };
    let credentials = ClientCredentials { authorities, cluster, token: None };
    let seed = 0;
    let settings = ClientSettings { credentials, query_timeout: REFRESH_TIMEOUT, ..ClientSettings::new(nodes, seed) };
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        let response = runtime.block_on(async { Cluster::new(settings).ok()?.first_identity().await });
        // Do not wait for name lookups.
        runtime.shutdown_background();
        response
    });
    thread.join().ok()?
}
