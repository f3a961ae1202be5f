//! Tests of moves and of avoided nodes.

use image_cloud_base::protocol::load::ServiceTime;

use super::*;

const NOW: MonotonicTime = MonotonicTime::from_millis(10_000);
const JOB: JobSize = JobSize { work: JobWork(1000), bytes: 1000 };

/// A node with one worker and no jobs of other clients.
fn report(job_ms: u64) -> NodeReport {
    let time =
        ServiceTime { mean_micros: job_ms * 1000, mean_work: JOB.work, variable_percent: 0, is_lower_bound: false };
    let others = WorkReport { service_time: Some(time), ..WorkReport::default() };
    NodeReport { is_active: true, workers: 1, others, ..NodeReport::default() }
}

fn view_of(reports: [NodeReport; 2]) -> ClusterView {
    let mut view = ClusterView::new(2, 0);
    reports.into_iter().enumerate().for_each(|(index, report)| view.record_report(NOW, index, report));
    view.nodes.iter_mut().zip(1..).for_each(|(node, id)| node.id = Some(NodeId(id)));
    view
}

#[test]
fn only_jobs_that_would_finish_in_half_the_time_move() {
    let mut view = view_of([report(125); 2]);
    view.open(NOW, 1, JOB);
    let jobs = [(); 5].map(|()| view.open(NOW, 0, JOB));
    let targets = |upload_time| jobs.map(|job| view.better_node(NOW, &job, upload_time, |_| true));
    assert_eq!(targets(Duration::ZERO), [None, None, None, Some(1), Some(1)]);
    assert_eq!(targets(Duration::from_secs(1)), [None; 5], "another upload would take too long");
}

#[test]
fn job_behind_other_clients_moves_but_a_running_one_only_from_a_silent_node() {
    let mut view = view_of([report(500), report(50)]);
    let job = view.open(NOW, 0, JOB);
    let target =
        |view: &ClusterView, ms| view.better_node(NOW + Duration::from_millis(ms), &job, Duration::ZERO, |_| true);
    view.announce(NOW, 0);
    assert_eq!([target(&view, 200), target(&view, 300)], [None, Some(1)]);
    view.nodes[0].link.record_round_trip(NOW, Duration::from_millis(100));
    assert_eq!(target(&view, 300), None, "the link is merely saturated");
    view.record_announced(NOW, 0, None, Some(NodeReport { jobs_ahead: 1, ..report(500) }));
    assert_eq!(target(&view, 0), Some(1));
}

#[test]
fn failing_node_is_avoided_for_a_while_unless_it_is_the_only_one() {
    let mut view = view_of([report(10), report(500)]);
    view.avoid(NOW, 0, JOB.work);
    assert_eq!(view.choose(NOW, JOB, |_| true), Some(1));
    assert_eq!(view.choose(NOW, JobSize { work: JobWork(999), ..JOB }, |_| true), Some(0));
    assert_eq!(view.choose(NOW, JOB, |index| index == 0), Some(0));
    assert_eq!(view.choose(NOW + AVOID_TIME, JOB, |_| true), Some(0));
}

#[test]
fn client_without_current_reports_asks_all_nodes() {
    let view = view_of([report(10); 2]);
    assert_eq!(view.plan(NOW, JOB, |_| true), Plan::Send(0));
    assert_eq!(view.plan(NOW + 2 * MAX_REPORT_AGE, JOB, |_| true), Plan::AskAll);
}

#[test]
fn client_stays_with_its_node_only_while_other_clients_are_active() {
    for (other_jobs, expected) in [(0, 1), (1, 0)] {
        let idle = report(40);
        let mut view = view_of([idle, NodeReport { others: WorkReport { jobs: other_jobs, ..idle.others }, ..idle }]);
        view.record_report(NOW, 1, idle);
        for _ in 0..JOBS_PER_TRIAL {
            let job = view.open(NOW, 0, JOB);
            view.record_response(NOW, &job, Duration::ZERO);
            view.close(&job);
        }
        assert_eq!(view.choose(NOW, JOB, |_| true), Some(expected));
        assert_eq!(view.take_trial(NOW, JOB), None, "a copy would only delay the other client");
    }
}

#[test]
fn load_that_all_nodes_share_does_not_prevent_trials() {
    for shared in (0..1000).step_by(50) {
        for (own, expected) in [(0, Some(1)), (99, Some(1)), (100, None)] {
            let loaded = |job_ms, load| NodeReport { extra_load: NodeLoad::from_hundredths(load), ..report(job_ms) };
            let mut view = view_of([loaded(10, shared), loaded(300, shared + own)]);
            (0..JOBS_PER_TRIAL).for_each(|_| _ = view.open(NOW, 0, JOB));
            assert_eq!(view.take_trial(NOW, JOB), expected, "load {shared} + {own}");
        }
    }
}

#[test]
fn unfinished_transfer_outweighs_earlier_measurements() {
    let (mut view, photo) = (view_of([report(10), report(300)]), JobSize { work: JobWork(500_000), bytes: 500_000 });
    (0..20).for_each(|sample| view.record_progress(NOW, sample % 2, 5_000_000, Duration::from_millis(100)));
    assert_eq!(view.choose(NOW, photo, |_| true), Some(0));
    view.record_progress(NOW, 0, 50_000, Duration::from_millis(100));
    assert_eq!(view.choose(NOW, photo, |_| true), Some(1));
}

#[test]
fn unmeasured_link_does_not_seem_faster_than_a_measured_one() {
    let (mut view, photo) = (view_of([report(1); 2]), JobSize { work: JobWork(500_000), bytes: 500_000 });
    let [first, _] = [0, 1].map(|index| view.open(NOW, index, photo));
    let later = NOW + Duration::from_millis(200);
    view.record_response(later, &first, Duration::ZERO);
    view.close(&first);
    assert_eq!(view.choose(later, photo, |_| true), Some(0));
}
