//! The list of lessons and the parsing of lesson names.

use std::str::FromStr;

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DemoLesson {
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

impl DemoLesson {
    /// All lessons, in the recommended order.
    pub const ALL: [DemoLesson; 5] =
        [DemoLesson::Election, DemoLesson::Log, DemoLesson::Crash, DemoLesson::Partition, DemoLesson::Integration];

    /// Returns the name used on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            DemoLesson::Election => "election",
            DemoLesson::Log => "log",
            DemoLesson::Crash => "crash",
            DemoLesson::Partition => "partition",
            DemoLesson::Integration => "integration",
        }
    }

    /// Returns the guarantee that the lesson tests.
    pub const fn guarantee(self) -> &'static str {
        match self {
            DemoLesson::Election => "failover elects at most one coordinator per term",
            DemoLesson::Log => "all nodes apply writes in the same order",
            DemoLesson::Crash => "acknowledged writes survive two node crashes",
            DemoLesson::Partition => "a network partition never causes split brain",
            DemoLesson::Integration => "service continues when the coordinator changes",
        }
    }
}

/// Selects the message-by-message election walkthrough, which needs no cluster.
const WALKTHROUGH_KEYWORD: &str = "inside";

/// The lessons selected by one argument: one lesson by name or number, all of them for `all`, or none for `inside`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LessonSelection(Vec<DemoLesson>);

impl LessonSelection {
    /// The election walkthrough is not a lesson, so it is the only selection without lessons.
    const WALKTHROUGH: LessonSelection = LessonSelection(Vec::new());
}

impl FromStr for LessonSelection {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let word = word.to_lowercase();
        if word == "all" {
            return Ok(LessonSelection(DemoLesson::ALL.into()));
        }
        if word == WALKTHROUGH_KEYWORD {
            return Ok(LessonSelection::WALKTHROUGH);
        }
        let number: Option<usize> = word.parse().ok();
        for (index, lesson) in DemoLesson::ALL.into_iter().enumerate() {
            if number == Some(index + 1) || word == lesson.name() {
                return Ok(LessonSelection(vec![lesson]));
            }
        }
        let names = DemoLesson::ALL.map(DemoLesson::name).join(", ");
        Err(format!("unknown lesson; expected {names}, all or {WALKTHROUGH_KEYWORD}"))
    }
}

/// Returns whether the election walkthrough was selected.
pub fn wants_walkthrough(selection: &[LessonSelection]) -> bool {
    selection.contains(&LessonSelection::WALKTHROUGH)
}

/// Returns the selected lessons in argument order.
pub fn selected_lessons(selection: &[LessonSelection]) -> Vec<DemoLesson> {
    selection.iter().flat_map(|LessonSelection(lessons)| lessons.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lesson_is_selected_by_name_or_number() {
        let parse = |line: &str| {
            line.split(' ')
                .map(str::parse)
                .collect::<Result<Vec<_>, _>>()
                .map(|selections| selected_lessons(&selections))
        };
        assert_eq!(parse("crash 1"), Ok(vec![DemoLesson::Crash, DemoLesson::Election]));
        assert_eq!(parse("ALL"), Ok(DemoLesson::ALL.into()));
        for invalid in ["0", "6", "-1", "crsh", ""] {
            assert!(parse(invalid).unwrap_err().contains("election, log"), "{invalid}");
        }
    }
}
