//! Reference model of the log after a crash: the result of some prefix of the steps that includes everything
//! acknowledged.

use serde::{Deserialize, Serialize};

/// An entry's term and index.
pub type LogEntryId = (u64, u64);

/// The logical contents of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelRaftLog {
    /// The term of the stored vote.
    pub vote: Option<u64>,
    pub entries: Vec<LogEntryId>,
    pub purged: Option<LogEntryId>,
    pub committed: Option<LogEntryId>,
}

impl ModelRaftLog {
    pub fn last(&self) -> Option<LogEntryId> {
        self.entries.last().copied().or(self.purged)
    }

    fn apply(&mut self, step: AtomicLogStep) {
        match step {
            AtomicLogStep::Vote(term) => self.vote = Some(term),
            AtomicLogStep::Append(id) => self.entries.push(id),
            AtomicLogStep::TruncateAfter(last) => self.entries.retain(|id| Some(id.1) <= last.map(|last| last.1)),
            AtomicLogStep::Commit(id) => self.committed = Some(id),
            AtomicLogStep::Purge(up_to) => {
                self.entries.retain(|id| id.1 > up_to.1);
                self.purged = Some(up_to);
            }
        }
    }
}

/// A step that a crash either applies completely or not at all.
#[derive(Clone, Copy, Debug)]
enum AtomicLogStep {
    Vote(u64),
    Append(LogEntryId),
    TruncateAfter(Option<LogEntryId>),
    Commit(LogEntryId),
    Purge(LogEntryId),
}

/// One call to the log store or snapshot store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftStorageOp {
    Vote(u64),
    Append(Vec<LogEntryId>),
    TruncateAfter(Option<LogEntryId>),
    Commit(LogEntryId),
    Purge(LogEntryId),
    /// Saves a snapshot up to this index.
    Snapshot(u64),
}

/// A progress marker written by the recorded process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkloadProgressMarker {
    /// The state recovered at startup.
    Recovered { log: ModelRaftLog, snapshot: Option<u64> },
    /// The operation is about to start.
    Started { sequence: usize, operation: RaftStorageOp },
    /// The operation was acknowledged.
    Acknowledged { sequence: usize },
}

/// The states that recovery may produce at a given point in a recording.
#[derive(Clone, Debug)]
pub struct AllowedRecoveryStates {
    pub logs: Vec<ModelRaftLog>,
    /// Inclusive bounds on the snapshot's last index.
    pub snapshot_range: (Option<u64>, Option<u64>),
}

impl AllowedRecoveryStates {
    pub fn initial() -> AllowedRecoveryStates {
        AllowedRecoveryStates { logs: vec![ModelRaftLog::default()], snapshot_range: (None, None) }
    }

    /// Returns the states allowed after `marks`, for a process that started from one of the states in `previous`.
    pub fn from_marks(previous: &AllowedRecoveryStates, marks: &[WorkloadProgressMarker]) -> AllowedRecoveryStates {
        let Some(WorkloadProgressMarker::Recovered { log, snapshot }) = marks.first() else { return previous.clone() };
        let mut steps = Vec::new();
        let mut step_ends = Vec::new();
        let mut durable_steps = 0;
        let (mut min_snapshot, mut max_snapshot) = (*snapshot, *snapshot);
        let mut snapshot_indexes = Vec::new();
        for mark in &marks[1..] {
            match mark {
                WorkloadProgressMarker::Started { sequence, operation } => {
                    assert_eq!(*sequence, step_ends.len());
                    match operation {
                        RaftStorageOp::Vote(term) => steps.push(AtomicLogStep::Vote(*term)),
                        RaftStorageOp::Append(ids) => steps.extend(ids.iter().copied().map(AtomicLogStep::Append)),
                        RaftStorageOp::TruncateAfter(last) => steps.push(AtomicLogStep::TruncateAfter(*last)),
                        RaftStorageOp::Commit(id) => steps.push(AtomicLogStep::Commit(*id)),
                        RaftStorageOp::Purge(up_to) => steps.push(AtomicLogStep::Purge(*up_to)),
                        RaftStorageOp::Snapshot(index) => max_snapshot = Some(*index),
                    }
                    snapshot_indexes.push(if let RaftStorageOp::Snapshot(index) = operation {
                        Some(*index)
                    } else {
                        None
                    });
                    step_ends.push(steps.len());
                }
                WorkloadProgressMarker::Acknowledged { sequence } => match snapshot_indexes[*sequence] {
                    Some(index) => min_snapshot = Some(index),
                    // The log is sequential: if an operation is durable, so are all earlier ones.
                    None => durable_steps = durable_steps.max(step_ends[*sequence]),
                },
                WorkloadProgressMarker::Recovered { .. } => panic!("duplicate startup mark"),
            }
        }
        let mut log = log.clone();
        steps[..durable_steps].iter().for_each(|step| log.apply(*step));
        let mut logs = vec![log.clone()];
        for step in &steps[durable_steps..] {
            log.apply(*step);
            logs.push(log.clone());
        }
        AllowedRecoveryStates { logs, snapshot_range: (min_snapshot, max_snapshot) }
    }

    /// Checks that the recovered log and snapshot are among the allowed states.
    pub fn check(&self, log: &ModelRaftLog, snapshot: Option<u64>) -> Result<(), String> {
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
