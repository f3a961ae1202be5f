//! Failure detector tests that assert on exact effects.

use super::*;

const NODE_1: NodeId = NodeId(1);

fn settings(peers: Vec<NodeId>) -> FailureDetectorSettings {
    FailureDetectorSettings { lease: Duration::from_millis(300), ..FailureDetectorSettings::new(peers) }
}

fn ms(milliseconds: u64) -> MonotonicTime {
    MonotonicTime::from_millis(milliseconds)
}

fn round(number: u64) -> ElectionRoundId {
    ElectionRoundId { caller: NodeId(3), number }
}

/// Returns node 2's failure detector, with a heartbeat from node 1 at 0 ms and none from node 3.
fn detector_with_live_peer() -> FailureDetector {
    let mut detector = FailureDetector::new(settings(vec![NODE_1, NodeId(3)]));
    assert_eq!(detector.step(ms(0), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: 0 }), []);
    detector
}

/// Ticks every 5 ms after `start_ms`, up to and including `end_ms`. Returns the effects with their times.
fn run_ticks(detector: &mut FailureDetector, start_ms: u64, end_ms: u64) -> Vec<(u64, FailureDetectorEffect)> {
    let mut effects = Vec::new();
    for now in (start_ms + 5..=end_ms).step_by(5) {
        effects.extend(detector.step(ms(now), FailureDetectorInput::Tick).into_iter().map(|effect| (now, effect)));
    }
    effects
}

fn probe(delay_ms: u64) -> FailureDetectorEffect {
    FailureDetectorEffect::Probe {
        node: NODE_1,
        delay: Duration::from_millis(delay_ms),
        timeout: Duration::from_millis(10),
    }
}

fn probe_result(outcome: PortProbeOutcome) -> FailureDetectorInput {
    FailureDetectorInput::Probed { node: NODE_1, outcome }
}

fn suspected(cause: ElectionCause) -> FailureDetectorEffect {
    FailureDetectorEffect::Suspected { node: NODE_1, cause }
}

fn verdict_effect(number: u64, verdict: ProbeVerdict) -> FailureDetectorEffect {
    FailureDetectorEffect::Verdict { round: round(number), node: NODE_1, verdict }
}

/// E3: a node is suspected when two consecutive ticks see more than 150 ms without a heartbeat. Its next heartbeat
/// clears the suspicion.
#[test]
fn unresponsive_node_is_suspected_on_second_tick() {
    let mut detector = detector_with_live_peer();
    assert_eq!(run_ticks(&mut detector, 0, 155), []);
    assert_eq!(run_ticks(&mut detector, 155, 400), [(160, suspected(ElectionCause::Silence))]);
    assert_eq!(
        detector.step(ms(401), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: 401 }),
        [FailureDetectorEffect::Trusted { node: NODE_1 }]
    );
    assert_eq!(detector.suspected().count(), 0);
}

/// E3: a local process pause does not cause peers to be suspected.
#[test]
fn local_pause_raises_no_suspicion() {
    let mut detector = detector_with_live_peer();
    assert_eq!(run_ticks(&mut detector, 0, 100), []);
    assert_eq!(
        detector.step(ms(400), FailureDetectorInput::Tick),
        [],
        "a tick that is 300 ms late raises no suspicion"
    );
    assert_eq!(
        detector.step(ms(400), FailureDetectorInput::VerdictRequested { round: round(1), node: NODE_1 }),
        [probe(0)],
        "heartbeats that arrived during the pause may still be unread"
    );
    detector.step(ms(401), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: 401 });
    assert_eq!(
        detector.step(ms(401), probe_result(PortProbeOutcome::Connected)),
        [verdict_effect(1, ProbeVerdict::Alive)]
    );
    assert_eq!(run_ticks(&mut detector, 400, 550), []);
}

/// A round may request a verdict after a local pause, before the late tick has revealed the pause. The verdict must
/// then come from a probe, not from the missing heartbeats.
#[test]
fn verdict_after_local_pause_requires_probe() {
    let mut detector = detector_with_live_peer();
    assert_eq!(run_ticks(&mut detector, 0, 100), []);
    assert_eq!(
        detector.step(ms(400), FailureDetectorInput::VerdictRequested { round: round(1), node: NODE_1 }),
        [probe(0)]
    );
    assert_eq!(detector.step(ms(400), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: 400 }), []);
    assert_eq!(
        detector.step(ms(401), probe_result(PortProbeOutcome::Connected)),
        [verdict_effect(1, ProbeVerdict::Alive)]
    );
}

/// E3: a port may briefly keep accepting after a connection closes, so up to four probes are sent, 2 ms apart.
#[test]
fn closed_connection_is_probed_until_refused() {
    let mut detector = detector_with_live_peer();
    assert_eq!(detector.step(ms(10), FailureDetectorInput::Closed { node: NODE_1 }), [probe(0)]);
    assert_eq!(detector.step(ms(10), probe_result(PortProbeOutcome::Connected)), [probe(2)]);
    assert_eq!(
        detector.step(ms(12), probe_result(PortProbeOutcome::Refused)),
        [suspected(ElectionCause::ConnectionRefused)]
    );
    assert_eq!(
        detector.step(ms(13), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: 13 }),
        [FailureDetectorEffect::Trusted { node: NODE_1 }]
    );

    let mut still_listening = detector_with_live_peer();
    still_listening.step(ms(10), FailureDetectorInput::Closed { node: NODE_1 });
    for now in [10, 12, 14] {
        assert_eq!(still_listening.step(ms(now), probe_result(PortProbeOutcome::Connected)), [probe(2)]);
    }
    assert_eq!(
        still_listening.step(ms(16), probe_result(PortProbeOutcome::Connected)),
        [],
        "the fourth probe is the last"
    );
    assert_eq!(still_listening.step(ms(17), probe_result(PortProbeOutcome::Refused)), [], "no probe is in flight");
}

/// A peer that recovers while being probed is not suspected.
#[test]
fn heartbeat_overrides_earlier_refused_probe() {
    let mut detector = detector_with_live_peer();
    detector.step(ms(10), FailureDetectorInput::Closed { node: NODE_1 });
    assert_eq!(detector.step(ms(11), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: 11 }), []);
    assert_eq!(detector.step(ms(12), probe_result(PortProbeOutcome::Refused)), [probe(2)]);
    assert_eq!(detector.step(ms(14), probe_result(PortProbeOutcome::Connected)), [probe(2)]);
}

/// E3: a verdict reflects local observations at the time of the request. A refused connection or a heartbeat timeout
/// yields `Gone`; otherwise the verdict is `Alive` or `RaftSilent`.
#[test]
fn verdict_reflects_local_observations() {
    let request_verdict = |number| FailureDetectorInput::VerdictRequested { round: round(number), node: NODE_1 };
    let mut detector = detector_with_live_peer();
    assert_eq!(detector.step(ms(10), request_verdict(1)), [probe(0)]);
    assert_eq!(
        detector.step(ms(11), probe_result(PortProbeOutcome::Refused)),
        [suspected(ElectionCause::ConnectionRefused), verdict_effect(1, ProbeVerdict::Gone)],
        "the probe is refused before the connection is seen to close"
    );

    let mut detector = detector_with_live_peer();
    detector.step(ms(10), request_verdict(1));
    assert_eq!(detector.step(ms(10), request_verdict(2)), [], "one probe serves both requests");
    assert_eq!(
        detector.step(ms(11), probe_result(PortProbeOutcome::Connected)),
        [verdict_effect(2, ProbeVerdict::Alive)]
    );

    let mut detector = detector_with_live_peer();
    assert_eq!(run_ticks(&mut detector, 0, 150), []);
    assert_eq!(detector.step(ms(151), request_verdict(1)), [verdict_effect(1, ProbeVerdict::Gone)]);

    let mut detector = detector_with_live_peer();
    detector.step(ms(0), FailureDetectorInput::Follows { leader: Some(NODE_1) });
    assert_eq!(detector.step(ms(301), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: 301 }), []);
    assert_eq!(detector.step(ms(301), request_verdict(1)), [probe(0)]);
    assert_eq!(
        detector.step(ms(302), probe_result(PortProbeOutcome::Connected)),
        [verdict_effect(1, ProbeVerdict::RaftSilent)]
    );

    let non_peer_request = FailureDetectorInput::VerdictRequested { round: round(1), node: NodeId(9) };
    let alive = FailureDetectorEffect::Verdict { round: round(1), node: NodeId(9), verdict: ProbeVerdict::Alive };
    assert_eq!(detector.step(ms(303), non_peer_request), [alive]);
}

/// If a probe has no result within 15 ms, the node is reported as alive, so the election gets its verdict within the 20
/// ms bound.
#[test]
fn verdict_timeout_reports_alive() {
    let mut detector = detector_with_live_peer();
    assert_eq!(run_ticks(&mut detector, 0, 20), []);
    assert_eq!(
        detector.step(ms(20), FailureDetectorInput::VerdictRequested { round: round(1), node: NODE_1 }),
        [probe(0)]
    );
    assert_eq!(run_ticks(&mut detector, 20, 60), [(35, verdict_effect(1, ProbeVerdict::Alive))]);
}

/// E3: a leader that keeps sending heartbeats but sends no append for a full lease is suspected.
#[test]
fn leader_without_appends_is_suspected() {
    let mut detector = detector_with_live_peer();
    detector.step(ms(0), FailureDetectorInput::Follows { leader: Some(NODE_1) });
    let mut effects = Vec::new();
    for now in (5..=400).step_by(5) {
        detector.step(ms(now), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: now });
        effects.extend(detector.step(ms(now), FailureDetectorInput::Tick).into_iter().map(|effect| (now, effect)));
    }
    assert_eq!(effects, [(310, suspected(ElectionCause::RaftSilence))], "heartbeats do not clear this suspicion");
    let mut hung = detector.clone();
    assert_eq!(
        detector.step(ms(401), FailureDetectorInput::Appended),
        [FailureDetectorEffect::Trusted { node: NODE_1 }]
    );
    assert_eq!(
        run_ticks(&mut hung, 400, 600),
        [(560, suspected(ElectionCause::Silence))],
        "the heartbeats have also stopped"
    );
}

/// After a restart, a node knows the leader from its log. If that leader has never sent a heartbeat, the cause is
/// `Silence` rather than `RaftSilence`.
#[test]
fn leader_without_any_heartbeat_is_suspected_as_unresponsive() {
    let mut detector = FailureDetector::new(settings(vec![NODE_1, NodeId(3)]));
    detector.step(ms(0), FailureDetectorInput::Follows { leader: Some(NODE_1) });
    assert_eq!(run_ticks(&mut detector, 0, 400), [(310, suspected(ElectionCause::Silence))]);
    let mut with_append = detector.clone();
    assert_eq!(
        with_append.step(ms(401), FailureDetectorInput::Appended),
        [FailureDetectorEffect::Trusted { node: NODE_1 }]
    );
    assert_eq!(
        detector.step(ms(401), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: 401 }),
        [],
        "appends are still missing"
    );
    assert_eq!(
        detector.step(ms(402), FailureDetectorInput::Appended),
        [FailureDetectorEffect::Trusted { node: NODE_1 }]
    );
}

/// A suspicion based on missing appends is cleared when the Raft leader changes.
#[test]
fn leader_change_clears_raft_suspicion() {
    let mut detector = detector_with_live_peer();
    detector.step(ms(0), FailureDetectorInput::Follows { leader: Some(NODE_1) });
    for now in (5..=400).step_by(5) {
        detector.step(ms(now), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: now });
        detector.step(ms(now), FailureDetectorInput::Tick);
    }
    assert_eq!(
        detector.step(ms(401), FailureDetectorInput::Follows { leader: Some(NodeId(3)) }),
        [FailureDetectorEffect::Trusted { node: NODE_1 }]
    );
}

/// A peer is not suspected before its first heartbeat, but a probe can still report it as gone.
#[test]
fn peer_is_not_suspected_before_first_heartbeat() {
    let mut detector = FailureDetector::new(settings(vec![NODE_1]));
    assert_eq!(run_ticks(&mut detector, 0, 1000), []);
    assert_eq!(detector.step(ms(1001), FailureDetectorInput::Closed { node: NODE_1 }), []);
    let request_verdict = |number| FailureDetectorInput::VerdictRequested { round: round(number), node: NODE_1 };
    assert_eq!(detector.step(ms(1002), request_verdict(1)), [probe(0)]);
    assert_eq!(
        detector.step(ms(1003), probe_result(PortProbeOutcome::Refused)),
        [verdict_effect(1, ProbeVerdict::Gone)]
    );
    assert_eq!(detector.step(ms(1004), request_verdict(2)), [probe(0)]);
    assert_eq!(
        detector.step(ms(1005), probe_result(PortProbeOutcome::NoResponse)),
        [verdict_effect(2, ProbeVerdict::Gone)]
    );
}

#[test]
fn non_peers_are_ignored() {
    let mut detector = detector_with_live_peer();
    for input in [
        FailureDetectorInput::Heard { node: NodeId(9), sent_unix_ms: 0 },
        FailureDetectorInput::Closed { node: NodeId(9) },
        FailureDetectorInput::Probed { node: NodeId(9), outcome: PortProbeOutcome::Refused },
    ] {
        assert_eq!(detector.step(ms(1), input), []);
    }
    assert_eq!(detector.last_heard(NodeId(9)), None);
}

/// E3: a connection attempt must finish before the election's verdict timeout.
#[test]
fn probe_timeout_is_shorter_than_verdict_timeout() {
    let settings = settings(vec![NODE_1]);
    assert!(settings.probe_timeout < settings.verdict_timeout, "{settings:?}");
}

/// Delivers heartbeats from node 1, given as arrival and send times, with ticks in between unless `is_paused`. Returns
/// the detector and the last arrival time.
fn detector_after(heartbeats: &[(u64, u64)], is_paused: bool) -> (FailureDetector, u64) {
    let (mut detector, mut now) = (FailureDetector::new(settings(vec![NODE_1])), 0);
    detector.step(ms(0), FailureDetectorInput::Tick);
    for &(arrival, sent) in heartbeats {
        run_ticks(&mut detector, if is_paused { arrival.saturating_sub(5) } else { now }, arrival);
        detector.step(ms(arrival), FailureDetectorInput::Heard { node: NODE_1, sent_unix_ms: sent });
        now = arrival;
    }
    (detector, now)
}

/// Returns how long node 1 must be silent after these heartbeats until it is suspected.
fn detection_time(heartbeats: &[(u64, u64)], is_paused: bool) -> u64 {
    let (mut detector, now) = detector_after(heartbeats, is_paused);
    run_ticks(&mut detector, now, now + 2_000)[0].0 - now
}

#[test]
fn only_short_link_stalls_raise_the_timeout() {
    for (case, heartbeats, is_paused, expected) in [
        ("a stall", &[(0, 0), (220, 20)][..], false, 445),
        ("a shorter stall later", &[(0, 0), (400, 20), (600, 40)], false, 805),
        ("a stall near the limit", &[(0, 0), (900, 20)], false, 1_005),
        ("jitter", &[(0, 0), (140, 20)], false, 160),
        ("an outage", &[(0, 0), (5_000, 20)], false, 160),
        ("the sender paused, failed or restarted", &[(0, 0), (400, 400)], false, 160),
        ("this node paused", &[(0, 0), (400, 20)], true, 160),
    ] {
        assert_eq!(detection_time(heartbeats, is_paused), expected, "{case}");
    }
}

#[test]
fn raised_timeout_decays_over_ten_minutes() {
    let after = |quiet_ms: u64| detection_time(&[(0, 0), (220, 20), (quiet_ms, quiet_ms)], false);
    assert_eq!([after(120_000), after(300_000), after(601_000)], [390, 300, 160]);
}

#[test]
fn raised_timeout_applies_to_verdicts_but_not_to_refused_connections() {
    let (mut detector, now) = detector_after(&[(0, 0), (220, 20)], false);
    assert_eq!(run_ticks(&mut detector, now, 440), []);
    assert_eq!(
        detector.step(ms(440), FailureDetectorInput::VerdictRequested { round: round(1), node: NODE_1 }),
        [probe(0)]
    );
    let verdict = detector.step(ms(440), probe_result(PortProbeOutcome::NoResponse));
    assert_eq!(verdict, [verdict_effect(1, ProbeVerdict::Alive)]);
    detector.step(ms(440), FailureDetectorInput::Closed { node: NODE_1 });
    let rejection = detector.step(ms(440), probe_result(PortProbeOutcome::Refused));
    assert_eq!(rejection, [suspected(ElectionCause::ConnectionRefused)]);
}

#[test]
fn rounds_share_a_probe_until_the_connection_closes() {
    let mut detector = detector_with_live_peer();
    let ask = |number| FailureDetectorInput::VerdictRequested { round: round(number), node: NODE_1 };
    assert_eq!(detector.step(ms(1), ask(1)), [probe(0)]);
    let connected = probe_result(PortProbeOutcome::Connected);
    assert_eq!(detector.step(ms(2), connected), [verdict_effect(1, ProbeVerdict::Alive)]);
    assert_eq!(detector.step(ms(3), ask(2)), [verdict_effect(2, ProbeVerdict::Alive)]);

    assert_eq!(detector.step(ms(4), FailureDetectorInput::Closed { node: NODE_1 }), [probe(0)]);
    assert_eq!(detector.step(ms(5), ask(3)), []);
    let refused = detector.step(ms(6), probe_result(PortProbeOutcome::Refused));
    assert_eq!(refused, [suspected(ElectionCause::ConnectionRefused), verdict_effect(3, ProbeVerdict::Gone)]);
}

#[test]
fn deadline_is_the_earliest_timeout_and_allows_for_sparse_heartbeats() {
    let mut detector = detector_with_live_peer();
    detector.step(ms(30), FailureDetectorInput::Heard { node: NodeId(3), sent_unix_ms: 30 });
    assert_eq!(detector.deadline(ms(30)), Some(ms(150)));
    detector.step(ms(30), FailureDetectorInput::SparseRate { node: NODE_1, interval: Duration::from_millis(200) });
    assert_eq!(detector.deadline(ms(30)), Some(ms(180)));
    detector.step(ms(30), FailureDetectorInput::Peers([NODE_1].into()));
    assert_eq!(detector.deadline(ms(30)), Some(ms(550)), "two sparse intervals and the timeout");
    detector.step(ms(30), FailureDetectorInput::FullRate { from: ms(70) });
    assert_eq!(detector.deadline(ms(70)), Some(ms(220)));
}
