//! Lesson definitions. Each lesson is a simulation run with quiz questions at some steps and suggested experiments.

use serde::Serialize;

use crate::playback::{RecordedRun, StepKind};
use crate::script::{Script, ScriptAction, VERSION};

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
    pub run: RecordedRun,
    pub questions: Vec<QuizQuestion>,
    pub tries: Vec<Experiment>,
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
pub struct Experiment {
    /// Index of the step at which the experiment is offered.
    pub at: usize,
    pub button: &'static str,
    /// Display name of the resulting run.
    pub name: &'static str,
    /// Description of the resulting run.
    pub about: &'static str,
    pub run: RecordedRun,
}

const KILL_TIME_MICROS: u64 = 20_000;

fn default_script(ms: u64, actions: &[ScriptAction]) -> Script {
    Script {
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
fn find_step(run: &RecordedRun, kind: StepKind, text: &str) -> usize {
    let position = run.steps.iter().position(|step| step.kind == kind && step.text.contains(text));
    position.unwrap_or_else(|| panic!("no {kind:?} {text:?} in {:#?}", run.steps))
}

fn simulate_lesson(script: Script) -> RecordedRun {
    crate::playback::simulate(script).expect("the runs of the lessons are tested")
}

/// Simulates and returns all lessons.
pub fn all() -> Vec<Lesson> {
    vec![election_lesson(), voting_lesson(), log_lesson()]
}

fn election_lesson() -> Lesson {
    let kill = ScriptAction::Kill { node: 1, at: KILL_TIME_MICROS };
    let run = simulate_lesson(default_script(60, &[kill]));
    let vote = find_step(&run, StepKind::Sent, "Yes, you get my vote");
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
            StepKind::Act,
            "You kill node 1",
            "Node 2 has a load of 0.50, node 3 one of 0.90. Who will lead?",
            &["Node 2", "Node 3", "Whoever asks first"],
            0,
            "The least busy node is nominated. Watch how the two find out which one that is.",
        ),
        question(
            StepKind::Arrived,
            "You should lead",
            "Node 2 is nominated. Does it lead now?",
            &["Yes", "No, it needs votes"],
            1,
            "A nomination is advice. A majority of votes makes a leader: two of these three nodes.",
        ),
        question(
            StepKind::Arrived,
            "Do I get your vote",
            "May node 3 vote for node 2, though it called an election itself?",
            &["Yes", "No"],
            0,
            "It has not voted in term 2. Had it voted for itself, it would have to refuse: each node has one vote in a term.",
        ),
    ];
    let tries = vec![Experiment {
        at: find_step(&run, StepKind::Arrived, "Yes, you get my vote"),
        button: "Lose this vote",
        name: "The vote gets lost",
        about: "Node 2 waits for a vote that does not come. After a second it is passed over. Both nodes have voted in term 2, so a new term begins.",
        run: simulate_lesson(default_script(1200, &[kill, ScriptAction::Lose { message: vote_message }])),
    }];
    Lesson {
        id: "election",
        title: "One election, message by message",
        about: "The leader dies. Who nominates the next one, and who decides?",
        name: "As it goes",
        run,
        questions,
        tries,
    }
}

fn voting_lesson() -> Lesson {
    let actions = [
        ScriptAction::Kill { node: 1, at: KILL_TIME_MICROS },
        ScriptAction::Load { node: 2, load: 1.5, at: KILL_TIME_MICROS + 1_500 },
    ];
    let without_votes = simulate_lesson(Script { votes: false, same_loads: false, ..default_script(26, &actions) });
    let last_step = without_votes.steps.len() - 1;
    let questions = vec![QuizQuestion {
        at: find_step(&without_votes, StepKind::Act, "a load of 1.50"),
        text: "Node 2 gets busy just now, between two questions. Can both of them be nominated?",
        answers: &["Yes", "No"],
        right: 0,
        then: "Each ranks the loads that it has heard, and they have heard different ones. Watch the headline.",
    }];
    let tries = vec![Experiment {
        at: last_step,
        button: "Give the votes back",
        name: "The same with votes",
        about: "Again two nodes are nominated. Each has one vote, and gives it to itself: none has two of three. In the next term one gets both.",
        run: simulate_lesson(Script { same_loads: false, ..default_script(1500, &actions) }),
    }];
    Lesson {
        id: "votes",
        title: "Why a nomination is not enough",
        about: "Here nobody votes, and a nominee leads at once. So that there can be two, another rule is off as well: that a node names the same \
                load to all who ask.",
        name: "Nominations alone, no votes",
        run: without_votes,
        questions,
        tries,
    }
}

fn log_lesson() -> Lesson {
    let actions = [
        ScriptAction::CutOff { node: 1, at: 10_000 },
        ScriptAction::Write { node: 1, at: 15_000 },
        ScriptAction::Write { node: 2, at: 230_000 },
        ScriptAction::Heal { at: 260_000 },
    ];
    let run = simulate_lesson(default_script(1500, &actions));
    let questions = vec![
        QuizQuestion {
            at: find_step(&run, StepKind::Act, "You ask node 1 to write"),
            text: "Node 1 is cut off, and still leads. Does it tell its caller that this is done?",
            answers: &["Yes, it has written it down", "No, it waits for a majority"],
            right: 1,
            then: "An entry counts when a majority has it. Node 1 will have it alone, in a dashed box.",
        },
        QuizQuestion {
            at: find_step(&run, StepKind::Act, "You heal all links"),
            text: "Node 1 has an entry of term 1 that the others never saw. What becomes of it?",
            answers: &["All others get it", "It is thrown away"],
            right: 1,
            then: "The later term counts. Nobody was told that the entry was done, so nobody misses it.",
        },
    ];
    Lesson {
        id: "log",
        title: "An entry that nobody else has",
        about: "Every node keeps a log, and does what is written there. What if one has an entry that the others lack?",
        name: "Cut off with an entry",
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
            "each has voted for itself"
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
        let script = default_script(100, &[ScriptAction::Kill { node: 1, at: KILL_TIME_MICROS }]);
        assert_eq!(simulate_lesson(script.clone()), simulate_lesson(script));
    }
}
