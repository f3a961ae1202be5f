//! Cluster key synchronization: each node regularly merges the key rings of its peers into its own, and does so
//! immediately if a request needs a key that it lacks.
//!
//! A key ring holds the current key, the old keys that still decrypt images, and the IDs of retired keys. Before
//! [`ClusterVersion::MERGED_KEY_RINGS`], a node replaces its ring with the one that it receives instead of merging.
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

/// How long a warning lasts unless it is confirmed again: two polls, each of which one timed-out request may delay.
const KEY_WARNING_TTL: Duration = KEY_POLL_INTERVAL.saturating_add(KEY_REQUEST_TIMEOUT).saturating_mul(2);

/// The latest warning for each peer and kind of evidence.
pub(super) type KeyWarnings = BTreeMap<(NodeId, Evidence), KeyWarning>;

pub(super) struct KeyWarning {
    confirmed_at: MonotonicTime,
    warning: NodeHealthWarning,
}

/// How this node learned that a key is missing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    /// The peer's request shows that one of the two nodes lacks the other's current key.
    Request,
    /// The peer's ring has changes that this node cannot store.
    FailedImport,
}

/// The outcome of asking the other voters for a key.
enum KeySearch {
    Found,
    /// The ring of every other voter was merged, and none had the key.
    AbsentEverywhere,
    /// The ring of some voter could not be merged, and may have the key.
    Inconclusive,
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

    /// Merges the other voters' key rings until `has_key` accepts this node's ring. `Ok` means that the key was
    /// either found, or cannot be obtained from any voter.
    ///
    /// # Errors
    /// Returns a retryable error if another voter may have the key.
    pub(crate) async fn fetch_missing_key(&self, has_key: impl Fn(&KeyRing) -> bool) -> Result<(), ProblemDetails> {
        if self.ledger.raft.cluster_version() < ClusterVersion::BLOB_STORAGE {
            return Ok(());
        }
        let fetch = async {
            // Anyone can send requests with made-up key IDs. To keep them from flooding the peers, only one request at
            // a time may ask.
            let _permit = self.key_fetch_permit.acquire().await;
            let mut merges: FuturesUnordered<_> =
                self.other_voters().into_iter().map(|peer| self.merge_keys_of(peer)).collect();
            let mut has_failed_merge = false;
            while !has_key(&self.keys.ring()) {
                let Some(has_merged) = merges.next().await else {
                    // No voter is left to ask.
                    return if has_failed_merge { KeySearch::Inconclusive } else { KeySearch::AbsentEverywhere };
                };
                if !has_merged {
                    has_failed_merge = true;
                }
            }
            KeySearch::Found
        };
        // A longer wait would gain nothing over the regular poll.
        let outcome = timeout(KEY_POLL_INTERVAL, fetch).await.unwrap_or(KeySearch::Inconclusive);
        if matches!(outcome, KeySearch::Found | KeySearch::AbsentEverywhere) {
            return Ok(());
        }
        let detail = format!(
            "node {} lacks the cluster key for this image, and cannot fetch the keys of every other node; hint: retry, \
             and run `client status` if the error persists",
            self.ledger.shared.node()
        );
        // Released clients already respond to `NoClusterId` by waiting for the node, so that code is reused here.
        Err(ProblemDetails::new(ProblemCode::NoClusterId, detail).retry_after(KEY_RETRY_AFTER_MS))
    }

    /// Fetches and merges the peer's ring. Returns whether this node now has all keys that the peer shares.
    async fn merge_keys_of(&self, member: MemberId) -> bool {
        // `current` may read the key files, so it runs on a blocking thread.
        let keys = self.keys.clone();
        let Ok(key_before_merge) = spawn_blocking(move || keys.current().id()).await else { return false };
        let request = BlobRequest::Keys { current: key_before_merge };
        let Ok(response) = self.links.blob_request(member, request, KEY_REQUEST_TIMEOUT).await else { return false };
        let BlobResponse::Keys { current, old } = response else {
            // The peer sent no ring. Before `MERGED_KEY_RINGS`, that means that it has nothing newer, which is a
            // success. From that version on, a peer always sends its ring unless it fails.
            return self.ledger.raft.cluster_version() < ClusterVersion::MERGED_KEY_RINGS;
        };
        let keys = self.keys.clone();
        let Ok(adopted) = spawn_blocking(move || keys.adopt(&current, &old)).await else { return false };
        let node = self.ledger.shared.node();
        let peer = member.node;
        let key_after_merge = match adopted {
            Ok(key) => key,
            Err(error) => {
                let text = format!(
                    "node {node} lacks cluster keys of node {peer}, and cannot store them: {error}; hint: make its \
                     secrets directory writable, or run `cloud-node key import` there"
                );
                self.raise_key_warning(peer, Evidence::FailedImport, text);
                return false;
            }
        };
        self.clear_key_warning(peer, Evidence::FailedImport);

        if key_after_merge != key_before_merge {
            // The warnings predate the new key. The next polls raise those that still apply.
            self.key_warnings.lock().clear();
            let text =
                format!("node {node} had an outdated cluster key and fetched key {key_after_merge} from node {peer}");
            self.ledger.shared.record(log::Level::Warn, NodeEventKind::Alarm { text });
        }
        true
    }

    fn clear_key_warning(&self, peer: NodeId, evidence: Evidence) {
        self.key_warnings.lock().remove(&(peer, evidence));
    }

    /// Raises a warning, or confirms an existing one.
    fn raise_key_warning(&self, peer: NodeId, evidence: Evidence, text: String) {
        let mut key_warnings = self.key_warnings.lock();
        let previous = key_warnings.remove(&(peer, evidence));
        let is_new_import_failure = previous.is_none() && evidence == Evidence::FailedImport;
        if is_new_import_failure {
            log::error!("{text}");
        }
        let since_unix_ms = match previous {
            Some(previous) => previous.warning.since_unix_ms,
            None => unix_millis(),
        };
        // Released clients reject unknown kinds of warnings, and `Certificate` is the closest existing kind.
        let warning = NodeHealthWarning { about: ResourceWarningKind::Certificate, text, since_unix_ms };
        key_warnings.insert((peer, evidence), KeyWarning { confirmed_at: now(), warning });
    }

    /// Responds to a member whose current key is `peer_key`.
    pub(super) async fn share_keys(&self, peer: NodeId, peer_key: KeyId) -> BlobResponse {
        let keys = self.keys.clone();
        let node = self.ledger.shared.node();
        let can_peer_merge = self.ledger.raft.cluster_version() >= ClusterVersion::MERGED_KEY_RINGS;
        let comparison = spawn_blocking(move || {
            let ring = read_cluster_keys(&keys.directory().join(CLUSTER_KEY_FILE))?;
            let files = export_for(keys.directory(), &ring, peer_key, can_peer_merge)?;
            let warning = describe_missing_key(&ring, node, peer, peer_key, can_peer_merge);
            Ok::<_, SecretsError>((files, warning))
        });
        let Ok(read_result) = comparison.await else { return BlobResponse::Missing };
        let Ok((files, warning)) = read_result else { return BlobResponse::Missing };
        match warning {
            Some(text) => self.raise_key_warning(peer, Evidence::Request, text),
            None => self.clear_key_warning(peer, Evidence::Request),
        }
        match files {
            Some((current, old)) => BlobResponse::Keys { current, old },
            None => BlobResponse::Missing,
        }
    }

    /// Returns a warning for each reachable peer that lacks this node's current key, or has a key that this node lacks.
    pub(crate) fn missing_key_warnings(&self) -> Vec<NodeHealthWarning> {
        let key_warnings = self.key_warnings.lock();
        let recent = key_warnings.values().filter(|entry| now().since(entry.confirmed_at) < KEY_WARNING_TTL);
        recent.map(|entry| entry.warning.clone()).collect()
    }
}

/// Returns the contents of the files with the current key and the old keys, if it is safe to send them to the peer.
///
/// A peer that does not merge replaces its ring, so it must only get a ring that contains all of its keys. Once this
/// node has retired a key, its ring may lack one that the peer still has.
fn export_for(
    directory: &Path,
    ring: &ClusterKeyRing,
    peer_key: KeyId,
    can_peer_merge: bool,
) -> Result<Option<(String, String)>, SecretsError> {
    let is_superset = ring.retired.is_empty() && ring.old.iter().any(|key| key.id() == peer_key);
    if can_peer_merge || is_superset { Ok(Some(key_ring::export(directory)?)) } else { Ok(None) }
}

/// Returns a warning if `node`, which has `ring`, lacks the peer's current key, or cannot send its own current key to
/// the peer.
fn describe_missing_key(
    ring: &ClusterKeyRing,
    node: NodeId,
    peer: NodeId,
    peer_key: KeyId,
    can_peer_merge: bool,
) -> Option<String> {
    if peer_key == ring.current.id() {
        return None;
    }
    let is_peer_behind = ring.old.iter().any(|key| key.id() == peer_key) || ring.retired.contains(&peer_key);
    if !is_peer_behind {
        // The peer's key is not in `ring`, so it is `node` that lacks a key.
        return Some(missing_key_text(node, peer_key, peer, can_peer_merge));
    }
    // The peer lacks the current key. No warning is needed if `export_for` sends it the ring, because the peer then
    // either stores the key or reports the failure itself.
    let peer_receives_ring = can_peer_merge || ring.retired.is_empty();
    if peer_receives_ring {
        return None;
    }
    Some(missing_key_text(peer, ring.current.id(), node, can_peer_merge))
}

fn missing_key_text(lacking: NodeId, key: KeyId, holder: NodeId, can_peer_merge: bool) -> String {
    let remedy = if can_peer_merge {
        format!("if this lasts, read the log of node {lacking}")
    } else {
        "upgrade the remaining nodes and run `client upgrade finish`, so that they merge their keys".to_owned()
    };
    format!("node {lacking} lacks cluster key {key}, with which node {holder} encrypts images; hint: {remedy}")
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
        let respond = |peer_key, can_peer_merge| {
            let ring = read_cluster_keys(&directory.join(CLUSTER_KEY_FILE)).unwrap();
            let missing = describe_missing_key(&ring, NodeId(1), NodeId(2), peer_key, can_peer_merge);
            let is_sent = export_for(&directory, &ring, peer_key, can_peer_merge).unwrap().is_some();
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

    #[test]
    fn missing_key_hint_points_to_the_node_that_lacks_the_key() {
        let key = KeyId([7; 8]);
        let text = missing_key_text(NodeId(2), key, NodeId(5), true);
        assert!(text.starts_with(&format!("node 2 lacks cluster key {key}, with which node 5 ")), "{text}");
        assert!(text.ends_with("the log of node 2"), "{text}");
    }
}
