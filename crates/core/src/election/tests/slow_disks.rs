//! Tests for the pause of the election timeouts on slow disks (E9).

use super::campaign::nominee_with_verdict;
use super::*;

fn local_sync(pending_ms: u64) -> ElectionInput {
    ElectionInput::DiskWait { duration: Duration::from_millis(pending_ms) }
}

pub fn peer_sync(from: u16, pending_ms: u64) -> ElectionInput {
    let ElectionInput::Heartbeat(heartbeat) = heartbeat(from, leadership(1, 1)) else {
        unreachable!("expected a heartbeat input")
    };
    ElectionInput::Heartbeat(Heartbeat { disk_waits_ms: pending_ms as u32, ..heartbeat })
}

/// Returns node 2, which nominated node 3 at 12 ms and falls back to itself at 162 ms on fast disks.
fn initiator_with_nominee() -> Election {
    let mut election = initiator_in_round(2, 50);
    election.step(ms(12), received(3, response(round(2, 1), standing(3, 20, GONE), None)));
    assert_eq!(election.phase(), ElectionPhase::Nominated);
    election
}

/// Feeds `input` every 10 ms and returns the time of the first campaign.
fn first_campaign_at(election: &mut Election, input: impl Fn(u64) -> ElectionInput) -> Option<u64> {
    let is_campaign = |effect: &ElectionEffect| matches!(effect, ElectionEffect::Campaign { .. });
    (20..10_000).step_by(10).find(|now| election.step(ms(*now), input(*now)).iter().any(is_campaign))
}

/// Invariant 5.
#[test]
fn e9_stalled_disk_pauses_for_at_most_five_seconds() {
    assert_eq!(first_campaign_at(&mut initiator_with_nominee(), |now| peer_sync(3, now)), Some(5_080));
}

/// Writes on slow disks must not delay the failover that follows them.
#[test]
fn e9_agreed_death_is_not_delayed() {
    let mut election = initiator_in_round(2, 10);
    election.step(ms(12), local_sync(600));
    election.step(ms(12), peer_sync(3, 600));
    let load_response = response(round(2, 1), standing(3, 20, GONE), None);
    assert_eq!(election.step(ms(13), received(3, load_response)), [campaign(CampaignKind::AgreedDeath, 1)]);
}

#[test]
fn e9_slow_minority_causes_no_pause() {
    let mut election = follower(2, 0);
    election.step(ms(10), peer_sync(1, 0));
    election.step(ms(10), peer_sync(3, 600));
    assert!(!election.is_waiting_for_slow_disk());
    election.step(ms(10), local_sync(600));
    assert!(election.is_waiting_for_slow_disk());
}

#[test]
fn e9_native_elections_are_suspended_during_slow_sync() {
    let toggle = ElectionEffect::NativeElections;
    let mut election = Election::new(ElectionSettings { strategy: ElectionStrategy::Raft, ..settings(2) }, 0);
    let effects = election.step(ms(0), ElectionInput::Raft(view(1, Some(1))));
    assert!(effects.contains(&toggle(RaftElectionToggle::On)));
    election.step(ms(10), peer_sync(3, 600));
    assert_eq!(election.step(ms(10), local_sync(600)), [], "the syncs of a live leader's writes are not votes");
    assert_eq!(election.step(ms(20), suspected(1)), [ElectionEffect::CoordinatorLost, toggle(RaftElectionToggle::Off)]);
    assert_eq!(election.step(ms(410), local_sync(0)), [toggle(RaftElectionToggle::On)]);
}

/// Otherwise the initiator, whose timeout also pauses, would wait for a nominee that has given up.
#[test]
fn e9_nominee_campaigns_after_a_long_pause() {
    let mut election = nominee_with_verdict(GONE);
    election.step(ms(12), local_sync(600));
    election.step(ms(12), peer_sync(2, 600));
    let standings = vec![standing(3, 20, GONE), standing(2, 50, ProbeVerdict::Unknown)];
    election.step(ms(13), received(2, nomination(round(2, 1), standings, CampaignKind::PreVote)));
    let sync_for_a_second = |now| local_sync(if now <= 1_000 { 600 } else { 0 });
    assert_eq!(first_campaign_at(&mut election, sync_for_a_second), Some(1_400));
}

/// Otherwise Raft's timer would race the next election, and ignore the loads.
#[test]
fn e9_slow_election_leaves_native_elections_off() {
    let mut election = initiator_with_nominee();
    for now in (20..6_000).step_by(100) {
        election.step(ms(now), peer_sync(3, 600));
    }
    let effects = election.step(ms(6_000), ElectionInput::Raft(view(2, Some(3))));
    assert_eq!(effects, [ElectionEffect::CoordinatorConfirmed(leadership(2, 3))]);
}
