//! Lesson definitions. Each lesson is a simulation run with quiz questions at some steps and suggested experiments.

use serde::Serialize;

use crate::playback::{RecordedSimulation, TraceStepKind};
use crate::script::{SimulationAction, SimulationScript, VERSION};

/// A lesson and its recorded run.
#[derive(Clone, Serialize)]
pub struct Lesson {
    /// Identifier used in URLs and on the command line.
    pub id: &'static str,
    pub title: &'static str,
    /// A short description.
    pub about: &'static str,
    /// Display name of the initial run.
    pub name: &'static str,
    pub run: RecordedSimulation,
    pub questions: Vec<QuizQuestion>,
    pub tries: Vec<LessonExperiment>,
}

/// A quiz question that the user answers before continuing.
#[derive(Clone, Serialize)]
pub struct QuizQuestion {
    /// Index of the step after which the question is shown.
    pub at: usize,
    pub text: &'static str,
    pub answers: &'static [&'static str],
    pub right: usize,
    /// Explanation shown once the question is answered.
    pub then: &'static str,
}

/// A suggested variation of the lesson's run.
#[derive(Clone, Serialize)]
pub struct LessonExperiment {
    /// Index of the step at which the experiment is offered.
    pub at: usize,
    pub button: &'static str,
    /// Display name of the resulting run.
    pub name: &'static str,
    /// Description of the resulting run.
    pub about: &'static str,
    pub run: RecordedSimulation,
}

const KILL_TIME_MICROS: u64 = 20_000;

fn default_script(ms: u64, actions: &[SimulationAction]) -> SimulationScript {
    SimulationScript {
        version: VERSION,
        seed: 1,
        loads: vec![0.1, 0.5, 0.9],
        ms,
        votes: true,
        same_loads: true,
        acts: actions.to_vec(),
    }
}

/// Returns the index of the first step of `kind` that contains `text`. Runs are deterministic and the tests build every
/// lesson, so the step always exists.
fn find_step(run: &RecordedSimulation, kind: TraceStepKind, text: &str) -> usize {
    let position = run.steps.iter().position(|step| step.kind == kind && step.text.contains(text));
    position.unwrap_or_else(|| panic!("no {kind:?} {text:?} in {:#?}", run.steps))
}

fn simulate_lesson(script: SimulationScript) -> RecordedSimulation {
    crate::playback::simulate(script).expect("lesson scripts are covered by tests")
}

/// Simulates and returns all lessons.
pub fn all() -> Vec<Lesson> {
    vec![election_lesson(), voting_lesson(), log_lesson()]
}

fn election_lesson() -> Lesson {
    let kill = SimulationAction::Kill { node: 1, at: KILL_TIME_MICROS };
    let run = simulate_lesson(default_script(60, &[kill]));
    let vote = find_step(&run, TraceStepKind::Sent, "Yes, you get my vote");
    let vote_message = run.steps[vote].message.map_or(0, |(_, number)| number);
    let question = |kind, text: &str, question, answers, right, then| QuizQuestion {
        at: find_step(&run, kind, text),
        text: question,
        answers,
        right,
        then,
    };
    let questions = vec![
        question(
            TraceStepKind::Act,
            "You kill node 1",
            "Node 2 has a load of 0.50 and node 3 has a load of 0.90. Which node will become the leader?",
            &["Node 2", "Node 3", "The first to call an election"],
            0,
            "The least-loaded node is nominated. Watch the two nodes exchange their loads.",
        ),
        question(
            TraceStepKind::Arrived,
            "You should lead",
            "Node 2 is nominated. Is it the leader now?",
            &["Yes", "No, it needs votes"],
            1,
            "A nomination is only advisory. A leader needs a majority of votes: two of these three nodes.",
        ),
        question(
            TraceStepKind::Arrived,
            "Do I get your vote",
            "Can node 3 vote for node 2 even though it called an election itself?",
            &["Yes", "No"],
            0,
            "Node 3 has not voted in term 2. Each node has one vote per term, so if it had voted for itself, it \
             would have to reject the request.",
        ),
    ];
    let tries = vec![LessonExperiment {
        at: find_step(&run, TraceStepKind::Arrived, "Yes, you get my vote"),
        button: "Drop this vote",
        name: "The vote is dropped",
        about: "Node 2 waits for a vote that never arrives, and its nomination times out after one second. Both nodes \
             have already voted in term 2, so a new term starts.",
        run: simulate_lesson(default_script(1200, &[kill, SimulationAction::Lose { message: vote_message }])),
    }];
    Lesson {
        id: "election",
        title: "One election, message by message",
        about: "The leader crashes. How is its successor nominated and elected?",
        name: "Normal run",
        run,
        questions,
        tries,
    }
}

fn voting_lesson() -> Lesson {
    let actions = [
        SimulationAction::Kill { node: 1, at: KILL_TIME_MICROS },
        SimulationAction::Load { node: 2, load: 1.5, at: KILL_TIME_MICROS + 1_500 },
    ];
    let without_votes =
        simulate_lesson(SimulationScript { votes: false, same_loads: false, ..default_script(26, &actions) });
    let last_step = without_votes.steps.len() - 1;
    let questions = vec![QuizQuestion {
        at: find_step(&without_votes, TraceStepKind::Act, "a load of 1.50"),
        text: "Node 2's load rises now, between two load queries. Can both nodes be nominated?",
        answers: &["Yes", "No"],
        right: 0,
        then: "Each node ranks the loads that it received, and the two received different values. Watch the headline.",
    }];
    let tries = vec![LessonExperiment {
        at: last_step,
        button: "Enable voting",
        name: "Same run with voting",
        about: "Two nodes are nominated again. Each casts its only vote for itself, so neither gets a majority of two. \
             In the next term, one node gets both votes.",
        run: simulate_lesson(SimulationScript { same_loads: false, ..default_script(1500, &actions) }),
    }];
    Lesson {
        id: "votes",
        title: "Why a nomination is not enough",
        about: "Voting is disabled here, so a nominee becomes the leader immediately. To allow two nominees, a second \
             rule is also disabled: that a node reports the same load to every caller in an election.",
        name: "Nominations only, no voting",
        run: without_votes,
        questions,
        tries,
    }
}

fn log_lesson() -> Lesson {
    let actions = [
        SimulationAction::CutOff { node: 1, at: 10_000 },
        SimulationAction::Write { node: 1, at: 15_000 },
        SimulationAction::Write { node: 2, at: 230_000 },
        SimulationAction::Heal { at: 260_000 },
    ];
    let run = simulate_lesson(default_script(1500, &actions));
    let questions = vec![
        QuizQuestion {
            at: find_step(&run, TraceStepKind::Act, "You ask node 1 to write"),
            text: "Node 1 is partitioned but still acts as the leader. Does it acknowledge the write?",
            answers: &["Yes, the entry is in its log", "No, it waits for a majority"],
            right: 1,
            then: "An entry is committed once a majority has stored it. Only node 1 will have this entry, shown in a \
                 dashed box.",
        },
        QuizQuestion {
            at: find_step(&run, TraceStepKind::Act, "You heal all links"),
            text: "Node 1 has an entry from term 1 that was never replicated. What happens to it?",
            answers: &["It is replicated to the others", "It is discarded"],
            right: 1,
            then: "The higher term wins. The write was never acknowledged, so no committed data is lost.",
        },
    ];
    Lesson {
        id: "log",
        title: "An unreplicated log entry",
        about: "Every node stores a log and applies its entries. What if one node has an entry that the others lack?",
        name: "Partitioned with an uncommitted entry",
        run,
        questions,
        tries: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    /// `demo lesson inside` embeds the lessons as a generated file, which must match the current election rules.
    #[test]
    fn generated_lessons_page_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/demo/src/lesson/inside.html");
        let is_current = std::fs::read_to_string(path).unwrap() == crate::page::render_standalone().unwrap();
        assert!(is_current, "write it anew: cargo run -p inside -- --write crates/demo/src/lesson/inside.html");
    }

    use super::*;
    use crate::playback::with_node_snapshots;

    #[test]
    fn least_loaded_node_wins_and_lost_vote_delays_election() {
        let Lesson { run, questions, tries, .. } = election_lesson();
        assert!(run.outcome.text.starts_with("Node 2 leads after"), "{}", run.outcome.text);
        assert_eq!(questions.len(), 3);
        assert!(tries[0].run.outcome.text.contains("leads only after 1"), "{}", tries[0].run.outcome.text);
    }

    #[test]
    fn voting_prevents_two_leaders_in_one_term() {
        let Lesson { run, tries, .. } = voting_lesson();
        assert_eq!(run.outcome.text, "Two leaders in term 2");
        let with_votes = &tries[0].run;
        assert!(with_votes.outcome.text.contains("leads only after"), "{}", with_votes.outcome.text);
        assert!(
            with_votes.steps.iter().any(|step| step.why.contains("already: for itself")),
            "each nominee should have voted for itself"
        );
    }

    #[test]
    fn deposed_leaders_uncommitted_entry_is_truncated() {
        let Lesson { run, .. } = log_lesson();
        let logs: Vec<_> = with_node_snapshots(&run.steps)
            .map(|(_, nodes)| nodes.iter().map(|node| node.log.clone()).collect::<Vec<_>>())
            .collect();
        assert!(logs.iter().any(|logs| logs[0] == [0, 1, 1] && logs[1].len() == 2), "{logs:?}");
        let last = logs.last().unwrap();
        assert!(last.iter().all(|log| *log == [0, 1, 2, 2]), "{last:?}");
    }

    #[test]
    fn simulation_is_deterministic() {
        let script = default_script(100, &[SimulationAction::Kill { node: 1, at: KILL_TIME_MICROS }]);
        assert_eq!(simulate_lesson(script.clone()), simulate_lesson(script));
    }
}
