//! Checks the explanations of an election against the real ranking: without the stated reason, the order would differ.

use image_cloud_protocol::election_reasons::{explain_rank, explain_win};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::election::candidate_ranking::{candidates, is_electable, preference_rank, sort_by_rank};

const VOTERS: u16 = 5;

fn voters() -> Vec<MemberId> {
    (1..=VOTERS).map(member).collect()
}

/// The responses of a majority, with few distinct values, so that ties are common.
fn random_responses(rng: &mut SmallRng) -> Vec<CandidateStatus> {
    let states = [NodeState::Active, NodeState::Active, NodeState::Recovering, NodeState::Stopping];
    let count = rng.random_range(3..=VOTERS);
    let response = |id| CandidateStatus {
        last_log: LogPosition { term: Term(rng.random_range(1..3)), length: rng.random_range(5..7) },
        state: *states.choose(rng).unwrap(),
        ..standing(id, rng.random_range(0..3), GONE)
    };
    (1..=count).map(response).collect()
}

fn random_preferences(rng: &mut SmallRng) -> Vec<NodeId> {
    (0..rng.random_range(0..3)).map(|_| node(rng.random_range(1..=VOTERS))).collect()
}

fn nominees(standings: &[CandidateStatus], prefer: &[NodeId]) -> Vec<NodeId> {
    candidates(&sort_by_rank(standings.to_vec(), &voters(), prefer), &voters(), None)
}

fn record(standings: &[CandidateStatus], prefer: &[NodeId], winner: NodeId) -> ElectionResult {
    ElectionResult {
        coordinator: leadership(3, winner.0),
        // Node 1 has restarted, and is a candidate like the others.
        vacancy: Some(leadership(2, 1)),
        caller: Some(node(2)),
        cause: ElectionCause::NoCoordinator,
        standings: sort_by_rank(standings.to_vec(), &voters(), prefer),
        campaign: Some(CampaignKind::AgreedDeath),
        votes: Vec::new(),
        voters: VOTERS.into(),
        took_micros: 0,
        transferred_to: None,
    }
}

#[test]
fn e1_stated_reason_decided_the_election() {
    for seed in 0..2000 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let standings = random_responses(&mut rng);
        let prefer = random_preferences(&mut rng);
        let ranked = nominees(&standings, &prefer);
        let Some(&winner) = ranked.first() else { continue };
        let mut equal_logs = standings.clone();
        for standing in &mut equal_logs {
            standing.last_log = LogPosition::default();
        }
        let by_load = nominees(&equal_logs, &[]);
        let status = |node: NodeId| &standings[usize::from(node.0) - 1];
        let runner_up = by_load.get(1).map(|node| status(*node)).filter(|next| next.state == status(winner).state);
        let beats_all = standings.iter().min_by_key(|standing| standing.load) == Some(status(winner));

        let expected = if nominees(&standings, &[])[0] != winner {
            "preferred node"
        } else if by_load[0] != winner {
            "more recent log"
        } else if runner_up.is_none() {
            "only candidate"
        } else if runner_up.is_some_and(|next| next.load == status(winner).load) {
            if beats_all { "lowest load, then lowest ID" } else { "lowest eligible load, then ID" }
        } else if beats_all {
            "lowest load"
        } else {
            "lowest eligible load"
        };
        assert_eq!(explain_win(&record(&standings, &prefer, winner)).unwrap().0, expected);
        for fallback in &ranked[1..] {
            assert_eq!(explain_win(&record(&standings, &prefer, *fallback)).unwrap().0, "next in rank");
        }
    }
}

#[test]
fn e1_rank_that_load_does_not_explain_has_a_true_note() {
    for seed in 0..2000 {
        println!("seed {seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let standings = random_responses(&mut rng);
        let prefer = random_preferences(&mut rng);
        let result = record(&standings, &prefer, node(1));
        let preference = |standing: &CandidateStatus| preference_rank(&prefer, standing.member.node);
        for (rank, candidate) in result.standings.iter().enumerate() {
            let mut above = result.standings[..rank].iter().filter(|other| other.load >= candidate.load);
            let is_lagging = !is_electable(candidate, &standings, &voters());
            let note = explain_rank(&result, candidate);
            let is_true = match note {
                None => above.next().is_none(),
                Some("shorter log") => {
                    is_lagging && above.any(|other| other.last_log.length > candidate.last_log.length)
                }
                Some("older log") => is_lagging && above.any(|other| other.last_log.term > candidate.last_log.term),
                Some("not active") => candidate.state != NodeState::Active,
                Some("less preferred") => above.any(|other| preference(other) < preference(candidate)),
                Some("higher ID") => above.all(|other| other.load == candidate.load && other.member < candidate.member),
                Some(_) => false,
            };
            assert!(is_true, "{note:?} at rank {rank} of {:?}", result.standings);
        }
    }
}

#[test]
fn e0_bootstrap_flag_is_the_reason_if_it_overrides_the_rank() {
    let mut result = record(&[standing(1, 0, GONE), standing(2, 0, GONE), standing(3, 0, GONE)], &[], node(2));
    result.campaign = Some(CampaignKind::Initialise);
    assert_eq!(explain_win(&result).unwrap().0, "started with --bootstrap");
}

#[test]
fn e4_standings_collected_after_a_transfer_are_not_its_reason() {
    let mut result = record(&[standing(1, 0, GONE), standing(2, 0, GONE), standing(3, 0, GONE)], &[], node(3));
    result.campaign = None;
    result.caller = Some(node(1));
    result.cause = ElectionCause::DiskStall;
    assert_eq!(explain_win(&result).unwrap().1, "was chosen by node 1");
    assert_eq!(explain_rank(&result, &result.standings[1]), None);
    result.caller = Some(node(3));
    result.coordinator.node = node(1);
    assert_eq!(explain_win(&result).unwrap().1, "was chosen by node 3");
}
