use image_cloud_protocol::id::Incarnation;
use image_cloud_protocol::membership::{MemberList, MemberStatus};
use image_cloud_protocol::network_faults::NetworkLinkFault;

use super::*;
use crate::test_fixtures::{connect, json_response, start_node, status};

/// Nodes 1 to 7 are voters, and node 8 is a learner.
fn member_list() -> MemberList {
    let members = (1..=8).map(|node| MemberStatus {
        node: NodeId(node),
        incarnation: Incarnation(7),
        role: if node == 8 { MemberRole::Learner } else { MemberRole::Voter },
        address: String::new(),
        peer_address: String::new(),
        since_unix_ms: None,
        last_seen_ms: None,
        entries: None,
    });
    MemberList {
        node: NodeId(1),
        leads: true,
        commit: 1,
        entries: 1,
        is_changing: false,
        members: members.collect(),
        warnings: Vec::new(),
    }
}

#[tokio::test]
async fn only_active_voters_of_the_largest_partition_remain() {
    let cut = |peer| NetworkLinkFault { cut_in: true, cut_out: true, ..NetworkLinkFault::none(NodeId(peer)) };
    let mut nodes = Vec::new();
    for reported in [
        status(1),
        NodeStatus { faults: vec![cut(3), cut(4)], ..status(2) },
        NodeStatus { faults: vec![cut(2)], ..status(3) },
        NodeStatus { faults: vec![cut(2)], ..status(4) },
        NodeStatus { stands_by: true, ..status(5) },
        NodeStatus { state: NodeState::Stopping, ..status(6) },
        NodeStatus { without_quorum_ms: Some(900), ..status(7) },
        status(8),
    ] {
        let respond = move |path: &str| match path {
            route::STATUS => json_response(&reported),
            _ => json_response(&member_list()),
        };
        nodes.push(start_node(respond).await);
    }
    let cluster = connect(&nodes);
    let remaining = |ids: &[u16]| RemainingVoters {
        taking_part: ids.iter().copied().map(NodeId).collect(),
        majority: 4,
        voters: 7,
    };
    assert_eq!(cluster.remaining_voters(NodeId(1)).await.unwrap(), remaining(&[3, 4]));

    assert!(cluster.has_lost_quorum_since(&remaining(&[2, 3, 4, 5, 6])).await);
    assert!(!cluster.has_lost_quorum_since(&remaining(&[2, 3, 4, 5, 7])).await);
}
