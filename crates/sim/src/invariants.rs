//! Pure checks of Raft's safety properties (D. Ongaro and J. Ousterhout, "In Search of an Understandable Consensus
//! Algorithm", Figure 3) and the ledger's additional guarantees. The checks use only observations of the nodes and
//! report each violation by name.

use std::collections::BTreeMap;
use std::fmt;

use image_cloud_node::raft::state_machine::AppliedState;
use image_cloud_node::raft::types::{Entry, LogId};
use image_cloud_protocol::id::MemberId;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RaftInvariant {
    /// At most one leader can be elected in a given term.
    ElectionSafety,
    /// A leader never overwrites or deletes entries in its log; it only appends new entries.
    LeaderAppendOnly,
    /// If two logs contain an entry with the same index and term, then the logs are identical in all entries up to that
    /// index.
    LogMatching,
    /// If an entry is committed in a given term, then it is present in the logs of the leaders of all higher terms.
    LeaderCompleteness,
    /// If a node has applied an entry at an index, no other node will ever apply another one at that index.
    StateMachineSafety,
    /// No acknowledged write is lost.
    Durability,
    /// A write is applied at most once, however long a node or its client pauses.
    AppliedOnce,
    /// Every response is consistent with a single sequential store.
    Linearizability,
    /// A connected majority completes writes and reads, and the replicas become equal once everything heals.
    Progress,
    /// With constant faults and loads, the term settles, and leadership moves only to a node that can lead.
    Stability,
    /// A running member accepts jobs, with or without a quorum.
    JobAvailability,
    /// With a usable node, a job completes promptly, and equally fast nodes each get a share of the jobs.
    JobProgress,
    /// The coordinator assigns jobs only to Active nodes that it does not suspect, by their instantaneous loads.
    Placement,
    /// An election first nominates the node with the lowest averaged load.
    Nomination,
    /// Once everything heals, no member is suspected of having failed.
    Accuracy,
    /// An election waits at most [`LOCAL_RAFT_TIMEOUT`](image_cloud_node::raft::handle::LOCAL_RAFT_TIMEOUT) for each
    /// Raft operation, and at most [`PEER_RPC_TIMEOUT`](image_cloud_node::raft::handle::PEER_RPC_TIMEOUT) for each
    /// response from another member.
    BoundedWaits,
}

/// A violated invariant and the evidence for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantViolation {
    pub invariant: RaftInvariant,
    pub details: String,
}

impl InvariantViolation {
    pub fn new(invariant: RaftInvariant, details: impl Into<String>) -> InvariantViolation {
        InvariantViolation { invariant, details: details.into() }
    }
}

impl fmt::Display for InvariantViolation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} is violated: {}", self.invariant, self.details)
    }
}

/// A point-in-time observation of one node's disk and memory.
#[derive(Clone, Default)]
pub struct RaftNodeObservation {
    /// Number of times the node has restarted.
    pub epoch: u64,
    /// The term in which the node is the leader, if its status and its persisted vote agree.
    pub leader_term: Option<u64>,
    pub log: BTreeMap<u64, Entry>,
    pub purged: Option<LogId>,
    /// The last entry that the node knows to be committed, and the term of its vote.
    pub committed: Option<(LogId, u64)>,
    /// Entries purged since the last observation. They are covered by a snapshot and therefore committed.
    pub newly_purged: Vec<Entry>,
    /// `None` if the node is not running.
    pub applied: Option<AppliedState>,
}

impl RaftNodeObservation {
    /// Whether the log has an entry with this index and term.
    fn contains(&self, id: LogId) -> bool {
        self.log.get(&id.index()).is_some_and(|entry| entry.log_id == id)
    }

    /// Returns the number of entries that exist only in the node's snapshot.
    fn purged_length(&self) -> u64 {
        self.purged.map_or(0, |id| id.index() + 1)
    }
}

/// Number of applied states retained for comparison.
const MAX_RETAINED_STATES: usize = 256;

/// A purged entry was committed, but in an unknown term. As a `max_commit_term`, this value sets no bound.
const UNKNOWN_COMMIT_TERM: u64 = u64::MAX;

/// Checks invariants across successive observations.
#[derive(Default)]
pub struct InvariantChecker {
    /// The leader of each term.
    leaders: BTreeMap<u64, MemberId>,
    /// The last observed log of each node that was a leader, by node index.
    leader_logs: BTreeMap<usize, LeaderLog>,
    /// The committed entry at each log index.
    committed: BTreeMap<u64, CommittedEntry>,
    /// The first state that was observed at each log index.
    states: BTreeMap<u64, AppliedState>,
}

struct LeaderLog {
    epoch: u64,
    term: u64,
    log: BTreeMap<u64, Entry>,
}

struct CommittedEntry {
    entry: Entry,
    /// The entry was committed in this term or earlier. A node cannot know of a commit in a term after its own, so this
    /// is the lowest term in which any node knew of the commit.
    max_commit_term: u64,
}

impl InvariantChecker {
    /// Checks a simultaneous observation of all nodes.
    pub fn check(&mut self, nodes: &[(MemberId, RaftNodeObservation)]) -> Result<(), InvariantViolation> {
        for (member, node) in nodes {
            if let Some(term) = node.leader_term {
                self.check_election_safety(term, *member)?;
            }
        }
        self.check_leader_append_only(nodes)?;
        check_log_matching(nodes)?;
        self.check_state_machine_safety(nodes)?;
        self.check_leader_completeness(nodes)
    }

    /// Records the leader of a term. Fails if the term already has a different leader.
    pub fn check_election_safety(&mut self, term: u64, leader: MemberId) -> Result<(), InvariantViolation> {
        let first = *self.leaders.entry(term).or_insert(leader);
        if first == leader {
            return Ok(());
        }
        let details = format!("two leaders in term {term}: {first} and {leader}");
        Err(InvariantViolation::new(RaftInvariant::ElectionSafety, details))
    }

    fn check_leader_append_only(
        &mut self,
        nodes: &[(MemberId, RaftNodeObservation)],
    ) -> Result<(), InvariantViolation> {
        for (node_index, (member, node)) in nodes.iter().enumerate() {
            let Some(term) = node.leader_term else {
                self.leader_logs.remove(&node_index);
                continue;
            };
            let previous =
                self.leader_logs.insert(node_index, LeaderLog { epoch: node.epoch, term, log: node.log.clone() });
            let Some(previous) = previous else { continue };
            let is_same_leadership = previous.epoch == node.epoch && previous.term == term;
            if !is_same_leadership {
                continue;
            }
            for (log_index, entry) in previous.log.range(node.purged_length()..) {
                let current = node.log.get(log_index);
                if current != Some(entry) {
                    let details = format!("{member}, the leader in term {term}, changed {entry:?} to {current:?}");
                    return Err(InvariantViolation::new(RaftInvariant::LeaderAppendOnly, details));
                }
            }
        }
        Ok(())
    }

    fn check_state_machine_safety(
        &mut self,
        nodes: &[(MemberId, RaftNodeObservation)],
    ) -> Result<(), InvariantViolation> {
        for (member, node) in nodes {
            // The commit position says something about the log only if the log contains that entry.
            if let Some((last_committed, vote_term)) = node.committed
                && node.contains(last_committed)
            {
                for (_, entry) in node.log.range(..=last_committed.index()) {
                    self.record_committed(*member, entry, vote_term)?;
                }
            }
            for entry in &node.newly_purged {
                self.record_committed(*member, entry, UNKNOWN_COMMIT_TERM)?;
            }

            let Some(applied) = node.applied.as_ref() else { continue };
            let Some(last) = applied.last else { continue };
            let first = self.states.entry(last.index()).or_insert_with(|| applied.clone());
            if first != applied {
                let details = format!("{member} applied {applied:?}, but {first:?} was already applied");
                return Err(InvariantViolation::new(RaftInvariant::StateMachineSafety, details));
            }
        }
        while self.states.len() > MAX_RETAINED_STATES {
            self.states.pop_first();
        }
        Ok(())
    }

    /// Records a committed entry. Fails if a different entry was committed at its index.
    fn record_committed(
        &mut self,
        member: MemberId,
        entry: &Entry,
        max_commit_term: u64,
    ) -> Result<(), InvariantViolation> {
        let index = entry.log_id.index();
        let first =
            self.committed.entry(index).or_insert_with(|| CommittedEntry { entry: entry.clone(), max_commit_term });
        first.max_commit_term = first.max_commit_term.min(max_commit_term);
        if first.entry != *entry {
            let details = format!("{member} committed {entry:?}, but {:?} was already committed", first.entry);
            return Err(InvariantViolation::new(RaftInvariant::StateMachineSafety, details));
        }
        Ok(())
    }

    fn check_leader_completeness(&self, nodes: &[(MemberId, RaftNodeObservation)]) -> Result<(), InvariantViolation> {
        for (member, node) in nodes {
            let Some(term) = node.leader_term else { continue };
            for (log_index, CommittedEntry { entry, max_commit_term }) in self.committed.range(node.purged_length()..) {
                let is_committed_in_earlier_term = *max_commit_term < term;
                if !is_committed_in_earlier_term {
                    continue;
                }
                let actual = node.log.get(log_index);
                if actual != Some(entry) {
                    let details = format!(
                        "{member}, the leader in term {term}, lacks the committed entry {entry:?}; found {actual:?}"
                    );
                    return Err(InvariantViolation::new(RaftInvariant::LeaderCompleteness, details));
                }
            }
        }
        Ok(())
    }

    /// Returns the entries that are known to be committed, in order.
    pub fn committed_entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.committed.values().map(|committed| &committed.entry)
    }

    /// Returns the committed entry at an index.
    pub fn committed(&self, index: u64) -> Option<&Entry> {
        self.committed.get(&index).map(|committed| &committed.entry)
    }
}

fn check_log_matching(nodes: &[(MemberId, RaftNodeObservation)]) -> Result<(), InvariantViolation> {
    for (position, (first_id, first)) in nodes.iter().enumerate() {
        for (second_id, second) in &nodes[position + 1..] {
            // The logs must be identical up to the last entry that has the same index and term in both.
            let Some(last_common) = first.log.values().rfind(|entry| second.contains(entry.log_id)) else { continue };
            for (index, entry) in first.log.range(..=last_common.log_id.index()).rev() {
                let Some(actual) = second.log.get(index) else { continue };
                if entry != actual {
                    let details =
                        format!("{first_id} and {second_id} differ before a common entry: {entry:?}, {actual:?}");
                    return Err(InvariantViolation::new(RaftInvariant::LogMatching, details));
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use image_cloud_node::raft::types::Payload;

    use super::super::raft_cluster::{member, test_command};
    use super::*;

    fn entry(term: u64, index: u64, number: u64) -> Entry {
        Entry { log_id: LogId::new_term_index(term, index), payload: Payload::Normal(test_command(number)) }
    }

    /// Returns a node whose log entries have the given terms.
    fn node(leader_term: Option<u64>, terms: &[u64], committed: Option<(u64, u64)>) -> RaftNodeObservation {
        let log: BTreeMap<u64, Entry> =
            (0..).zip(terms).map(|(index, term)| (index, entry(*term, index, index))).collect();
        let committed = committed.map(|(index, vote)| (log[&index].log_id, vote));
        RaftNodeObservation { leader_term, log, committed, ..RaftNodeObservation::default() }
    }

    fn applied(index: u64, number: u64) -> Option<AppliedState> {
        let mut applied = AppliedState { last: Some(LogId::new_term_index(1, index)), ..AppliedState::default() };
        applied.state.apply(1, test_command(number), &mut Vec::new());
        Some(applied)
    }

    /// Checks successive observations of two nodes and returns the first violated invariant.
    fn first_violation(observations: Vec<[RaftNodeObservation; 2]>) -> Option<RaftInvariant> {
        let mut checker = InvariantChecker::default();
        let mut check_step = |nodes: [RaftNodeObservation; 2]| {
            let nodes: Vec<_> = nodes.into_iter().enumerate().map(|(index, node)| (member(index), node)).collect();
            checker.check(&nodes).err().map(|violation| violation.invariant)
        };
        observations.into_iter().find_map(&mut check_step)
    }

    /// Each Raft safety violation is reported by name, with no false positives.
    #[test]
    fn each_violation_is_detected() {
        let follower = || node(None, &[], None);
        let leader = |terms: &[u64]| node(Some(3), terms, None);
        assert_eq!(
            first_violation(vec![[leader(&[1]), follower()], [leader(&[1, 3]), node(Some(4), &[1, 4], None)]]),
            None
        );
        assert_eq!(
            first_violation(vec![[leader(&[1]), follower()], [follower(), leader(&[1])]]),
            Some(RaftInvariant::ElectionSafety)
        );
        assert_eq!(
            first_violation(vec![[leader(&[1, 3]), follower()], [leader(&[1]), follower()]]),
            Some(RaftInvariant::LeaderAppendOnly)
        );
        let restarted = RaftNodeObservation { epoch: 1, ..leader(&[1]) };
        assert_eq!(first_violation(vec![[leader(&[1, 3]), follower()], [restarted, follower()]]), None);
        assert_eq!(
            first_violation(vec![[leader(&[1, 3]), node(None, &[2, 3], None)]]),
            Some(RaftInvariant::LogMatching)
        );
        assert_eq!(first_violation(vec![[leader(&[1, 2]), node(None, &[1, 3], None)]]), None);
        let with_commit = node(None, &[1, 2], Some((1, 2)));
        assert_eq!(
            first_violation(vec![[with_commit.clone(), follower()], [with_commit.clone(), leader(&[1])]]),
            Some(RaftInvariant::LeaderCompleteness)
        );
        assert_eq!(
            first_violation(vec![[with_commit.clone(), follower()], [with_commit.clone(), leader(&[1, 2, 3])]]),
            None
        );
        let conflicting = node(None, &[1, 3], Some((1, 3)));
        assert_eq!(
            first_violation(vec![[with_commit, follower()], [follower(), conflicting]]),
            Some(RaftInvariant::StateMachineSafety)
        );
        let apply = |number| RaftNodeObservation { applied: applied(0, number), ..follower() };
        assert_eq!(first_violation(vec![[apply(1), follower()], [apply(1), apply(1)]]), None);
        assert_eq!(
            first_violation(vec![[apply(1), follower()], [follower(), apply(2)]]),
            Some(RaftInvariant::StateMachineSafety)
        );
    }
}
