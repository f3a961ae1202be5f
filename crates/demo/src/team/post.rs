//! The messages that the machines of a run exchange through the board (mailboxes on the cluster's nodes).
//!
//! The lead is the machine that directs the run, and the others are its assistants. Each machine keeps publishing its
//! state as a [`Post`]. After the load, each assistant sends its record (the files of its run) in [`Chunk`]s.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::plan::Plan;

/// Identifies a `demo` process on the board.
pub type MachineId = u64;

/// The current state of one machine.
///
/// The format of `role` may differ between releases, while the other fields never change. A received post is therefore
/// first parsed as `Post<serde_json::Value>`, which accepts any role, so that its `release` can always be checked.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Post<R = Role> {
    pub id: MachineId,
    /// The host name.
    pub name: String,
    pub release: String,
    /// Increases with every post of a machine. If the nodes hold different posts, the highest serial marks the newest.
    pub serial: u64,
    /// Repeats what `role` says, for machines that cannot parse the role.
    pub is_lead: bool,
    /// The time from sending this post to the start of the load.
    pub start_in_ms: Option<u64>,
    pub role: R,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub enum Role {
    #[default]
    Waiting,
    Lead(LeadState),
    Assistant {
        lead: MachineId,
        state: AssistantState,
    },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LeadState {
    pub plan: Plan,
    /// The accepted assistants, in the order of their shares.
    pub assistants: Vec<MachineId>,
    /// The directory in which the lead collects the records. An assistant names it in an error message if it cannot
    /// deliver its record.
    pub parts: String,
    pub is_interrupted: bool,
    /// The position of the chunk that the lead wants next from each assistant.
    pub wanted: BTreeMap<MachineId, RecordPosition>,
    /// The assistants whose records have arrived.
    pub collected: BTreeSet<MachineId>,
    /// How the run ended. `None` while the lead still needs its assistants.
    pub outcome: Option<Result<(), String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AssistantState {
    /// Has offered to assist, but is not yet ready to start.
    Offered,
    /// Is waiting for the start, or is already sending its load.
    Ready {
        images_checksum: String,
    },
    /// Has sent its load, and can deliver its record.
    Finished,
    Failed(String),
}

/// A place in the files of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPosition {
    /// An index into the list of files that are transferred.
    pub file: usize,
    pub offset: u64,
}

/// A part of a record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Chunk {
    pub from: MachineId,
    pub at: RecordPosition,
    /// Empty at the end of a file.
    pub base64: String,
}

/// Makes a host name fit for a directory name and a terminal.
pub fn machine_name(host: &str) -> String {
    const MAX_CHARS: usize = 24;
    let without_domain = host.chars().take_while(|ch| *ch != '.');
    let name: String = without_domain.take(MAX_CHARS).collect();
    if name.is_empty() { "unnamed".to_owned() } else { name.replace(|ch: char| !ch.is_ascii_alphanumeric(), "-") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_name_is_never_a_path() {
        let names = ["Ada's laptop.local", "../../x", "/etc/\u{1b}[2J", ""].map(machine_name);
        assert_eq!(names, ["Ada-s-laptop", "unnamed", "-etc---2J", "unnamed"]);
    }
}
