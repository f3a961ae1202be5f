//! Failure detector tests that assert on exact effects.

use super::*;

const ONE: NodeId = NodeId(1);

fn settings(peers: Vec<NodeId>) -> Settings {
    Settings { lease: Duration::from_millis(300), ..Settings::new(peers) }
}

fn ms(milliseconds: u64) -> Moment {
    Moment::from_millis(milliseconds)
}

fn round(number: u64) -> RoundId {
    RoundId { caller: NodeId(3), number }
}

/// Returns node 2's failure detector, with a heartbeat from node 1 at 0 ms and none from node 3.
fn hearing_one() -> Liveness {
    let mut liveness = Liveness::new(settings(vec![ONE, NodeId(3)]));
    assert_eq!(liveness.step(ms(0), Input::Heard { node: ONE }), []);
    liveness
}

/// Ticks every 5 ms after `from`, up to and including `until`. Returns the effects with their times.
fn ticks(liveness: &mut Liveness, from: u64, until: u64) -> Vec<(u64, Effect)> {
    let mut happened = Vec::new();
    for now in (from + 5..=until).step_by(5) {
        happened.extend(liveness.step(ms(now), Input::Tick).into_iter().map(|effect| (now, effect)));
    }
    happened
}

fn probe(after: u64) -> Effect {
    Effect::Probe { node: ONE, after: Duration::from_millis(after), limit: Duration::from_millis(10) }
}

fn probed(outcome: ProbeOutcome) -> Input {
    Input::Probed { node: ONE, outcome }
}

fn suspected(cause: Cause) -> Effect {
    Effect::Suspected { node: ONE, cause }
}

fn found(number: u64, finding: Finding) -> Effect {
    Effect::Found { round: round(number), node: ONE, finding }
}

/// E3: a node is suspected when two consecutive ticks see more than 150 ms without a heartbeat. Its next heartbeat
/// clears the suspicion.
#[test]
fn a_silent_node_is_suspected_on_the_second_tick() {
    let mut liveness = hearing_one();
    assert_eq!(ticks(&mut liveness, 0, 155), []);
    assert_eq!(ticks(&mut liveness, 155, 400), [(160, suspected(Cause::Silence))]);
    assert_eq!(liveness.step(ms(401), Input::Heard { node: ONE }), [Effect::Trusted { node: ONE }]);
    assert_eq!(liveness.suspected().count(), 0);
}

/// E3: a local process pause does not cause peers to be suspected.
#[test]
fn after_a_pause_of_this_process_nobody_is_suspected() {
    let mut liveness = hearing_one();
    assert_eq!(ticks(&mut liveness, 0, 100), []);
    assert_eq!(liveness.step(ms(400), Input::Tick), [], "300 ms late: look again");
    assert_eq!(
        liveness.step(ms(400), Input::Asked { round: round(1), node: ONE }),
        [probe(0)],
        "heartbeats that came during the pause may still be unread"
    );
    liveness.step(ms(401), Input::Heard { node: ONE });
    assert_eq!(liveness.step(ms(401), probed(ProbeOutcome::Connected)), [found(1, Finding::Alive)]);
    assert_eq!(ticks(&mut liveness, 400, 550), []);
}

/// A round may request a verdict after a local pause, before the late tick has revealed the pause. The verdict must
/// then come from a probe, not from the missing heartbeats.
#[test]
fn after_a_pause_of_this_process_a_question_is_answered_by_a_probe() {
    let mut liveness = hearing_one();
    assert_eq!(ticks(&mut liveness, 0, 100), []);
    assert_eq!(liveness.step(ms(400), Input::Asked { round: round(1), node: ONE }), [probe(0)]);
    assert_eq!(liveness.step(ms(400), Input::Heard { node: ONE }), []);
    assert_eq!(liveness.step(ms(401), probed(ProbeOutcome::Connected)), [found(1, Finding::Alive)]);
}

/// E3: a port may briefly keep accepting after a connection closes, so up to four probes are sent, 2 ms apart.
#[test]
fn a_closed_connection_is_probed_until_the_port_refuses() {
    let mut liveness = hearing_one();
    assert_eq!(liveness.step(ms(10), Input::Closed { node: ONE }), [probe(0)]);
    assert_eq!(liveness.step(ms(10), probed(ProbeOutcome::Connected)), [probe(2)]);
    assert_eq!(liveness.step(ms(12), probed(ProbeOutcome::Refused)), [suspected(Cause::ConnectionRefused)]);
    assert_eq!(liveness.step(ms(13), Input::Heard { node: ONE }), [Effect::Trusted { node: ONE }]);

    let mut listening = hearing_one();
    listening.step(ms(10), Input::Closed { node: ONE });
    for now in [10, 12, 14] {
        assert_eq!(listening.step(ms(now), probed(ProbeOutcome::Connected)), [probe(2)]);
    }
    assert_eq!(listening.step(ms(16), probed(ProbeOutcome::Connected)), [], "the fourth probe is the last");
    assert_eq!(listening.step(ms(17), probed(ProbeOutcome::Refused)), [], "no probe is under way");
}

/// A peer that recovers while being probed is not suspected.
#[test]
fn a_heartbeat_outweighs_an_older_refusal() {
    let mut liveness = hearing_one();
    liveness.step(ms(10), Input::Closed { node: ONE });
    assert_eq!(liveness.step(ms(11), Input::Heard { node: ONE }), []);
    assert_eq!(liveness.step(ms(12), probed(ProbeOutcome::Refused)), [probe(2)]);
    assert_eq!(liveness.step(ms(14), probed(ProbeOutcome::Connected)), [probe(2)]);
}

/// E3: a verdict reflects local observations at the time of the request. A refused connection or a heartbeat timeout
/// yields `Gone`; otherwise the verdict is `Alive` or `RaftSilent`.
#[test]
fn a_finding_is_what_this_node_itself_sees() {
    let ask = |number| Input::Asked { round: round(number), node: ONE };
    let mut liveness = hearing_one();
    assert_eq!(liveness.step(ms(10), ask(1)), [probe(0)]);
    assert_eq!(
        liveness.step(ms(11), probed(ProbeOutcome::Refused)),
        [suspected(Cause::ConnectionRefused), found(1, Finding::Gone)],
        "the port refuses, though the connection was not yet seen to close"
    );

    let mut liveness = hearing_one();
    liveness.step(ms(10), ask(1));
    assert_eq!(liveness.step(ms(10), ask(2)), [], "one probe serves both");
    assert_eq!(liveness.step(ms(11), probed(ProbeOutcome::Connected)), [found(2, Finding::Alive)]);

    let mut liveness = hearing_one();
    assert_eq!(ticks(&mut liveness, 0, 150), []);
    assert_eq!(liveness.step(ms(151), ask(1)), [found(1, Finding::Gone)]);

    let mut liveness = hearing_one();
    liveness.step(ms(0), Input::Follows { leader: Some(ONE) });
    assert_eq!(liveness.step(ms(301), Input::Heard { node: ONE }), []);
    assert_eq!(liveness.step(ms(301), ask(1)), [probe(0)]);
    assert_eq!(liveness.step(ms(302), probed(ProbeOutcome::Connected)), [found(1, Finding::RaftSilent)]);

    let stranger = Input::Asked { round: round(1), node: NodeId(9) };
    let alive = Effect::Found { round: round(1), node: NodeId(9), finding: Finding::Alive };
    assert_eq!(liveness.step(ms(303), stranger), [alive]);
}

/// If a probe has no result within 15 ms, the node is reported as alive, so the election gets its verdict within the 20
/// ms bound.
#[test]
fn a_probe_without_outcome_finds_the_node_alive() {
    let mut liveness = hearing_one();
    assert_eq!(ticks(&mut liveness, 0, 20), []);
    assert_eq!(liveness.step(ms(20), Input::Asked { round: round(1), node: ONE }), [probe(0)]);
    assert_eq!(ticks(&mut liveness, 20, 60), [(35, found(1, Finding::Alive))]);
}

/// E3: a leader that keeps sending heartbeats but sends no append for a full lease is suspected.
#[test]
fn a_leader_that_appends_nothing_is_suspected() {
    let mut liveness = hearing_one();
    liveness.step(ms(0), Input::Follows { leader: Some(ONE) });
    let mut happened = Vec::new();
    for now in (5..=400).step_by(5) {
        liveness.step(ms(now), Input::Heard { node: ONE });
        happened.extend(liveness.step(ms(now), Input::Tick).into_iter().map(|effect| (now, effect)));
    }
    assert_eq!(happened, [(310, suspected(Cause::RaftSilence))], "heartbeats do not end this suspicion");
    let mut hanging = liveness.clone();
    assert_eq!(liveness.step(ms(401), Input::Appended), [Effect::Trusted { node: ONE }]);
    assert_eq!(ticks(&mut hanging, 400, 600), [(560, suspected(Cause::Silence))], "its heartbeats have stopped, too");
}

/// After a restart, a node knows the leader from its log. If that leader has never sent a heartbeat, the cause is
/// `Silence` rather than `RaftSilence`.
#[test]
fn a_leader_that_was_never_heard_is_suspected_for_silence() {
    let mut liveness = Liveness::new(settings(vec![ONE, NodeId(3)]));
    liveness.step(ms(0), Input::Follows { leader: Some(ONE) });
    assert_eq!(ticks(&mut liveness, 0, 400), [(310, suspected(Cause::Silence))]);
    let mut appends = liveness.clone();
    assert_eq!(appends.step(ms(401), Input::Appended), [Effect::Trusted { node: ONE }]);
    assert_eq!(liveness.step(ms(401), Input::Heard { node: ONE }), [Effect::Trusted { node: ONE }]);
    assert_eq!(
        liveness.step(ms(405), Input::Tick),
        [suspected(Cause::RaftSilence)],
        "the leader is heard, but appends nothing"
    );
}

/// A suspicion based on missing appends is cleared when the Raft leader changes.
#[test]
fn a_new_leader_ends_the_suspicion_of_the_old_one() {
    let mut liveness = hearing_one();
    liveness.step(ms(0), Input::Follows { leader: Some(ONE) });
    for now in (5..=400).step_by(5) {
        liveness.step(ms(now), Input::Heard { node: ONE });
        liveness.step(ms(now), Input::Tick);
    }
    assert_eq!(liveness.step(ms(401), Input::Follows { leader: Some(NodeId(3)) }), [Effect::Trusted { node: ONE }]);
}

/// A peer is not suspected before its first heartbeat, but a probe can still report it as gone.
#[test]
fn a_peer_that_was_never_heard_is_not_lost() {
    let mut liveness = Liveness::new(settings(vec![ONE]));
    assert_eq!(ticks(&mut liveness, 0, 1000), []);
    assert_eq!(liveness.step(ms(1001), Input::Closed { node: ONE }), []);
    let ask = |number| Input::Asked { round: round(number), node: ONE };
    assert_eq!(liveness.step(ms(1002), ask(1)), [probe(0)]);
    assert_eq!(liveness.step(ms(1003), probed(ProbeOutcome::Refused)), [found(1, Finding::Gone)]);
    assert_eq!(liveness.step(ms(1004), ask(2)), [probe(0)]);
    assert_eq!(liveness.step(ms(1005), probed(ProbeOutcome::NoAnswer)), [found(2, Finding::Gone)]);
}

#[test]
fn nodes_that_are_no_peers_are_ignored() {
    let mut liveness = hearing_one();
    for input in [
        Input::Heard { node: NodeId(9) },
        Input::Closed { node: NodeId(9) },
        Input::Probed { node: NodeId(9), outcome: ProbeOutcome::Refused },
    ] {
        assert_eq!(liveness.step(ms(1), input), []);
    }
    assert_eq!(liveness.last_heard(NodeId(9)), None);
}

/// E3: a connection attempt must finish before the election's verdict timeout.
#[test]
fn a_probe_ends_before_the_election_stops_waiting() {
    let settings = settings(vec![ONE]);
    assert!(settings.probe_limit < settings.patience, "{settings:?}");
}
