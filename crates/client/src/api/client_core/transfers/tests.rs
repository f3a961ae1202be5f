use super::*;

const RESPONSE: ResponseHead =
    ResponseHead { bytes: 10_000, node: None, report: None, queue_and_work: Some((Duration::ZERO, Duration::ZERO)) };

fn at(milliseconds: u64) -> MonotonicTime {
    MonotonicTime::from_millis(10_000 + milliseconds)
}

fn one_node() -> (Transfers, NodeTable) {
    let settings = ClientSettings::new(vec!["8001".parse().unwrap()], 0);
    let mut nodes = NodeTable::new(0, settings.probe_interval);
    nodes.add("a", None);
    (Transfers::new(&settings), nodes)
}

impl Transfers {
    /// Requests a job, and returns whether it starts.
    fn try_start(&mut self, now: MonotonicTime, id: ExchangeId, bytes: u64, nodes: &NodeTable) -> bool {
        let demand = Demand {
            bytes,
            has_download: true,
            skips_window: false,
            since: now,
            deadline: Some(now + Duration::from_secs(30)),
        };
        self.advance(now);
        self.queue_upload(now, id, id, demand, Duration::ZERO);
        self.admit(now).map(|id| self.start(now, id, 0, nodes)).is_some()
    }

    fn run_small_job(&mut self, start: MonotonicTime, end: MonotonicTime, nodes: &mut NodeTable) {
        assert!(self.try_start(start, 0, RESPONSE.bytes, nodes));
        self.advance(end);
        self.on_progress(end, 0, Progress::Response(RESPONSE), nodes);
        self.on_progress(end, 0, Progress::Received(RESPONSE.bytes), nodes);
        self.end(0);
    }
}

#[test]
fn small_jobs_do_not_make_the_link_seem_too_slow_for_a_large_one() {
    let (mut transfers, mut nodes) = one_node();
    (0..100).for_each(|round| transfers.run_small_job(at(25 * round), at(25 * round + 25), &mut nodes));
    assert!(transfers.try_start(at(2500), 1, 20_000_000, &nodes));
}

#[test]
fn slow_transfer_delays_failover_only_while_responses_are_rare() {
    for (other_jobs, is_congested) in [(3, true), (100, false)] {
        let (mut transfers, mut nodes) = one_node();
        (0..other_jobs).for_each(|job| transfers.run_small_job(at(job), at(job + 1), &mut nodes));
        transfers.add_download(at(0), 1, 0, 1000, &nodes);
        transfers.on_progress(at(600), 1, Progress::Received(500), &mut nodes);
        assert_eq!(nodes.is_congested(at(600)), is_congested);
    }
}

#[test]
fn only_an_upload_that_has_arrived_or_whose_node_has_failed_leaves_the_window() {
    for (received, has_failed, next) in
        [(Some(16_000), false, None), (Some(1_000_000), false, Some(2)), (None, false, None), (None, true, Some(2))]
    {
        let (mut transfers, mut nodes) = one_node();
        assert_eq!([1, 2].map(|id| transfers.try_start(at(0), id, 1_000_000, &nodes)), [true, false]);
        transfers.start_query(0);
        transfers.advance(at(50));
        transfers.on_report(
            at(50),
            0,
            received.map(|_| UploadReport { received: vec![received], limits: None }),
            &mut nodes,
        );
        if has_failed {
            nodes[0].contact.verdict = crate::api::client_core::Health::Silent;
        }
        transfers.tick(at(50), &mut nodes);
        assert_eq!(transfers.admit(at(50)), next, "{received:?}");
    }
}

#[test]
fn each_probe_asks_about_the_uploads_and_the_jobs_at_the_node_take_turns() {
    for (at_node, uploading) in [(0, 600), (255, 1), (256, 1), (300, 100), (1000, 56)] {
        let (mut transfers, mut nodes) = one_node();
        for id in 0..at_node + uploading {
            let phase = if id < at_node { Phase::AtNode } else { Phase::Uploading };
            transfers.open.insert(id, Transfer { phase, ..Transfer::default() });
        }
        let (limit, mut unasked) = (MAX_QUERIED_UPLOADS as u64, Vec::from_iter(0..at_node + uploading));
        let probes = if uploading < limit { at_node.div_ceil(limit - uploading) } else { uploading.div_ceil(limit) };
        for probe in 0..probes {
            let ids = transfers.start_query(0);
            assert_eq!(ids.len(), MAX_QUERIED_UPLOADS);
            assert_eq!(ids.iter().filter(|id| **id >= at_node).count() as u64, uploading.min(limit), "{at_node}");
            unasked.retain(|id| !ids.contains(id));
            let report = UploadReport { received: vec![Some(0); ids.len()], limits: None };
            transfers.on_report(at(probe), 0, Some(report), &mut nodes);
        }
        assert_eq!(unasked.len(), 0, "{at_node} at the node, {uploading} uploading");
    }
}

#[test]
fn wait_for_a_turn_in_the_probes_is_no_stall() {
    let (mut transfers, mut nodes) = one_node();
    let job = Transfer { phase: Phase::AtNode, ..Transfer::default() };
    transfers.open.extend((0..4 * MAX_QUERIED_UPLOADS as u64).map(|id| (id, job)));
    // The first job has left the node when it is listed again, by the fifth probe.
    for (second, received) in [Some(0), Some(0), Some(0), Some(0), None].into_iter().enumerate() {
        let now = at(1000 * second as u64);
        let report = UploadReport { received: vec![received; transfers.start_query(0).len()], limits: None };
        nodes[0].contact.last_contact_at = Some(now);
        transfers.on_report(now, 0, Some(report), &mut nodes);
    }
    assert_eq!(transfers.open[&0].stall(&nodes[0].contact), Duration::from_secs(1));
}

#[test]
fn outage_is_not_measured_as_a_slow_link() {
    let (mut transfers, mut nodes) = one_node();
    transfers.run_small_job(at(0), at(10), &mut nodes);
    transfers.add_download(at(10), 1, 0, 1_000_000, &nodes);
    transfers.advance(at(5000));
    nodes.record_result(at(5000), 0, &Ok(()));
    transfers.tick(at(5000), &mut nodes);
    transfers.on_progress(at(5000), 1, Progress::Received(20_000), &mut nodes);
    assert!(!nodes.is_congested(at(5000)));
    assert_eq!(nodes[0].link.measured_micros_per_mb(at(5000)), None);
}

#[test]
fn probe_may_wait_behind_slow_uploads() {
    let (mut transfers, mut nodes) = one_node();
    transfers.run_small_job(at(0), at(2000), &mut nodes);
    assert!(transfers.probe_timeout(at(2000), &nodes) > HANDSHAKE_ROUND_TRIPS * Duration::from_secs(2));
}

#[test]
fn full_link_holds_back_a_photo_that_would_miss_its_deadline() {
    // A slow transfer shows that the link is full.
    let (mut transfers, mut nodes) = one_node();
    transfers.run_small_job(at(0), at(1000), &mut nodes);
    assert!(transfers.try_start(at(1000), 1, 1000, &nodes));
    assert!(!transfers.try_start(at(1000), 2, 350_000, &nodes));

    // An upload that has to wait for room shows it too.
    let (mut transfers, mut nodes) = one_node();
    transfers.run_small_job(at(0), at(100), &mut nodes);
    assert!(transfers.try_start(at(100), 1, 1000, &nodes));
    assert!(transfers.try_start(at(100), 2, 100_000, &nodes));
    assert!(!transfers.try_start(at(100), 3, 3_500_000, &nodes));
    transfers.end(2);
    assert_eq!(transfers.admit(at(100)), None);
}

#[test]
fn idle_link_waits_briefly_for_a_job_that_can_meet_its_deadline() {
    let (mut transfers, mut nodes) = one_node();
    transfers.run_small_job(at(0), at(1000), &mut nodes);
    assert!(!transfers.try_start(at(1000), 1, 350_000, &nodes));
    transfers.tick(at(1050), &mut nodes);
    assert_eq!(transfers.admit(at(1050)), Some(1), "the link may have become faster");
}
