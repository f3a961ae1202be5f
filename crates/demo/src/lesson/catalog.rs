//! The list of lessons and the parsing of lesson names.

use std::str::FromStr;

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Lesson {
    /// The cluster elects a coordinator and replaces it when it fails.
    Election,
    /// All nodes replicate the same log.
    Log,
    /// Acknowledged writes survive node crashes.
    Crash,
    /// Only the majority side of a partition makes progress.
    Partition,
    /// All of the above combined.
    Integration,
}

impl Lesson {
    /// All lessons, in the recommended order.
    pub const ALL: [Lesson; 5] = [Lesson::Election, Lesson::Log, Lesson::Crash, Lesson::Partition, Lesson::Integration];

    /// Returns the name used on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Lesson::Election => "election",
            Lesson::Log => "log",
            Lesson::Crash => "crash",
            Lesson::Partition => "partition",
            Lesson::Integration => "integration",
        }
    }

    /// Returns the guarantee that the lesson tests.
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

/// Selects the message-by-message election walkthrough, which needs no cluster.
const INSIDE: &str = "inside";

/// The lessons selected by one argument: one lesson by name or number, all of them for `all`, or none for `inside`.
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

/// Returns whether the election walkthrough was selected.
pub fn wants_inside(chosen: &[Chosen]) -> bool {
    chosen.iter().any(|chosen| chosen.0.is_empty())
}

/// Returns the selected lessons in argument order.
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
