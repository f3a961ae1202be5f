//! Which lessons there are, and how they are named.

use std::str::FromStr;

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Lesson {
    /// The cluster elects one coordinator, and a new one when the first fails.
    Election,
    /// All nodes get the same log.
    Log,
    /// Nodes are killed, and no acknowledged value is lost.
    Crash,
    /// Links between nodes are cut, and only the majority goes on.
    Partition,
    /// The lessons above together.
    Integration,
}

impl Lesson {
    /// All lessons, in the recommended order.
    pub const ALL: [Lesson; 5] = [Lesson::Election, Lesson::Log, Lesson::Crash, Lesson::Partition, Lesson::Integration];

    /// The name as typed on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Lesson::Election => "election",
            Lesson::Log => "log",
            Lesson::Crash => "crash",
            Lesson::Partition => "partition",
            Lesson::Integration => "integration",
        }
    }

    /// The promise that the lesson puts to the test.
    pub const fn promise(self) -> &'static str {
        match self {
            Lesson::Election => "a failed coordinator is replaced, never by two",
            Lesson::Log => "all nodes know what one is told, in one order",
            Lesson::Crash => "two nodes die, and nothing acknowledged is lost",
            Lesson::Partition => "a cluster cut in two never decides two things",
            Lesson::Integration => "coordinators come and go, and nobody notices",
        }
    }
}

/// The word for the page that steps through an election message by message. It needs no cluster.
const INSIDE: &str = "inside";

/// The lessons that one word on the command line selects: one by its name or number, `all`, or none for `inside`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chosen(Vec<Lesson>);

impl FromStr for Chosen {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let word = word.to_lowercase();
        if word == "all" {
            return Ok(Chosen(Lesson::ALL.into()));
        }
        if word == INSIDE {
            return Ok(Chosen(Vec::new()));
        }
        let by_number = word.parse().ok().and_then(|number: usize| Lesson::ALL.get(number.checked_sub(1)?));
        let found = by_number.or_else(|| Lesson::ALL.iter().find(|lesson| lesson.name() == word));
        found.map(|lesson| Chosen(vec![*lesson])).ok_or_else(|| {
            let names = Lesson::ALL.map(Lesson::name).join(", ");
            format!("there is no such lesson: choose {names}, all or {INSIDE}")
        })
    }
}

/// Whether the page is wanted that steps through an election.
pub fn wants_inside(chosen: &[Chosen]) -> bool {
    chosen.iter().any(|chosen| chosen.0.is_empty())
}

/// All selected lessons, in the order in which they were typed.
pub fn lessons(chosen: &[Chosen]) -> Vec<Lesson> {
    chosen.iter().flat_map(|chosen| chosen.0.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lesson_is_chosen_by_name_or_number() {
        let chosen =
            |line: &str| line.split(' ').map(str::parse).collect::<Result<Vec<_>, _>>().map(|all| lessons(&all));
        assert_eq!(chosen("crash 1"), Ok(vec![Lesson::Crash, Lesson::Election]));
        assert_eq!(chosen("ALL"), Ok(Lesson::ALL.into()));
        for wrong in ["0", "6", "-1", "crsh", ""] {
            assert!(chosen(wrong).unwrap_err().contains("election, log"), "{wrong}");
        }
    }
}
