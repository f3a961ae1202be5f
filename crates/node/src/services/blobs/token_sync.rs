//! Admin token synchronization: each node regularly merges the token histories of the other members into its own.
//!
//! As in `key_sync.rs`, the requests are [`BlobRequest`] variants, so the loop runs on [`BlobService`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::task::spawn_blocking;
use image_cloud_core::secret_sync::token::are_unordered;
use image_cloud_protocol::blobs::{BlobRequest, BlobResponse};
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::secret_sync::{TokenHistory, TokenText};
use tokio::time::sleep;

use super::BlobService;
use super::key_sync::KEY_REQUEST_TIMEOUT;

const TOKEN_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl BlobService {
    /// Polls the peers for a newer admin token, e.g. after `cloud-node key new-token` on another machine.
    pub async fn run_token_sync_loop(&self) {
        // A node that was following before its restart does not wait for its log, which may need a quorum.
        if !self.secrets.admin_token.is_following() {
            self.wait_for_secret_sync().await;
            let store = self.secrets.admin_token.clone();
            let _ = spawn_blocking(move || store.start_following()).await;
        }
        let mut memberships = self.ledger.raft.memberships();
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
        let mut peers = self.members();
        peers.remove(&self.ledger.shared.member);
        let merges = peers.into_iter().map(async |peer| Some((peer, self.merge_token_of(peer).await?)));
        join_all(merges).await.into_iter().flatten().collect()
    }

    async fn merge_token_of(&self, peer: MemberId) -> Option<TokenHistory> {
        let response = self.peers.blob_request(peer, BlobRequest::AdminToken, KEY_REQUEST_TIMEOUT).await.ok()?;
        let BlobResponse::AdminToken(peer_history) = response else { return None };
        let store = self.secrets.admin_token.clone();
        let history = peer_history.clone();
        let has_followed = spawn_blocking(move || store.merge(&history)).await.ok()?;
        if has_followed {
            let node = self.ledger.shared.node();
            let text =
                format!("node {node} had an outdated admin token and fetched the newer one of node {}", peer.node);
            self.ledger.shared.record(log::Level::Warn, NodeEventKind::Alarm { text });
        }
        Some(peer_history)
    }

    async fn confirm_token(&self, mut voters: BTreeSet<MemberId>, responses: &BTreeMap<MemberId, TokenHistory>) {
        let is_voter = voters.remove(&self.ledger.shared.member);
        if !is_voter {
            return;
        }
        let token_of = |voter| responses.get(voter).map(|history| history.token.clone());
        let tokens: Vec<Option<TokenText>> = voters.iter().map(token_of).collect();
        let store = self.secrets.admin_token.clone();
        let _ = spawn_blocking(move || store.confirm(&tokens)).await;
    }

    /// Raises an alarm, once for each peer, if neither that peer nor this node can follow the other.
    async fn report_token_conflicts(
        &self,
        responses: &BTreeMap<MemberId, TokenHistory>,
        reported: &mut BTreeSet<MemberId>,
    ) {
        let BlobResponse::AdminToken(own_history) = self.share_token().await else { return };
        for (peer, history) in responses {
            if are_unordered(&own_history, history) && reported.insert(*peer) {
                let text = format!(
                    "nodes {} and {} accept different admin tokens, and cannot tell which is newer; hint: run \
                     `cloud-node key new-token` on one server",
                    self.ledger.shared.node(),
                    peer.node
                );
                self.ledger.shared.record(log::Level::Warn, NodeEventKind::Alarm { text });
            }
        }
    }

    /// Responds to a member that asks for the admin token.
    pub(super) async fn share_token(&self) -> BlobResponse {
        let store = self.secrets.admin_token.clone();
        // Until this node ranks replacements, no peer may confirm its token, which would then outrank a new one.
        let history = spawn_blocking(move || store.is_following().then(|| store.export())).await;
        match history {
            Ok(Some(history)) => BlobResponse::AdminToken(history),
            Ok(None) | Err(_) => BlobResponse::Missing,
        }
    }
}
