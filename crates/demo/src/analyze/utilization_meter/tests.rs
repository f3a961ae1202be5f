use std::time::Duration;

use super::*;
use crate::cluster::clock_offset::NodeClock;
use crate::test_fixtures::{failed_record, manifest, sample_report, success_record};

/// Returns a job of 4 s on node 2, given the times of its placement, transfer, queue and work.
fn job(sent_ms: u64, stages_ms: [u64; 4]) -> LoadRequestRecord {
    let mut record = success_record(0, 2, sent_ms, sent_ms + 4000);
    let times = record.times.get_or_insert_default();
    [times.placement, times.transfer, times.queue, times.work] = stages_ms.map(Duration::from_millis);
    record
}

#[test]
fn each_mean_is_the_time_in_its_stage_divided_by_the_period() {
    let node = NodeId(2);
    let mut manifest = manifest();
    manifest.conditions.nodes = vec![NodeConditions { node, workers: 4, delay_ms: Some(250) }];
    manifest.conditions.latency_ms = vec![1, 125, 3];
    manifest.conditions.bandwidth_mbit = vec![7.0, 0.5, 9.0];
    manifest.cluster.clocks = vec![NodeClock { node, offset_ms: 7, error_ms: 125 }];
    manifest.cluster.worker_limits.insert(node, 3);
    let failed = failed_record(0, "busy", 0, 4000);
    let mut retried = job(2000, [750, 1000, 2000, 250]);
    retried.attempts.insert(0, failed.attempts[0].clone());

    let mut meter = UtilizationMeter::new(&manifest, (2.0, 10.0));
    for record in [failed, retried, job(6000, [0, 3500, 0, 500])] {
        meter.add(&record);
    }
    let usage = meter.finish(&sample_report());

    assert_eq!((usage.in_flight, usage.retrying), (10.0 / 8.0, 2.75 / 8.0));
    assert_eq!(usage.nodes[0].failed_requests, 1);
    let expected = NodeUtilization {
        node,
        is_local: true,
        worker_limit: Some(3),
        queued: 2.0 / 8.0,
        simulated: 0.75 / 8.0,
        upload_bytes_per_s: 25_000.0,
        download_bytes_per_s: 27_500.0,
        link_busy: Some(0.44),
        transferring: 4.5 / 8.0,
        // An idle link needs 1 s per transfer, of which 0.25 s are the round trip.
        waiting_for_link: 2.5 / 8.0,
        sending: 1.5 / 8.0,
        ..Default::default()
    };
    assert_eq!(usage.nodes[1], expected);
}

#[test]
fn node_is_down_only_if_it_missed_nearly_the_whole_period() {
    // Node 1 is unavailable from 2 s to 4.14 s.
    let report = sample_report();
    for (period, was_down) in [((2.0, 4.5), true), ((1.0, 4.5), false), ((5.0, 5.5), false)] {
        let usage = UtilizationMeter::new(&manifest(), period).finish(&report);
        assert_eq!(Vec::from_iter(usage.nodes.iter().map(|node| node.was_down)), [was_down, false, false]);
    }
}
