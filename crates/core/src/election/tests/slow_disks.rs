//! Tests for the pause of the election timeouts on slow disks (E9).

use super::*;

fn local_sync(pending_ms: u64) -> ElectionInput {
    ElectionInput::Disk { waits: Duration::from_millis(pending_ms) }
}

fn peer_sync(from: u16, pending_ms: u64) -> ElectionInput {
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
    assert!(!election.is_paused());
    election.step(ms(10), local_sync(600));
    assert!(election.is_paused());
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
