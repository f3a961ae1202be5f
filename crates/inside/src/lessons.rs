//! Lesson definitions. Each lesson is a simulation run with quiz questions at some steps and suggested experiments.

use serde::Serialize;

use crate::describe_messages::MessageKind;
use crate::record_simulation::{RecordedSimulation, TraceStepKind, TraceSubject};
use crate::simulation_script::{SimulationAction, SimulationScript, VERSION};

/// A lesson and its recorded run.
#[derive(Clone, Serialize)]
pub struct Lesson {
    /// Identifier used in URLs and on the command line.
    pub id: &'static str,
    pub title: &'static str,
    /// A short description.
    #[serde(rename = "about")]
    pub description: &'static str,
    /// Display name of the initial run.
    pub name: &'static str,
    pub run: RecordedSimulation,
    pub questions: Vec<QuizQuestion>,
    #[serde(rename = "tries")]
    pub experiments: Vec<LessonExperiment>,
}

/// A quiz question that the user answers before continuing.
#[derive(Clone, Serialize)]
pub struct QuizQuestion {
    /// Index of the step after which the question is shown.
    pub at: usize,
    pub text: &'static str,
    #[serde(rename = "answers")]
    pub choices: &'static [&'static str],
    #[serde(rename = "right")]
    pub correct_choice: usize,
    /// Explanation shown once the question is answered.
    #[serde(rename = "then")]
    pub explanation: &'static str,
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
    #[serde(rename = "about")]
    pub description: &'static str,
    pub run: RecordedSimulation,
}

/// When the leader is killed. Node 1 has the lowest load, so it is the first leader in every lesson.
const KILL_TIME_MICROS: u64 = 20_000;

// The durations of the runs.
const NOMINATION_RUN_MS: u64 = 26;
const ELECTION_RUN_MS: u64 = 60;
const LOST_VOTE_RUN_MS: u64 = 1200;
const SPLIT_VOTE_RUN_MS: u64 = 1500;
const PARTITION_RUN_MS: u64 = 1500;

/// Simulates and returns all lessons.
pub fn all() -> Vec<Lesson> {
    vec![election_lesson(), voting_lesson(), log_lesson()]
}

fn election_lesson() -> Lesson {
    let kill = SimulationAction::Kill { node: 1, at: KILL_TIME_MICROS };
    let run = simulate_lesson(default_script(ELECTION_RUN_MS, &[kill]));
    let vote_step = find_arrival(&run, MessageKind::VoteGranted);
    let vote_number = run.steps[vote_step].message.map_or(0, |(_peer, number)| number);
    let lose_vote = SimulationAction::Lose { message: vote_number };
    let questions = vec![
        QuizQuestion {
            at: find_action(&run, kill),
            text: "Node 2 has a load of 0.50 and node 3 has a load of 0.90. Which node will become the leader?",
            choices: &["Node 2", "Node 3", "The first to start an election"],
            correct_choice: 0,
            explanation: "The least-loaded node is nominated. Watch the two followers exchange LoadQuery and LoadResponse.",
        },
        QuizQuestion {
            at: find_arrival(&run, MessageKind::Nomination),
            text: "Node 2 is nominated. Is it the leader now?",
            choices: &["Yes", "No, it needs votes"],
            correct_choice: 1,
            explanation: "A nomination is only advisory. The nominee becomes a candidate, and a candidate needs a majority of \
                 the votes: two of these three nodes.",
        },
        QuizQuestion {
            at: find_arrival(&run, MessageKind::RequestVote),
            text: "Can node 3 vote for node 2 even though it sent a LoadQuery itself?",
            choices: &["Yes", "No"],
            correct_choice: 0,
            explanation: "Sending a LoadQuery does not make node 3 a candidate, so it has not voted in term 2. A candidate \
                 votes for itself and would have to reject the request, because each node has one vote per term.",
        },
    ];
    let experiments = vec![LessonExperiment {
        at: vote_step,
        button: "Drop this vote",
        name: "The vote is dropped",
        description: "Node 2 waits for a vote that never arrives, and its nomination times out after one second. Both nodes \
             have already voted in term 2, so a new term starts.",
        run: simulate_lesson(default_script(LOST_VOTE_RUN_MS, &[kill, lose_vote])),
    }];
    Lesson {
        id: "election",
        title: "One election, message by message",
        description: "The leader crashes. How is its successor nominated and elected?",
        name: "Normal run",
        run,
        questions,
        experiments,
    }
}

const LOAD_SPIKE: SimulationAction = SimulationAction::Load { node: 2, load: 1.5, at: KILL_TIME_MICROS + 1_500 };

/// Returns a script in which the leader crashes, and node 2's load rises during the election.
fn load_spike_script(seed: u64, duration_ms: u64) -> SimulationScript {
    let actions = [SimulationAction::Kill { node: 1, at: KILL_TIME_MICROS }, LOAD_SPIKE];
    SimulationScript { seed, same_loads: false, ..default_script(duration_ms, &actions) }
}

fn simulate_spike_without_votes(seed: u64) -> RecordedSimulation {
    simulate_lesson(SimulationScript { votes: false, ..load_spike_script(seed, NOMINATION_RUN_MS) })
}

/// Whether the seed gives two leaders without voting, and a split vote with it. For that, both followers must notice
/// the crash at almost the same time, node 2 just before its load rises.
fn produces_race(seed: u64) -> bool {
    let without_votes = simulate_spike_without_votes(seed);
    if !without_votes.outcome.text.starts_with("Two leaders") {
        return false;
    }
    let with_votes = simulate_lesson(load_spike_script(seed, ELECTION_RUN_MS));
    with_votes.steps.iter().any(|step| step.explanation.contains("already voted for itself"))
}

fn voting_lesson() -> Lesson {
    let seed = (1..1000).find(|seed| produces_race(*seed)).expect("some seed produces the race");
    let without_votes = simulate_spike_without_votes(seed);
    let last_step = without_votes.steps.len() - 1;
    let questions = vec![QuizQuestion {
        at: find_action(&without_votes, LOAD_SPIKE),
        text: "Node 2's load rises now, between two load queries. Can both nodes be nominated?",
        choices: &["Yes", "No"],
        correct_choice: 0,
        explanation: "Each node ranks the nodes by reported load, and the two nodes saw different values. Watch the headline.",
    }];
    let experiments = vec![LessonExperiment {
        at: last_step,
        button: "Enable voting",
        name: "Same run with voting",
        description: "Two nodes are nominated again. Both become candidates and vote for themselves, so neither gets a \
             majority: a split vote. In the next term, one candidate gets both votes.",
        run: simulate_lesson(load_spike_script(seed, SPLIT_VOTE_RUN_MS)),
    }];
    Lesson {
        id: "votes",
        title: "Why a nomination is not enough",
        description: "Voting is disabled here, so a nominee becomes the leader immediately. To allow two nominees, nodes may \
             also report different loads to different callers in the same election.",
        name: "Nominations only, no voting",
        run: without_votes,
        questions,
        experiments,
    }
}

fn log_lesson() -> Lesson {
    let stale_write = SimulationAction::Write { node: 1, at: 15_000 };
    let heal = SimulationAction::Heal { at: 260_000 };
    let actions = [
        SimulationAction::CutOff { node: 1, at: 10_000 },
        stale_write,
        SimulationAction::Write { node: 2, at: 230_000 },
        heal,
    ];
    let run = simulate_lesson(default_script(PARTITION_RUN_MS, &actions));
    let questions = vec![
        QuizQuestion {
            at: find_action(&run, stale_write),
            text: "Node 1 is partitioned but still acts as the leader. Does it acknowledge the write?",
            choices: &["Yes, the entry is in its log", "No, it waits for a majority"],
            correct_choice: 1,
            explanation: "An entry is committed once the leader that created it has replicated it to a majority. Only node 1 \
                 will have this entry, shown in a dashed box.",
        },
        QuizQuestion {
            at: find_action(&run, heal),
            text: "Node 1 has an entry from term 1 that was never replicated. What happens to it?",
            choices: &["It is replicated to the others", "It is discarded"],
            correct_choice: 1,
            explanation: "The new leader has an entry from term 2 at the same index. A follower deletes entries that conflict \
                 with the leader's log. The write was never committed or acknowledged, so no client relies on it.",
        },
    ];
    Lesson {
        id: "log",
        title: "An unreplicated log entry",
        description: "Every node stores a log and applies its committed entries. What if one node has an entry that the \
             others lack?",
        name: "Partitioned with an uncommitted entry",
        run,
        questions,
        experiments: Vec::new(),
    }
}

fn default_script(duration_ms: u64, actions: &[SimulationAction]) -> SimulationScript {
    SimulationScript {
        version: VERSION,
        seed: 1,
        loads: vec![0.1, 0.5, 0.9],
        duration_ms,
        votes: true,
        same_loads: true,
        actions: actions.to_vec(),
    }
}

/// Returns the index of the first matching step. Runs are deterministic and the tests build every lesson, so the step
/// always exists.
fn find_step(run: &RecordedSimulation, kind: TraceStepKind, subject: TraceSubject) -> usize {
    let position = run.steps.iter().position(|step| step.kind == kind && step.subject == subject);
    position.unwrap_or_else(|| panic!("no {kind:?} {subject:?} in {:#?}", run.steps))
}

fn find_action(run: &RecordedSimulation, action: SimulationAction) -> usize {
    find_step(run, TraceStepKind::Act, TraceSubject::Action(action))
}

fn find_arrival(run: &RecordedSimulation, message: MessageKind) -> usize {
    find_step(run, TraceStepKind::Arrived, TraceSubject::Message(message))
}

fn simulate_lesson(script: SimulationScript) -> RecordedSimulation {
    crate::record_simulation::simulate(script).expect("lesson scripts are covered by tests")
}

#[cfg(test)]
mod tests {
    /// `demo lesson inside` embeds the lessons as a generated file, which must match the current election rules.
    #[test]
    fn generated_lessons_page_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/demo/src/lesson/inside.html");
        let is_current = std::fs::read_to_string(path).unwrap() == crate::page::render_standalone().unwrap();
        assert!(
            is_current,
            "the page is stale; hint: run cargo run -p inside -- --write crates/demo/src/lesson/inside.html"
        );
    }

    use super::*;
    use crate::record_simulation::with_node_snapshots;

    #[test]
    fn least_loaded_node_wins_and_lost_vote_delays_election() {
        let Lesson { run, questions, experiments, .. } = election_lesson();
        assert!(run.outcome.text.starts_with("Node 2 elected after"), "{}", run.outcome.text);
        assert_eq!(questions.len(), 3);
        assert!(
            experiments[0].run.outcome.text.contains("elected only after 1"),
            "{}",
            experiments[0].run.outcome.text
        );
    }

    #[test]
    fn voting_prevents_two_leaders_in_one_term() {
        let Lesson { run, experiments, .. } = voting_lesson();
        assert_eq!(run.outcome.text, "Two leaders in term 2");
        let with_votes = &experiments[0].run;
        assert!(with_votes.outcome.text.contains("elected only after"), "{}", with_votes.outcome.text);
        assert!(
            with_votes.steps.iter().any(|step| step.explanation.contains("already voted for itself")),
            "each nominee should have voted for itself"
        );
    }

    #[test]
    fn deposed_leaders_uncommitted_entry_is_truncated() {
        let Lesson { run, .. } = log_lesson();
        let logs: Vec<_> = with_node_snapshots(&run.steps)
            .map(|(_, nodes)| nodes.iter().map(|node| node.log.clone()).collect::<Vec<_>>())
            .collect();
        assert!(logs.iter().any(|by_node| by_node[0] == [0, 1, 1] && by_node[1].len() == 2), "{logs:?}");
        let last = logs.last().unwrap();
        assert!(last.iter().all(|log| *log == [0, 1, 2, 2]), "{last:?}");
    }

    #[test]
    fn simulation_is_deterministic() {
        let script = default_script(100, &[SimulationAction::Kill { node: 1, at: KILL_TIME_MICROS }]);
        assert_eq!(simulate_lesson(script.clone()), simulate_lesson(script));
    }
}
