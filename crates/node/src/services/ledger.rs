//! Writes and reads of the ledger for the HTTP handlers, whichever node leads.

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

/// The text of a refusal for overload.
const TOO_MANY: &str = "too many writes wait already: nothing was done yet";

/// `Retry-After` if no leader was found in time, in milliseconds.
const ELECTION_PAUSE_MS: u64 = 20;

/// `Retry-After` before the cluster has begun, in milliseconds.
const BEGINNING_PAUSE_MS: u64 = 200;

/// How long a request is held and retried while the lead changes hands. That is longer than a hand-over and most elections. A held request
/// is answered as soon as there is a leader, but a client that is sent away comes back later than that.
const HOLD_LIMIT: Duration = Duration::from_millis(200);

/// How many permits the held requests share. Each request takes one, and one more for every 16 KiB that it writes: so at most 1,024
/// requests and 16 MiB are held.
pub const HELD_REQUEST_PERMITS: usize = 1024;

/// For how many bytes of a write one permit stands.
const PERMIT_BYTES: usize = 16 << 10;

/// The pause before a held request is first retried. It is also retried whenever this node's view changes, but no view tells when a new
/// leader begins to take writes, or when an old one is heard again.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(1);

/// The pause doubles with each retry, up to this.
const LONGEST_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How many writes of one message are under way at a time when each is done alone.
const ALONE_AT_ONCE: usize = 16;

/// `Retry-After` under overload, in milliseconds.
const OVERLOAD_PAUSE_MS: u64 = 50;

/// If the ledger's time lags behind the clock by more than this, it stands still because nobody leads. A leader lets it go on at least
/// every [`IDLE_MS`].
const STOOD_STILL_MS: u64 = 2 * IDLE_MS;

/// Whether this node may forward a request to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Forwarding {
    Allowed,
    Forbidden,
}

/// A question to the key-value store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    Key(Bytes),
    /// A page of the keys that begin with `prefix`, in order.
    Prefix {
        prefix: Bytes,
        after: Option<Bytes>,
        limit: usize,
    },
}

/// Keys and values, and the state of the ledger that they come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// How many log entries this state contains.
    pub commit: u64,
    pub revision: u64,
    pub items: Vec<KeyValue>,
    /// Whether further keys follow the last one.
    pub more: bool,
}

/// The ledger of this node. Clones share it.
#[derive(Clone)]
pub struct LedgerAccess {
    pub raft: RaftNode,
    /// The state that the node actor publishes.
    pub shared: Arc<Shared>,
    /// Which addresses are served with TLS.
    pub rules: Arc<HttpRules>,
    /// Limits the requests that are held while the lead changes hands.
    pub kept: Arc<Semaphore>,
    /// The nodes with which the cluster begins.
    pub first_nodes: Arc<[NodeId]>,
    /// A member that was not heard for this long counts as absent.
    pub lost_after: Duration,
}

impl LedgerAccess {
    /// As leader: the refusal for a new write, if too many wait already. It costs no other work on the write.
    pub fn refuses_writes(&self) -> Option<Problem> {
        (self.raft.is_full_of_writes() && self.raft.leads()).then(|| self.overloaded(TOO_MANY))
    }

    /// Does a write, here or at the leader.
    ///
    /// # Errors
    /// Why nobody answers, or who leads.
    pub async fn write(&self, write: Write) -> Result<Written, Problem> {
        let may_be_done = AtomicBool::new(false);
        let attempt = async || {
            self.has_leader()?;
            let outcome = self.raft.write_anywhere(write.clone()).await;
            // The lost leader may have done the write. It is retried all the same: with the same request id it is not done twice.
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

    /// Does the writes of one message, each for itself. At the leader they share a place in the queue, an entry and an answer.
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

    /// Does a write alone after its message was refused with `error`, if that says little of this write: another node may lead, there may be
    /// room for this one, or it was done before.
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

    /// Waits until this node has applied everything that was committed before the call.
    ///
    /// # Errors
    /// Why nobody answers, or who leads.
    pub async fn read_barrier(&self) -> Result<(), Problem> {
        let attempt = async || {
            self.has_leader()?;
            self.raft.read_barrier_anywhere().await
        };
        let confirmed = self.retry_while_lead_changes(0, Forwarding::Allowed, attempt);
        self.in_time(confirmed, ProposeError::NotLeader { leader: None }).await
    }

    /// As leader: waits until a majority has confirmed that this node leads, and everything committed before the call is applied here.
    ///
    /// # Errors
    /// Why nobody answers, or who leads.
    pub async fn read_barrier_of_leader(&self) -> Result<(), Problem> {
        let confirmed = self.retry_while_lead_changes(0, Forwarding::Forbidden, || self.raft.group().read_barrier());
        self.in_time(confirmed, ProposeError::NotLeader { leader: None }).await
    }

    /// Limits every wait for a leader: after [`ANSWER_LIMIT`] the caller gets the error `late`.
    async fn in_time<T>(
        &self,
        answer: impl Future<Output = Result<T, Problem>>,
        late: ProposeError,
    ) -> Result<T, Problem> {
        timeout(ANSWER_LIMIT, answer).await.unwrap_or_else(|_| Err(self.problem(late)))
    }

    /// Makes an attempt that needs a leader. While the lead changes hands, holds the request and retries for up to [`HOLD_LIMIT`]. `bytes`
    /// is the memory that the request takes meanwhile.
    ///
    /// # Errors
    /// Why nobody answers, or who leads.
    async fn retry_while_lead_changes<T, F>(
        &self,
        bytes: usize,
        forwarding: Forwarding,
        attempt: impl Fn() -> F,
    ) -> Result<T, Problem>
    where
        F: Future<Output = Result<T, ProposeError>>,
    {
        // An attempt that can be forwarded fails with `NotLeader` only until this node's Raft knows the new leader.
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
        // All held requests reach the new leader at once, and can overload it for a moment. So overload is retried, too.
        while will_pass(&problem) || problem.code == ProblemCode::Overloaded {
            let left = until.since(time::now());
            if left.is_zero() {
                break;
            }
            // Retry when the view changes or the pause is over. The channel stays open, because `shared` has its sender.
            let _ = timeout(pause.min(left), views.changed()).await;
            pause = LONGEST_RETRY_PAUSE.min(2 * pause);
            problem = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => self.problem(error),
            };
        }
        Err(problem)
    }

    /// The URL of the leader, if that is another node. Callers may ask it directly next time.
    pub fn leader_elsewhere(&self) -> Option<String> {
        let leader = self.raft.views().borrow().leader.filter(|leader| *leader != self.shared.node())?;
        let leader = self.raft.memberships().borrow().member_named(leader)?;
        self.base(leader)
    }

    /// Refuses while Raft still names a leader that, as the election knows, has lost the lead. A request would be forwarded to it in vain.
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

    /// The leader to which a caller is sent after a refusal. `named` is the leader that the refusal named.
    fn leader_after(&self, named: Option<MemberId>) -> Option<MemberId> {
        let node = self.leader_knowledge().leader_after(named.map(|named| named.node))?;
        named.filter(|named| named.node == node).or_else(|| self.raft.group().membership().member_named(node))
    }

    /// Reads keys and values: linearizable, or with `stale` from what this node has applied so far.
    ///
    /// # Errors
    /// Why nobody answers, or who leads.
    pub async fn read(&self, question: Question, stale: bool) -> Result<Found, Problem> {
        if !stale {
            self.read_barrier().await?;
        }
        let (commit, (revision, stamp, mut page)) = match &question {
            Question::Key(key) => self.raft.read(|ledger| {
                let page = Page { items: ledger.get(key).into_iter().collect(), more: false };
                (ledger.revision(), ledger.stamp(), page)
            }),
            // A page may take a while, so read it from a copy: the lock would keep entries from being applied.
            Question::Prefix { prefix, after, limit } => {
                let (commit, ledger) = self.raft.ledger();
                (commit, (ledger.revision(), ledger.stamp(), ledger.list(prefix, after.as_deref(), *limit)))
            }
        };
        // While nobody leads, the ledger's time stands still and keys live longer. Show when they will expire by the wall clock.
        let behind = time::unix_millis().saturating_sub(stamp.0);
        if behind > STOOD_STILL_MS {
            for expires in page.items.iter_mut().filter_map(|item| item.expires.as_mut()) {
                expires.0 += behind;
            }
        }
        Ok(Found { commit, revision, items: page.items, more: page.more })
    }

    /// The ledger's revision at this node.
    pub fn revision(&self) -> u64 {
        self.raft.read(|ledger| ledger.revision()).1
    }

    /// Up to `limit` changes after a revision, and the revision up to which they are complete.
    ///
    /// # Errors
    /// This node no longer has such old changes.
    pub fn changes_after(&self, revision: u64, prefix: &[u8], limit: usize) -> Result<(Vec<Change>, u64), Problem> {
        let changes = self.raft.changes_after(revision, prefix, limit);
        changes.map_err(|forgotten| Problem::new(ProblemCode::Forgotten, forgotten.to_string()))
    }

    /// Resolves when the ledger has a later revision.
    pub async fn revision_after(&self, revision: u64) {
        // An error means that the node is stopping, which ends the wait as well.
        let _ = self.raft.ledger_revision().wait_for(|latest| *latest > revision).await;
    }

    /// The HTTP addresses of all members, as they know one another.
    pub fn addresses(&self) -> Vec<Address> {
        self.raft.memberships().borrow().places.values().map(|place| place.http.clone()).collect()
    }

    /// The URL of a member, as `http://host:port` or `https://…`.
    fn base(&self, member: MemberId) -> Option<String> {
        let address = self.raft.memberships().borrow().places.get(&member)?.http.clone();
        Some(self.rules.url(&address))
    }

    /// The refusal that sends the caller to the leader.
    pub fn at(&self, leader: MemberId) -> Problem {
        match self.base(leader) {
            Some(base) => Problem::not_leader(leader.node, base),
            None => {
                let detail = format!("node {} leads, at no known address", leader.node);
                Problem::new(ProblemCode::Internal, detail)
            }
        }
    }

    /// Translates an error of Raft for the caller.
    pub fn problem(&self, error: ProposeError) -> Problem {
        match error {
            ProposeError::NotLeader { leader } => match self.leader_after(leader) {
                Some(leader) => self.at(leader),
                None => self.nobody_leads(),
            },
            // A majority answers, but writes take long, because a disk or the processors are slow.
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

    /// The refusal while too many requests wait for their turn or for a majority.
    fn overloaded(&self, detail: &str) -> Problem {
        self.no_quorum().unwrap_or_else(|| Problem::new(ProblemCode::Overloaded, detail).retry_after(OVERLOAD_PAUSE_MS))
    }

    /// The refusal if no majority answers, so that nobody can lead. While a majority answers, waiting helps, however long the election
    /// takes.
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

    /// Says what this node waits for, if it does not know of any cluster yet.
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

    /// The refusal of a request that needs the cluster id, while this node has not learned it.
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
