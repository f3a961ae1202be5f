//! Transfers leadership to another voter.
//!
//! The leader asks the target to campaign immediately. The methods here only start a transfer: its result appears in
//! the views, which are the copies of Raft's state that the node publishes.

use std::collections::BTreeSet;
use std::time::Duration;

use image_cloud_protocol::id::{LogPosition, MemberId, Term};
use image_cloud_protocol::membership::MAX_CATCH_UP_LAG;
use image_cloud_protocol::peer_frame::RaftConnectionKind;
use openraft::{AsyncRuntime, ServerState};

use super::{LOCAL_RAFT_TIMEOUT, PEER_RPC_TIMEOUT, RaftGroup, RaftTimeout, with_timeout};
use crate::raft::error::LeadershipTransferError;
use crate::raft::messages::{LeaderTransferRequest, RaftRpcRequest, RaftRpcResponse};
use crate::raft::network;
use crate::raft::types::log_position;

/// The part of this node's Raft state that decides whether a transfer can start.
struct LocalState {
    role: ServerState,
    term: Term,
    log_end: LogPosition,
    voters: BTreeSet<MemberId>,
}

impl<R: AsyncRuntime> RaftGroup<R> {
    /// Transfers leadership to a voter that is reachable and caught up, apart from in-flight entries.
    ///
    /// If the target fails during the transfer, this node remains the leader but rejects writes until another node
    /// campaigns.
    ///
    /// # Errors
    /// On error, no transfer was started.
    pub async fn transfer_leadership(&self, to: MemberId) -> Result<(), LeadershipTransferError> {
        let query = self.raft.with_raft_state(|state| LocalState {
            role: state.server_state,
            term: Term(state.vote_ref().leader_id().term),
            log_end: log_position(state.log_ids.last().copied()),
            voters: state.membership_state.effective().voter_ids().collect(),
        });
        let LocalState { role, term, log_end: local_log, voters } = with_timeout::<R, _>(query)
            .await
            .map_err(|RaftTimeout| LeadershipTransferError::Hung(LOCAL_RAFT_TIMEOUT))?
            .map_err(|fatal| self.to_raft_error(&fatal))?;
        if role != ServerState::Leader {
            return Err(LeadershipTransferError::NotLeader);
        }
        if to == self.me || !voters.contains(&to) {
            return Err(LeadershipTransferError::NotAVoter { to });
        }

        // Probe the target first: if it is down, openraft would wait forever and reject all writes meanwhile.
        let not_ready = |reason: String| LeadershipTransferError::NotReady { to, why: reason };
        let (target_term, target_log) = self.query_position(to, PEER_RPC_TIMEOUT).await.map_err(not_ready)?;
        // A small lag is acceptable, because the target waits for the missing entries before it campaigns, for at most
        // the minimum election timeout.
        let is_caught_up = target_log.length + MAX_CATCH_UP_LAG >= local_log.length;
        if target_term != term || !is_caught_up {
            let target_position = format!("its log ends at {target_log} in term {target_term}");
            return Err(not_ready(format!("{target_position}, but the leader's ends at {local_log} in term {term}")));
        }

        // Check again, because a membership change may have removed the target during the probe. Only another voter's
        // campaign ends a transfer, so if no other voter remained, this node would reject writes forever.
        if !self.membership().next_voters.contains(&to) {
            return Err(LeadershipTransferError::NotAVoter { to });
        }
        match with_timeout::<R, _>(self.raft.trigger().transfer_leader(to)).await {
            Ok(result) => result.map_err(|fatal| self.to_raft_error(&fatal).into()),
            // The transfer may or may not have started. The result appears in the views.
            Err(RaftTimeout) => Ok(()),
        }
    }

    /// Asks voter `to` to campaign immediately with its current log. Used when this leader cannot replicate entries.
    /// The other voters need not wait for the leader lease to expire. Uncommitted entries are lost.
    ///
    /// # Errors
    /// On error, no transfer was started.
    pub async fn force_transfer_leadership(&self, to: MemberId) -> Result<(), LeadershipTransferError> {
        let query = self.raft.with_raft_state(|state| (state.server_state, *state.vote_ref()));
        let (role, vote) = with_timeout::<R, _>(query)
            .await
            .map_err(|RaftTimeout| LeadershipTransferError::Hung(LOCAL_RAFT_TIMEOUT))?
            .map_err(|fatal| self.to_raft_error(&fatal))?;
        if role != ServerState::Leader {
            return Err(LeadershipTransferError::NotLeader);
        }
        let not_ready = |reason: String| LeadershipTransferError::NotReady { to, why: reason };
        let transfer = RaftRpcRequest::Transfer(LeaderTransferRequest { from: vote, to, last_log: None });
        let transport = self.transport.as_ref();
        match network::call(transport, self.me, to, RaftConnectionKind::Vote, transfer, PEER_RPC_TIMEOUT).await {
            Ok(RaftRpcResponse::Transfer(Ok(()))) => Ok(()),
            Ok(_) => Err(not_ready("it follows a different leader".to_owned())),
            Err(error) => Err(not_ready(error.to_string())),
        }
    }

    /// Returns the reachable subset of `members`, including this node. Probes each one, because a node that just failed
    /// still has a recent heartbeat.
    pub async fn reachable_members(&self, members: &BTreeSet<MemberId>) -> BTreeSet<MemberId> {
        let timeout = PEER_RPC_TIMEOUT + self.slowest_round_trip();
        let probes = members.iter().map(|&member| async move {
            let is_reachable = member == self.me || self.query_position(member, timeout).await.is_ok();
            is_reachable.then_some(member)
        });
        let results = futures::future::join_all(probes).await;
        results.into_iter().flatten().collect()
    }

    /// Asks member `to` for its current term and the end of its log.
    async fn query_position(&self, to: MemberId, timeout: Duration) -> Result<(Term, LogPosition), String> {
        let transport = self.transport.as_ref();
        match network::call(transport, self.me, to, RaftConnectionKind::Vote, RaftRpcRequest::Position, timeout).await {
            Ok(RaftRpcResponse::Position { term, last_log }) => Ok((term, last_log)),
            Ok(_) => Err("unexpected response type".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}
