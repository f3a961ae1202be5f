use image_cloud_client::ClientSettings;
use image_cloud_protocol::id::Term;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};

use super::*;
use crate::cluster::failure_scenario::{FailureEndTrigger, FailureScenarioSettings};
use crate::console::progress::ProgressBarVisibility;

/// Returns four nodes, of which node 2 is the coordinator.
fn snapshot(down: &[u16]) -> PolledClusterState {
    let state = |node| if down.contains(&node) { None } else { Some(NodeState::Active) };
    PolledClusterState {
        nodes: (1..=4).map(|node| (NodeId(node), state(node))).collect(),
        coordinator: Some(ElectedCoordinator { term: Term(1), node: NodeId(2) }),
    }
}

/// Returns a driver whose first failure has become due. Its clients never connect.
fn driver_with_nodes_down(down: &[u16]) -> FailureScenarioDriver {
    let mut scenario =
        FailureScenario::new(FailureScenarioSettings { total: 100, ending: FailureEndTrigger::OnCommand });
    let observed = build_observation(Duration::ZERO, 30, &snapshot(down));
    scenario.step(&observed, &crate::test_fixtures::members_of(&observed));
    let settings = ClientSettings::new(vec!["http://127.0.0.1:1".parse().unwrap()], 0);
    FailureScenarioDriver {
        cluster: Cluster::new(settings.clone()).unwrap(),
        inputs: None,
        observer: Arc::new(DemoClusterObserver::new(settings).unwrap()),
        counters: Arc::default(),
        progress: ProgressDisplay::new(0, ProgressBarVisibility::Hidden),
        scenario: Some(scenario),
        start: now(),
        troubles: Vec::new(),
        commanded: 0,
    }
}

#[tokio::test]
async fn skipped_failure_names_the_nodes_that_were_down() {
    let reason = |down: &[u16]| driver_with_nodes_down(down).quorum_skip_reason();
    assert_eq!(reason(&[]), None);
    assert!(reason(&[3]).unwrap().starts_with("node 3 was down"));
    assert!(reason(&[1, 4]).unwrap().starts_with("nodes 1 and 4 were down"));
}

#[tokio::test]
async fn error_of_a_command_is_dropped_once_its_failure_is_observed() {
    let mut driver = driver_with_nodes_down(&[]);
    let error = |node: u16| format!("cannot inject a failure into node {node} for 5.0 s: timeout");
    driver.troubles = vec![error(2), error(21)];
    driver.observer.start_measuring();
    driver.count_observed_failures();
    assert!(driver.has_failed_command());

    driver.observer.record_injection(NodeId(2), driver.observer.now_ms());
    driver.count_observed_failures();
    assert!(!driver.has_failed_command());
    assert_eq!(driver.troubles, [error(21)]);
}

#[test]
fn status_line_shows_failed_requests_only_if_there_are_any() {
    let line = |failed| status_line(None, 240.6, "  P95 9 ms", failed, &snapshot(&[]));
    assert_eq!(line(0), "241 req/s  P95 9 ms  nodes 1  2*  3  4");
    assert_eq!(line(1), "241 req/s  P95 9 ms  1 failed  nodes 1  2*  3  4");
}
