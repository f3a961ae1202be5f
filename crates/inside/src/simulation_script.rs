//! Simulation scripts: a run's parameters and timed actions. Runs are deterministic, so a script can be shared as one
//! line of text.

use serde::{Deserialize, Serialize};

/// Script format version. Scripts of other versions may have different semantics.
pub const VERSION: u32 = 1;

/// Number of nodes in a run.
pub const NODES: u16 = 3;

const MAX_DURATION_MS: u64 = 3000;
const MAX_DURATION_MICROS: u64 = MAX_DURATION_MS * 1000;
const MAX_ACTIONS: usize = 40;
const MAX_LOAD: f64 = 100.0;
const MAX_DELAY_MS: u64 = 2000;

/// The complete input of a simulation run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SimulationScript {
    pub version: u32,
    pub seed: u64,
    /// The load of each node, in jobs per worker.
    pub loads: Vec<f64>,
    /// Duration of the run, in milliseconds.
    #[serde(rename = "ms")]
    pub duration_ms: u64,
    /// Whether a leader must win a vote. If not, a nominee becomes the leader immediately, as in plain Bully.
    pub votes: bool,
    /// Whether a node reports the same load to every caller within an election. If not, two nodes can be nominated.
    pub same_loads: bool,
    #[serde(rename = "acts")]
    pub actions: Vec<SimulationAction>,
}

/// A user action. Times are in microseconds since the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SimulationAction {
    /// Kills the node's process.
    Kill { node: u16, at: u64 },
    /// Restarts the node's process.
    Start { node: u16, at: u64 },
    /// Sets the node's load.
    Load { node: u16, load: f64, at: u64 },
    /// Proposes a log entry on the node.
    Write { node: u16, at: u64 },
    /// Partitions the node from all others.
    CutOff { node: u16, at: u64 },
    /// Restores all network links.
    Heal { at: u64 },
    /// Drops the message with this number.
    Lose { message: u64 },
    /// Delays the message with this number.
    Delay { message: u64, by_ms: u64 },
}

impl SimulationAction {
    /// Returns `true` if the action is scheduled for a time rather than applied to a message.
    pub const fn is_timed(&self) -> bool {
        !matches!(self, SimulationAction::Lose { .. } | SimulationAction::Delay { .. })
    }

    /// Returns the scheduled time, or 0 for message actions, which apply when the message is sent.
    pub const fn at(&self) -> u64 {
        match self {
            SimulationAction::Kill { at, .. }
            | SimulationAction::Start { at, .. }
            | SimulationAction::Load { at, .. }
            | SimulationAction::Write { at, .. }
            | SimulationAction::CutOff { at, .. }
            | SimulationAction::Heal { at } => *at,
            SimulationAction::Lose { .. } | SimulationAction::Delay { .. } => 0,
        }
    }
}

impl SimulationScript {
    /// Parses and validates a script sent by the page or pasted by the user.
    ///
    /// # Errors
    /// Returns a user-facing message that describes the problem and how to fix it.
    pub fn parse(text: &str) -> Result<SimulationScript, String> {
        let json: serde_json::Value =
            serde_json::from_str(text).map_err(|_| "This run is incomplete. Copy the entire line again.".to_owned())?;
        let version = json.get("version").and_then(serde_json::Value::as_u64);
        if version != Some(u64::from(VERSION)) {
            return Err("This run is from a different version of this page. Recreate it here.".to_owned());
        }
        let script: SimulationScript =
            serde_json::from_str(text).map_err(|error| format!("Cannot parse this run: {error}."))?;
        script.validate()?;
        Ok(script)
    }

    fn validate(&self) -> Result<(), String> {
        let SimulationScript { loads, duration_ms, actions, .. } = self;
        if loads.len() != usize::from(NODES) {
            return Err(format!("This run has {} nodes, but exactly {NODES} are required.", loads.len()));
        }
        if *duration_ms > MAX_DURATION_MS {
            return Err(format!("This run lasts {duration_ms} ms, but the maximum is {MAX_DURATION_MS} ms."));
        }
        if actions.len() > MAX_ACTIONS {
            return Err(format!("This run has {} actions, but the maximum is {MAX_ACTIONS}.", actions.len()));
        }
        if !actions.iter().all(is_valid_action) {
            return Err("This run has an invalid action: a node, time or load is out of range.".to_owned());
        }
        if !loads.iter().all(is_valid_load) {
            return Err(format!("Loads must be between 0 and {MAX_LOAD}."));
        }
        Ok(())
    }
}

fn is_valid_action(action: &SimulationAction) -> bool {
    if action.at() > MAX_DURATION_MICROS {
        return false;
    }
    match action {
        SimulationAction::Kill { node, .. }
        | SimulationAction::Start { node, .. }
        | SimulationAction::Write { node, .. }
        | SimulationAction::CutOff { node, .. } => is_valid_node(node),
        SimulationAction::Load { node, load, .. } => is_valid_node(node) && is_valid_load(load),
        SimulationAction::Delay { by_ms, .. } => *by_ms <= MAX_DELAY_MS,
        SimulationAction::Heal { .. } | SimulationAction::Lose { .. } => true,
    }
}

fn is_valid_node(node: &u16) -> bool {
    (1..=NODES).contains(node)
}

fn is_valid_load(load: &f64) -> bool {
    (0.0..=MAX_LOAD).contains(load)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_script_is_rejected_with_clear_message() {
        let parse_error = |text: &str| SimulationScript::parse(text).unwrap_err();
        assert_eq!(parse_error("{\"version\":1,\"se"), "This run is incomplete. Copy the entire line again.");
        assert_eq!(
            parse_error("{\"version\":2}"),
            "This run is from a different version of this page. Recreate it here."
        );
        let script_json = |ms: u64, acts: &str| {
            format!(
                r#"{{"version":1,"seed":1,"loads":[0.1,0.5,0.9],"ms":{ms},"votes":true,"same_loads":true,"acts":[{acts}]}}"#
            )
        };
        assert!(SimulationScript::parse(&script_json(100, r#"{"kill":{"node":1,"at":20000}}"#)).is_ok());
        assert_eq!(parse_error(&script_json(1_000_000, "")), "This run lasts 1000000 ms, but the maximum is 3000 ms.");
        assert!(parse_error(&script_json(100, r#"{"kill":{"node":9,"at":1}}"#)).contains("invalid action"));
        let too_many_actions = vec![r#"{"heal":{"at":1}}"#; 41].join(",");
        assert!(parse_error(&script_json(100, &too_many_actions)).contains("maximum is 40"));
    }
}
