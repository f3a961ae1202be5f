use image_cloud_protocol::status::ResourceWarningKind;

use super::*;
use crate::test_fixtures::{overview_of, peer, status};

#[test]
fn only_an_outsider_that_no_member_lists_is_new() {
    let outsider = |node| NodeStatus { is_outsider: true, ..status(node) };
    let overview = overview_of([NodeStatus { peers: vec![peer(2, 5)], ..status(1) }, outsider(2), outsider(3)]);
    assert_eq!([1, 2, 3, 4].map(|node| overview.is_new(NodeId(node))), [false, false, true, false]);
    assert_eq!(overview.advice_for(NodeId(1)), None);
    assert!(overview.advice_for(NodeId(3)).unwrap().contains("members add 3 node-3:8001"));
}

#[test]
fn identical_warnings_are_merged_with_their_earliest_start() {
    const HOUR_MS: u64 = 3_600_000;
    let warn = |node, text: &str, hour: u64| {
        let warning =
            NodeHealthWarning { about: ResourceWarningKind::Disk, text: text.into(), since_unix_ms: hour * HOUR_MS };
        NodeStatus { warnings: vec![warning], ..status(node) }
    };
    let overview = overview_of([warn(1, "full", 53), warn(2, "full", 52), warn(3, "slow", 51), warn(4, "full", 54)]);
    let expected = [
        format!("nodes 1, 2 and 4 have reported since {}: full", format_local(52 * HOUR_MS)),
        format!("node 3 has reported since {}: slow", format_local(51 * HOUR_MS)),
    ];
    assert_eq!(overview.warnings().collect::<Vec<_>>(), expected);
}

#[test]
fn problem_of_a_live_link_is_reported_once() {
    let lossy = |node, age_ms| PeerStatus { problem: Some("lossy".into()), ..peer(node, age_ms) };
    let overview = overview_of([
        NodeStatus { peers: vec![lossy(2, 5), lossy(3, 1000)], ..status(1) },
        NodeStatus { peers: vec![lossy(1, 5), peer(3, 5)], ..status(2) },
        NodeStatus { peers: vec![lossy(2, 999)], ..status(3) },
    ]);
    assert_eq!(overview.link_warnings(), ["node 1 to node 2: lossy", "node 3 to node 2: lossy"]);
}

#[test]
fn lag_counts_from_the_highest_commit() {
    let progress = |node, commit, applied| NodeStatus { commit, applied, ..status(node) };
    let overview = overview_of([progress(1, 45, 43), progress(2, 50, 49), progress(3, 30, 20)]);
    assert_eq!(overview.nodes.iter().filter_map(|row| row.lag).collect::<Vec<_>>(), [7, 1, 30]);
}
