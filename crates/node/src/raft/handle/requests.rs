//! Writes and linearizable reads on the leader.
//!
//! openraft accepts a write only while the leader holds its *lease*, that is, while a quorum has acknowledged a message
//! that was sent less than [`RaftGroup::lease`] ago. On slow links, the lease expires between acknowledgments, so a
//! rejected write renews the lease and tries again.

use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_protocol::id::MemberId;
use image_cloud_protocol::peer_frame::max_transfer_time;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, ForwardReason, ForwardToLeader, LinearizableReadError, RaftError as ApiError,
};
use openraft::raft::ReadPolicy;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::type_config::TypeConfigExt;
use openraft::{AsyncRuntime, ServerState};

use super::{REQUEST_TIMEOUT, RaftGroup, request_timeout_error};
use crate::raft::AppliedCommand;
use crate::raft::error::ProposeError;
use crate::raft::types::{RaftCommand, TypeConfig, log_position};

/// Timeout for a quorum to confirm leadership during a read, on top of slow round trips and syncs.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between the heartbeats of a leader whose write waits for the lease.
///
/// openraft starts the lease when a heartbeat is requested, which can be up to this interval before it is sent. A round
/// trip must therefore be shorter than the lease minus this interval.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_millis(50);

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
        if error.reason != ForwardReason::NotLeader {
            return None;
        }
        error.leader_id.filter(|&leader| leader != self.me)
    }

    /// Appends a command on the leader and waits until it is committed and applied.
    pub async fn propose(&self, command: RaftCommand) -> Result<AppliedCommand, ProposeError> {
        let before_attempt = || {};
        self.propose_with_retries(command, before_attempt).await
    }

    /// Proposes a ledger entry of `bytes` bytes, and measures how long it waits for a quorum (see
    /// [`Self::quorum_wait_time`]). Only one such entry may be in flight.
    pub async fn propose_timed(&self, command: RaftCommand, bytes: usize) -> Result<AppliedCommand, ProposeError> {
        self.quorum_timer_term.store(self.term(), Ordering::Relaxed);
        // Each attempt restarts the timer, because the entry is not being replicated while it waits for the lease.
        let result = self.propose_with_retries(command, || self.restart_quorum_timer(bytes)).await;
        self.quorum_timer.stop();
        result
    }

    /// Restarts the timer, which counts only after the time that transferring `bytes` may take.
    fn restart_quorum_timer(&self, bytes: usize) {
        self.quorum_timer.stop();
        self.quorum_timer.start(self.now() + max_transfer_time(bytes));
    }

    /// Proposes a command, and retries while the lease is expired, until [`Self::lease_deadline`].
    async fn propose_with_retries(
        &self,
        command: RaftCommand,
        before_attempt: impl Fn() + Sync,
    ) -> Result<AppliedCommand, ProposeError> {
        let give_up_at = self.lease_deadline();
        let write = async {
            loop {
                before_attempt();
                let rejection = match self.raft.client_write(command.clone()).await {
                    Ok(response) => {
                        let position = log_position(Some(response.log_id));
                        return Ok(AppliedCommand { position, outcome: response.data });
                    }
                    Err(ApiError::APIError(ClientWriteError::ForwardToLeader(rejection))) => rejection,
                    Err(ApiError::APIError(error)) => return Err(ProposeError::Unknown(error.to_string())),
                    Err(ApiError::Fatal(fatal)) => return Err(self.to_raft_error(&fatal).into()),
                };
                if !self.lacks_only_lease(&rejection) {
                    return Err(ProposeError::NotLeader { leader: self.leader_hint(&rejection) });
                }

                // The lease has expired. Nothing was appended, so it is safe to try again.
                if TypeConfig::<R>::now() >= give_up_at {
                    return Err(ProposeError::NoQuorum);
                }
                self.renew_lease().await;
            }
        };
        TypeConfig::<R>::timeout(REQUEST_TIMEOUT, write).await.unwrap_or_else(|_| Err(request_timeout_error()))
    }

    /// Returns how long the in-flight ledger entry has waited for a quorum, excluding the expected transfer time. Zero
    /// if there is no such entry, or if it was proposed in an earlier term.
    pub(crate) fn quorum_wait_time(&self) -> Duration {
        let is_current = self.quorum_timer_term.load(Ordering::Relaxed) == self.term();
        if is_current { self.quorum_timer.elapsed(self.now()) } else { Duration::ZERO }
    }

    fn term(&self) -> u64 {
        self.raft.server_metrics().borrow_watched().vote.leader_id().term
    }

    /// Returns the time at which a write that starts now stops waiting for the lease. At least half of the request
    /// timeout remains, to commit the write or to report that nothing was appended.
    pub(crate) fn lease_deadline(&self) -> R::Instant {
        // Renewing the lease takes up to two round trips, because the heartbeat that is already in flight may be too
        // old to renew it. A round trip that takes longer than the lease cannot renew it at all.
        let max_useful_round_trip = self.lease();
        let max_wait = (2 * max_useful_round_trip).min(REQUEST_TIMEOUT / 2);
        TypeConfig::<R>::now() + max_wait
    }

    /// Whether a write was rejected because of an expired lease that this leader can renew. A leader whose heartbeats
    /// are paused cannot renew it.
    pub(crate) fn lacks_only_lease(&self, rejection: &ForwardToLeader<TypeConfig<R>>) -> bool {
        rejection.reason == ForwardReason::LeaseExpired && !self.is_silent.load(Ordering::Relaxed)
    }

    /// Requests a heartbeat, and waits briefly for a quorum to acknowledge any message.
    pub(crate) async fn renew_lease(&self) {
        let mut metrics = self.raft.data_metrics();
        let acked_at = metrics.borrow_watched().last_quorum_acked;
        // This fails only if Raft has stopped, which the next write attempt reports.
        let _ = self.raft.trigger().heartbeat().await;
        let acknowledged = metrics.wait_until(|metrics| metrics.last_quorum_acked != acked_at);
        let _ = TypeConfig::<R>::timeout(LEASE_RENEWAL_INTERVAL, acknowledged).await;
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
        // Concurrent reads share one round of confirmation.
        self.read_index_batcher.join_round::<R, _>(move || async move { group.confirm_leadership().await }).await
    }

    async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        // Allow for two round trips, because the read's heartbeat is sent only after the one in flight returns.
        let timeout = READ_INDEX_TIMEOUT + self.slow_disk_delay() + 2 * self.slowest_round_trip();
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(timeout);
        let confirmation = self.raft.ensure_linearizable(option);
        let result =
            TypeConfig::<R>::timeout(timeout, confirmation).await.map_err(|_timed_out| ProposeError::NoQuorum)?;
        match result {
            Ok(_) => Ok(()),
            Err(ApiError::APIError(LinearizableReadError::ForwardToLeader(rejection))) => {
                Err(ProposeError::NotLeader { leader: self.leader_hint(&rejection) })
            }
            Err(ApiError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ProposeError::NoQuorum),
            Err(ApiError::Fatal(fatal)) => Err(self.to_raft_error(&fatal).into()),
        }
    }

    /// Waits until this node has applied the first `entries` log entries.
    ///
    /// # Errors
    /// Returns [`ProposeError::Overloaded`] if this node lags too far behind.
    pub(crate) async fn wait_until_applied(&self, entries: u64) -> Result<(), ProposeError> {
        let last_index = entries.checked_sub(1);
        // Unlike the leader, a follower does not measure round trips. The timeout uses the lease as their upper bound,
        // because a leader with longer round trips accepts no writes.
        let timeout = READ_INDEX_TIMEOUT + self.slow_disk_delay() + self.lease();
        let applied = self.raft.wait(Some(timeout)).applied_index_at_least(last_index, "read barrier").await;
        match applied {
            Ok(_) => Ok(()),
            Err(_) => Err(ProposeError::Overloaded),
        }
    }
}
