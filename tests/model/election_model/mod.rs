//! Model check of the election core: three real cores on top of an abstract Raft. Covers rules E0 to E8 of
//! `core::election`, including leadership transfer (E4). A search passes only if it is exhaustive.
//!
//! `cargo test` runs reduced versions of the smaller scenarios, and `MODEL=medium` adds the slower ones. `MODEL=full
//! cargo test --release --test model election_model` runs all of them at full size.

mod hashed;
mod history;
mod raft;
mod world;

use std::time::{Duration, Instant};

use image_cloud_core::election::Rule;
use stateright::{Checker, HasDiscoveries, Model};

use history::{Promise, Sight};
use world::{Coordinator, Scenario, Views};

/// Time limit per search. `is_done` is also true after a timeout, so the test checks the elapsed time instead.
const CAP: Duration = Duration::from_secs(1800);

/// Scenarios that plain `cargo test` skips.
const SLOW_SCENARIOS: [&str; 3] = [
    "the coordinator is heard and hears nobody",
    "anybody crashes and restarts",
    "nobody confirms the coordinator's entries",
];

/// A scenario in which the coordinator (node 1) is dead, nodes 2 and 3 have the given numbers of clock steps, and Raft
/// may resolve two campaigns.
fn coordinator_dead(name: &'static str, steps: [u8; 2]) -> Scenario {
    Scenario {
        name,
        loads: [10, 20, 30],
        logs: [5, 5, 5],
        coordinator: Coordinator::Dead,
        steps: [0, steps[0], steps[1]],
        crashes: 0,
        restarts: 0,
        load_changes: 0,
        duplicates: 0,
        false_suspicions: 0,
        campaigns: 2,
        appends: 1,
        hand_overs: 0,
        views: Views::AtOnce,
        broken: None,
        sights: &[Sight::Confirmed, Sight::LeastLoadedLed],
    }
}

/// A scenario in which the coordinator (node 1) is alive and much more loaded than the others.
fn much_more_loaded(name: &'static str) -> Scenario {
    Scenario {
        loads: [300, 10, 20],
        coordinator: Coordinator::Alive,
        steps: [2, 1, 1],
        hand_overs: 2,
        sights: &[Sight::Confirmed, Sight::HandedOver],
        ..coordinator_dead(name, [1, 1])
    }
}

const ALL_SIGHTS: &[Sight] = &[Sight::Confirmed, Sight::RefusedThenConfirmed, Sight::LeastLoadedLed];

/// Reduced scenarios for every test run, which take seconds even in debug builds. Each node gets one clock step and
/// there is one campaign. Appends occur only where a transfer target has to catch up.
fn short_scenarios() -> Vec<Scenario> {
    const TOO_LARGE: [&str; 4] = [
        "a load changes",
        "a message comes twice and a load changes",
        "two false suspicions",
        "anybody crashes while the coordinator hands over",
    ];
    let short = |scenario: Scenario| Scenario {
        steps: scenario.steps.map(|steps| steps.min(1)),
        campaigns: 1,
        appends: scenario.appends.min(scenario.hand_overs),
        // A rejected node retries only after its backoff, which needs more steps.
        sights: if scenario.sights == ALL_SIGHTS {
            &[Sight::Confirmed, Sight::LeastLoadedLed]
        } else {
            scenario.sights
        },
        ..scenario
    };
    scenarios().into_iter().filter(|scenario| !TOO_LARGE.contains(&scenario.name)).map(short).collect()
}

/// The scenarios at full size.
fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario { loads: [0, 0, 0], sights: ALL_SIGHTS, ..coordinator_dead("equal loads", [2, 1]) },
        Scenario { load_changes: 1, sights: ALL_SIGHTS, ..coordinator_dead("a load changes", [2, 1]) },
        Scenario {
            duplicates: 1,
            load_changes: 1,
            ..coordinator_dead("a message comes twice and a load changes", [1, 1])
        },
        Scenario {
            logs: [6, 5, 6],
            sights: &[Sight::Confirmed],
            ..coordinator_dead("the least-loaded is behind", [2, 2])
        },
        Scenario { views: Views::LateAndInAnyOrder, ..coordinator_dead("Raft's word comes late", [1, 1]) },
        Scenario {
            coordinator: Coordinator::Alive,
            false_suspicions: 1,
            sights: &[],
            ..coordinator_dead("one false suspicion", [3, 3])
        },
        Scenario {
            coordinator: Coordinator::Alive,
            false_suspicions: 2,
            campaigns: 1,
            sights: &[Sight::Confirmed],
            ..coordinator_dead("two false suspicions", [0, 0])
        },
        Scenario { coordinator: Coordinator::Alive, crashes: 1, ..coordinator_dead("anybody crashes", [1, 1]) },
        Scenario {
            coordinator: Coordinator::Deaf,
            steps: [1, 1, 0],
            campaigns: 1,
            appends: 0,
            sights: &[Sight::Confirmed, Sight::SpokeAgain],
            ..coordinator_dead("the coordinator is heard and hears nobody", [0, 0])
        },
        Scenario { crashes: 1, restarts: 1, ..coordinator_dead("anybody crashes and restarts", [0, 0]) },
        Scenario {
            loads: [10, 10, 20],
            logs: [6, 5, 5],
            coordinator: Coordinator::Unconfirmed,
            appends: 0,
            sights: &[Sight::Confirmed, Sight::HandedOver],
            ..much_more_loaded("nobody confirms the coordinator's entries")
        },
        Scenario {
            logs: [6, 5, 6],
            sights: &[Sight::Confirmed, Sight::HandedOver],
            ..much_more_loaded("a live coordinator hands over, the least-loaded is behind")
        },
        Scenario {
            crashes: 1,
            steps: [1, 0, 0],
            campaigns: 1,
            ..much_more_loaded("anybody crashes while the coordinator hands over")
        },
    ]
}

/// Scenarios that take minutes to check.
fn large_scenarios() -> Vec<Scenario> {
    vec![
        Scenario { sights: ALL_SIGHTS, ..coordinator_dead("more time", [3, 3]) },
        Scenario {
            coordinator: Coordinator::Deaf,
            steps: [1, 1, 1],
            sights: &[Sight::Confirmed, Sight::SpokeAgain],
            ..coordinator_dead("the coordinator is heard and hears nobody, with time", [1, 1])
        },
        Scenario {
            coordinator: Coordinator::Alive,
            crashes: 1,
            restarts: 1,
            ..coordinator_dead("anybody crashes and restarts, with time", [1, 0])
        },
    ]
}

#[expect(clippy::disallowed_methods, reason = "the search itself is timed, nothing in it")]
fn check(scenario: Scenario) -> usize {
    let name = scenario.name;
    let started = Instant::now();
    // Use DFS: BFS finds the same states but queues millions of them, using gigabytes of memory.
    let checker = scenario.checker().threads(2).timeout(CAP).spawn_dfs().join();
    let (elapsed, states) = (started.elapsed(), checker.unique_state_count());
    println!("{name}: {states} states, depth {}, {:.1} s", checker.max_depth(), elapsed.as_secs_f64());
    assert!(elapsed < CAP, "{name}: the search was cut after {states} states");
    checker.assert_properties();
    states
}

/// Every invariant holds in every state, every coverage goal is reached, and every search is exhaustive.
#[test]
fn the_election_keeps_its_promises() {
    let only = std::env::var("SCENARIO").ok();
    let is_full = std::env::var("MODEL").is_ok_and(|model| model == "full");
    let mut scenarios = if is_full { [scenarios(), large_scenarios()].concat() } else { short_scenarios() };
    if only.is_none() && std::env::var("MODEL").is_err() {
        scenarios.retain(|scenario| !SLOW_SCENARIOS.contains(&scenario.name));
    }
    scenarios.retain(|scenario| only.as_ref().is_none_or(|only| scenario.name == only));
    let largest = scenarios.into_iter().map(check).max();
    let enough = if is_full { 1_000_000 } else { 20_000 };
    assert!(only.is_some() || largest >= Some(enough), "the largest search had {largest:?} states");
}

/// Mutation test: disabling a rule of the core violates the invariant that it protects.
#[test]
fn every_broken_rule_is_noticed() {
    let dead = |rule| Scenario { broken: Some(rule), sights: &[], ..coordinator_dead("mutant", [2, 2]) };
    let alive = |rule| Scenario { coordinator: Coordinator::Alive, false_suspicions: 1, ..dead(rule) };
    let mutants = [
        (Rule::AnnounceConfirmed, Promise::AnnouncedOnlyConfirmedAndLatest, dead(Rule::AnnounceConfirmed)),
        (
            Rule::CompareTerms,
            Promise::LateNewsChangesNothing,
            Scenario { views: Views::LateAndInAnyOrder, ..dead(Rule::CompareTerms) },
        ),
        (
            Rule::CheckLogs,
            Promise::BehindIsNeverNominatedTwice,
            Scenario { logs: [6, 5, 6], steps: [0, 5, 0], ..dead(Rule::CheckLogs) },
        ),
        (
            Rule::FreezeLoads,
            Promise::NomineeIsFirstByFrozenLoads,
            Scenario { load_changes: 1, ..dead(Rule::FreezeLoads) },
        ),
        (Rule::BackOff, Promise::CampaignsAreABackOffApart, dead(Rule::BackOff)),
        (Rule::AgreeOnDeath, Promise::NoNominationOnOneWord, alive(Rule::AgreeOnDeath)),
        (Rule::ThisLeadership, Promise::OlderAgreementCountsForNothing, dead(Rule::ThisLeadership)),
        (
            Rule::HandOverToCaughtUp,
            Promise::HandedOverOnlyToTheCaughtUp,
            Scenario {
                broken: Some(Rule::HandOverToCaughtUp),
                logs: [6, 5, 6],
                sights: &[],
                ..much_more_loaded("mutant")
            },
        ),
    ];
    for (rule, promise, scenario) in mutants {
        let noticed = HasDiscoveries::AnyOf([promise.text()].into());
        let checker = scenario.checker().threads(2).timeout(CAP).finish_when(noticed).spawn_bfs().join();
        let states = checker.unique_state_count();
        let path = checker.discovery(promise.text());
        assert!(path.is_some(), "{rule:?} is broken, and nobody noticed in {states} states");
        println!("{rule:?} broken: noticed after {states} states");
    }
}
