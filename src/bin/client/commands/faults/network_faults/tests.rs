//! Tests for node group parsing and link faults.

use image_cloud_protocol::network_faults::NetworkLinkFault;

use super::*;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

fn parse_groups(text: &str) -> PartitionGroups {
    text.parse().unwrap()
}

fn unreachable_report(node: Option<NodeId>) -> NodeStatusResult {
    NodeStatusResult { address: "http://127.0.0.1:9".into(), node, result: Err("no response within 500 ms".into()) }
}

#[test]
fn slashes_separate_groups() {
    assert_eq!(parse_groups("1,2/3").pairs(), [(ONE, THREE), (TWO, THREE)]);
    assert_eq!(parse_groups("1/2/3").pairs(), [(ONE, TWO), (ONE, THREE), (TWO, THREE)]);
    assert_eq!(parse_groups("3,1/2").to_string(), "1,3 / 2");
}

#[test]
fn invalid_groups_have_specific_errors() {
    for (text, expected) in [
        ("1,2", "has only one group"),
        ("1,2/", "has an empty group"),
        ("/1", "has an empty group"),
        ("", "has an empty group"),
        ("1,2/2,3", "node 2 is listed twice"),
        ("1,1/2", "node 1 is listed twice"),
        ("1,x/2", "\"x\" is not a node ID"),
        ("1,/2", "\"\" is not a node ID"),
        ("0/1", "\"0\" is not a node ID"),
    ] {
        let error = text.parse::<PartitionGroups>().unwrap_err();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn cut_applies_to_both_ends_and_delay_to_sender() {
    let mut faults = NetworkLinkFaults::default();
    faults.cut(ONE, TWO);
    assert_eq!(faults.for_node(ONE), [NetworkLinkFault { cut_out: true, ..NetworkLinkFault::none(TWO) }]);
    assert_eq!(faults.for_node(TWO), [NetworkLinkFault { cut_in: true, ..NetworkLinkFault::none(ONE) }]);
    let delay = NetworkLinkFault { delay_ms: 50, ..NetworkLinkFault::none(THREE) };
    faults.slow(ONE, THREE, delay);
    assert_eq!(faults.for_node(ONE).len(), 2);
    assert_eq!(faults.for_node(THREE), []);
}

/// A new partition replaces the cuts but keeps the delays; a new delay keeps the cuts.
#[test]
fn cuts_and_delays_are_independent() {
    let mut faults = NetworkLinkFaults::default();
    let delay = NetworkLinkFault { delay_ms: 50, loss: 0.5, ..NetworkLinkFault::none(TWO) };
    faults.cut(ONE, TWO);
    faults.slow(ONE, TWO, delay);
    assert_eq!(faults.for_node(ONE), [NetworkLinkFault { cut_out: true, ..delay }]);
    faults.join();
    assert_eq!(faults.for_node(ONE), [delay]);
    assert_eq!(faults.for_node(TWO), []);
}

/// A configured node counts as known even if it is unreachable. An unreachable address without a node ID is reported
/// separately.
#[test]
fn unreachable_nodes_are_accepted_and_unknown_nodes_rejected() {
    let editor = LinkFaultEditor::from_reports(&[unreachable_report(Some(ONE)), unreachable_report(None)]);
    assert!(editor.ensure_known(&[ONE].into()).is_ok());
    let error = editor.ensure_known(&[ONE, THREE].into()).unwrap_err();
    assert_eq!(error.exit, CliExitCode::NotFound);
    assert!(error.message.unwrap().contains("unknown node 3"));
    assert_eq!(editor.unknown_addresses.len(), 1);
}
