//! Cluster key synchronization: each node regularly merges the key rings of its peers into its own, and does so
//! immediately if a request needs a key that it lacks.
//!
//! The requests are [`BlobRequest`] variants in the released wire format, so the loop runs on [`BlobService`].

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_base::config::secrets::{CLUSTER_KEY_FILE, ClusterKeyRing, SecretsError, key_ring, read_cluster_keys};
use image_cloud_base::id::{KeyId, MemberId, NodeId};
use image_cloud_base::protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::protocol::status::{NodeHealthWarning, ResourceWarningKind};
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::{MonotonicTime, now, unix_millis};
use image_cloud_image::KeyRing;
use tokio::time::{sleep, timeout};

use super::BlobService;

const KEY_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Covers opening a connection and one request, at round trips of 1 s.
const KEY_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// `Retry-After` value for a missing key, in milliseconds: enough to reconnect to a peer on a local network.
const KEY_RETRY_AFTER_MS: u64 = 250;

/// How long a peer's last request counts: two intervals, in each of which another peer may time out.
const MISSING_KEY_TTL: Duration = KEY_POLL_INTERVAL.saturating_add(KEY_REQUEST_TIMEOUT).saturating_mul(2);

/// The latest warning about each peer, and when it was confirmed.
pub(super) type MissingKeys = BTreeMap<(NodeId, Evidence), (MonotonicTime, NodeHealthWarning)>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    /// The peer's request shows that one of the two nodes lacks the other's current key.
    Request,
    /// The peer's ring has news that this node cannot store.
    FailedImport,
}

impl BlobService {
    /// Polls the peers for keys that this node lacks, e.g. after `cloud-node key rotate` on another machine.
    pub async fn run_key_sync_loop(&self) {
        loop {
            sleep(KEY_POLL_INTERVAL).await;
            if self.ledger.raft.cluster_version() < ClusterVersion::BLOB_STORAGE {
                continue;
            }
            for peer in self.other_voters() {
                self.merge_keys_of(peer).await;
            }
        }
    }

    /// Merges the other voters' key rings until `has_key` accepts this node's ring. If the key is still missing after a
    /// success, no voter has it.
    ///
    /// # Errors
    /// Returns a retryable error if another voter may have the key.
    pub(crate) async fn fetch_missing_key(&self, has_key: impl Fn(&KeyRing) -> bool) -> Result<(), ProblemDetails> {
        if self.ledger.raft.cluster_version() < ClusterVersion::BLOB_STORAGE {
            return Ok(());
        }
        let fetch = async {
            let _turn = self.key_fetch_turn.acquire().await;
            let mut merges: FuturesUnordered<_> =
                self.other_voters().into_iter().map(|peer| self.merge_keys_of(peer)).collect();
            let mut has_merged_all = true;
            while !has_key(&self.keys.ring()) {
                let Some(has_merged) = merges.next().await else { return has_merged_all };
                has_merged_all &= has_merged;
            }
            true
        };
        // A longer wait would gain nothing over the regular poll.
        let is_conclusive = timeout(KEY_POLL_INTERVAL, fetch).await.unwrap_or(false);
        if is_conclusive {
            return Ok(());
        }
        let detail = format!(
            "node {} lacks the cluster key for this image, and cannot fetch the keys of every other node; hint: retry, \
             and run `client status` if the error persists",
            self.ledger.shared.node()
        );
        // Of the released codes, this one makes clients wait for a node that is not fully set up.
        Err(ProblemDetails::new(ProblemCode::NoClusterId, detail).retry_after(KEY_RETRY_AFTER_MS))
    }

    /// Returns whether this node now has all keys that the peer shares.
    async fn merge_keys_of(&self, peer: MemberId) -> bool {
        // This may read the key files.
        let keys = self.keys.clone();
        let Ok(before) = spawn_blocking(move || keys.current().id()).await else { return false };
        let request = BlobRequest::Keys { current: before };
        let Ok(response) = self.links.blob_request(peer, request, KEY_REQUEST_TIMEOUT).await else { return false };
        let BlobResponse::Keys { current, old } = response else {
            // In earlier versions, a peer sends its ring only if it is newer.
            return self.ledger.raft.cluster_version() < ClusterVersion::MERGED_KEY_RINGS;
        };
        let keys = self.keys.clone();
        let Ok(adopted) = spawn_blocking(move || keys.adopt(&current, &old)).await else { return false };
        let node = self.ledger.shared.node();
        let peer = peer.node;
        let failure = adopted.as_ref().err().map(|error| {
            format!(
                "node {node} lacks cluster keys of node {peer}, and cannot store them: {error}; hint: make its secrets \
                 directory writable, or run `cloud-node key import` there"
            )
        });
        self.set_key_warning(peer, Evidence::FailedImport, failure);
        let Ok(key) = adopted else { return false };
        if key != before {
            self.missing_keys.lock().clear();
            let text = format!("node {node} had an outdated cluster key and fetched key {key} from node {peer}");
            self.ledger.shared.record(log::Level::Warn, NodeEventKind::Alarm { text });
        }
        true
    }

    fn set_key_warning(&self, peer: NodeId, evidence: Evidence, text: Option<String>) {
        let mut missing_keys = self.missing_keys.lock();
        let previous = missing_keys.remove(&(peer, evidence));
        let Some(text) = text else { return };
        if previous.is_none() && evidence == Evidence::FailedImport {
            log::error!("{text}");
        }
        let since_unix_ms = previous.map_or_else(unix_millis, |(_, warning)| warning.since_unix_ms);
        // This kind is the closest, and released clients reject unknown ones.
        let warning = NodeHealthWarning { about: ResourceWarningKind::Certificate, text, since_unix_ms };
        missing_keys.insert((peer, evidence), (now(), warning));
    }

    /// Responds to a member whose current key is `peer_key`.
    pub(super) async fn share_keys(&self, peer: NodeId, peer_key: KeyId) -> BlobResponse {
        let (keys, node) = (self.keys.clone(), self.ledger.shared.node());
        let peer_merges = self.ledger.raft.cluster_version() >= ClusterVersion::MERGED_KEY_RINGS;
        let compared = spawn_blocking(move || {
            let ring = read_cluster_keys(&keys.directory().join(CLUSTER_KEY_FILE))?;
            let files = export_for(keys.directory(), &ring, peer_key, peer_merges)?;
            Ok::<_, SecretsError>((files, describe_missing_key(&ring, [node, peer], peer_key, peer_merges)))
        });
        let Ok(Ok((files, missing))) = compared.await else { return BlobResponse::Missing };
        self.set_key_warning(peer, Evidence::Request, missing);
        files.map_or(BlobResponse::Missing, |(current, old)| BlobResponse::Keys { current, old })
    }

    /// Returns a warning for each reachable peer that lacks this node's current key, or has a key that this node lacks.
    pub(crate) fn missing_key_warnings(&self) -> Vec<NodeHealthWarning> {
        let missing_keys = self.missing_keys.lock();
        let recent = missing_keys.values().filter(|(at, _)| now().since(*at) < MISSING_KEY_TTL);
        recent.map(|(_, warning)| warning.clone()).collect()
    }
}

/// A node that does not merge replaces its ring, so it gets only one that contains its own. After a retirement here,
/// this ring may not.
fn export_for(
    directory: &Path,
    ring: &ClusterKeyRing,
    peer_key: KeyId,
    peer_merges: bool,
) -> Result<Option<(String, String)>, SecretsError> {
    let is_superset = ring.retired.is_empty() && ring.old.iter().any(|key| key.id() == peer_key);
    (peer_merges || is_superset).then(|| key_ring::export(directory)).transpose()
}

fn describe_missing_key(
    ring: &ClusterKeyRing,
    [node, peer]: [NodeId; 2],
    peer_key: KeyId,
    peer_merges: bool,
) -> Option<String> {
    let is_superseded = ring.old.iter().any(|key| key.id() == peer_key) || ring.retired.contains(&peer_key);
    let (lacking, key, user) = match () {
        () if peer_key == ring.current.id() => return None,
        () if !is_superseded => (node, peer_key, peer),
        // Otherwise the peer gets the newer key now, or reports that it lacks it.
        () if !peer_merges && !ring.retired.is_empty() => (peer, ring.current.id(), node),
        () => return None,
    };
    let remedy = match peer_merges {
        true => format!("if this lasts, read the log of node {lacking}"),
        false => {
            "upgrade the remaining nodes and run `client upgrade finish`, so that they merge their keys".to_owned()
        }
    };
    Some(format!("node {lacking} lacks cluster key {key}, with which node {user} encrypts images; hint: {remedy}"))
}

#[cfg(test)]
mod tests {
    use image_cloud_base::config::secrets::load_or_create;

    use super::*;

    #[test]
    fn node_that_replaces_its_ring_gets_only_a_superset_and_missing_keys_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("cluster");
        let (first, unknown) = (load_or_create(&directory, NodeId(1)).unwrap().cluster_key.id(), KeyId([7; 8]));
        // Whether the ring is sent, and who lacks a key.
        let respond = |peer_key, peer_merges| {
            let ring = read_cluster_keys(&directory.join(CLUSTER_KEY_FILE)).unwrap();
            let missing = describe_missing_key(&ring, [NodeId(1), NodeId(2)], peer_key, peer_merges);
            let is_sent = export_for(&directory, &ring, peer_key, peer_merges).unwrap().is_some();
            (is_sent, missing.map(|text| text[..6].to_owned()))
        };
        assert_eq!([respond(first, false), respond(first, true)], [(false, None), (true, None)]);
        let second = key_ring::rotate(&directory).unwrap();
        assert_eq!(respond(first, false), (true, None));
        assert_eq!(respond(unknown, false), (false, Some("node 1".to_owned())));
        assert_eq!(respond(unknown, true), (true, Some("node 1".to_owned())));

        key_ring::rotate(&directory).unwrap();
        key_ring::retire(&directory, first).unwrap();
        assert_eq!(respond(second, false), (false, Some("node 2".to_owned())));
        assert_eq!(respond(second, true), (true, None));
        assert_eq!(respond(first, true), (true, None), "a peer whose key is retired here should get the ring");
    }
}
