//! What the machines of a run tell each other.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::plan::Plan;

/// Identifies a `demo` process on the board.
pub type MachineId = u64;

/// The fields outside `role` never change, so that different releases recognize each other.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Post<R = Role> {
    pub id: MachineId,
    /// The host name.
    pub name: String,
    pub release: String,
    /// Orders the copies of a post on different nodes.
    pub serial: u64,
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
    /// The lead's directory for the records, only to be shown in a hint.
    pub parts: String,
    pub is_interrupted: bool,
    /// The next part of each record that is being fetched.
    pub wanted: BTreeMap<MachineId, RecordPosition>,
    /// The assistants whose records have arrived.
    pub collected: BTreeSet<MachineId>,
    /// How the run ended, once the lead needs no more from the others.
    pub outcome: Option<Result<(), String>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AssistantState {
    Offered,
    /// Waiting for the start, or sending.
    Ready {
        images_checksum: String,
    },
    Finished,
    Failed(String),
}

/// A place in the files of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPosition {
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
    let name: String = host.chars().take_while(|ch| *ch != '.').take(24).collect();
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
