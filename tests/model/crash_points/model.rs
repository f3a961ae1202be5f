//! Reference model of the log after a crash: the result of some prefix of the steps that includes everything
//! acknowledged.

use serde::{Deserialize, Serialize};

/// An entry's term and index.
pub type EntryId = (u64, u64);

/// The logical contents of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogState {
    /// The term of the stored vote.
    pub vote: Option<u64>,
    pub entries: Vec<EntryId>,
    pub purged: Option<EntryId>,
    pub committed: Option<EntryId>,
}

impl LogState {
    pub fn last(&self) -> Option<EntryId> {
        self.entries.last().copied().or(self.purged)
    }

    fn apply(&mut self, step: AtomicStep) {
        match step {
            AtomicStep::Vote(term) => self.vote = Some(term),
            AtomicStep::Append(id) => self.entries.push(id),
            AtomicStep::TruncateAfter(last) => self.entries.retain(|id| Some(id.1) <= last.map(|last| last.1)),
            AtomicStep::Commit(id) => self.committed = Some(id),
            AtomicStep::Purge(up_to) => {
                self.entries.retain(|id| id.1 > up_to.1);
                self.purged = Some(up_to);
            }
        }
    }
}

/// A step that a crash either applies completely or not at all.
#[derive(Clone, Copy, Debug)]
enum AtomicStep {
    Vote(u64),
    Append(EntryId),
    TruncateAfter(Option<EntryId>),
    Commit(EntryId),
    Purge(EntryId),
}

/// One call to the log store or snapshot store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageOp {
    Vote(u64),
    Append(Vec<EntryId>),
    TruncateBehind(Option<EntryId>),
    Commit(EntryId),
    Purge(EntryId),
    /// Saves a snapshot up to this index.
    Snapshot(u64),
}

/// A progress marker written by the recorded process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgressMark {
    /// The state recovered at startup.
    Found { log: LogState, snapshot: Option<u64> },
    /// The operation is about to start.
    Begin { number: usize, operation: StorageOp },
    /// The operation was acknowledged.
    Done { number: usize },
}

/// The states that recovery may produce at a given point in a recording.
#[derive(Clone, Debug)]
pub struct AllowedStates {
    pub logs: Vec<LogState>,
    /// Inclusive bounds on the snapshot's last index.
    pub snapshot_range: (Option<u64>, Option<u64>),
}

impl AllowedStates {
    pub fn initial() -> AllowedStates {
        AllowedStates { logs: vec![LogState::default()], snapshot_range: (None, None) }
    }

    /// Returns the states allowed after `marks`, for a process that started from one of the states in `previous`.
    pub fn from_marks(previous: &AllowedStates, marks: &[ProgressMark]) -> AllowedStates {
        let Some(ProgressMark::Found { log, snapshot }) = marks.first() else { return previous.clone() };
        let mut steps = Vec::new();
        let mut step_ends = Vec::new();
        let mut durable_steps = 0;
        let (mut min_snapshot, mut max_snapshot) = (*snapshot, *snapshot);
        let mut snapshot_indexes = Vec::new();
        for mark in &marks[1..] {
            match mark {
                ProgressMark::Begin { number, operation } => {
                    assert_eq!(*number, step_ends.len());
                    match operation {
                        StorageOp::Vote(term) => steps.push(AtomicStep::Vote(*term)),
                        StorageOp::Append(ids) => steps.extend(ids.iter().copied().map(AtomicStep::Append)),
                        StorageOp::TruncateBehind(last) => steps.push(AtomicStep::TruncateAfter(*last)),
                        StorageOp::Commit(id) => steps.push(AtomicStep::Commit(*id)),
                        StorageOp::Purge(up_to) => steps.push(AtomicStep::Purge(*up_to)),
                        StorageOp::Snapshot(index) => max_snapshot = Some(*index),
                    }
                    snapshot_indexes.push(if let StorageOp::Snapshot(index) = operation { Some(*index) } else { None });
                    step_ends.push(steps.len());
                }
                ProgressMark::Done { number } => match snapshot_indexes[*number] {
                    Some(index) => min_snapshot = Some(index),
                    // The log is sequential: if an operation is durable, so are all earlier ones.
                    None => durable_steps = durable_steps.max(step_ends[*number]),
                },
                ProgressMark::Found { .. } => panic!("duplicate startup mark"),
            }
        }
        let mut log = log.clone();
        steps[..durable_steps].iter().for_each(|step| log.apply(*step));
        let mut logs = vec![log.clone()];
        for step in &steps[durable_steps..] {
            log.apply(*step);
            logs.push(log.clone());
        }
        AllowedStates { logs, snapshot_range: (min_snapshot, max_snapshot) }
    }

    /// Checks that the recovered log and snapshot are among the allowed states.
    pub fn check(&self, log: &LogState, snapshot: Option<u64>) -> Result<(), String> {
        let (min_snapshot, max_snapshot) = self.snapshot_range;
        if snapshot < min_snapshot || snapshot > max_snapshot {
            return Err(format!("snapshot covers {snapshot:?}, expected an index within {:?}", self.snapshot_range));
        }
        if log.purged.map(|id| id.1) > snapshot {
            return Err(format!("log is purged up to {:?}, but the snapshot covers only {snapshot:?}", log.purged));
        }
        if !self.logs.contains(log) {
            return Err(format!("log is {log:?}\nexpected one of {:?}", self.logs));
        }
        Ok(())
    }
}
