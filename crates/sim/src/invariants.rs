//! Pure checks of Raft's safety properties (D. Ongaro and J. Ousterhout, "In Search of an Understandable Consensus
//! Algorithm", Figure 3) and the ledger's additional guarantees. The checks use only observations of the nodes and
//! report each violation by name.

use std::collections::BTreeMap;
use std::fmt;

use image_cloud_base::id::MemberId;
use image_cloud_node::raft::state_machine::Applied;
use image_cloud_node::raft::types::{Entry, LogId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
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
    /// Every response is consistent with a single sequential store.
    Linearizability,
    /// The cluster makes progress once the network is healed.
    Progress,
    /// An election waits at most [`ELECTION_WAIT`](image_cloud_node::raft::group::ELECTION_WAIT) for each Raft
    /// operation, and at most [`ANSWER_WAIT`](image_cloud_node::raft::group::ANSWER_WAIT) for each response from
    /// another member.
    BoundedWaits,
}

/// A violated invariant and the evidence for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    pub seen: String,
}

impl Violation {
    pub fn new(invariant: Invariant, seen: impl Into<String>) -> Violation {
        Violation { invariant, seen: seen.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?} is violated: {}", self.invariant, self.seen)
    }
}

/// A point-in-time observation of one node's disk and memory.
#[derive(Clone, Default)]
pub struct Observed {
    /// Number of times the node has restarted.
    pub life: u64,
    /// The term in which the node is the leader, if its status and its persisted vote agree.
    pub leads_in: Option<u64>,
    pub log: BTreeMap<u64, Entry>,
    pub purged: Option<LogId>,
    /// The last entry that the node knows to be committed, and the term of its vote.
    pub committed: Option<(LogId, u64)>,
    /// Entries purged since the last observation. They are covered by a snapshot and therefore committed.
    pub just_purged: Vec<Entry>,
    /// `None` if the node is not running.
    pub applied: Option<Applied>,
}

impl Observed {
    /// Returns the number of entries that exist only in the node's snapshot.
    fn purged_length(&self) -> u64 {
        self.purged.map_or(0, |id| id.index() + 1)
    }
}

/// Number of applied states retained for comparison.
const STATES: usize = 256;

/// Checks invariants across successive observations.
#[derive(Default)]
pub struct Invariants {
    leaders: BTreeMap<u64, MemberId>,
    leader_logs: BTreeMap<usize, (u64, u64, BTreeMap<u64, Entry>)>,
    /// The committed entry at each index, with the lowest vote term of any node that knew it was committed. That term
    /// is an upper bound on the entry's commit term.
    committed: BTreeMap<u64, (Entry, u64)>,
    states: BTreeMap<u64, Applied>,
}

impl Invariants {
    /// Checks a simultaneous observation of all nodes.
    pub fn check(&mut self, nodes: &[(MemberId, Observed)]) -> Result<(), Violation> {
        for (member, node) in nodes {
            if let Some(term) = node.leads_in {
                self.election_safety(term, *member)?;
            }
        }
        self.leader_append_only(nodes)?;
        log_matching(nodes)?;
        self.state_machine_safety(nodes)?;
        self.leader_completeness(nodes)
    }

    /// Records the leader of a term. Fails if the term already has a different leader.
    pub fn election_safety(&mut self, term: u64, leader: MemberId) -> Result<(), Violation> {
        let first = *self.leaders.entry(term).or_insert(leader);
        if first == leader {
            return Ok(());
        }
        let seen = format!("two leaders in term {term}: {first} and {leader}");
        Err(Violation::new(Invariant::ElectionSafety, seen))
    }

    fn leader_append_only(&mut self, nodes: &[(MemberId, Observed)]) -> Result<(), Violation> {
        for (index, (member, node)) in nodes.iter().enumerate() {
            let Some(term) = node.leads_in else {
                self.leader_logs.remove(&index);
                continue;
            };
            let before = self.leader_logs.insert(index, (node.life, term, node.log.clone()));
            let Some((_, _, log)) = before.filter(|(life, led, _)| (*life, *led) == (node.life, term)) else {
                continue;
            };
            for (at, entry) in log.range(node.purged_length()..) {
                let now = node.log.get(at);
                if now != Some(entry) {
                    let seen = format!("{member} leads in term {term} and had {entry:?}, now {now:?}");
                    return Err(Violation::new(Invariant::LeaderAppendOnly, seen));
                }
            }
        }
        Ok(())
    }

    fn state_machine_safety(&mut self, nodes: &[(MemberId, Observed)]) -> Result<(), Violation> {
        let violated = |seen| Err(Violation::new(Invariant::StateMachineSafety, seen));
        for (member, node) in nodes {
            let (upto, term) = match node.committed {
                Some((id, term)) if node.log.get(&id.index()).is_some_and(|entry| entry.log_id == id) => {
                    (id.index() + 1, term)
                }
                _ => (0, 0),
            };
            // Purged entries are committed, but their commit term is unknown.
            let purged = node.just_purged.iter().map(|entry| (entry, u64::MAX));
            let known = node.log.range(..upto).map(|(_, entry)| (entry, term));
            for (entry, term) in known.chain(purged) {
                let (first, in_term) =
                    self.committed.entry(entry.log_id.index()).or_insert_with(|| (entry.clone(), term));
                *in_term = term.min(*in_term);
                if first != entry {
                    return violated(format!("{member} has committed {entry:?}, before it was {first:?}"));
                }
            }
            let Some(applied) = node.applied.as_ref() else { continue };
            let Some(last) = applied.last else { continue };
            let first = self.states.entry(last.index()).or_insert_with(|| applied.clone());
            if first != applied {
                return violated(format!("{member} has applied {applied:?}, before it was {first:?}"));
            }
        }
        while self.states.len() > STATES {
            self.states.pop_first();
        }
        Ok(())
    }

    fn leader_completeness(&self, nodes: &[(MemberId, Observed)]) -> Result<(), Violation> {
        for (member, node) in nodes {
            let Some(term) = node.leads_in else { continue };
            let entries = self.committed.range(node.purged_length()..);
            for (at, (entry, _)) in entries.filter(|(_, (_, committed_in))| *committed_in < term) {
                let found = node.log.get(at);
                if found != Some(entry) {
                    let seen =
                        format!("{member} leads in term {term}, {entry:?} was committed before, it has {found:?}");
                    return Err(Violation::new(Invariant::LeaderCompleteness, seen));
                }
            }
        }
        Ok(())
    }

    /// Returns the committed entry at an index.
    pub fn committed(&self, index: u64) -> Option<&Entry> {
        self.committed.get(&index).map(|(entry, _)| entry)
    }
}

fn log_matching(nodes: &[(MemberId, Observed)]) -> Result<(), Violation> {
    for (place, (one, first)) in nodes.iter().enumerate() {
        for (other, second) in &nodes[place + 1..] {
            let mut matching = false;
            for (index, entry) in first.log.iter().rev() {
                let Some(found) = second.log.get(index) else { continue };
                matching |= entry.log_id == found.log_id;
                if matching && entry != found {
                    let seen = format!("{one} and {other} differ before a common entry: {entry:?}, {found:?}");
                    return Err(Violation::new(Invariant::LogMatching, seen));
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use image_cloud_node::raft::types::Payload;

    use super::super::raft_cluster::{member, record};
    use super::*;

    fn entry(term: u64, index: u64, number: u64) -> Entry {
        Entry { log_id: LogId::new_term_index(term, index), payload: Payload::Normal(record(number)) }
    }

    /// Returns a node whose log entries have the given terms.
    fn node(leads_in: Option<u64>, terms: &[u64], committed: Option<(u64, u64)>) -> Observed {
        let log: BTreeMap<u64, Entry> =
            (0..).zip(terms).map(|(index, term)| (index, entry(*term, index, index))).collect();
        let committed = committed.map(|(index, vote)| (log[&index].log_id, vote));
        Observed { leads_in, log, committed, ..Observed::default() }
    }

    fn applied(index: u64, number: u64) -> Option<Applied> {
        let mut applied = Applied { last: Some(LogId::new_term_index(1, index)), ..Applied::default() };
        applied.state.apply(1, record(number), &mut Vec::new());
        Some(applied)
    }

    /// Checks successive observations of two nodes and returns the first violated invariant.
    fn broken(moments: Vec<[Observed; 2]>) -> Option<Invariant> {
        let mut invariants = Invariants::default();
        let mut see = |nodes: [Observed; 2]| {
            let nodes: Vec<_> = nodes.into_iter().enumerate().map(|(index, node)| (member(index), node)).collect();
            invariants.check(&nodes).err().map(|violation| violation.invariant)
        };
        moments.into_iter().find_map(&mut see)
    }

    /// Each Raft safety violation is reported by name, with no false positives.
    #[test]
    fn each_promise_can_be_seen_broken() {
        let follower = || node(None, &[], None);
        let led = |terms: &[u64]| node(Some(3), terms, None);
        assert_eq!(broken(vec![[led(&[1]), follower()], [led(&[1, 3]), node(Some(4), &[1, 4], None)]]), None);
        assert_eq!(broken(vec![[led(&[1]), follower()], [follower(), led(&[1])]]), Some(Invariant::ElectionSafety));
        assert_eq!(
            broken(vec![[led(&[1, 3]), follower()], [led(&[1]), follower()]]),
            Some(Invariant::LeaderAppendOnly)
        );
        let restarted = Observed { life: 1, ..led(&[1]) };
        assert_eq!(broken(vec![[led(&[1, 3]), follower()], [restarted, follower()]]), None);
        assert_eq!(broken(vec![[led(&[1, 3]), node(None, &[2, 3], None)]]), Some(Invariant::LogMatching));
        assert_eq!(broken(vec![[led(&[1, 2]), node(None, &[1, 3], None)]]), None);
        let knew = node(None, &[1, 2], Some((1, 2)));
        assert_eq!(
            broken(vec![[knew.clone(), follower()], [knew.clone(), led(&[1])]]),
            Some(Invariant::LeaderCompleteness)
        );
        assert_eq!(broken(vec![[knew.clone(), follower()], [knew.clone(), led(&[1, 2, 3])]]), None);
        let other = node(None, &[1, 3], Some((1, 3)));
        assert_eq!(broken(vec![[knew, follower()], [follower(), other]]), Some(Invariant::StateMachineSafety));
        let apply = |number| Observed { applied: applied(0, number), ..follower() };
        assert_eq!(broken(vec![[apply(1), follower()], [apply(1), apply(1)]]), None);
        assert_eq!(broken(vec![[apply(1), follower()], [follower(), apply(2)]]), Some(Invariant::StateMachineSafety));
    }
}
