//! Model check of the election core: three real cores on top of an abstract Raft. Each scenario starts with node 1 as
//! coordinator and a budget of faults and clock steps. The search tries every order of events within that budget, and
//! passes only if it is exhaustive.
//!
//! Every state must satisfy each [`ElectionInvariant`], and some state must reach each [`ModelCoverageGoal`] of the
//! scenario. This checks safety. It does not show that an election always completes, or how soon.
//!
//! | Rule | Covered | Not covered |
//! |---|---|---|
//! | E1 | Frozen loads; ranking by log, load and ID | `election.prefer`; the final transfer to a lagging node |
//! | E2 | Announcements, stale terms, backoff | Jitter; learning of a coordinator from heartbeats |
//! | E3 | The evidence for an agreed death | Slow or inconclusive probes; Raft's timeouts and lease expiry |
//! | E4 | Transfers for load or unacknowledged entries; lost transfers | Other causes; hold time and cooldown |
//! | E8 | Muting and resuming for each of its three triggers; retrying | Long round trips; having no successor |
//!
//! E0 (bootstrap), E5 (eligibility), E6 (dead-man switch), E7 (history) and E9 (slow disks) are not covered: the
//! membership is fixed, running nodes are Active, Raft never campaigns by itself, and syncs take no time.
//!
//! E8's triggers are missing heartbeats, missing heartbeat acknowledgments and missing Raft acknowledgments.
//! Acknowledgments multiply the states, so only the scenarios built on [`coordinator_lacks_acks`] deliver them, and
//! only to node 1. They are never stale, and at most one follower suspects the coordinator.
//!
//! `cargo test` runs [`ack_scenarios`] and reduced versions of the smaller scenarios. `MODEL=medium` adds the slower
//! ones, which include those for E4 and for missing heartbeats. `MODEL=full cargo test --profile optimized --test model
//! election_model` runs all of them at full size. `SCENARIO` selects one by name.

mod abstract_raft;
mod invariants;
mod prehashed;
mod quorum_contact;
mod world;

use std::time::{Duration, Instant};

use image_cloud_base::test_effort::quick_or_thorough;
use image_cloud_core::election::ElectionRule;
use stateright::{Checker, HasDiscoveries, Model};

use invariants::{ElectionInvariant, ModelCoverageGoal};
use world::{CoordinatorLiveness, ModelCheckScenario, NODES, RaftUpdateDelivery};

/// Time limit per search. `is_done` is also true after a timeout, so the test checks the elapsed time instead.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1800);

/// Scenarios that plain `cargo test` skips.
const SLOW_SCENARIOS: [&str; 4] = [
    "coordinator can send but not receive",
    "any node crashes and restarts",
    "coordinator's entries are not acknowledged",
    "a live coordinator transfers leadership, least loaded node lags",
];

/// A scenario in which the coordinator (node 1) is dead, nodes 2 and 3 have the given numbers of clock steps, and Raft
/// may resolve two campaigns.
fn coordinator_dead(name: &'static str, steps: [u8; 2]) -> ModelCheckScenario {
    ModelCheckScenario {
        name,
        loads: [10, 20, 30],
        logs: [5, 5, 5],
        coordinator: CoordinatorLiveness::Dead,
        may_suspect: [true; NODES],
        may_heal: true,
        steps: [0, steps[0], steps[1]],
        crashes: 0,
        restarts: 0,
        load_changes: 0,
        duplicates: 0,
        false_suspicions: 0,
        campaigns: 2,
        appends: 1,
        acks: 0,
        transfers: 0,
        view_delivery: RaftUpdateDelivery::Immediate,
        disabled_rule: None,
        goals: &[ModelCoverageGoal::Confirmed, ModelCoverageGoal::LeastLoadedElected],
    }
}

/// A scenario in which the coordinator (node 1) is alive and much more loaded than the others.
fn coordinator_overloaded(name: &'static str) -> ModelCheckScenario {
    ModelCheckScenario {
        loads: [300, 10, 20],
        coordinator: CoordinatorLiveness::Alive,
        steps: [2, 1, 1],
        transfers: 2,
        goals: &[ModelCoverageGoal::Confirmed, ModelCoverageGoal::LeadershipTransferred],
        ..coordinator_dead(name, [1, 1])
    }
}

/// A scenario in which the coordinator (node 1) lacks acknowledgments. It has one clock step in which to mute itself,
/// and receives one more acknowledgment at any time. Only node 2 may suspect it.
fn coordinator_lacks_acks(name: &'static str, coordinator: CoordinatorLiveness) -> ModelCheckScenario {
    ModelCheckScenario {
        coordinator,
        may_suspect: [false, true, false],
        steps: [1, 0, 0],
        campaigns: 1,
        appends: 0,
        acks: 1,
        ..coordinator_dead(name, [0, 0])
    }
}

const ELECTION_GOALS: &[ModelCoverageGoal] =
    &[ModelCoverageGoal::Confirmed, ModelCoverageGoal::RejectedThenConfirmed, ModelCoverageGoal::LeastLoadedElected];

/// Reduced scenarios for every test run, which take seconds even in debug builds. Each node gets one clock step and
/// there is one campaign. Appends occur only where a transfer target has to catch up.
fn short_scenarios() -> Vec<ModelCheckScenario> {
    const TOO_LARGE: [&str; 4] = [
        "a load changes",
        "a message is duplicated and a load changes",
        "two false suspicions",
        "any node crashes while the coordinator transfers leadership",
    ];
    let reduce = |scenario: ModelCheckScenario| ModelCheckScenario {
        steps: scenario.steps.map(|steps| steps.min(1)),
        campaigns: 1,
        appends: scenario.appends.min(scenario.transfers),
        // A rejected node retries only after its backoff, which needs more steps.
        goals: if scenario.goals == ELECTION_GOALS {
            &[ModelCoverageGoal::Confirmed, ModelCoverageGoal::LeastLoadedElected]
        } else {
            scenario.goals
        },
        ..scenario
    };
    full_scenarios().into_iter().filter(|scenario| !TOO_LARGE.contains(&scenario.name)).map(reduce).collect()
}

/// The scenarios at full size.
fn full_scenarios() -> Vec<ModelCheckScenario> {
    vec![
        ModelCheckScenario { loads: [0, 0, 0], goals: ELECTION_GOALS, ..coordinator_dead("equal loads", [2, 1]) },
        ModelCheckScenario { load_changes: 1, goals: ELECTION_GOALS, ..coordinator_dead("a load changes", [2, 1]) },
        ModelCheckScenario {
            duplicates: 1,
            load_changes: 1,
            ..coordinator_dead("a message is duplicated and a load changes", [1, 1])
        },
        ModelCheckScenario {
            logs: [6, 5, 6],
            goals: &[ModelCoverageGoal::Confirmed],
            ..coordinator_dead("least loaded node lags", [2, 2])
        },
        ModelCheckScenario {
            view_delivery: RaftUpdateDelivery::DelayedAndReordered,
            ..coordinator_dead("Raft updates are delayed", [1, 1])
        },
        ModelCheckScenario {
            coordinator: CoordinatorLiveness::Alive,
            false_suspicions: 1,
            goals: &[],
            ..coordinator_dead("one false suspicion", [3, 3])
        },
        ModelCheckScenario {
            coordinator: CoordinatorLiveness::Alive,
            false_suspicions: 2,
            campaigns: 1,
            goals: &[ModelCoverageGoal::Confirmed],
            ..coordinator_dead("two false suspicions", [0, 0])
        },
        ModelCheckScenario {
            coordinator: CoordinatorLiveness::Alive,
            crashes: 1,
            ..coordinator_dead("any node crashes", [1, 1])
        },
        ModelCheckScenario {
            coordinator: CoordinatorLiveness::SendOnly,
            steps: [1, 1, 0],
            campaigns: 1,
            appends: 0,
            goals: &[
                ModelCoverageGoal::Confirmed,
                ModelCoverageGoal::MutedWithoutHeartbeats,
                ModelCoverageGoal::HeartbeatsResumed,
            ],
            ..coordinator_dead("coordinator can send but not receive", [0, 0])
        },
        ModelCheckScenario { crashes: 1, restarts: 1, ..coordinator_dead("any node crashes and restarts", [0, 0]) },
        ModelCheckScenario {
            loads: [10, 10, 20],
            logs: [6, 5, 5],
            coordinator: CoordinatorLiveness::Unacknowledged,
            appends: 0,
            goals: &[ModelCoverageGoal::Confirmed, ModelCoverageGoal::LeadershipTransferred],
            ..coordinator_overloaded("coordinator's entries are not acknowledged")
        },
        ModelCheckScenario {
            logs: [6, 5, 6],
            goals: &[ModelCoverageGoal::Confirmed, ModelCoverageGoal::LeadershipTransferred],
            ..coordinator_overloaded("a live coordinator transfers leadership, least loaded node lags")
        },
        ModelCheckScenario {
            crashes: 1,
            steps: [1, 0, 0],
            campaigns: 1,
            ..coordinator_overloaded("any node crashes while the coordinator transfers leadership")
        },
    ]
}

/// Scenarios for the two triggers of E8 that need acknowledgments. They are small enough for every test run.
fn ack_scenarios() -> Vec<ModelCheckScenario> {
    use CoordinatorLiveness::{LeaseExpired, ReceiveOnly};
    use ModelCoverageGoal::{Confirmed, HeartbeatsResumed, MutedWithoutHeartbeatAcks, MutedWithoutRaftAcks};

    vec![
        ModelCheckScenario {
            may_heal: false,
            acks: 0,
            goals: &[MutedWithoutHeartbeatAcks, Confirmed],
            ..coordinator_lacks_acks("coordinator cannot send, and is replaced", ReceiveOnly)
        },
        ModelCheckScenario {
            may_suspect: [false; NODES],
            acks: 2,
            goals: &[MutedWithoutHeartbeatAcks, HeartbeatsResumed],
            ..coordinator_lacks_acks("coordinator cannot send, and its links heal", ReceiveOnly)
        },
        ModelCheckScenario {
            goals: &[MutedWithoutRaftAcks, HeartbeatsResumed, Confirmed],
            ..coordinator_lacks_acks("coordinator's lease expires", LeaseExpired)
        },
        // Muting takes one step, and the retry four more. Nothing else can make the coordinator resume here.
        ModelCheckScenario {
            may_suspect: [false; NODES],
            steps: [5, 0, 0],
            acks: 0,
            goals: &[MutedWithoutRaftAcks, HeartbeatsResumed],
            ..coordinator_lacks_acks("coordinator's lease expires, and it retries", LeaseExpired)
        },
    ]
}

/// Scenarios that only `MODEL=full` checks, most of which take minutes.
fn large_scenarios() -> Vec<ModelCheckScenario> {
    vec![
        ModelCheckScenario { goals: ELECTION_GOALS, ..coordinator_dead("more clock steps", [3, 3]) },
        ModelCheckScenario {
            coordinator: CoordinatorLiveness::SendOnly,
            steps: [1, 1, 1],
            goals: &[ModelCoverageGoal::Confirmed, ModelCoverageGoal::HeartbeatsResumed],
            ..coordinator_dead("coordinator can send but not receive, more clock steps", [1, 1])
        },
        ModelCheckScenario {
            coordinator: CoordinatorLiveness::Alive,
            crashes: 1,
            restarts: 1,
            ..coordinator_dead("any node crashes and restarts, more clock steps", [1, 0])
        },
        ModelCheckScenario {
            goals: &[
                ModelCoverageGoal::MutedWithoutHeartbeatAcks,
                ModelCoverageGoal::HeartbeatsResumed,
                ModelCoverageGoal::Confirmed,
            ],
            ..coordinator_lacks_acks(
                "coordinator cannot send, and its links heal during an election",
                CoordinatorLiveness::ReceiveOnly,
            )
        },
    ]
}

#[expect(clippy::disallowed_methods, reason = "times the search itself; the model uses no real clock")]
fn check_scenario(scenario: ModelCheckScenario) -> usize {
    let name = scenario.name;
    let started = Instant::now();
    // Use DFS: BFS finds the same states but queues millions of them, using gigabytes of memory.
    let checker = scenario.checker().threads(2).timeout(SEARCH_TIMEOUT).spawn_dfs().join();
    let elapsed = started.elapsed();
    let states = checker.unique_state_count();
    println!("{name}: {states} states, depth {}, {:.1} s", checker.max_depth(), elapsed.as_secs_f64());
    assert!(elapsed < SEARCH_TIMEOUT, "{name}: the search timed out after {states} states");
    checker.assert_properties();
    states
}

/// Every invariant holds in every state, every coverage goal is reached, and every search is exhaustive.
#[test]
fn election_invariants_hold() {
    let name_filter = std::env::var("SCENARIO").ok();
    let is_full = std::env::var("MODEL").is_ok_and(|model| model == "full");
    let mut scenarios = if is_full { [full_scenarios(), large_scenarios()].concat() } else { short_scenarios() };
    scenarios.extend(ack_scenarios());
    if name_filter.is_none() && std::env::var("MODEL").is_err() {
        scenarios.retain(|scenario| !SLOW_SCENARIOS.contains(&scenario.name));
    }
    scenarios.retain(|scenario| name_filter.as_ref().is_none_or(|name_filter| scenario.name == name_filter));
    let largest = scenarios.into_iter().map(check_scenario).max();
    let min_states = if is_full { 1_000_000 } else { 15_000 };
    assert!(name_filter.is_some() || largest >= Some(min_states), "the largest search covered only {largest:?} states");
}

/// Mutation test: disabling a rule of the core violates the invariant that it protects.
#[test]
fn every_rule_mutation_is_detected() {
    let dead_mutant =
        |rule| ModelCheckScenario { disabled_rule: Some(rule), goals: &[], ..coordinator_dead("mutant", [2, 2]) };
    let live_mutant =
        |rule| ModelCheckScenario { coordinator: CoordinatorLiveness::Alive, false_suspicions: 1, ..dead_mutant(rule) };
    let mutants = [
        (
            ElectionRule::AnnounceConfirmed,
            ElectionInvariant::AnnouncementIsConfirmedAndCurrent,
            dead_mutant(ElectionRule::AnnounceConfirmed),
        ),
        (
            ElectionRule::CompareTerms,
            ElectionInvariant::StaleInputIsIgnored,
            ModelCheckScenario {
                view_delivery: RaftUpdateDelivery::DelayedAndReordered,
                steps: [0, 1, 1],
                ..dead_mutant(ElectionRule::CompareTerms)
            },
        ),
        (
            ElectionRule::CheckLogs,
            ElectionInvariant::LaggingNodeNotRenominated,
            ModelCheckScenario { logs: [6, 5, 6], steps: [0, 5, 0], ..dead_mutant(ElectionRule::CheckLogs) },
        ),
        (
            ElectionRule::FreezeLoads,
            ElectionInvariant::NomineeHasLowestFrozenLoad,
            ModelCheckScenario { load_changes: 1, ..dead_mutant(ElectionRule::FreezeLoads) },
        ),
        (ElectionRule::BackOff, ElectionInvariant::CampaignsRespectBackoff, dead_mutant(ElectionRule::BackOff)),
        (
            ElectionRule::AgreeOnDeath,
            ElectionInvariant::NominationRequiresQuorum,
            live_mutant(ElectionRule::AgreeOnDeath),
        ),
        (
            ElectionRule::ThisLeadership,
            ElectionInvariant::StaleAgreementIsIgnored,
            dead_mutant(ElectionRule::ThisLeadership),
        ),
        (
            ElectionRule::TransferToCaughtUp,
            ElectionInvariant::TransferTargetIsCaughtUp,
            ModelCheckScenario {
                disabled_rule: Some(ElectionRule::TransferToCaughtUp),
                logs: [6, 5, 6],
                goals: &[],
                ..coordinator_overloaded("mutant")
            },
        ),
    ];
    // This tests the checker rather than the core, so one mutant is enough for a quick run.
    let count = quick_or_thorough(1, mutants.len());
    for (rule, invariant, scenario) in mutants.into_iter().take(count) {
        let stop_condition = HasDiscoveries::AnyOf([invariant.description()].into());
        let checker =
            scenario.checker().threads(2).timeout(SEARCH_TIMEOUT).finish_when(stop_condition).spawn_bfs().join();
        let states = checker.unique_state_count();
        let counterexample = checker.discovery(invariant.description());
        assert!(counterexample.is_some(), "disabling {rule:?} was not detected in {states} states");
        println!("disabling {rule:?} was detected after {states} states");
    }
}
