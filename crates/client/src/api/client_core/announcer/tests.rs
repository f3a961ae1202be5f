use image_cloud_protocol::id::{RequestId, Term};
use image_cloud_protocol::job::{EncryptionRequest, ImageJobKind};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};

use super::*;
use crate::api::client_core::{CallKind, CallSpec, RetryRules};
use crate::api::placement_policy::PlacementPolicy;
use crate::api::settings::{ClientSettings, NodeAddress};

const NOW: MonotonicTime = MonotonicTime(1_000_000);

/// Returns a core that has queued one job per purpose for its only node. Calls are numbered from 0.
fn core_with_jobs(purposes: &[Purpose]) -> ClientCore {
    let nodes = vec![NodeAddress { node: Some(NodeId(1)), url: "a".into() }];
    let mut core = ClientCore::new(ClientSettings::new(nodes, 0).into(), 0);
    for (number, purpose) in purposes.iter().enumerate() {
        let request_id = RequestId((number as u128).to_be_bytes());
        let request = EncryptionRequest { request_id, operation: ImageJobKind::Seal, size_bytes: 1000 };
        let kind = CallKind::Job(AnnouncedJob { request, signer: None }, PlacementPolicy::Load);
        let spec = CallSpec { kind, rules: RetryRules::for_job(&core.settings), started_at: NOW, preferred: None };
        let mut call = Call::new(number as u64, spec, None);
        let pending = core.announce(NOW, &call, *purpose);
        call.round = Some(AnnouncementRound {
            started_at: NOW,
            awaited_coordinator: None,
            pending,
            responses: Vec::new(),
            rejection: None,
            foreign_node_error: None,
        });
        core.calls.insert(call.id, Box::new(call));
    }
    core
}

fn send(core: &mut ClientCore, now: MonotonicTime) -> Announcement {
    core.send_announcements(now);
    let Some(ClientEffect::Announce(announcement)) = core.effects.pop() else { panic!("no announcement was due") };
    announcement
}

#[test]
fn failed_announcement_wakes_the_jobs_that_are_queued_behind_it() {
    let job_count = JobAnnouncementBatch::MAX_REQUESTS + 1;
    let mut core = core_with_jobs(&vec![Purpose::Placement { is_urgent: true }; job_count]);
    let announcement = send(&mut core, NOW);
    core.on_announced(NOW, announcement.id, Err(NodeRequestError::Timeout(RESPONSE_TIMEOUT)));
    assert_eq!(core.ready.len(), job_count);
}

#[test]
fn each_job_of_a_batch_gets_its_own_placement_even_if_another_was_dropped() {
    let mut core = core_with_jobs(&[Purpose::Placement { is_urgent: false }; 4]);
    let announcement = send(&mut core, NOW);
    core.calls.remove(&1);
    let responses = announcement.requests.iter().zip([7, 5, 8, 6]).map(|(request, node)| EncryptionResponse {
        request_id: request.request_id,
        node: NodeId(1),
        state: NodeState::Active,
        load: 0.5.into(),
        coordinator: Some(ElectedCoordinator { term: Term(4), node: NodeId(1) }),
        placement: Some(NodeId(node)),
    });
    core.on_announced(NOW, announcement.id, Ok((responses.collect(), None)));

    for (id, node) in [(0, 7), (2, 8), (3, 6)] {
        let call = &core.calls[&id];
        let response = &call.round.as_ref().unwrap().responses[0];
        assert_eq!(response.request_id, call.balanced_job().unwrap().0.request.request_id);
        assert_eq!(response.placement, Some(NodeId(node)));
    }
    assert_eq!(core.ready, BTreeSet::from([0, 2, 3]));
}

#[test]
fn choices_are_announced_in_the_order_of_their_jobs() {
    let placement = Purpose::Placement { is_urgent: true };
    let mut core =
        core_with_jobs(&[Purpose::Choice(NodeId(3)), Purpose::Report, placement, Purpose::Choice(NodeId(2))]);
    let announcement = send(&mut core, NOW);
    let numbers: Vec<u8> = announcement.requests.iter().map(|request| request.request_id.0[15]).collect();
    assert_eq!(numbers, [0, 2, 3]);
    assert_eq!(announcement.hints.chosen, [Some(NodeId(3)), None, Some(NodeId(2))]);
}

#[test]
fn full_batch_is_sent_immediately_and_the_rest_follows() {
    let mut core = core_with_jobs(&[Purpose::Choice(NodeId(1)); JobAnnouncementBatch::MAX_REQUESTS + 2]);
    let first = send(&mut core, NOW);
    assert_eq!(first.requests.len(), JobAnnouncementBatch::MAX_REQUESTS);
    core.on_announced(NOW, first.id, Ok((Vec::new(), None)));
    assert_eq!(send(&mut core, NOW + 2 * BATCH_INTERVAL).requests.len(), 2);
}
