//! Admits and handles the Raft requests of other nodes.
//!
//! A member ID consists of a node ID and an *incarnation*: a removed node can be added again as a new incarnation. An
//! openraft *vote* names a term and its leader or candidate.

use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use image_cloud_core::membership::connection_policy::{PeerMembership, RaftRequestKind, admit};
use image_cloud_protocol::codec;
use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::ledger::LedgerWriteCommand;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError as ApiError};
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, Instant, ServerState};

use super::{LastLeaderContact, RaftGroup};
use crate::panic_injection::panic_if_requested;
use crate::raft::forward_response::{AppliedWrite, ForwardError};
use crate::raft::messages::{
    AppendRange, AppendRequest, AppendResponse, LeaderTransferRejection, RaftRequestEnvelope, RaftRpcRequest,
    RaftRpcResponse, RequestVoteRequest, SnapshotChunk,
};
use crate::raft::types::{Entry, Snapshot, TypeConfig, Vote, log_position};

impl<R: AsyncRuntime> RaftGroup<R> {
    /// Handles an RPC that `caller` sent with [`RaftTransport::call`](crate::raft::RaftTransport::call). The response
    /// is empty only if it cannot be encoded.
    ///
    /// `handle_write` executes writes that were forwarded to the leader.
    pub async fn receive(
        &self,
        caller: MemberId,
        request: Vec<u8>,
        handle_write: impl FnOnce(LedgerWriteCommand) -> BoxFuture<'static, Result<AppliedWrite, ForwardError>>,
    ) -> Vec<u8> {
        let response = match self.decode_and_admit(caller, &request) {
            Ok(RaftRequestEnvelope { request: RaftRpcRequest::Write(write), .. }) => {
                panic_if_requested("forwarded-write");
                RaftRpcResponse::Written(handle_write(*write).await)
            }
            Ok(envelope) => match self.handle_request(envelope).await {
                Ok(response) => response,
                Err(fatal) => RaftRpcResponse::Refused(self.to_raft_error(&fatal).to_string()),
            },
            Err(reason) => RaftRpcResponse::Refused(reason),
        };
        codec::encode(&response).unwrap_or_default()
    }

    /// Decodes a request, and checks that it is addressed to this member and that `caller` may send it. The error is
    /// the reason for refusing the request.
    fn decode_and_admit(&self, caller: MemberId, request: &[u8]) -> Result<RaftRequestEnvelope, String> {
        let envelope = codec::decode::<RaftRequestEnvelope>(request).map_err(|error| error.to_string())?;
        let RaftRequestEnvelope { to, from, .. } = envelope;
        if to != self.me {
            verbose!("node {}: request from node {from} is addressed to another incarnation, {to}", self.me);
            return Err(format!("this is node {}, not {to}", self.me));
        }
        if let Err(reason) = admit(caller, from, request_kind(&envelope.request), self.caller_status(caller)) {
            log::warn!("node {}: rejected a Raft request: {reason}", self.me);
            return Err(reason.to_string());
        }
        Ok(envelope)
    }

    /// Returns whether `caller` is a member, removed or unknown. Runs on every request, so the common case only
    /// compares a few IDs and copies nothing.
    fn caller_status(&self, caller: MemberId) -> PeerMembership {
        if self.counts_as_member(caller) {
            return PeerMembership::Member;
        }

        let applied = self.machine.applied();
        let is_caller_removed = applied.state.removed().any(|removed| removed == caller);
        let is_any_incarnation_removed = applied.state.removed().any(|removed| removed.node == caller.node);
        drop(applied);
        if is_caller_removed {
            return PeerMembership::Removed;
        }

        // Another incarnation of the caller's node may have been removed. Then `caller` counts as removed too, unless
        // it was added while this node was offline. A live leader would have replicated such an addition to this node,
        // so contact with a leader other than `caller` rules it out.
        if is_any_incarnation_removed && self.has_live_leader_other_than(caller) {
            return PeerMembership::Removed;
        }
        PeerMembership::Unknown
    }

    /// Whether the latest or the committed membership has the node ID of `caller`. A node that has no membership yet
    /// treats every caller as a member.
    fn counts_as_member(&self, caller: MemberId) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let mut members =
            metrics.membership_config.nodes().chain(metrics.committed_membership_config.nodes()).peekable();
        let has_no_membership = members.peek().is_none();
        has_no_membership || members.any(|(member, _)| member.node == caller.node)
    }

    /// Whether this node is a leader with a quorum, or was recently contacted by a leader other than `caller`.
    fn has_live_leader_other_than(&self, caller: MemberId) -> bool {
        let is_leader = self.raft.server_metrics().borrow_watched().state == ServerState::Leader;
        if is_leader {
            let is_sole_voter = self.raft.server_metrics().borrow_watched().membership_config.voter_ids().count() == 1;
            let acknowledged = self.raft.data_metrics().borrow_watched().last_quorum_acked;
            return is_sole_voter || acknowledged.is_some_and(|acked_at| acked_at.elapsed() < self.leader_contact_ttl);
        }
        let last_contact = self.lock_last_contact();
        let Some(contact) = last_contact.as_ref() else { return false };
        contact.leader != caller && contact.raft_time.elapsed() < self.leader_contact_ttl
    }

    async fn handle_request(&self, envelope: RaftRequestEnvelope) -> Result<RaftRpcResponse, Fatal<TypeConfig<R>>> {
        let from = envelope.from;
        Ok(match envelope.request {
            RaftRpcRequest::Append(request) => RaftRpcResponse::Append(self.handle_append(from, request).await?),
            RaftRpcRequest::Vote(request) => {
                self.votes().count_sent("vote_response");
                let request = self.to_openraft_vote_request(request).await?;
                let response = self.raft.vote(request).await.map_err(into_fatal)?;
                RaftRpcResponse::Vote(response.into())
            }
            RaftRpcRequest::PreVote(request) => {
                self.votes().count_sent("vote_response");
                let response = self.raft.pre_vote(request.into()).await.map_err(into_fatal)?;
                RaftRpcResponse::Vote(response.into())
            }
            RaftRpcRequest::Transfer(request) => {
                let request = self.without_position_if_caught_up(request.into()).await?;
                if *request.to_node_id() == self.me {
                    self.set_candidacy_reason("leadership transfer");
                }
                let transferred = self.raft.handle_transfer_leader(request).await?;
                RaftRpcResponse::Transfer(transferred.map_err(LeaderTransferRejection::from))
            }
            RaftRpcRequest::Chunk(chunk) => match self.store_snapshot_chunk(chunk) {
                Ok(Some((vote, snapshot))) => {
                    let response = self.raft.install_full_snapshot(vote, snapshot).await?;
                    self.record_leader_contact(from);
                    RaftRpcResponse::Installed { vote: response.vote }
                }
                // More chunks follow, so only acknowledge this one.
                Ok(None) => RaftRpcResponse::Chunk,
                Err(reason) => RaftRpcResponse::Refused(reason),
            },
            // `receive` handles writes itself, so none arrives here.
            RaftRpcRequest::Write(_) => RaftRpcResponse::Refused("a write is not a Raft RPC".to_owned()),
            RaftRpcRequest::Position => {
                let (term, last_log) = self.log_end().await?;
                RaftRpcResponse::Position { term, last_log }
            }
            RaftRpcRequest::ReadIndex => {
                let applied_entries = match self.read_barrier().await {
                    Ok(()) => Ok(log_position(self.machine.applied().last).length),
                    Err(error) => Err(ForwardError::from(error)),
                };
                RaftRpcResponse::ReadIndex(applied_entries)
            }
        })
    }

    async fn handle_append(
        &self,
        from: MemberId,
        request: AppendRequest,
    ) -> Result<AppendResponse, Fatal<TypeConfig<R>>> {
        // If the sender is the known leader, record the contact now and not only after the append. Otherwise, a slow
        // local disk would make the leader appear unresponsive.
        let is_from_leader = self.raft.server_metrics().borrow_watched().vote == request.vote;
        if is_from_leader {
            self.record_leader_contact(from);
        }

        let overwritten = self.count_overwritten(&request.entries);
        let range = AppendRange::of(&request);
        let appended = self.raft.append_entries(request.into()).await.map_err(into_fatal)?;
        let response = range.to_response(appended);

        let is_sender_outdated = matches!(response, AppendResponse::HigherVote(_));
        if !is_sender_outdated {
            self.record_leader_contact(from);
        }
        let appended_all = matches!(response, AppendResponse::All);
        if overwritten > 0 && appended_all {
            self.overwritten_entries.fetch_add(overwritten, Ordering::Relaxed);
        }
        Ok(response)
    }

    /// Converts a vote request for openraft. If it is part of a leadership transfer, marks it as authorized by the
    /// leader that this node follows, so that this node can vote before that leader's lease expires.
    ///
    /// openraft requires that authorization to protect lease-based reads. Granting it is safe, because this cluster
    /// does not use such reads, and a request from before the current term is rejected anyway.
    async fn to_openraft_vote_request(
        &self,
        request: RequestVoteRequest,
    ) -> Result<VoteRequest<TypeConfig<R>>, Fatal<TypeConfig<R>>> {
        let leadership_transfer_from = if request.is_transfer {
            let current_vote = self.raft.with_raft_state(|state| *state.vote_ref()).await?;
            Some(current_vote)
        } else {
            None
        };
        Ok(VoteRequest { leadership_transfer_from, ..request.into() })
    }

    /// Returns how many local entries an append of `entries` would replace. The first entry with a later term than the
    /// end of the local log replaces all local entries from its index on.
    fn count_overwritten(&self, entries: &[Entry]) -> u64 {
        let log_end = log_position(self.raft.data_metrics().borrow_watched().last_log);
        let first_new = entries.iter().find(|entry| log_position(Some(entry.log_id)).term > log_end.term);
        first_new.map_or(0, |entry| log_end.length.saturating_sub(entry.log_id.index()))
    }

    /// Removes the log position from a transfer request if the local log already contains it.
    ///
    /// The target of a transfer waits for that position before it campaigns. openraft notices only entries that were
    /// appended since the process started, so a freshly restarted node would wait a full election timeout for an entry
    /// that it already has. Skipping the wait is safe even if the entry is not synced yet: the campaign syncs its vote,
    /// which follows the entry in the same log.
    async fn without_position_if_caught_up(
        &self,
        request: TransferLeaderRequest<TypeConfig<R>>,
    ) -> Result<TransferLeaderRequest<TypeConfig<R>>, Fatal<TypeConfig<R>>> {
        if *request.to_node_id() != self.me {
            return Ok(request);
        }
        let vote = *request.from_leader();
        let required = request.last_log_id().copied();
        let query = self.raft.with_raft_state(move |state| {
            let has_entry = match required {
                Some(required) => state.log_ids.last().is_some_and(|last| *last >= required),
                None => true,
            };
            let follows_sender = *state.vote_ref() == vote;
            follows_sender && has_entry
        });
        let is_caught_up = query.await?;
        if !is_caught_up {
            return Ok(request);
        }
        let position_to_wait_for = None;
        Ok(TransferLeaderRequest::new(vote, self.me, position_to_wait_for))
    }

    fn record_leader_contact(&self, leader: MemberId) {
        *self.lock_last_contact() =
            Some(LastLeaderContact { leader, raft_time: TypeConfig::<R>::now(), node_time: self.now() });
    }

    /// Stores a chunk of a snapshot. After the last chunk, returns the sender's vote and the complete snapshot.
    fn store_snapshot_chunk(&self, chunk: SnapshotChunk) -> Result<Option<(Vote, Snapshot)>, String> {
        self.partial_snapshot.lock().append(self.now(), chunk)
    }
}

/// Classifies a request and identifies its claimed sender. Every openraft request carries the vote of its leader or
/// candidate.
fn request_kind(request: &RaftRpcRequest) -> RaftRequestKind {
    let sender = |vote: &Vote| vote.leader_id().voted_for;
    match request {
        RaftRpcRequest::Append(request) => RaftRequestKind::By(sender(&request.vote)),
        RaftRpcRequest::Vote(request) | RaftRpcRequest::PreVote(request) => RaftRequestKind::By(sender(&request.vote)),
        RaftRpcRequest::Chunk(chunk) => RaftRequestKind::By(sender(&chunk.vote)),
        RaftRpcRequest::Transfer(request) => RaftRequestKind::Transfer(sender(&request.from)),
        RaftRpcRequest::Position | RaftRpcRequest::ReadIndex => RaftRequestKind::Question,
        RaftRpcRequest::Write(_) => RaftRequestKind::Write,
    }
}

fn into_fatal<R: AsyncRuntime>(error: ApiError<TypeConfig<R>>) -> Fatal<TypeConfig<R>> {
    match error {
        ApiError::Fatal(fatal) => fatal,
        ApiError::APIError(never) => match never {},
    }
}
