//! The pure replicated state, which is identical on every node that has applied the same entries.

use std::collections::{BTreeSet, VecDeque};

use image_cloud_base::config::newest_level;
use image_cloud_base::id::{ClusterId, MemberId};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::codec::{self, CodecError};
use image_cloud_base::protocol::election::ElectionResult;
use image_cloud_base::protocol::ledger::{Change, Write};
use image_cloud_core::ledger::{Kept, Ledger, Letters, Links, Resets, Withdrawals};
use serde::{Serialize, Serializer};

use crate::raft::types::{Command, Outcome};

/// Number of elections retained in the state.
pub const ELECTIONS_LIMIT: usize = 64;

/// Number of removed members retained in the state.
pub const REMOVED_LIMIT: usize = 1024;

/// The result of applying the log's entries in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    level: Level,
    cluster_id: Option<ClusterId>,
    elections: VecDeque<ElectionResult>,
    ledger: Ledger,
    /// The last [`REMOVED_LIMIT`] incarnations removed from the membership. If one of them connects, it is notified of
    /// its removal and stops. None of them can rejoin.
    removed: VecDeque<MemberId>,
}

/// The snapshot format that predates the inbox. Current snapshots start with the same fields.
type WithoutLetters = (Option<ClusterId>, VecDeque<ElectionResult>, Ledger, VecDeque<MemberId>);

/// Snapshot formats of the frozen cluster versions. Version 9 appends [`Withdrawals`] to the version 8 format.
type Level7 = (WithoutLetters, Letters);
type Level8 = (u8, Level, Level7, Kept, Links, Resets);

/// First byte of a snapshot that records its cluster version in the next field. Version 7 snapshots have no such tag:
/// they start with 0 or 1, the `Option` tag of the cluster ID.
const NAMES_LEVEL: u8 = 2;

/// Encodes the state in the format of the cluster version rather than this binary's newest format, so that nodes on
/// different releases produce identical snapshots and hashes.
impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let State { level, cluster_id, elections, ledger, removed } = self;
        let state = ((cluster_id, elections, ledger, removed), ledger.letters());
        if *level == Level::UNNAMED {
            return state.serialize(serializer);
        }
        let level_8 = (NAMES_LEVEL, level, state, ledger.letters().kept(), ledger.links(), ledger.resets());
        if *level < Level::WITHDRAWALS {
            return level_8.serialize(serializer);
        }
        (level_8, ledger.withdrawals()).serialize(serializer)
    }
}

impl State {
    /// Decodes a snapshot of any supported format, including the one that predates the inbox.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or were written at a cluster version that this binary does not support.
    pub fn from_snapshot(bytes: &[u8]) -> Result<State, CodecError> {
        let (level_8, withdrawals): (Level8, Withdrawals) = match *bytes {
            [NAMES_LEVEL, level, ..] => match Level(level.into()) {
                // Check the version first, because the rest of a newer snapshot has an unknown format.
                level if level > newest_level() => {
                    return Err(CodecError::Malformed(format!("it is the state of {level}")));
                }
                level if level >= Level::WITHDRAWALS => codec::decode_snapshot(bytes)?,
                _ => (codec::decode_snapshot(bytes)?, Withdrawals::default()),
            },
            _ => {
                let without_letters =
                    |error| Ok((codec::decode_snapshot(bytes).map_err(|_| error)?, Letters::default()));
                let level_7 = codec::decode_snapshot::<Level7>(bytes).or_else(without_letters)?;
                let (kept, links, resets, withdrawals) = Default::default();
                ((NAMES_LEVEL, Level::UNNAMED, level_7, kept, links, resets), withdrawals)
            }
        };
        let (_, level, ((cluster_id, elections, ledger, removed), letters), kept, links, resets) = level_8;
        let ledger = ledger.with_letters(letters.with_kept(kept)).with_links(links).with_resets(resets);
        Ok(State { level, cluster_id, elections, ledger: ledger.with_withdrawals(withdrawals), removed })
    }

    /// Applies the command of log entry `commit` (1-based) and appends the resulting ledger changes to `changes`.
    pub fn apply(&mut self, commit: u64, command: Command, changes: &mut Vec<Change>) -> Outcome {
        match command {
            Command::ProveLeadership => Outcome::Recorded,
            Command::RecordElection(result) => {
                if self.elections.len() == ELECTIONS_LIMIT {
                    self.elections.pop_front();
                }
                self.elections.push_back(result);
                Outcome::Recorded
            }
            Command::Ledger { stamp, date, writes } => {
                changes.extend(self.ledger.advance(stamp, date));
                let mut apply = |write: &Write| {
                    let before = self.ledger.revision();
                    let answer = self.ledger.apply(commit, write);
                    if self.ledger.revision() > before {
                        changes.extend(self.ledger.changes(write, &answer));
                    }
                    answer
                };
                Outcome::Answered(writes.iter().map(&mut apply).collect())
            }
            Command::Level(level) => {
                if self.level < Level::WITHDRAWALS && level >= Level::WITHDRAWALS {
                    // Older snapshots omit this table, so replicas may have diverged. Reset it.
                    self.ledger = self.ledger.clone().with_withdrawals(Withdrawals::default());
                }
                self.level = self.level.max(level);
                Outcome::Recorded
            }
        }
    }

    /// Records a membership change and marks departed members as removed. The first membership permanently determines
    /// the cluster ID.
    pub fn apply_membership(&mut self, before: &BTreeSet<MemberId>, now: &BTreeSet<MemberId>) {
        self.cluster_id.get_or_insert_with(|| cluster_id(now));
        self.removed.extend(before.difference(now));
        let over = self.removed.len().saturating_sub(REMOVED_LIMIT);
        self.removed.drain(..over);
    }

    /// Makes `member` the only member, for disaster recovery. Any later history is lost, so the ledger skips the
    /// revisions that it may have used.
    pub fn leave_to(&mut self, former: &BTreeSet<MemberId>, heir: MemberId, unix_ms: u64) {
        self.apply_membership(former, &[heir].into());
        self.ledger.skip_lost_revisions(unix_ms);
    }

    /// Returns the most recently removed incarnations.
    pub fn removed(&self) -> impl Iterator<Item = MemberId> {
        self.removed.iter().copied()
    }

    /// Returns the cluster version. Features of a later version must not be sent, logged or stored yet.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Returns the cluster ID, which is known once the first membership has been applied.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Returns the most recent elections, oldest first.
    pub fn elections(&self) -> impl Iterator<Item = &ElectionResult> {
        self.elections.iter()
    }
}

/// Computes the BLAKE3-256 hash of the sorted members, each encoded as a big-endian node ID (2 bytes) and incarnation
/// (8 bytes).
fn cluster_id(voters: &BTreeSet<MemberId>) -> ClusterId {
    let mut hasher = blake3::Hasher::new_derive_key("image-cloud 2026 cluster id");
    for member in voters {
        hasher.update(&member.node.0.to_be_bytes());
        hasher.update(&member.incarnation.0.to_be_bytes());
    }
    ClusterId(*hasher.finalize().as_bytes())
}

#[cfg(test)]
mod tests {
    use image_cloud_base::id::{Incarnation, NodeId, Term};
    use image_cloud_base::protocol::election::Cause;
    use image_cloud_base::protocol::status::Leadership;

    use super::*;

    fn member(node: u16, incarnation: u64) -> MemberId {
        MemberId { node: NodeId(node), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn the_first_membership_determines_the_cluster_id_for_good() {
        let mut state = State::default();
        assert_eq!(state.cluster_id(), None);
        let first = BTreeSet::from([member(1, 7), member(2, 8)]);
        state.apply_membership(&BTreeSet::new(), &first);
        let name = state.cluster_id();
        assert!(name.is_some());
        state.apply_membership(&first, &BTreeSet::from([member(1, 7)]));
        assert_eq!(state.cluster_id(), name);
        assert_eq!(state.removed().collect::<Vec<_>>(), [member(2, 8)]);

        let mut reset = State::default();
        reset.apply_membership(&BTreeSet::new(), &BTreeSet::from([member(1, 7), member(2, 9)]));
        assert_ne!(reset.cluster_id(), name, "members with other incarnations form another cluster");
    }

    /// The oldest entries are evicted first.
    #[test]
    fn removed_members_are_remembered_up_to_a_limit() {
        let mut state = State::default();
        let one = |incarnation| BTreeSet::from([member(1, incarnation)]);
        let incarnations = REMOVED_LIMIT as u64 + 10;
        (0..incarnations).for_each(|incarnation| state.apply_membership(&one(incarnation), &one(incarnation + 1)));
        assert_eq!(state.removed().count(), REMOVED_LIMIT);
        assert_eq!(state.removed().last(), Some(member(1, incarnations - 1)));
    }

    #[test]
    fn a_snapshot_from_before_the_ledger_had_letters_is_read() {
        let mut state = State::default();
        state.apply_membership(&BTreeSet::from([member(2, 8)]), &BTreeSet::from([member(1, 7)]));
        let today = codec::encode_snapshot(&state).unwrap();
        assert_eq!(State::from_snapshot(&today).unwrap(), state);
        let State { cluster_id, elections, ledger, removed, .. } = &state;
        let before = codec::encode_snapshot(&(cluster_id, elections, ledger, removed)).unwrap();
        assert!(before.len() < today.len());
        assert_eq!(State::from_snapshot(&before).unwrap(), state);
        assert!(State::from_snapshot(&today[..today.len() - 1]).is_err());
    }

    /// The cluster version never decreases and survives a snapshot round trip.
    #[test]
    fn a_snapshot_has_the_form_of_the_clusters_level() {
        let mut state = State::default();
        let raise = |state: &mut State, level| state.apply(1, Command::Level(Level(level)), &mut Vec::new());
        raise(&mut state, 8);
        raise(&mut state, 7);
        assert_eq!(state.level(), Level(8));
        let later = [NAMES_LEVEL, 99, 0, 0];
        assert!(State::from_snapshot(&later).unwrap_err().to_string().contains("level 99"));
        let snapshot = codec::encode_snapshot(&state).unwrap();
        assert_eq!(State::from_snapshot(&snapshot).unwrap(), state);
        assert_eq!(snapshot[..2], [NAMES_LEVEL, 8]);
        raise(&mut state, 9);
        assert_eq!(State::from_snapshot(&codec::encode_snapshot(&state).unwrap()).unwrap(), state);
    }

    #[test]
    fn only_the_last_elections_are_kept() {
        let mut state = State::default();
        for term in 0..100 {
            let coordinator = Leadership { term: Term(term), node: NodeId(1) };
            state.apply(
                term + 1,
                Command::RecordElection(ElectionResult {
                    coordinator,
                    vacancy: None,
                    caller: None,
                    cause: Cause::FirstStart,
                    standings: Vec::new(),
                    campaign: None,
                    votes: Vec::new(),
                    voters: 3,
                    took_micros: 0,
                    handed_over_to: None,
                }),
                &mut Vec::new(),
            );
        }
        let terms: Vec<u64> = state.elections().map(|result| result.coordinator.term.0).collect();
        assert_eq!(terms, (36..100).collect::<Vec<u64>>());
    }
}
