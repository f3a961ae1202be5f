//! Admits and handles the Raft requests of other nodes.

use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::codec;
use image_cloud_base::protocol::ledger::LedgerWriteCommand;
use image_cloud_core::membership::connection_policy::{PeerMembership, RaftRequestKind, admit};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError as ApiError};
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, Instant, ServerState};

use super::{LastLeaderContact, RaftGroup};
use crate::panic_injection::panic_if_requested;
use crate::raft::forward_response::{AppliedWrite, ForwardError};
use crate::raft::messages::{
    AppendRange, AppendResponse, LeaderTransferRejection, RaftRequestEnvelope, RaftRpcRequest, RaftRpcResponse,
    RequestVoteRequest, SnapshotChunk,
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
        let response = match codec::decode::<RaftRequestEnvelope>(&request) {
            Ok(RaftRequestEnvelope { to, from, .. }) if to != self.me => {
                verbose!("node {}: request from node {from} is addressed to another incarnation, {to}", self.me);
                RaftRpcResponse::Refused(format!("this is node {}, not {to}", self.me))
            }
            Ok(envelope) => {
                match admit(caller, envelope.from, request_kind(&envelope.request), self.caller_status(caller)) {
                    Ok(()) => {
                        let result = match envelope {
                            RaftRequestEnvelope { request: RaftRpcRequest::Write(write), .. } => {
                                panic_if_requested("forwarded-write");
                                Ok(RaftRpcResponse::Written(handle_write(*write).await))
                            }
                            envelope => self.handle_request(envelope).await,
                        };
                        result.unwrap_or_else(|fatal| RaftRpcResponse::Refused(self.to_raft_error(&fatal).to_string()))
                    }
                    Err(reason) => {
                        log::warn!("node {}: rejected a Raft request: {reason}", self.me);
                        RaftRpcResponse::Refused(reason.to_string())
                    }
                }
            }
            Err(error) => RaftRpcResponse::Refused(error.to_string()),
        };
        codec::encode(&response).unwrap_or_default()
    }

    /// Returns whether `caller` is a member, removed or unknown. Runs on every request, so the common case only
    /// compares a few IDs and copies nothing.
    fn caller_status(&self, caller: MemberId) -> PeerMembership {
        let is_member = {
            let server = self.raft.server_metrics();
            let server = server.borrow_watched();
            let mut known =
                server.membership_config.nodes().chain(server.committed_membership_config.nodes()).peekable();
            known.peek().is_none() || known.any(|(member, _)| member.node == caller.node)
        };
        if is_member {
            return PeerMembership::Member;
        }
        let (mut incarnation_removed, mut node_removed) = (false, false);
        for removed in self.machine.applied().state.removed() {
            incarnation_removed |= removed == caller;
            node_removed |= removed.node == caller.node;
        }
        let is_removed = incarnation_removed || (node_removed && self.has_leader_other_than(caller));
        if is_removed { PeerMembership::Removed } else { PeerMembership::Unknown }
    }

    /// Whether this node is a leader with a quorum, or follows a leader other than `caller`. If not, `caller` may have
    /// been re-added while this node was offline, and may be its only source of that update.
    fn has_leader_other_than(&self, caller: MemberId) -> bool {
        let is_leader = self.raft.server_metrics().borrow_watched().state == ServerState::Leader;
        if is_leader {
            let is_sole_voter = self.raft.server_metrics().borrow_watched().membership_config.voter_ids().count() == 1;
            let acknowledged = self.raft.data_metrics().borrow_watched().last_quorum_acked;
            return is_sole_voter || acknowledged.is_some_and(|acked_at| acked_at.elapsed() < self.leader_contact_ttl);
        }
        self.last_contact()
            .as_ref()
            .is_some_and(|contact| contact.leader != caller && contact.raft_time.elapsed() < self.leader_contact_ttl)
    }

    async fn handle_request(&self, envelope: RaftRequestEnvelope) -> Result<RaftRpcResponse, Fatal<TypeConfig<R>>> {
        let from = envelope.from;
        Ok(match envelope.request {
            RaftRpcRequest::Append(request) => {
                // The response waits for the local disk, which must not make the leader appear unresponsive.
                let is_from_leader = self.raft.server_metrics().borrow_watched().vote == request.vote;
                if is_from_leader {
                    self.record_leader_contact(from);
                }
                let overwritten = self.count_overwritten(&request.entries);
                let range = AppendRange::of(&request);
                let appended = range.to_response(self.raft.append_entries(request.into()).await.map_err(into_fatal)?);
                if !matches!(appended, AppendResponse::HigherVote(_)) {
                    self.record_leader_contact(from);
                }
                if overwritten > 0 && matches!(appended, AppendResponse::All) {
                    self.overwritten_entries.fetch_add(overwritten, Ordering::Relaxed);
                }
                RaftRpcResponse::Append(appended)
            }
            RaftRpcRequest::Vote(request) => {
                self.votes().count_sent("vote_response");
                let request = self.authorize_transfer(request).await?;
                RaftRpcResponse::Vote(self.raft.vote(request).await.map_err(into_fatal)?.into())
            }
            RaftRpcRequest::PreVote(request) => {
                self.votes().count_sent("vote_response");
                RaftRpcResponse::Vote(self.raft.pre_vote(request.into()).await.map_err(into_fatal)?.into())
            }
            RaftRpcRequest::Transfer(request) => {
                let request = self.skip_wait_if_caught_up(request.into()).await?;
                if *request.to_node_id() == self.me {
                    self.set_candidacy_reason("leadership transfer");
                }
                let transferred = self.raft.handle_transfer_leader(request).await?;
                RaftRpcResponse::Transfer(transferred.map_err(LeaderTransferRejection::from))
            }
            RaftRpcRequest::Chunk(chunk) => match self.append_chunk(chunk) {
                Ok(Some((vote, snapshot))) => {
                    let response = self.raft.install_full_snapshot(vote, snapshot).await?;
                    self.record_leader_contact(from);
                    RaftRpcResponse::Installed { vote: response.vote }
                }
                Ok(None) => RaftRpcResponse::Chunk,
                Err(reason) => RaftRpcResponse::Refused(reason),
            },
            RaftRpcRequest::Write(_) => RaftRpcResponse::Refused("a write is not a Raft RPC".to_owned()),
            RaftRpcRequest::Position => {
                let (term, last_log) = self.log_end().await?;
                RaftRpcResponse::Position { term, last_log }
            }
            RaftRpcRequest::ReadIndex => {
                let applied = self.read_barrier().await.map(|()| log_position(self.machine.applied().last).length);
                RaftRpcResponse::ReadIndex(applied.map_err(ForwardError::from))
            }
        })
    }

    /// Exempts a transfer's vote request from the lease of whichever leader this node follows.
    ///
    /// openraft would exempt it only from the lease of the leader that authorized it, to protect lease reads. Those are
    /// not used here, and a request from before the current term is rejected anyway.
    async fn authorize_transfer(
        &self,
        request: RequestVoteRequest,
    ) -> Result<VoteRequest<TypeConfig<R>>, Fatal<TypeConfig<R>>> {
        let leadership_transfer_from =
            if request.is_transfer { Some(self.raft.with_raft_state(|state| *state.vote_ref()).await?) } else { None };
        Ok(VoteRequest { leadership_transfer_from, ..request.into() })
    }

    /// Returns how many local entries these would replace: all from the first one whose term is later than the log's.
    fn count_overwritten(&self, entries: &[Entry]) -> u64 {
        let own = log_position(self.raft.data_metrics().borrow_watched().last_log);
        let first_new = entries.iter().find(|entry| log_position(Some(entry.log_id)).term > own.term);
        first_new.map_or(0, |entry| own.length.saturating_sub(entry.log_id.index()))
    }

    /// Removes the log position from a transfer request if the local log already contains it.
    ///
    /// openraft would wait for that position to be appended during the current run, even if it was persisted earlier. A
    /// freshly restarted node would then wait a full election timeout, which defeats the transfer. The position needs
    /// no separate fsync, because the campaign's vote is synced after it in the same log.
    async fn skip_wait_if_caught_up(
        &self,
        request: TransferLeaderRequest<TypeConfig<R>>,
    ) -> Result<TransferLeaderRequest<TypeConfig<R>>, Fatal<TypeConfig<R>>> {
        let (vote, expected) = (*request.from_leader(), request.last_log_id().copied());
        let check_log = move |state: &openraft::RaftState<TypeConfig<R>>| {
            *state.vote_ref() == vote && state.log_ids.last().copied() >= expected
        };
        let has_entry = *request.to_node_id() == self.me && self.raft.with_raft_state(check_log).await?;
        Ok(if has_entry { TransferLeaderRequest::new(vote, self.me, None) } else { request })
    }

    fn record_leader_contact(&self, leader: MemberId) {
        *self.last_contact() =
            Some(LastLeaderContact { leader, raft_time: TypeConfig::<R>::now(), node_time: self.now() });
    }

    fn append_chunk(&self, chunk: SnapshotChunk) -> Result<Option<(Vote, Snapshot)>, String> {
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
