use image_cloud_protocol::load::ServiceTime;
use image_cloud_protocol::placement::NodeReport;

use super::*;
use crate::api::client_core::health::EVIDENCE_TTL;

const NOW: MonotonicTime = MonotonicTime::from_millis(10_000);
const JOB: JobSize = JobSize { work: JobWork(1000), bytes: 1000 };
const PHOTO: JobSize = JobSize { work: JobWork(500_000), bytes: 500_000 };

/// A node with one worker and no jobs of other clients.
fn report(job_ms: u64) -> NodeReport {
    let time =
        ServiceTime { mean_micros: job_ms * 1000, mean_work: JOB.work, variable_percent: 0, is_lower_bound: false };
    let others = WorkReport { service_time: Some(time), ..WorkReport::default() };
    NodeReport { is_active: true, workers: 1, others, jobs_ended: 1000, ..NodeReport::default() }
}

fn table(reports: [NodeReport; 2]) -> NodeTable {
    let mut nodes = NodeTable::default();
    for (index, report) in reports.into_iter().enumerate() {
        nodes.add(&index.to_string(), None);
        nodes.record_report(NOW, index, report);
    }
    nodes
}

fn choice(nodes: &NodeTable, job: JobSize) -> NodeIndex {
    nodes.best(NOW, job, &[0, 1]).unwrap().0
}

#[test]
fn queue_time_counts_the_earlier_jobs_of_all_clients() {
    for (jobs_ahead, expected) in [(0, [0.0, 0.25, 0.375]), (1, [0.25, 0.375, 0.5])] {
        let mut nodes = table([NodeReport { jobs_ahead, ..report(125) }; 2]);
        (0..3).for_each(|id| nodes.open_job(NOW, 0, id, JOB.work));
        assert_eq!([0, 1, 2].map(|id| nodes.queue_position(NOW, 0, id, JOB).1), expected);
    }
}

#[test]
fn failing_node_is_avoided_for_a_while_unless_it_is_the_only_one() {
    let mut nodes = table([report(10), report(500)]);
    nodes.record_failure(NOW, 0, JOB.work);
    assert_eq!([choice(&nodes, JOB), choice(&nodes, JobSize { work: JobWork(999), ..JOB })], [1, 0]);
    assert_eq!(nodes.best(NOW, JOB, &[0]).unwrap().0, 0);
    assert_eq!(nodes.best(NOW + EVIDENCE_TTL, JOB, &[0, 1]).unwrap().0, 0);
}

#[test]
fn client_stays_with_its_node_only_while_other_clients_are_active() {
    for (jobs, expected) in [(0, 1), (1, 0)] {
        let idle = report(40);
        let mut nodes = table([idle, NodeReport { others: WorkReport { jobs, ..idle.others }, ..idle }]);
        nodes.record_report(NOW, 1, idle);
        (nodes[0].last_job_at, nodes.node_with_freed_worker, nodes.jobs_since_trial) = (NOW, Some(0), 1000);
        assert_eq!(choice(&nodes, JOB), expected);
        assert_eq!(nodes.due_trial(NOW, JOB, true), None, "a copy would only delay the other client");
    }
}

#[test]
fn load_that_all_nodes_share_does_not_prevent_trials() {
    for shared in (0..1000).step_by(50) {
        for (own, expected) in [(0, Some(1)), (99, Some(1)), (100, None)] {
            let loaded = |job_ms, load| NodeReport { extra_load: NodeLoad::from_hundredths(load), ..report(job_ms) };
            let mut nodes = table([loaded(10, shared), loaded(300, shared + own)]);
            nodes.jobs_since_trial = 1000;
            assert_eq!(nodes.due_trial(NOW, JOB, true), expected, "load {shared} + {own}");
        }
    }
}

#[test]
fn unfinished_transfer_outweighs_earlier_measurements() {
    let (mut nodes, time) = (table([report(10), report(300)]), Duration::from_millis(100));
    (0..20).for_each(|sample| nodes.measure_link(NOW, sample % 2, |link| link.record_progress(NOW, 5_000_000, time)));
    assert_eq!(choice(&nodes, PHOTO), 0);
    nodes.measure_link(NOW, 0, |link| link.record_progress(NOW, 50_000, time));
    assert_eq!(choice(&nodes, PHOTO), 1);
}

#[test]
fn unmeasured_link_does_not_seem_faster_than_a_measured_one() {
    let mut nodes = table([report(1); 2]);
    nodes.open_job(NOW, 1, 0, PHOTO.work);
    nodes.measure_link(NOW, 0, |link| link.record_progress(NOW, PHOTO.bytes, Duration::from_millis(100)));
    assert_eq!(choice(&nodes, PHOTO), 0);
}

#[test]
fn one_slow_transfer_decides_only_beside_other_clients() {
    for (other_clients_seen_at, expected) in [(None, 0), (Some(NOW), 1)] {
        let mut nodes = table([report(1); 2]);
        nodes.other_clients_seen_at = other_clients_seen_at;
        for (index, milliseconds) in [(0, 80), (1, 40)] {
            let sent_at = NOW - Duration::from_millis(milliseconds);
            nodes.measure_link(NOW, index, |link| link.record_job(NOW, sent_at, Duration::ZERO, PHOTO.bytes, 1.0));
        }
        assert_eq!(choice(&nodes, PHOTO), expected);
    }
}
