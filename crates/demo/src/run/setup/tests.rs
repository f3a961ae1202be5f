use futures::FutureExt;
use image_cloud_protocol::id::NodeId;

use super::*;
use crate::run::test_fixtures::prepared_run;
use crate::test_fixtures::parse_arguments;

#[tokio::test]
async fn down_waits_for_every_node_to_be_active() {
    let prepared = prepared_run(&[]);
    let PreparedLoadTest { observer, run, progress, .. } = &prepared;
    for (node, state) in [(1, NodeState::Active), (2, NodeState::Active), (3, NodeState::Recovering)] {
        observer.respond(node, state, Some(1));
        assert!(wait_for_all_nodes(observer, run, progress).now_or_never().is_none(), "{node}");
    }
    observer.respond(3, NodeState::Active, Some(1));
    wait_for_all_nodes(observer, run, progress).now_or_never().unwrap().unwrap();
}

#[tokio::test]
async fn only_nodes_that_are_not_ready_get_the_hint_to_start_them() {
    let prepared = prepared_run(&[]);
    let error = not_ready_error(&LocalClusterError::NotReady("timed out".to_owned()), &prepared);
    assert_eq!(error.exit_code(), 4);
    assert!(error.to_string().contains("timed out; hint: start them with `cloud-node up`"), "{error}");
    assert!(!not_ready_error(&LocalClusterError::NoPorts, &prepared).to_string().contains("hint"));
}

#[test]
fn one_active_node_is_enough_after_the_grace_period() {
    let cluster =
        |state| PolledClusterState { nodes: [(NodeId(1), None), (NodeId(2), Some(state))].into(), coordinator: None };
    let grace_ends = [None, Some(MonotonicTime(u64::MAX)), Some(MonotonicTime(0))];
    assert_eq!(grace_ends.map(|end| is_ready(&cluster(NodeState::Active), 1, end)), [false, false, true]);
    assert_eq!(grace_ends.map(|end| is_ready(&cluster(NodeState::Recovering), 1, end)), [false; 3]);
}

#[test]
fn down_must_leave_one_of_the_discovered_nodes() {
    let conditions = parse_arguments(&["--down", "3"]);
    assert_eq!([3, 4].map(|nodes| check_down_leaves_a_node(&conditions, nodes).is_ok()), [false, true]);
    let text = check_down_leaves_a_node(&conditions, 2).unwrap_err().to_string();
    assert!(text.starts_with("--down 3 leaves no node running in a cluster of 2 nodes;"), "{text}");
}

#[test]
fn open_files_limit_the_requests_in_flight_only_with_a_rate() {
    let limit = |words: &[&str]| max_in_flight(&parse_arguments(words), 3, generator_limits::files_needed(300, 3));
    assert_eq!([limit(&["-c", "7"]), limit(&["-c", "7", "-r", "5"])], [7, 300]);
}
