//! Cluster key synchronization: each node regularly merges the key rings of its peers into its own, and does so
//! immediately if a request needs a key that it lacks.
//!
//! A key ring holds the current key, the old keys that still decrypt images, and the IDs of retired keys. From
//! [`ClusterVersion::SECRET_SYNC`], the node also follows its peers' retirements.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_base::config::secrets::{CLUSTER_KEY_FILE, ClusterKeyRing, SecretsError, read_cluster_keys};
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_image::KeyRing;
use image_cloud_protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::{KeyId, MemberId, NodeId};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::secret_sync::RetirementCounts;
use image_cloud_protocol::status::{NodeHealthWarning, ResourceWarningKind};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::cluster_keys::{ClusterKeyStore, SharedKeys};
use crate::services::ledger::LedgerService;
use crate::transport::PeerPool;

const KEY_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Covers opening a connection and one request, at round trips of 1 s.
pub(super) const KEY_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// `Retry-After` value for a missing key, in milliseconds: enough to reconnect to a peer on a local network.
const KEY_RETRY_AFTER_MS: u64 = 250;

/// How long a warning lasts unless it is confirmed again: two polls, each of which one timed-out request may delay.
const KEY_WARNING_TTL: Duration = KEY_POLL_INTERVAL.saturating_add(KEY_REQUEST_TIMEOUT).saturating_mul(2);

struct KeyWarning {
    confirmed_at: MonotonicTime,
    warning: NodeHealthWarning,
}

/// How this node learned that a key is missing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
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

/// Keeps this node's cluster keys in step with the other members'.
pub(crate) struct KeySync {
    ledger: LedgerService,
    peers: PeerPool,
    keys: Arc<ClusterKeyStore>,
    /// The latest warning for each peer and kind of evidence.
    key_warnings: Mutex<BTreeMap<(NodeId, Evidence), KeyWarning>>,
    /// Lets one request at a time ask the peers for a key, so that made-up key IDs cannot flood them.
    key_fetch_permit: Semaphore,
}

impl KeySync {
    pub fn new(ledger: LedgerService, peers: PeerPool, keys: ClusterKeyStore) -> KeySync {
        KeySync {
            ledger,
            peers,
            keys: Arc::new(keys),
            key_warnings: Mutex::default(),
            key_fetch_permit: Semaphore::new(1),
        }
    }

    /// Polls the peers for changes to the keys, e.g. after `cloud-node key rotate` on another machine.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.start_following_retirements(), self.poll_keys());
    }

    async fn start_following_retirements(&self) {
        self.ledger.wait_for_version(ClusterVersion::SECRET_SYNC).await;
        let keys = self.keys.clone();
        let _ = spawn_blocking(move || keys.start_following()).await;
    }

    async fn poll_keys(&self) {
        // A node that restarts may have missed a retirement, so only a new node waits.
        if !self.keys.is_following() {
            sleep(KEY_POLL_INTERVAL).await;
        }
        loop {
            let keys = self.keys.clone();
            let _ = spawn_blocking(move || keys.refresh()).await;
            for peer in self.ledger.other_voters() {
                self.merge_keys_of(peer).await;
            }
            sleep(KEY_POLL_INTERVAL).await;
        }
    }

    /// Merges the other voters' key rings until `has_key` accepts this node's ring. `Ok` means that the key was
    /// either found, or cannot be obtained from any voter.
    ///
    /// # Errors
    /// Returns a retryable error if another voter may have the key.
    pub(crate) async fn fetch_missing_key(&self, has_key: impl Fn(&KeyRing) -> bool) -> Result<(), ProblemDetails> {
        let fetch = async {
            let _permit = self.key_fetch_permit.acquire().await;
            let mut merges: FuturesUnordered<_> =
                self.ledger.other_voters().into_iter().map(|peer| self.merge_keys_of(peer)).collect();
            let mut has_failed_merge = false;
            while !has_key(&self.keys.cache.ring()) {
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
            self.ledger.shared().node()
        );
        // Released clients already respond to `NoClusterId` by waiting for the node, so that code is reused here.
        Err(ProblemDetails::new(ProblemCode::NoClusterId, detail).retry_after(KEY_RETRY_AFTER_MS))
    }

    /// Fetches and merges the peer's ring. Returns whether this node now has all keys that the peer shares.
    async fn merge_keys_of(&self, member: MemberId) -> bool {
        // `current` may read the key files, so it runs on a blocking thread.
        let keys = self.keys.clone();
        let Ok(key_before_merge) = spawn_blocking(move || keys.cache.current().id()).await else { return false };
        let Some(peer_keys) = self.request_keys(member, key_before_merge).await else { return false };
        let keys = self.keys.clone();
        let Ok(adopted) = spawn_blocking(move || keys.adopt(&peer_keys)).await else { return false };
        let node = self.ledger.shared().node();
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
            self.ledger.shared().record(log::Level::Warn, NodeEventKind::Alarm { text });
        }
        true
    }

    async fn request_keys(&self, member: MemberId, current: KeyId) -> Option<SharedKeys> {
        let request = if self.keys.is_following() {
            BlobRequest::KeysAndRetirements { current }
        } else {
            BlobRequest::Keys { current }
        };
        match self.peers.blob_request(member, request, KEY_REQUEST_TIMEOUT).await.ok()? {
            BlobResponse::Keys { current, old } => {
                Some(SharedKeys { current, old, retirements: RetirementCounts::new() })
            }
            BlobResponse::KeysAndRetirements { current, old, retirements } => {
                Some(SharedKeys { current, old, retirements })
            }
            _ => None,
        }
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

    /// Returns the keys for a member whose current key is `peer_key`, unless they are unreadable.
    pub async fn share_keys(&self, caller: MemberId, peer_key: KeyId) -> Option<SharedKeys> {
        // A non-member must never receive a new secret, even if its certificate is valid.
        if !self.ledger.members().contains(&caller) {
            return None;
        }
        let peer = caller.node;
        let keys = self.keys.clone();
        let node = self.ledger.shared().node();
        let comparison = spawn_blocking(move || {
            let shared_keys = keys.export()?;
            let ring = read_cluster_keys(&keys.cache.directory().join(CLUSTER_KEY_FILE))?;
            let warning = describe_missing_key(&ring, node, peer, peer_key);
            Ok::<_, SecretsError>((shared_keys, warning))
        });
        let Ok(Ok((shared_keys, warning))) = comparison.await else { return None };
        match warning {
            Some(text) => self.raise_key_warning(peer, Evidence::Request, text),
            None => self.clear_key_warning(peer, Evidence::Request),
        }
        Some(shared_keys)
    }

    /// Returns a warning for each reachable peer that lacks this node's current key, or has a key that this node lacks.
    pub(crate) fn missing_key_warnings(&self) -> Vec<NodeHealthWarning> {
        let key_warnings = self.key_warnings.lock();
        let recent = key_warnings.values().filter(|entry| now().since(entry.confirmed_at) < KEY_WARNING_TTL);
        recent.map(|entry| entry.warning.clone()).collect()
    }
}

/// Returns a warning if `node`, which has `ring`, lacks the peer's current key. The reverse needs no warning: the peer
/// receives the ring, and either stores it or reports the failure itself.
fn describe_missing_key(ring: &ClusterKeyRing, node: NodeId, peer: NodeId, peer_key: KeyId) -> Option<String> {
    let is_usable = ring.current.id() == peer_key || ring.old.iter().any(|key| key.id() == peer_key);
    if is_usable || ring.retired.contains(&peer_key) {
        return None;
    }
    Some(format!(
        "node {node} lacks cluster key {peer_key}, with which node {peer} encrypts images; hint: if this lasts, read \
         the log of node {node}"
    ))
}

#[cfg(test)]
mod tests {
    use image_cloud_base::config::secrets::{key_ring, load_or_create};

    use super::*;

    #[test]
    fn only_an_unknown_key_of_a_peer_is_reported() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("cluster");
        let retired = load_or_create(&directory, NodeId(1)).unwrap().cluster_key.id();
        let [old, current] = [(); 2].map(|()| key_ring::rotate(&directory).unwrap());
        key_ring::retire(&directory, retired).unwrap();
        let ring = read_cluster_keys(&directory.join(CLUSTER_KEY_FILE)).unwrap();
        let describe = |peer_key| describe_missing_key(&ring, NodeId(2), NodeId(5), peer_key);
        assert_eq!([retired, old, current].map(describe), [None, None, None]);

        let unknown = KeyId([7; 8]);
        let text = describe(unknown).unwrap();
        assert!(text.starts_with(&format!("node 2 lacks cluster key {unknown}, with which node 5 ")), "{text}");
        assert!(text.ends_with("the log of node 2"), "{text}");
    }
}
