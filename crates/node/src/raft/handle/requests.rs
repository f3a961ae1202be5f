//! Writes and linearizable reads on the leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::peer_frame::max_transfer_time;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, ForwardReason, ForwardToLeader, LinearizableReadError, RaftError as ApiError,
};
use openraft::raft::ReadPolicy;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, ServerState};

use super::{LOCAL_RAFT_TIMEOUT, REQUEST_TIMEOUT, RaftGroup, request_timeout_error};
use crate::raft::AppliedCommand;
use crate::raft::error::ProposeError;
use crate::raft::types::{RaftCommand, TypeConfig, log_position};

/// Timeout for a quorum to confirm leadership during a read.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

impl<R: AsyncRuntime> RaftGroup<R> {
    /// Checks that this node is the leader according to Raft's latest metrics.
    ///
    /// # Errors
    /// Returns [`ProposeError::NotLeader`], with the leader if it is known.
    pub fn ensure_leader(&self) -> Result<(), ProposeError> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        match metrics.state {
            ServerState::Leader => Ok(()),
            // After a restart, the metrics may still report this node as the leader although it has stepped down.
            _ => Err(ProposeError::NotLeader { leader: metrics.current_leader.filter(|&leader| leader != self.me) }),
        }
    }

    /// Returns the leader hint from an openraft error. Returns `None` during a leadership transfer, because the hint is
    /// then a successor that is not the leader yet.
    pub(crate) fn leader_hint(&self, error: &ForwardToLeader<TypeConfig<R>>) -> Option<MemberId> {
        let is_known = error.reason == ForwardReason::NotLeader;
        error.leader_id.filter(|&leader| is_known && leader != self.me)
    }

    /// Appends a command on the leader and waits until it is committed and applied.
    pub async fn propose(&self, command: RaftCommand) -> Result<AppliedCommand, ProposeError> {
        let write = async {
            let result = self.raft.client_write(command.clone()).await;
            let is_lease_expired = matches!(
                &result,
                Err(ApiError::APIError(ClientWriteError::ForwardToLeader(forward)))
                    if forward.reason == ForwardReason::LeaseExpired
            );
            if is_lease_expired && self.renew_lease().await { self.raft.client_write(command).await } else { result }
        };
        match TypeConfig::<R>::timeout(REQUEST_TIMEOUT, write).await {
            Ok(Ok(response)) => {
                Ok(AppliedCommand { position: log_position(Some(response.log_id)), outcome: response.data })
            }
            Ok(Err(ApiError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                Err(ProposeError::NotLeader { leader: self.leader_hint(&forward) })
            }
            Ok(Err(ApiError::APIError(error))) => Err(ProposeError::Unknown(error.to_string())),
            Ok(Err(ApiError::Fatal(fatal))) => Err(self.to_raft_error(&fatal).into()),
            Err(_) => Err(request_timeout_error()),
        }
    }

    /// Proposes a ledger entry of this size, and measures its wait. Only one may be in flight.
    pub async fn propose_timed(&self, command: RaftCommand, bytes: usize) -> Result<AppliedCommand, ProposeError> {
        self.timed_term.store(self.term(), Ordering::Relaxed);
        self.quorum_timer.start(self.now() + max_transfer_time(bytes));
        let result = self.propose(command).await;
        self.quorum_timer.stop();
        result
    }

    /// Returns how long the in-flight ledger entry has waited for a quorum, excluding the expected transfer time. Zero
    /// if there is none, or if it is left from an earlier term, whose quorum says nothing about the current one.
    pub fn quorum_wait_time(&self) -> Duration {
        let is_current = self.timed_term.load(Ordering::Relaxed) == self.term();
        if is_current { self.quorum_timer.elapsed(self.now()) } else { Duration::ZERO }
    }

    fn term(&self) -> u64 {
        self.raft.server_metrics().borrow_watched().vote.leader_id().term
    }

    /// Sends a heartbeat and returns whether a quorum acknowledged it promptly.
    ///
    /// openraft rejects writes unless a quorum has acknowledged a message sent within the lease. Followers acknowledge
    /// nothing during an fsync, so on slow disks one write outlasts the lease.
    async fn renew_lease(&self) -> bool {
        let option = read_index_within(LOCAL_RAFT_TIMEOUT + self.round_trip());
        self.raft.get_read_linearizer(option).await.is_ok()
    }

    /// Linearizable read barrier: waits until a quorum has confirmed this node's leadership and all previously
    /// committed entries are applied.
    ///
    /// Uses ReadIndex rather than a lease, because a leader whose failure a quorum has confirmed is replaced before its
    /// lease expires.
    ///
    /// # Errors
    /// Returns [`ProposeError::NotLeader`], [`ProposeError::NoQuorum`] or [`ProposeError::Stopped`].
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        let group = self.clone();
        self.read_index_batcher.join_round::<R, _>(move || async move { group.confirm_leadership().await }).await
    }

    async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        let timeout = READ_INDEX_TIMEOUT + self.slow_disk_delay();
        match TypeConfig::<R>::timeout(timeout, self.raft.ensure_linearizable(read_index_within(timeout))).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(ApiError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(ProposeError::NotLeader { leader: self.leader_hint(&forward) })
            }
            Ok(Err(ApiError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
                Err(ProposeError::NoQuorum)
            }
            Ok(Err(ApiError::Fatal(fatal))) => Err(self.to_raft_error(&fatal).into()),
        }
    }

    /// Waits until this node has applied the first `entries` log entries.
    ///
    /// # Errors
    /// Returns [`ProposeError::Overloaded`] if this node lags too far behind.
    pub async fn wait_until_applied(&self, entries: u64) -> Result<(), ProposeError> {
        let last = entries.checked_sub(1);
        let timeout = READ_INDEX_TIMEOUT + self.slow_disk_delay();
        let applied = self.raft.wait(Some(timeout)).applied_index_at_least(last, "read barrier").await;
        applied.map(drop).map_err(|_| ProposeError::Overloaded)
    }
}

fn read_index_within(timeout: Duration) -> LinearizerOption {
    LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(timeout)
}
