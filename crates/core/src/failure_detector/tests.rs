//! Exact effect lists of the failure detector.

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

/// The failure detector of node 2, which has heard node 1 at 0 ms, and node 3 never.
fn hearing_one() -> Liveness {
    let mut liveness = Liveness::new(settings(vec![ONE, NodeId(3)]));
    assert_eq!(liveness.step(ms(0), Input::Heard { node: ONE }), []);
    liveness
}

/// Ticks every 5 ms, after `from` and up to `until`. Returns the effects with their times.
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

/// E3: a node is suspected when two ticks in a row find it silent for more than 150 ms, and trusted again when it is heard.
#[test]
fn a_silent_node_is_suspected_on_the_second_tick() {
    let mut liveness = hearing_one();
    assert_eq!(ticks(&mut liveness, 0, 155), []);
    assert_eq!(ticks(&mut liveness, 155, 400), [(160, suspected(Cause::Silence))]);
    assert_eq!(liveness.step(ms(401), Input::Heard { node: ONE }), [Effect::Trusted { node: ONE }]);
    assert_eq!(liveness.suspected().count(), 0);
}

/// E3: after a pause of this process, the other nodes are not taken for lost.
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

/// A round may ask about a node after a pause of this process, before the late tick has shown the pause. The finding then comes from a
/// probe, not from the silence.
#[test]
fn after_a_pause_of_this_process_a_question_is_answered_by_a_probe() {
    let mut liveness = hearing_one();
    assert_eq!(ticks(&mut liveness, 0, 100), []);
    assert_eq!(liveness.step(ms(400), Input::Asked { round: round(1), node: ONE }), [probe(0)]);
    assert_eq!(liveness.step(ms(400), Input::Heard { node: ONE }), []);
    assert_eq!(liveness.step(ms(401), probed(ProbeOutcome::Connected)), [found(1, Finding::Alive)]);
}

/// E3: after a connection has closed, the port may still accept for a moment. So there are up to four probes, 2 ms apart.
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

/// A peer that came back while it was probed is not taken for lost.
#[test]
fn a_heartbeat_outweighs_an_older_refusal() {
    let mut liveness = hearing_one();
    liveness.step(ms(10), Input::Closed { node: ONE });
    assert_eq!(liveness.step(ms(11), Input::Heard { node: ONE }), []);
    assert_eq!(liveness.step(ms(12), probed(ProbeOutcome::Refused)), [probe(2)]);
    assert_eq!(liveness.step(ms(14), probed(ProbeOutcome::Connected)), [probe(2)]);
}

/// E3: a finding is what this node itself sees when it is asked. A refused port or silence means gone; otherwise the node is alive, or its
/// Raft is silent.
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

/// If a probe has no outcome within 15 ms, the node counts as alive. So the election gets its answer within the promised 20 ms.
#[test]
fn a_probe_without_outcome_finds_the_node_alive() {
    let mut liveness = hearing_one();
    assert_eq!(ticks(&mut liveness, 0, 20), []);
    assert_eq!(liveness.step(ms(20), Input::Asked { round: round(1), node: ONE }), [probe(0)]);
    assert_eq!(ticks(&mut liveness, 20, 60), [(35, found(1, Finding::Alive))]);
}

/// E3: a leader is suspected if its heartbeats go on, but its Raft appends nothing for the lease.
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

/// After a restart a node knows the leader from its log. If it has never heard that leader, the cause of the suspicion is plain silence,
/// not that only Raft is silent.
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

/// The suspicion of a leader whose Raft is silent ends when Raft follows another leader.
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

/// A peer is not taken for lost before its first heartbeat. But a probe can find it gone.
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

/// What comes from or about a node that is no peer is ignored.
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

/// E3: an attempt to connect must end before the election stops waiting for the finding.
#[test]
fn a_probe_ends_before_the_election_stops_waiting() {
    let settings = settings(vec![ONE]);
    assert!(settings.probe_limit < settings.patience, "{settings:?}");
}
