//! Follows one photo on its way to laptop A, while laptop B is idle. Times are in milliseconds since it was sent.

use image_cloud_protocol::id::{NodeId, RequestId};
use image_cloud_protocol::job::{EncryptionRequest, ImageJobKind};
use image_cloud_protocol::load::{ServiceTime, WorkReport};
use image_cloud_protocol::placement::NodeReport;
use image_cloud_protocol::upload_progress::UploadReport;

use super::*;
use crate::api::client_core::next_action::Action;
use crate::api::client_core::window::Demand;
use crate::api::client_core::{
    AnnouncedJob, CallId, CallKind, CallSpec, ClientInput, Progress, ResponseHead, RetryRules,
};
use crate::api::placement_policy::PlacementPolicy;
use crate::api::settings::{ClientSettings, NodeAddress};

const A: NodeIndex = 0;
const B: NodeIndex = 1;
const ID: CallId = 0;
const ALL: u64 = 1_000_000;
const HALF: u64 = ALL / 2;

#[derive(Debug, PartialEq)]
enum Hedge {
    No,
    Paid,
    Free,
}

struct Photo {
    core: ClientCore,
    job_ms: u64,
    /// The jobs of other clients that are ahead at laptop A.
    jobs_ahead: u32,
}

fn at(milliseconds: u64) -> MonotonicTime {
    MonotonicTime::from_millis(100_000 + milliseconds)
}

fn job() -> AnnouncedJob {
    let request = EncryptionRequest { request_id: RequestId([0; 16]), operation: ImageJobKind::Seal, size_bytes: ALL };
    AnnouncedJob { request, signer: None }
}

impl Photo {
    fn on_fast_link() -> Photo {
        Photo::after_upload_of(Duration::from_millis(20))
    }

    /// Sends the photo, 20 s after another one went to laptop B.
    fn after_upload_of(upload_time: Duration) -> Photo {
        let nodes = [1, 2].map(|id| NodeAddress { node: Some(NodeId(id)), url: id.to_string() }).into();
        let core = ClientCore::new(ClientSettings::new(nodes, 0).into(), 0);
        let mut photo = Photo { core, job_ms: 80, jobs_ahead: 0 };
        let start = at(0) - Duration::from_secs(20);
        photo.send(start, B);
        let id = photo.attempt().id;
        let work = Duration::from_millis(photo.job_ms);
        let head = ResponseHead { queue_and_work: Some((Duration::ZERO, work)), ..ResponseHead::default() };
        let end = start + upload_time + work;
        photo.core.step(end, ClientInput::Progress(id, Progress::Response(head)));
        photo.core.step(end, ClientInput::Ended(ID, id, Ok(())));
        photo.core.nodes[B].report.is_active = false;
        photo.send(at(0), A);
        photo
    }

    /// The photo arrives at 50 ms.
    fn in_queue(jobs_ahead: u32) -> Photo {
        let mut photo = Photo { jobs_ahead, ..Photo::on_fast_link() };
        photo.probe(50, ALL);
        photo
    }

    /// The link to laptop A carries 0.5 Mbit/s.
    fn on_slow_link(until: u64) -> Photo {
        let mut photo = Photo::on_fast_link();
        for time in (500..=until).step_by(500) {
            photo.probe(time, 60 * time);
        }
        photo
    }

    fn send(&mut self, now: MonotonicTime, node: NodeIndex) {
        self.report(now, node);
        let kind = CallKind::Job(job(), PlacementPolicy::Load);
        let spec = CallSpec { kind, rules: RetryRules::for_job(&self.core.settings), started_at: now, preferred: None };
        self.core.step(now, ClientInput::Call(ID, Box::new(spec)));
    }

    fn attempt(&self) -> OpenAttempt {
        self.core.calls[&ID].open[0]
    }

    fn report(&mut self, now: MonotonicTime, node: NodeIndex) {
        let time = ServiceTime {
            mean_micros: 1000 * self.job_ms,
            mean_work: JobWork(ALL),
            variable_percent: 0,
            is_lower_bound: false,
        };
        let others = WorkReport { service_time: Some(time), ..WorkReport::default() };
        let jobs_ahead = if node == A { self.jobs_ahead } else { 0 };
        let report =
            NodeReport { is_active: true, workers: 1, others, jobs_ahead, jobs_ended: 1000, ..NodeReport::default() };
        self.core.nodes.record_report(now, node, report);
    }

    /// Laptop A responds to a probe with the bytes that it has received.
    fn probe(&mut self, time: u64, received: u64) -> &mut Photo {
        self.respond_to_probe(time, Some(received))
    }

    fn respond_to_probe(&mut self, time: u64, received: Option<u64>) -> &mut Photo {
        self.core.nodes[A].contact.start_probe(at(time));
        self.core.transfers.start_query(A);
        self.core.on_probed(at(time), "1", Ok(Some(UploadReport { received: vec![received], limits: None })));
        self
    }

    fn verdict(&mut self, time: u64) -> (Status, Hedge) {
        self.verdict_with_reports(time, &[A, B])
    }

    fn verdict_with_reports(&mut self, time: u64, reporting: &[NodeIndex]) -> (Status, Hedge) {
        for node in reporting {
            self.report(at(time), *node);
        }
        let call = &self.core.calls[&ID];
        let assessment = self.core.assess(at(time), &self.attempt(), call.rules.hedging, call.job_size());
        self.core.calls.get_mut(&ID).unwrap().open[0].assessment = assessment;
        let hedge = match self.core.decide(at(time), &self.core.calls[&ID]).action {
            Action::Start(next) if next.spends_budget => Hedge::Paid,
            Action::Start(_) => Hedge::Free,
            _ => Hedge::No,
        };
        (assessment.status, hedge)
    }
}

#[test]
fn job_leaves_a_long_queue_but_not_a_short_one() {
    assert_eq!(Photo::in_queue(10).verdict(100), (Status::Waiting, Hedge::Paid));
    assert_eq!(Photo::in_queue(2).verdict(100), (Status::Waiting, Hedge::No));
}

#[test]
fn queued_job_moves_only_on_fresh_reports_from_both_laptops() {
    for node in [A, B] {
        let mut photo = Photo::in_queue(10);
        photo.verdict(100);
        assert_eq!(photo.verdict_with_reports(500, &[node]), (Status::Waiting, Hedge::No));
        assert!(photo.attempt().assessment.needs_reports());
    }
}

#[test]
fn queued_job_stays_while_others_wait_for_the_link() {
    let mut photo = Photo::in_queue(10);
    photo.core.transfers.queue_upload(at(50), 99, 99, Demand::default(), Duration::ZERO);
    assert_eq!(photo.verdict(100), (Status::Waiting, Hedge::No));
}

#[test]
fn queued_job_does_not_move_to_a_laptop_that_fails_its_jobs() {
    let mut photo = Photo::in_queue(10);
    photo.core.nodes.record_failure(at(50), B, JobWork(0));
    assert_eq!(photo.verdict(100), (Status::Waiting, Hedge::No));
}

#[test]
fn job_that_advances_in_a_long_queue_is_not_overdue() {
    let mut photo = Photo::in_queue(25);
    photo.verdict(100);
    photo.jobs_ahead = 1;
    assert_eq!(photo.probe(2000, ALL).verdict(2000), (Status::Waiting, Hedge::No));
}

#[test]
fn job_may_take_four_times_as_long_as_predicted() {
    let mut photo = Photo { job_ms: 400, ..Photo::in_queue(0) };
    assert_eq!(photo.probe(1600, ALL).verdict(1600), (Status::Stalled, Hedge::No));
    assert_eq!(photo.probe(2000, ALL).verdict(2000), (Status::Stalled, Hedge::Paid));
}

#[test]
fn short_wait_is_not_worth_repeating_a_long_upload() {
    let mut photo = Photo::on_fast_link();
    photo.probe(900, HALF).probe(1000, ALL).probe(2500, ALL);
    assert_eq!(photo.verdict(2500), (Status::Stalled, Hedge::No));
}

#[test]
fn short_job_leaves_a_closed_laptop_before_it_is_silent() {
    let mut photo = Photo::in_queue(0);
    photo.core.nodes[A].contact.announcement_sent_at = Some(at(100));
    assert_eq!(photo.verdict(350), (Status::Stalled, Hedge::No));
    assert_eq!(photo.attempt().assessment.recheck_at, Some(at(375)));
    assert_eq!(photo.verdict(425), (Status::Stalled, Hedge::Free));
}

#[test]
fn unreported_upload_counts_as_moving_unless_the_link_is_known_to_be_fast() {
    assert_eq!(Photo::after_upload_of(Duration::from_millis(900)).verdict(400).0, Status::Moving);
    assert_eq!(Photo::on_fast_link().verdict(400).0, Status::Waiting);
    let new_client = ClientCore::new(ClientSettings::new(Vec::new(), 0).into(), 0);
    assert_eq!(new_client.transfers.usual_upload_time(), STALL_TIMEOUT);
}

#[test]
fn upload_that_delays_the_responses_is_no_failed_node() {
    let mut photo = Photo::on_fast_link();
    photo.core.nodes[A].contact.announcement_sent_at = Some(at(10));
    assert_eq!(photo.probe(400, HALF).verdict(900), (Status::Moving, Hedge::No));
    assert_eq!(photo.verdict(1300), (Status::Stalled, Hedge::Free));
}

#[test]
fn upload_leaves_a_laptop_with_weak_reception_after_three_seconds() {
    assert_eq!(Photo::on_slow_link(2500).verdict(2500), (Status::Moving, Hedge::No));
    let mut photo = Photo::on_slow_link(3000);
    assert_eq!(photo.verdict(3000), (Status::Slow, Hedge::Paid));
    assert!(photo.attempt().assessment.needs_reports());
}

#[test]
fn upload_stays_if_the_weak_reception_is_that_of_the_client() {
    let mut photo = Photo::on_slow_link(3000);
    photo.core.transfers.window.has_queue = true;
    assert_eq!(photo.verdict(3000), (Status::Moving, Hedge::No));

    let mut photo = Photo::on_slow_link(3000);
    photo.core.nodes[B].link.record_progress(at(3000), 60_000, Duration::from_secs(1));
    assert_eq!(photo.verdict(3000), (Status::Slow, Hedge::No));
}

#[test]
fn moving_upload_is_not_judged_by_the_other_transfers_to_its_node() {
    for other_transfers in 1..8 {
        let mut photo = Photo { jobs_ahead: 1, ..Photo::on_fast_link() };
        photo.core.nodes[B].link.record_progress(at(3000), ALL, Duration::from_secs(1));
        for time in (500..=3000).step_by(500) {
            photo.probe(time, 320 * time);
        }
        for id in 0..other_transfers {
            photo.core.nodes.open_job(at(3000), A, 100 + id, JobWork(ALL));
        }
        assert_eq!(photo.verdict(3000), (Status::Slow, Hedge::No), "beside {other_transfers} transfers");
    }
}

#[test]
fn nearly_complete_upload_outweighs_one_slow_measurement_of_its_link() {
    let mut photo = Photo::on_fast_link();
    photo.core.nodes[B].link.record_progress(at(3000), ALL, Duration::from_secs(1));
    photo.probe(1000, HALF).probe(2000, 950_000).probe(3000, 980_000);
    photo.core.nodes[A].link.record_progress(at(3000), 30_000, Duration::from_secs(1));
    assert_eq!(photo.verdict(3000), (Status::Slow, Hedge::No));
}

#[test]
fn paused_upload_is_stuck_after_one_second_or_nine_on_a_congested_link() {
    assert_eq!(Photo::on_fast_link().probe(100, HALF).probe(1100, HALF).verdict(1100), (Status::Stuck, Hedge::Paid));

    let mut photo = Photo::on_fast_link();
    photo.probe(600, HALF);
    photo.core.nodes[A].contact.overtaken_at = Some(at(600));
    for (time, status, hedge) in
        [(2500, Status::Moving, Hedge::No), (9000, Status::Slow, Hedge::Paid), (9600, Status::Stuck, Hedge::Free)]
    {
        photo.core.nodes.congested_at = Some(at(time));
        assert_eq!(photo.probe(time, HALF).verdict(time), (status, hedge));
        photo.core.transfers.tick(at(time), &mut photo.core.nodes);
        photo.core.nodes[A].contact.is_probe_open = false;
        assert_eq!(
            photo.core.transfers.window.is_idle(),
            status == Status::Stuck,
            "only a stuck upload frees its room"
        );
    }
}

#[test]
fn response_may_take_three_seconds_to_begin_on_a_congested_link() {
    let mut photo = Photo::on_fast_link();
    photo.probe(600, ALL);
    assert_eq!(photo.respond_to_probe(3500, None).verdict(3500), (Status::Moving, Hedge::No));
    assert_eq!(photo.respond_to_probe(3600, None).verdict(3600), (Status::Stuck, Hedge::Paid));

    // After half of the deadline, a hedge may go to another laptop, but it must not cancel the response.
    let mut photo = Photo::in_queue(0);
    photo.probe(14_000, ALL).core.nodes.congested_at = Some(at(14_000));
    assert_eq!(photo.respond_to_probe(16_000, None).verdict(16_000), (Status::Stalled, Hedge::Paid));
}

#[test]
fn next_photo_avoids_the_laptop_whose_link_is_backed_up() {
    // Both links carry 0.5 Mbit/s, and laptop B has the slower processor.
    let mut photo = Photo::on_slow_link(1000);
    photo.core.nodes.measure_link(at(1000), B, |link| link.record_progress(at(1000), 60_000, Duration::from_secs(1)));
    photo.report(at(1000), A);
    photo.job_ms = 5000;
    photo.report(at(1000), B);
    let size = JobSize { work: JobWork(10_000), bytes: 10_000 };
    assert_eq!(photo.core.nodes.best(at(1000), size, &[A, B]).unwrap().0, B);
}

#[test]
fn only_a_job_that_has_arrived_follows_a_winning_hedge_for_free() {
    for (received, hedge) in [(HALF, Hedge::Paid), (ALL, Hedge::Free)] {
        let mut photo = Photo::on_fast_link();
        photo.core.nodes[A].contact.overtaken_at = Some(at(1000));
        assert_eq!(photo.probe(100, received).probe(1500, received).verdict(1500).1, hedge);
    }
}

#[test]
fn trial_ends_on_a_slow_link_but_not_on_a_slow_worker() {
    for (mut photo, ends) in [(Photo::on_slow_link(1000), true), (Photo::in_queue(0), false)] {
        photo.core.calls.get_mut(&ID).unwrap().kind = CallKind::Trial(job());
        let action = photo.core.decide(at(1000), &photo.core.calls[&ID]).action;
        assert_eq!(matches!(action, Action::GiveUp(_)), ends);
    }
}
