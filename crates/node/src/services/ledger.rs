//! Ledger reads and writes for the HTTP handlers, with forwarding to the current leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use image_cloud_base::config::HttpRules;
use image_cloud_base::id::{MemberId, NodeId, RequestId};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::job::route;
use image_cloud_base::protocol::ledger::{Answer, Change, KeyValue, Write};
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::time;
use image_cloud_core::ledger::{IDLE_MS, Page};
use image_cloud_core::redirect::LeaderKnowledge;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::raft::group::{ANSWER_LIMIT, no_answer_in_time};
use crate::raft::{ProposeError, RaftNode, Written};
use crate::state::Shared;
use crate::state::quorum::without_quorum;

/// Error detail for writes rejected due to overload.
const TOO_MANY: &str = "too many writes wait already: nothing was done yet";

/// `Retry-After` value if no leader was found in time, in milliseconds.
const ELECTION_PAUSE_MS: u64 = 20;

/// `Retry-After` value before the cluster is bootstrapped, in milliseconds.
const BEGINNING_PAUSE_MS: u64 = 200;

/// How long a request is held and retried during a leader change. This exceeds a leadership transfer and most
/// elections. A held request completes as soon as there is a leader, sooner than a rejected client would retry.
const HOLD_LIMIT: Duration = Duration::from_millis(200);

/// Permits shared by all held requests. Each takes one, plus one per 16 KiB written, so at most 1,024 requests and 16
/// MiB are held.
pub const HELD_REQUEST_PERMITS: usize = 1024;

/// Bytes of write payload per permit.
const PERMIT_BYTES: usize = 16 << 10;

/// Initial backoff for a held request. View changes also trigger a retry, but no view change signals that a new leader
/// has started accepting writes or that the old one is reachable again.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(1);

/// Cap of the exponential backoff.
const LONGEST_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Concurrency limit when the writes of a bulk request are retried individually.
const ALONE_AT_ONCE: usize = 16;

/// `Retry-After` value under overload, in milliseconds.
const OVERLOAD_PAUSE_MS: u64 = 50;

/// If ledger time lags the wall clock by more than this, it has stalled for lack of a leader. A leader advances it at
/// least every [`IDLE_MS`].
const STOOD_STILL_MS: u64 = 2 * IDLE_MS;

/// Whether this node may forward a request to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Forwarding {
    Allowed,
    Forbidden,
}

/// A read query on the key-value store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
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
pub struct Found {
    /// Number of log entries applied at the time of the read.
    pub commit: u64,
    pub revision: u64,
    pub items: Vec<KeyValue>,
    /// Whether more keys follow this page.
    pub more: bool,
}

/// This node's access to the replicated ledger. Clones share the same state.
#[derive(Clone)]
pub struct LedgerAccess {
    pub raft: RaftNode,
    /// State published by the node actor.
    pub shared: Arc<Shared>,
    /// HTTP configuration, which determines the addresses that use TLS.
    pub rules: Arc<HttpRules>,
    /// Limits the requests held during a leader change.
    pub kept: Arc<Semaphore>,
    /// The nodes that bootstrap the cluster.
    pub first_nodes: Arc<[NodeId]>,
    /// A member is considered unreachable after this long without a heartbeat.
    pub lost_after: Duration,
}

impl LedgerAccess {
    /// Returns an overload error if this node is the leader and its write queue is full. Cheap enough to call before
    /// parsing the write.
    pub fn refuses_writes(&self) -> Option<Problem> {
        (self.raft.is_full_of_writes() && self.raft.leads()).then(|| self.overloaded(TOO_MANY))
    }

    /// Commits a write, forwarding it to the leader if necessary.
    ///
    /// # Errors
    /// Fails if there is no leader or quorum, the cluster is overloaded, or the outcome is unknown.
    pub async fn write(&self, write: Write) -> Result<Written, Problem> {
        let may_be_done = AtomicBool::new(false);
        let attempt = async || {
            self.has_leader()?;
            let outcome = self.raft.write_anywhere(write.clone()).await;
            // The lost leader may have applied the write. Retrying is safe, because the request ID deduplicates it.
            may_be_done.fetch_or(matches!(outcome, Err(ProposeError::LeaderLost)), Ordering::Relaxed);
            outcome
        };
        let written = self.retry_while_lead_changes(write.size_bytes(), Forwarding::Allowed, attempt);
        self.in_time(written, no_answer_in_time()).await.map_err(|problem| {
            let why = match problem.code {
                ProblemCode::OutcomeUnknown => problem.detail,
                _ if may_be_done.load(Ordering::Relaxed) => ProposeError::LeaderLost.to_string(),
                _ => return problem,
            };
            may_be_done_later(write.id, &why)
        })
    }

    /// Commits the independent writes of a bulk request. On the leader, they share one queue slot, log entry and
    /// response.
    pub async fn write_each(&self, writes: Vec<Write>) -> Vec<Result<Answer, Problem>> {
        if writes.is_empty() {
            return Vec::new();
        }
        let answers = timeout(ANSWER_LIMIT, async {
            match self.raft.write_bulk(writes.clone()).await {
                Ok(answers) => answers.into_iter().map(Ok).collect(),
                Err(error) => {
                    let each = writes.iter().map(|write| self.write_after(&error, write));
                    stream::iter(each).buffered(ALONE_AT_ONCE).collect().await
                }
            }
        });
        let late = |write: &Write| Err(may_be_done_later(write.id, &no_answer_in_time().to_string()));
        answers.await.unwrap_or_else(|_| writes.iter().map(late).collect())
    }

    /// Retries one write after its bulk request failed with `error`, unless the error also applies to the write itself.
    /// Another node may be the leader, this write may fit on its own, or it may be a duplicate.
    async fn write_after(&self, error: &ProposeError, write: &Write) -> Result<Answer, Problem> {
        match error {
            ProposeError::NotLeader { .. } | ProposeError::Full { .. } => {}
            ProposeError::Overloaded if self.raft.read(|ledger| ledger.has_answered(write)).1 => {}
            ProposeError::LeaderLost | ProposeError::Unknown(_) => {
                return Err(may_be_done_later(write.id, &error.to_string()));
            }
            _ => return Err(self.problem(error.clone())),
        }
        self.write(write.clone()).await.map(|written| written.answer)
    }

    /// Linearizable read barrier: waits until this node has applied all entries committed before the call.
    ///
    /// # Errors
    /// Fails if no leader confirms the read index in time.
    pub async fn read_barrier(&self) -> Result<(), Problem> {
        let attempt = async || {
            self.has_leader()?;
            self.raft.read_barrier_anywhere().await
        };
        let confirmed = self.retry_while_lead_changes(0, Forwarding::Allowed, attempt);
        self.in_time(confirmed, ProposeError::NotLeader { leader: None }).await
    }

    /// Like [`read_barrier`](Self::read_barrier), but requires a quorum to confirm this node as the leader.
    ///
    /// # Errors
    /// Redirects to the leader if it is another node, and fails if there is none.
    pub async fn read_barrier_of_leader(&self) -> Result<(), Problem> {
        let confirmed = self.retry_while_lead_changes(0, Forwarding::Forbidden, || self.raft.group().read_barrier());
        self.in_time(confirmed, ProposeError::NotLeader { leader: None }).await
    }

    /// Bounds a wait for the leader: fails with `late` after [`ANSWER_LIMIT`].
    async fn in_time<T>(
        &self,
        answer: impl Future<Output = Result<T, Problem>>,
        late: ProposeError,
    ) -> Result<T, Problem> {
        timeout(ANSWER_LIMIT, answer).await.unwrap_or_else(|_| Err(self.problem(late)))
    }

    /// Runs an operation that requires a leader. During a leader change, holds the request and retries for up to
    /// [`HOLD_LIMIT`]. `bytes` is the memory that the held request occupies.
    async fn retry_while_lead_changes<T, F>(
        &self,
        bytes: usize,
        forwarding: Forwarding,
        attempt: impl Fn() -> F,
    ) -> Result<T, Problem>
    where
        F: Future<Output = Result<T, ProposeError>>,
    {
        // With forwarding, `NotLeader` is transient: it lasts only until the local Raft learns the new leader.
        let will_pass = |problem: &Problem| match problem.code {
            ProblemCode::NotLeader => forwarding == Forwarding::Allowed,
            code => code == ProblemCode::NoLeader,
        };
        let mut problem = match attempt().await {
            Ok(done) => return Ok(done),
            Err(error) => self.problem(error),
        };
        if !will_pass(&problem) {
            return Err(problem);
        }
        let permits = 1 + bytes / PERMIT_BYTES;
        let Ok(_permits) = self.kept.try_acquire_many(permits as u32) else { return Err(problem) };
        let (until, mut pause) = (time::now() + HOLD_LIMIT, FIRST_RETRY_PAUSE);
        let mut views = self.shared.views();
        // All held requests reach the new leader together and can briefly overload it, so retry on overload too.
        while will_pass(&problem) || problem.code == ProblemCode::Overloaded {
            let left = until.since(time::now());
            if left.is_zero() {
                break;
            }
            // Retry on a view change or after the backoff. The channel cannot close, because `shared` holds the sender.
            let _ = timeout(pause.min(left), views.changed()).await;
            pause = LONGEST_RETRY_PAUSE.min(2 * pause);
            problem = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => self.problem(error),
            };
        }
        Err(problem)
    }

    /// Returns the leader's URL if it is another node, so that clients can contact it directly.
    pub fn leader_elsewhere(&self) -> Option<String> {
        let leader = self.raft.views().borrow().leader.filter(|leader| *leader != self.shared.node())?;
        let leader = self.raft.memberships().borrow().member_named(leader)?;
        self.base(leader)
    }

    /// Fails if Raft still reports a leader that the election has already deposed, because forwarding to it would be
    /// futile.
    fn has_leader(&self) -> Result<(), ProposeError> {
        let is_outdated = !self.raft.leads() && self.leader_knowledge().raft_is_behind();
        if is_outdated { Err(ProposeError::NotLeader { leader: None }) } else { Ok(()) }
    }

    fn leader_knowledge(&self) -> LeaderKnowledge {
        let views = self.raft.views();
        let view = views.borrow();
        let coordinator = self.shared.view().coordinator;
        LeaderKnowledge { me: self.shared.node(), coordinator, term: view.term, leader: view.leader }
    }

    /// Returns the leader to redirect a rejected request to. `named` is the leader hint from the error.
    fn leader_after(&self, named: Option<MemberId>) -> Option<MemberId> {
        let node = self.leader_knowledge().leader_after(named.map(|named| named.node))?;
        named.filter(|named| named.node == node).or_else(|| self.raft.group().membership().member_named(node))
    }

    /// Reads from the key-value store. The read is linearizable, unless `stale` selects the local applied state.
    ///
    /// # Errors
    /// Fails if the read barrier fails.
    pub async fn read(&self, question: Question, stale: bool) -> Result<Found, Problem> {
        if !stale {
            self.read_barrier().await?;
        }
        let (commit, (revision, stamp, mut page)) = match &question {
            Question::Key(key) => self.raft.read(|ledger| {
                let page = Page { items: ledger.get(key).into_iter().collect(), more: false };
                (ledger.revision(), ledger.stamp(), page)
            }),
            // Listing can be slow, so read from a snapshot: holding the lock would block applying entries.
            Question::Prefix { prefix, after, limit } => {
                let (commit, ledger) = self.raft.ledger();
                (commit, (ledger.revision(), ledger.stamp(), ledger.list(prefix, after.as_deref(), *limit)))
            }
        };
        // Without a leader, ledger time stalls and keys outlive their TTL. Adjust expiry times to the wall clock.
        let behind = time::unix_millis().saturating_sub(stamp.0);
        if behind > STOOD_STILL_MS {
            for expires in page.items.iter_mut().filter_map(|item| item.expires.as_mut()) {
                expires.0 += behind;
            }
        }
        Ok(Found { commit, revision, items: page.items, more: page.more })
    }

    /// Returns the locally applied ledger revision.
    pub fn revision(&self) -> u64 {
        self.raft.read(|ledger| ledger.revision()).1
    }

    /// Returns up to `limit` changes after `revision`, and the revision up to which they are complete.
    ///
    /// # Errors
    /// Fails if `revision` has been compacted.
    pub fn changes_after(&self, revision: u64, prefix: &[u8], limit: usize) -> Result<(Vec<Change>, u64), Problem> {
        let changes = self.raft.changes_after(revision, prefix, limit);
        changes.map_err(|forgotten| Problem::new(ProblemCode::Forgotten, forgotten.to_string()))
    }

    /// Resolves when the ledger advances past `revision`.
    pub async fn revision_after(&self, revision: u64) {
        // An error means that the node is stopping, which also ends the wait.
        let _ = self.raft.ledger_revision().wait_for(|latest| *latest > revision).await;
    }

    /// Returns the HTTP addresses of all members, as recorded in the membership.
    pub fn addresses(&self) -> Vec<Address> {
        self.raft.memberships().borrow().places.values().map(|place| place.http.clone()).collect()
    }

    /// Returns a member's base URL: `http://host:port` or `https://host:port`.
    fn base(&self, member: MemberId) -> Option<String> {
        let address = self.raft.memberships().borrow().places.get(&member)?.http.clone();
        Some(self.rules.url(&address))
    }

    /// Returns the error that redirects the client to `leader`.
    pub fn at(&self, leader: MemberId) -> Problem {
        match self.base(leader) {
            Some(base) => Problem::not_leader(leader.node, base),
            None => {
                let detail = format!("node {} leads, at no known address", leader.node);
                Problem::new(ProblemCode::Internal, detail)
            }
        }
    }

    /// Converts a Raft error to an API problem.
    pub fn problem(&self, error: ProposeError) -> Problem {
        match error {
            ProposeError::NotLeader { leader } => match self.leader_after(leader) {
                Some(leader) => self.at(leader),
                None => self.nobody_leads(),
            },
            // A quorum is reachable, but writes are delayed by a slow disk or CPU.
            ProposeError::NoQuorum => self.overloaded("earlier writes still wait for a majority: nothing was done yet"),
            ProposeError::Overloaded => self.overloaded(TOO_MANY),
            ProposeError::Full { .. } => Problem::new(ProblemCode::StorageFull, error.to_string()),
            ProposeError::LeaderLost => self.nobody_leads(),
            ProposeError::Unknown(why) => Problem::new(ProblemCode::OutcomeUnknown, why),
            ProposeError::Stopped(fault) => Problem::new(ProblemCode::Internal, fault.to_string()),
        }
    }

    fn nobody_leads(&self) -> Problem {
        self.no_quorum().unwrap_or_else(|| {
            let confirmed_none = || "no leader is confirmed at this moment: nothing was done yet".to_owned();
            let detail = self.not_begun().unwrap_or_else(confirmed_none);
            Problem::new(ProblemCode::NoLeader, detail).retry_after(ELECTION_PAUSE_MS)
        })
    }

    /// Returns the error for too many requests that are queued or waiting for a quorum.
    fn overloaded(&self, detail: &str) -> Problem {
        self.no_quorum().unwrap_or_else(|| Problem::new(ProblemCode::Overloaded, detail).retry_after(OVERLOAD_PAUSE_MS))
    }

    /// Returns an error if no quorum is reachable, so that no leader can be elected. While a quorum is reachable,
    /// retrying eventually succeeds, however long the election takes.
    fn no_quorum(&self) -> Option<Problem> {
        let quiet = without_quorum(&self.shared)?;
        if let Some(why) = self.not_begun() {
            let problem = Problem::new(ProblemCode::NoQuorum, format!("no quorum: {why}"));
            return Some(problem.retry_after(BEGINNING_PAUSE_MS));
        }
        let present = self.shared.present(self.lost_after);
        let is_majority_there = {
            let memberships = self.raft.memberships();
            let voters = &memberships.borrow().voters;
            voters.intersection(&present).count() >= majority(voters.len())
        };
        if is_majority_there {
            return None;
        }
        let quiet = quiet.as_secs_f64();
        let detail = format!("no quorum: no majority of the nodes has confirmed a leader for {quiet:.1} s");
        Some(Problem::new(ProblemCode::NoQuorum, detail))
    }

    /// Describes what this node is waiting for, if it has not joined a cluster yet.
    fn not_begun(&self) -> Option<String> {
        if !self.raft.memberships().borrow().is_empty() {
            return None;
        }
        let present: BTreeSet<NodeId> = self.shared.present(self.lost_after).iter().map(|member| member.node).collect();
        let silent = self.first_nodes.iter().filter(|node| !present.contains(node));
        let silent: Vec<String> = silent.map(|node| format!("node {node}")).collect();
        Some(match silent.is_empty() {
            true => "this node knows of no cluster yet, which begins when all configured nodes answer one another"
                .to_owned(),
            false => format!("this node knows of no cluster yet, and waits for {}", silent.join(", ")),
        })
    }

    /// Returns the error for a request that needs the cluster ID before this node has learned it.
    pub fn no_cluster_id(&self) -> Problem {
        let detail = self.not_begun().unwrap_or_else(|| {
            "this node has not learned the cluster id yet: it checks signatures and locks pictures after the first election"
                .to_owned()
        });
        Problem::new(ProblemCode::NoClusterId, detail).retry_after(BEGINNING_PAUSE_MS)
    }
}

fn may_be_done_later(write: RequestId, why: &str) -> Problem {
    let detail = format!("it may or may not be done later ({why}): repeat it with {} {write}", route::REQUEST_ID);
    Problem::new(ProblemCode::OutcomeUnknown, detail)
}
