//! Cluster key synchronization: a node that missed a key rotation fetches the new key from a peer.
//!
//! The requests are [`BlobRequest`] variants in the released wire format, so the loop runs on [`BlobService`].

use std::time::Duration;

use image_cloud_base::protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::task::spawn_blocking;
use tokio::time::sleep;

use super::blobs::BlobService;

const KEY_POLL_INTERVAL: Duration = Duration::from_secs(3);
const KEY_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

impl BlobService {
    /// Polls peers for a newer cluster key, in case this machine was missed after `cloud-node key rotate`.
    pub async fn run_key_sync_loop(&self) {
        loop {
            sleep(KEY_POLL_INTERVAL).await;
            if self.ledger.raft.cluster_version() < ClusterVersion::BLOB_STORAGE {
                continue;
            }
            // This may read the key files.
            let keys = self.keys.clone();
            let Ok(current) = spawn_blocking(move || keys.current().id()).await else { continue };
            for peer in self.other_voters() {
                let response = self.links.blob_request(peer, BlobRequest::Keys { current }, KEY_REQUEST_TIMEOUT).await;
                let Ok(BlobResponse::Keys { current, old }) = response else { continue };
                let (keys, node) = (self.keys.clone(), self.ledger.shared.node());
                match spawn_blocking(move || keys.adopt(&current, &old)).await {
                    Ok(Ok(key_id)) => {
                        let text = format!(
                            "node {node} had an outdated cluster key and fetched key {key_id} from node {}",
                            peer.node
                        );
                        self.ledger.shared.record(log::Level::Warn, NodeEventKind::Alarm { text });
                    }
                    Ok(Err(error)) => {
                        log::error!("node {node}: cannot adopt the newer cluster keys of node {}: {error}", peer.node);
                    }
                    Err(_) => {}
                }
                break;
            }
        }
    }
}
