//! Admin token synchronization: each node regularly merges the token histories of the other members into its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::task::spawn_blocking;
use image_cloud_core::secret_sync::token::are_unordered;
use image_cloud_protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::secret_sync::{TokenHistory, TokenText};
use tokio::time::sleep;

use super::AdminTokenStore;
use super::key_sync::KEY_REQUEST_TIMEOUT;
use crate::services::ledger::LedgerService;
use crate::transport::PeerPool;

const TOKEN_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps this node's admin token in step with the other members'. Clones share the same state.
#[derive(Clone)]
pub(crate) struct TokenSync {
    ledger: LedgerService,
    peers: PeerPool,
    admin_token: Arc<AdminTokenStore>,
}

impl TokenSync {
    pub fn new(ledger: LedgerService, peers: PeerPool, admin_token: Arc<AdminTokenStore>) -> TokenSync {
        TokenSync { ledger, peers, admin_token }
    }

    /// Polls the peers for a newer admin token, e.g. after `cloud-node key new-token` on another machine.
    pub async fn run(self) {
        // A node that was following before its restart does not wait for its log, which may need a quorum.
        if !self.admin_token.is_following() {
            self.ledger.wait_for_version(ClusterVersion::SECRET_SYNC).await;
            let store = self.admin_token.clone();
            let _ = spawn_blocking(move || store.start_following()).await;
        }
        let mut memberships = self.ledger.raft().memberships();
        let mut reported_conflicts = BTreeSet::new();
        loop {
            let voters = memberships.borrow_and_update().voters.clone();
            let responses = self.merge_tokens_of_peers().await;
            self.confirm_token(voters, &responses).await;
            self.report_token_conflicts(&responses, &mut reported_conflicts).await;
            // A restored node must confirm its token before others join, and they must follow immediately.
            tokio::select! {
                () = sleep(TOKEN_POLL_INTERVAL) => {}
                Ok(()) = memberships.changed() => {}
            }
        }
    }

    /// Returns the history of each member that has responded.
    async fn merge_tokens_of_peers(&self) -> BTreeMap<MemberId, TokenHistory> {
        let mut peers = self.ledger.members();
        peers.remove(&self.ledger.shared().member);
        let merges = peers.into_iter().map(async |peer| Some((peer, self.merge_token_of(peer).await?)));
        join_all(merges).await.into_iter().flatten().collect()
    }

    async fn merge_token_of(&self, peer: MemberId) -> Option<TokenHistory> {
        let response = self.peers.blob_request(peer, BlobRequest::AdminToken, KEY_REQUEST_TIMEOUT).await.ok()?;
        let BlobResponse::AdminToken(peer_history) = response else { return None };
        let store = self.admin_token.clone();
        let history = peer_history.clone();
        let has_followed = spawn_blocking(move || store.merge(&history)).await.ok()?;
        if has_followed {
            let node = self.ledger.shared().node();
            let text =
                format!("node {node} had an outdated admin token and fetched the newer one of node {}", peer.node);
            self.ledger.shared().record(log::Level::Warn, NodeEventKind::Alarm { text });
        }
        Some(peer_history)
    }

    async fn confirm_token(&self, mut voters: BTreeSet<MemberId>, responses: &BTreeMap<MemberId, TokenHistory>) {
        let is_voter = voters.remove(&self.ledger.shared().member);
        if !is_voter {
            return;
        }
        let token_of = |voter| responses.get(voter).map(|history| history.token.clone());
        let tokens: Vec<Option<TokenText>> = voters.iter().map(token_of).collect();
        let store = self.admin_token.clone();
        let _ = spawn_blocking(move || store.confirm(&tokens)).await;
    }

    /// Raises an alarm, once for each peer, if neither that peer nor this node can follow the other.
    async fn report_token_conflicts(
        &self,
        responses: &BTreeMap<MemberId, TokenHistory>,
        reported: &mut BTreeSet<MemberId>,
    ) {
        let Some(own_history) = self.own_history().await else { return };
        for (peer, history) in responses {
            if are_unordered(&own_history, history) && reported.insert(*peer) {
                let text = format!(
                    "nodes {} and {} accept different admin tokens, and cannot tell which is newer; hint: run \
                     `cloud-node key new-token` on one server",
                    self.ledger.shared().node(),
                    peer.node
                );
                self.ledger.shared().record(log::Level::Warn, NodeEventKind::Alarm { text });
            }
        }
    }

    /// Returns the token for a member that asks. A non-member must never receive it, even if its certificate is valid.
    pub async fn share_token(&self, caller: MemberId) -> Option<TokenHistory> {
        if self.ledger.members().contains(&caller) { self.own_history().await } else { None }
    }

    async fn own_history(&self) -> Option<TokenHistory> {
        let store = self.admin_token.clone();
        // Until this node ranks replacements, no peer may confirm its token, which would then outrank a new one.
        spawn_blocking(move || store.is_following().then(|| store.export())).await.ok()?
    }
}
