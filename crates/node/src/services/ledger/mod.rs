//! Ledger reads and writes for the HTTP handlers, with forwarding to the current leader.
//!
//! The ledger is the state that Raft replicates. During a leader change, this node *holds* a request: it retries the
//! request for a short time instead of rejecting it.
//!
//! Two sources say who leads: Raft names a *leader*, and the election protocol names a *coordinator*. They are the same
//! node, but during a change either source may learn of it first.

mod commands;
mod problems;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use image_cloud_base::config::HttpConfig;
use image_cloud_base::time;
use image_cloud_core::leader_redirect::KnownLeader;
use image_cloud_core::ledger::{IDLE_TICK_INTERVAL_MS, KvPage, Ledger};
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{ClusterId, MemberId, NodeId};
use image_cloud_protocol::ledger::{KvChange, LedgerCommandResult, LedgerWriteCommand, VersionedKeyValue};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use tokio::sync::Semaphore;
use tokio::time::timeout;

pub(super) use self::commands::{to_inbox_response, unexpected_output};
use self::problems::{BOOTSTRAP_RETRY_AFTER_MS, OVERLOADED_DETAIL, explain_stalled_read};
use super::hold_backoff::HoldBackoff;
use crate::raft::handle::{REQUEST_TIMEOUT, request_timeout_error};
use crate::raft::{AppliedWrite, ProposeError, RaftNode};
use crate::state::SharedNodeState;

/// How long a write waits for a leader to raise the cluster version, which takes one commit.
const WRITE_GATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Permits shared by all held requests. Each takes one, plus one per 16 KiB written, so at most 1,024 requests and 16
/// MiB are held.
const HELD_REQUEST_PERMITS: usize = 1024;

/// Bytes of write payload per permit.
const BYTES_PER_PERMIT: usize = 16 << 10;

/// A held read has no payload.
const READ_PAYLOAD_BYTES: usize = 0;

/// Concurrency limit when the writes of a bulk request are retried individually.
const MAX_CONCURRENT_FALLBACK_WRITES: usize = 16;

/// *Ledger time* is the clock for key expiry. A leader advances it at least every [`IDLE_TICK_INTERVAL_MS`], so if
/// it lags the wall clock by more than this, it has stalled for lack of a leader.
const MAX_CLOCK_LAG_MS: u64 = 2 * IDLE_TICK_INTERVAL_MS;

/// This node's access to the replicated ledger. Clones share the same state.
#[derive(Clone)]
pub(crate) struct LedgerService {
    raft: RaftNode,
    shared: Arc<SharedNodeState>,
    /// Set by the actor, once the cluster has formed.
    cluster_id: Arc<OnceLock<ClusterId>>,
    settings: Arc<LedgerSettings>,
    held_request_permits: Arc<Semaphore>,
}

pub(crate) struct LedgerSettings {
    /// Determines the addresses that use TLS.
    pub http: HttpConfig,
    /// The nodes that bootstrap the cluster.
    pub first_nodes: Vec<NodeId>,
    /// A member is considered unreachable after this long without a heartbeat.
    pub lost_after: Duration,
}

/// Whether this node may forward a request to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderForwardingPolicy {
    Allowed,
    Forbidden,
}

/// A read query on the key-value store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KvQuery {
    Key(Bytes),
    /// A page of the keys that start with `prefix`, in key order.
    Prefix {
        prefix: Bytes,
        after: Option<Bytes>,
        limit: usize,
    },
}

/// The entries that match a query, and the ledger position at which they were read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KvQueryResult {
    /// Number of log entries applied at the time of the read.
    pub commit: u64,
    pub revision: u64,
    pub items: Vec<VersionedKeyValue>,
    /// Whether more keys follow this page.
    pub more: bool,
}

impl LedgerService {
    pub fn new(
        raft: RaftNode,
        shared: Arc<SharedNodeState>,
        cluster_id: Arc<OnceLock<ClusterId>>,
        settings: LedgerSettings,
    ) -> LedgerService {
        let held_request_permits = Arc::new(Semaphore::new(HELD_REQUEST_PERMITS));
        LedgerService { raft, shared, cluster_id, settings: Arc::new(settings), held_request_permits }
    }

    pub fn settings(&self) -> &LedgerSettings {
        &self.settings
    }

    pub(super) fn raft(&self) -> &RaftNode {
        &self.raft
    }

    pub(super) fn shared(&self) -> &SharedNodeState {
        &self.shared
    }

    pub(super) fn cluster_id(&self) -> Result<ClusterId, ProblemDetails> {
        self.cluster_id.get().copied().ok_or_else(|| self.no_cluster_id())
    }

    /// All members, including this node and the learners.
    pub(super) fn members(&self) -> BTreeSet<MemberId> {
        self.raft.memberships().borrow().addresses.keys().copied().collect()
    }

    pub(super) fn other_voters(&self) -> Vec<MemberId> {
        self.raft.memberships().borrow().voters.iter().copied().filter(|voter| *voter != self.shared.member).collect()
    }

    /// Resolves once the cluster has reached `version`.
    pub(super) async fn wait_for_version(&self, version: ClusterVersion) {
        let mut raft_updates = self.raft.views();
        while self.raft.cluster_version() < version {
            let has_raft_stopped = raft_updates.changed().await.is_err();
            if has_raft_stopped {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns an overload error if this node is the leader and its write queue is full. Cheap enough to call before
    /// parsing the write.
    pub fn overload_error(&self) -> Option<ProblemDetails> {
        let is_overloaded = self.raft.is_write_queue_full() && self.raft.is_leader();
        is_overloaded.then(|| self.no_quorum_or_overloaded(OVERLOADED_DETAIL))
    }

    /// Fails until the log has reached the oldest cluster version at which this binary writes. At an older version, the
    /// ledger would not remember the write for long, and its snapshots would omit some tables.
    pub(super) fn check_write_gate(&self) -> Result<(), ProblemDetails> {
        if self.shared.write_gate.initialized() {
            return Ok(());
        }
        let detail = format!(
            "node {} accepts no writes until the cluster has version {}; hint: retry, and if this lasts, run `client \
             upgrade` for the next step",
            self.shared.node(),
            ClusterVersion::OLDEST
        );
        Err(ProblemDetails::new(ProblemCode::NoClusterId, detail).retry_after(BOOTSTRAP_RETRY_AFTER_MS))
    }

    async fn wait_for_write_gate(&self) -> Result<(), ProblemDetails> {
        if self.shared.write_gate.initialized() {
            return Ok(());
        }
        // This node may only be behind. If there is no leader or quorum, that is the more useful error.
        self.read_barrier().await?;
        // A leader raises the version before it records its election, or not at all.
        let term = self.raft.views().borrow().term;
        let may_be_raised = self.raft.group().machine().last_recorded_election() < Some(term);
        if may_be_raised || self.raft.cluster_version() >= ClusterVersion::OLDEST {
            let _ = timeout(WRITE_GATE_TIMEOUT, self.shared.write_gate.wait()).await;
        }
        self.check_write_gate()
    }

    /// Commits a write, forwarding it to the leader if necessary.
    ///
    /// # Errors
    /// Fails if there is no leader or quorum, the cluster is overloaded, or the outcome is unknown.
    pub async fn write(&self, write: LedgerWriteCommand) -> Result<AppliedWrite, ProblemDetails> {
        self.wait_for_write_gate().await?;
        let maybe_applied = AtomicBool::new(false);
        let attempt = async || {
            self.check_leader_is_current()?;
            let outcome = self.raft.write_or_forward(write.clone()).await;
            // The lost leader may have applied the write. Retrying is safe, because the request ID deduplicates it.
            if matches!(outcome, Err(ProposeError::LeaderLost)) {
                maybe_applied.store(true, Ordering::Relaxed);
            }
            outcome
        };
        let pending = self.retry_during_leader_change(write.size_bytes(), LeaderForwardingPolicy::Allowed, attempt);
        let problem = match self.with_timeout(pending, request_timeout_error()).await {
            Ok(applied) => return Ok(applied),
            Err(problem) => problem,
        };

        // Add the advice on how to retry this write safely.
        if problem.code == ProblemCode::OutcomeUnknown {
            return Err(self.outcome_unknown(write.id, &problem.detail));
        }
        // The last attempt was rejected, but an earlier one may have been applied.
        if maybe_applied.load(Ordering::Relaxed) {
            return Err(self.outcome_unknown(write.id, &ProposeError::LeaderLost.to_string()));
        }
        Err(problem)
    }

    /// Commits the independent writes of a bulk request. On the leader, they share one queue slot, log entry and
    /// response.
    pub async fn write_each(
        &self,
        writes: Vec<LedgerWriteCommand>,
    ) -> Vec<Result<LedgerCommandResult, ProblemDetails>> {
        if writes.is_empty() {
            return Vec::new();
        }
        if let Err(problem) = self.wait_for_write_gate().await {
            return vec![Err(problem); writes.len()];
        }
        let bulk_write = timeout(REQUEST_TIMEOUT, async {
            match self.raft.write_bulk(writes.clone()).await {
                Ok(results) => results.into_iter().map(Ok).collect(),
                Err(error) => {
                    let retries = writes.iter().map(|write| self.retry_individually(&error, write));
                    stream::iter(retries).buffered(MAX_CONCURRENT_FALLBACK_WRITES).collect().await
                }
            }
        });
        match bulk_write.await {
            Ok(results) => results,
            Err(_timed_out) => {
                let reason = request_timeout_error().to_string();
                writes.iter().map(|write| Err(self.outcome_unknown(write.id, &reason))).collect()
            }
        }
    }

    /// Retries one write after its bulk request failed with `error`, unless the error also applies to the write itself.
    async fn retry_individually(
        &self,
        error: &ProposeError,
        write: &LedgerWriteCommand,
    ) -> Result<LedgerCommandResult, ProblemDetails> {
        let should_retry = match error {
            ProposeError::LeaderLost | ProposeError::Unknown(_) => {
                return Err(self.outcome_unknown(write.id, &error.to_string()));
            }
            // A single write can be forwarded to the leader, and may fit where the whole bulk request did not.
            ProposeError::NotLeader { .. } | ProposeError::Full { .. } => true,
            // A duplicate has already been applied, so it must not be reported as rejected. Sending it on its own asks
            // for its original result.
            ProposeError::Overloaded => self.is_duplicate(write),
            ProposeError::NoQuorum | ProposeError::Stopped(_) => false,
        };
        if !should_retry {
            return Err(self.problem(error.clone()));
        }
        self.write(write.clone()).await.map(|response| response.result)
    }

    fn is_duplicate(&self, write: &LedgerWriteCommand) -> bool {
        let (_, is_duplicate) = self.raft.read(|ledger| ledger.is_duplicate(write));
        is_duplicate
    }

    /// Linearizable read barrier: waits until this node has applied all entries committed before the call.
    ///
    /// # Errors
    /// Fails if no leader confirms the read index in time.
    pub async fn read_barrier(&self) -> Result<(), ProblemDetails> {
        let attempt = async || {
            self.check_leader_is_current()?;
            self.raft.read_barrier().await
        };
        let barrier = self.retry_during_leader_change(READ_PAYLOAD_BYTES, LeaderForwardingPolicy::Allowed, attempt);
        self.with_timeout(barrier, ProposeError::NotLeader { leader: None }).await.map_err(explain_stalled_read)
    }

    /// Like [`read_barrier`](Self::read_barrier), but requires a quorum to confirm this node as the leader.
    ///
    /// # Errors
    /// Redirects to the leader if it is another node, and fails if there is none.
    pub async fn leader_read_barrier(&self) -> Result<(), ProblemDetails> {
        let barrier = self.retry_during_leader_change(READ_PAYLOAD_BYTES, LeaderForwardingPolicy::Forbidden, || {
            self.raft.group().read_barrier()
        });
        self.with_timeout(barrier, ProposeError::NotLeader { leader: None }).await.map_err(explain_stalled_read)
    }

    /// Bounds a wait for the leader: fails with `timeout_error` after [`REQUEST_TIMEOUT`].
    async fn with_timeout<T>(
        &self,
        future: impl Future<Output = Result<T, ProblemDetails>>,
        timeout_error: ProposeError,
    ) -> Result<T, ProblemDetails> {
        timeout(REQUEST_TIMEOUT, future).await.unwrap_or_else(|_| Err(self.problem(timeout_error)))
    }

    /// Runs an operation that requires a leader. During a leader change, holds the request and retries with a
    /// [`HoldBackoff`]. `bytes` is the memory that the held request occupies.
    async fn retry_during_leader_change<T, F>(
        &self,
        bytes: usize,
        forwarding: LeaderForwardingPolicy,
        attempt: impl Fn() -> F,
    ) -> Result<T, ProblemDetails>
    where
        F: Future<Output = Result<T, ProposeError>>,
    {
        let mut problem = match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => self.problem(error),
        };
        if !is_leader_change(&problem, forwarding) {
            return Err(problem);
        }

        let permit_count = 1 + bytes / BYTES_PER_PERMIT;
        let Ok(_permits) = self.held_request_permits.try_acquire_many(permit_count as u32) else { return Err(problem) };
        let mut backoff = HoldBackoff::new(time::now());
        let mut views = self.shared.views();
        // All held requests reach the new leader together and can briefly overload it, so retry on overload too.
        while is_leader_change(&problem, forwarding) || problem.code == ProblemCode::Overloaded {
            let Some(delay) = backoff.next_delay(time::now()) else { break };
            // Retry on a view change or after the backoff. The channel cannot close, because `shared` holds the sender.
            let _ = timeout(delay, views.changed()).await;
            problem = match attempt().await {
                Ok(value) => return Ok(value),
                Err(error) => self.problem(error),
            };
        }
        Err(problem)
    }

    /// Returns the leader's URL if it is another node, so that clients can contact it directly.
    pub fn remote_leader_url(&self) -> Option<String> {
        let leader = self.raft.views().borrow().leader?;
        if leader == self.shared.node() {
            return None;
        }
        let member = self.raft.memberships().borrow().resolve_member(leader)?;
        self.member_url(member)
    }

    /// Fails on a follower if the election has no coordinator, or a newer one than Raft's leader. Forwarding to Raft's
    /// leader would then be futile.
    fn check_leader_is_current(&self) -> Result<(), ProposeError> {
        let is_stale = !self.raft.is_leader() && self.leader_knowledge().raft_is_behind();
        if is_stale { Err(ProposeError::NotLeader { leader: None }) } else { Ok(()) }
    }

    fn leader_knowledge(&self) -> KnownLeader {
        let views = self.raft.views();
        let view = views.borrow();
        let coordinator = self.shared.view().coordinator;
        KnownLeader { me: self.shared.node(), coordinator, term: view.term, leader: view.leader }
    }

    /// Returns the leader to redirect a rejected request to. `hint` is the leader hint from the error.
    fn redirect_target(&self, hint: Option<MemberId>) -> Option<MemberId> {
        let node = self.leader_knowledge().redirect_target(hint.map(|hint| hint.node))?;
        match hint {
            Some(member) if member.node == node => Some(member),
            _ => self.raft.group().membership().resolve_member(node),
        }
    }

    /// Reads from the key-value store. The read is linearizable, unless `stale` selects the local applied state.
    ///
    /// # Errors
    /// Fails if the read barrier fails.
    pub async fn read(&self, query: KvQuery, stale: bool) -> Result<KvQueryResult, ProblemDetails> {
        if !stale {
            self.read_barrier().await?;
        }
        let (commit, kv_read) = match &query {
            KvQuery::Key(_) => self.raft.read(|ledger| run_query(ledger, &query)),
            // Listing can be slow, so read from a snapshot: holding the lock would block applying entries.
            KvQuery::Prefix { .. } => {
                let (commit, ledger) = self.raft.ledger();
                (commit, run_query(&ledger, &query))
            }
        };
        let KvRead { revision, ledger_time_ms, mut page } = kv_read;

        // Without a leader, ledger time stalls and keys outlive their TTL. Expiry times are in ledger time, so add the
        // lag to report when the keys will expire by the wall clock.
        let lag_ms = time::unix_millis().saturating_sub(ledger_time_ms);
        if lag_ms > MAX_CLOCK_LAG_MS {
            for expires in page.items.iter_mut().filter_map(|item| item.expires.as_mut()) {
                expires.0 += lag_ms;
            }
        }
        Ok(KvQueryResult { commit, revision, items: page.items, more: page.more })
    }

    /// Returns the locally applied ledger revision.
    pub fn revision(&self) -> u64 {
        let (_, revision) = self.raft.read(|ledger| ledger.revision());
        revision
    }

    /// Returns up to `limit` changes after `revision`, and the revision up to which they are complete.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted.
    pub fn changes_after(
        &self,
        revision: u64,
        prefix: &[u8],
        limit: usize,
    ) -> Result<(Vec<KvChange>, u64), ProblemDetails> {
        let changes = self.raft.changes_after(revision, prefix, limit);
        changes.map_err(|error| ProblemDetails::new(ProblemCode::Forgotten, error.to_string()))
    }

    /// Resolves when the ledger advances past `revision`.
    pub async fn wait_for_revision_after(&self, revision: u64) {
        // An error means that the node is stopping, which also ends the wait.
        let _ = self.raft.ledger_revision().wait_for(|latest| *latest > revision).await;
    }

    /// Returns the HTTP addresses of all members, as recorded in the membership.
    pub fn addresses(&self) -> Vec<HostAndPort> {
        self.raft.memberships().borrow().addresses.values().map(|addresses| addresses.http.clone()).collect()
    }

    /// Returns a member's base URL: `http://host:port` or `https://host:port`.
    fn member_url(&self, member: MemberId) -> Option<String> {
        let address = self.raft.memberships().borrow().addresses.get(&member)?.http.clone();
        Some(self.settings.http.url(&address))
    }
}

/// Whether `problem` is a transient effect of a leader change.
fn is_leader_change(problem: &ProblemDetails, forwarding: LeaderForwardingPolicy) -> bool {
    match problem.code {
        ProblemCode::NoLeader => true,
        // With forwarding, `NotLeader` lasts only until the local Raft learns the new leader.
        ProblemCode::NotLeader => forwarding == LeaderForwardingPolicy::Allowed,
        _ => false,
    }
}

/// A page of keys, with the revision and time of the ledger that it was read from.
struct KvRead {
    revision: u64,
    ledger_time_ms: u64,
    page: KvPage,
}

fn run_query(ledger: &Ledger, query: &KvQuery) -> KvRead {
    let page = match query {
        KvQuery::Key(key) => KvPage { items: ledger.get(key).into_iter().collect(), more: false },
        KvQuery::Prefix { prefix, after, limit } => ledger.list(prefix, after.as_deref(), *limit),
    };
    KvRead { revision: ledger.revision(), ledger_time_ms: ledger.stamp().0, page }
}
