//! Tests for the status table: rows for reachable, unreachable and unqueried nodes, plus the heading and footer.

use image_cloud_base::cli::ShellSyntax;
use image_cloud_client::NodeStatusResult;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{LogPosition, NodeId, NodeLoad, Term};
use image_cloud_protocol::load::{AddedLoad, LoadParts, PlannedTransfer};
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::status::{PeerStatus, RaftRole, StaleData};

use super::*;
use crate::support::test_fixtures::{reachable_report, table_rows, unreachable_report};

fn peer(node: u16, last_seen_ms: Option<u64>, load: f64) -> PeerStatus {
    PeerStatus {
        node: NodeId(node),
        address: None,
        state: NodeState::Active,
        load: NodeLoad::from(load),
        last_seen_ms,
        problem: None,
    }
}

#[test]
fn unreachable_node_shows_last_observed_state() {
    let overview = ClusterOverview::from_reports(&[
        unreachable_report(Some(2)),
        reachable_report(1, 40, (4, 1), vec![peer(2, Some(900), 0.25), peer(3, Some(5), 0.5)]),
        reachable_report(3, 38, (3, 2), vec![peer(2, Some(700), 0.75), peer(1, Some(4), 0.5)]),
    ]);
    assert_eq!(
        overview.coordinator,
        Some(ElectedCoordinator { term: Term(4), node: NodeId(1) }),
        "the highest term should win"
    );
    let rows: Vec<_> =
        overview.nodes.iter().map(|row| (row.node.unwrap().0, row.is_reachable, row.last_seen_ms, row.lag)).collect();
    assert_eq!(rows, [(1, true, None, Some(0)), (2, false, Some(700), None), (3, true, None, Some(2))]);
    assert_eq!(overview.nodes[1].load, Some(NodeLoad::from(0.75)));
    let table = render(&overview, None);
    let heading = "coordinator: node 1 since term 4 (the previous coordinator was shut down)";
    for expected in [heading, "unreachable (was Active)", "0.7 s ago", "[COORDINATOR]", "2+3"] {
        assert!(table.contains(expected), "{expected} in\n{table}");
    }
    assert_eq!(table.matches("[COORDINATOR]").count(), 1);
    let has_color = table.contains('\u{1b}');
    assert!(!has_color || StandardStream::Stdout.is_terminal(), "output should have no color without a terminal");
}

#[test]
fn load_parts_and_countdown_are_listed_below_the_table() {
    let mut reports = [1, 2].map(|node| reachable_report(node, 40, (4, 1), Vec::new()));
    let parts = LoadParts { jobs: 0.5.into(), ..LoadParts::default() };
    reports[1].result.as_mut().unwrap().load_parts = Some(parts);
    let status = reports[0].result.as_mut().unwrap();
    (status.load, status.load_parts) = (5.5.into(), Some(LoadParts { added: 5.0.into(), ..parts }));
    status.added_load = Some(AddedLoad { load: 5.0.into(), remaining_ms: 117_400 });
    status.planned_transfer = Some(PlannedTransfer { to: NodeId(2), remaining_ms: 27_400 });
    let table = render(&ClusterOverview::from_reports(&reports), None);
    let expected = "\nnode 1: load 5.50 = jobs 0.50 + CPU starvation 0.00 + added 5.00 (expires in 118 s)\n\
                    node 1 transfers leadership to node 2 in 28 s unless the loads change";
    assert!(table.contains(expected), "{table}");

    reports[0].result.as_mut().unwrap().added_load = Some(AddedLoad { load: 5.0.into(), remaining_ms: 19_000 });
    let table = render(&ClusterOverview::from_reports(&reports), None);
    assert!(table.contains("would transfer leadership to node 2 in 28 s, but its added load expires first"), "{table}");
}

#[test]
fn unqueried_peers_are_listed() {
    let overview = ClusterOverview::from_reports(&[reachable_report(
        1,
        40,
        (4, 3),
        vec![peer(2, None, 0.0), peer(3, Some(5), 0.5)],
    )]);
    let rows: Vec<_> = overview.nodes.iter().map(|row| (row.node.unwrap().0, row.state)).collect();
    assert_eq!(rows, [(1, Some(NodeState::Active)), (2, None), (3, Some(NodeState::Active))]);
    assert!(render(&overview, None).contains("never"));
}

#[test]
fn table_renders_when_all_nodes_are_unreachable() {
    let overview = ClusterOverview::from_reports(&[unreachable_report(None), unreachable_report(Some(1))]);
    assert_eq!(overview.nodes[0].node, Some(NodeId(1)));
    assert!(render(&overview, None).contains("coordinator: none confirmed"));
    assert!(serde_json::to_string(&overview).unwrap().contains("\"answers\":false"));
}

fn without_coordinator(node: u16, term: u64, without_quorum_ms: u64) -> NodeStatusResult {
    let mut report = reachable_report(node, 40, (term, node), Vec::new());
    let status = report.result.as_mut().unwrap();
    (status.coordinator, status.without_quorum_ms) = (None, Some(without_quorum_ms));
    report
}

#[test]
fn heading_explains_missing_coordinator() {
    let without_quorum =
        ClusterOverview::from_reports(&[without_coordinator(1, 4, 3_200), without_coordinator(2, 4, 2_900)]);
    assert!(
        render(&without_quorum, None).starts_with("coordinator: none confirmed, no quorum for 2.9 s\n"),
        "{}",
        render(&without_quorum, None)
    );
    let fresh_cluster = ClusterOverview::from_reports(&[without_coordinator(1, 0, 3_200), unreachable_report(Some(2))]);
    assert!(
        render(&fresh_cluster, None).starts_with("coordinator: none elected yet. Waiting for node 2\n"),
        "{}",
        render(&fresh_cluster, None)
    );
    let one_partitioned =
        ClusterOverview::from_reports(&[without_coordinator(1, 4, 3_200), reachable_report(2, 40, (5, 2), Vec::new())]);
    assert!(
        render(&one_partitioned, None).starts_with("coordinator: node 2 since term 5"),
        "{}",
        render(&one_partitioned, None)
    );
    assert!(render(&one_partitioned, None).contains("no coordinator for 3 s"), "{}", render(&one_partitioned, None));
    let mut report = without_coordinator(1, 4, 3_200);
    let problem = Some("10.0.0.2:9001 did not respond within 1500 ms".to_owned());
    report.result.as_mut().unwrap().peers = vec![PeerStatus { problem, ..peer(2, Some(3_300), 0.0) }];
    let output = render(&ClusterOverview::from_reports(&[report, reachable_report(2, 40, (5, 2), Vec::new())]), None);
    let reason = "\nnode 1 has had no coordinator for 3 s because it cannot reach node 2: 10.0.0.2:9001 did not respond \
         within 1500 ms";
    assert!(output.contains(reason), "{output}");
    // Two of five nodes remain. One still follows the other, which has already stepped down.
    let two_of_five =
        ClusterOverview::from_reports(&[without_coordinator(1, 4, 3_200), reachable_report(2, 40, (4, 1), Vec::new())]);
    assert!(
        render(&two_of_five, None).starts_with("coordinator: none confirmed, no quorum"),
        "{}",
        render(&two_of_five, None)
    );
}

/// Until its first election, a new cluster reports version 7.
#[test]
fn new_cluster_waits_for_missing_nodes_and_mentions_no_upgrade() {
    let output = |term, peers| {
        let mut report = without_coordinator(1, term, 3_200);
        let status = report.result.as_mut().unwrap();
        status.level = ClusterVersion::UNVERSIONED;
        status.peers = peers;
        render(
            &ClusterOverview::from_reports(&[report, unreachable_report(Some(2)), unreachable_report(Some(3))]),
            None,
        )
    };
    let alone = output(0, Vec::new());
    assert!(alone.contains("Waiting for nodes 2 and 3\n") && alone.contains("\nhint: start nodes 2 and 3"), "{alone}");
    assert!(!alone.contains("cluster version"), "{alone}");
    assert!(output(0, vec![peer(2, Some(5), 0.0)]).contains("Waiting for node 3\n"));
    let upgrading = output(4, Vec::new());
    assert!(upgrading.contains("cluster version") && !upgrading.contains("Waiting for"), "{upgrading}");
}

/// A node that lost its data appears to be catching up, but the cluster never admits it automatically.
#[test]
fn footer_suggests_command_to_admit_node() {
    let mut report = reachable_report(2, 0, (4, 1), Vec::new());
    report.result.as_mut().unwrap().is_outsider = true;
    for (peers, command) in [(vec![peer(2, None, 0.0)], "replace"), (Vec::new(), "add")] {
        let table =
            render(&ClusterOverview::from_reports(&[reachable_report(1, 40, (4, 1), peers), report.clone()]), None);
        assert!(table.contains(&format!("`client members {command} 2 127.0.0.1:8002`")), "{table}");
        assert_eq!(table.matches("client members").count(), 1, "{table}");
        assert!(!table.contains("\nnode 1"), "{table}");
    }
    // A node bound to all interfaces does not know its externally reachable address.
    report.result.as_mut().unwrap().address = "0.0.0.0:8001".to_owned();
    report.address = "https://node-2:8001".to_owned();
    let table = render(&ClusterOverview::from_reports(&[reachable_report(1, 40, (4, 1), Vec::new()), report]), None);
    assert!(table.contains("`client members add 2 node-2:8001`"), "{table}");
}

/// The commands must appear in execution order and include the node's address.
#[test]
fn footer_lists_recovery_steps_for_stale_data() {
    let mut report = reachable_report(2, 30, (4, 1), Vec::new());
    let status = report.result.as_mut().unwrap();
    let position = |length| LogPosition { term: Term(4), length };
    (status.is_outsider, status.old_copy) = (true, Some(StaleData { has: position(30), had: position(40) }));
    let table = render(&ClusterOverview::from_reports(&[reachable_report(1, 40, (4, 1), Vec::new()), report]), None);
    assert!(table.contains("\nnode 2 cannot join the cluster because its data is stale (log ends at 4-30"), "{table}");
    let commands =
        ["\nhint: stop the node", "`cloud-node reset 2`", "start it", "client members replace 2 127.0.0.1:8002"];
    let positions: Vec<_> = commands.iter().map(|command| table.find(command).expect(command)).collect();
    assert!(positions.is_sorted(), "{table}");
}

/// A removed node is permanently unreachable, and no member lists it as a peer.
#[test]
fn footer_reports_removed_node_still_in_config() {
    let table = |peers: &[u16]| {
        let peers =
            |node_id: u16| peers.iter().filter(|id| **id != node_id).map(|id| peer(*id, Some(5), 0.5)).collect();
        render(
            &ClusterOverview::from_reports(&[
                reachable_report(1, 40, (4, 1), peers(1)),
                reachable_report(2, 40, (4, 1), peers(2)),
                unreachable_report(Some(3)),
            ]),
            None,
        )
    };
    let output = table(&[1, 2]);
    assert!(output.contains("\nnode 3 is configured but is not a member"), "{output}");
    assert!(!output.contains("unreachable") && !output.contains("no response"), "{output}");
    let command = ShellSyntax::NATIVE.set_variable("CLOUD_NODES", "http://127.0.0.1:8001,http://127.0.0.1:8002");
    assert!(output.contains(&format!("`{command}`")), "{output}");
    assert!(!table(&[1, 2, 3]).contains("not a member"), "{}", table(&[1, 2, 3]));
}

/// `members replace` needs a quorum, so it is not suggested when a majority has lost its data.
#[test]
fn footer_reports_majority_data_loss() {
    let mut survivor = without_coordinator(1, 4, 3_200);
    survivor.result.as_mut().unwrap().lost_majority = vec![NodeId(2), NodeId(3)];
    let mut wiped = [without_coordinator(2, 0, 3_200), without_coordinator(3, 0, 3_200)];
    wiped.iter_mut().for_each(|report| report.result.as_mut().unwrap().is_outsider = true);
    let [second, third] = wiped;
    let table = render(&ClusterOverview::from_reports(&[survivor, second, third]), None);
    assert!(table.contains("\na majority of the members has lost its data (node 2, 3)"), "{table}");
    assert!(!table.contains("client members replace 2"), "{table}");
}

/// A partitioned coordinator still reports itself as leader, and takes about a second to detect the loss of quorum.
#[test]
fn stale_leader_is_not_shown_as_leader() {
    for without_quorum_ms in [None, Some(6_000)] {
        let mut without_quorum = reachable_report(3, 40, (4, 3), Vec::new());
        let status = without_quorum.result.as_mut().unwrap();
        (status.role, status.without_quorum_ms) = (RaftRole::Leader, without_quorum_ms);
        status.coordinator = status.coordinator.filter(|_| without_quorum_ms.is_none());
        let mut leader = reachable_report(1, 41, (5, 1), Vec::new());
        leader.result.as_mut().unwrap().role = RaftRole::Leader;
        let overview =
            ClusterOverview::from_reports(&[leader, reachable_report(2, 41, (5, 1), Vec::new()), without_quorum]);
        let table = render(&overview, None);
        assert_eq!(table.matches("leader").count(), 1, "{table}");
        let row = table.lines().find(|line| line.contains("127.0.0.1:8003")).unwrap();
        assert!(row.contains("partitioned, cannot commit"), "{table}");
        let json = serde_json::to_string(&overview).unwrap();
        assert_eq!(
            json.matches("\"role\":\"leader\"").count(),
            2,
            "JSON should contain each node's self-reported role: {json}"
        );
    }
}

/// Cut links appear in both the table output and the JSON.
#[test]
fn footer_lists_cut_links() {
    let mut report = reachable_report(1, 40, (4, 1), Vec::new());
    let cut = NetworkLinkFault { cut_in: true, cut_out: true, ..NetworkLinkFault::none(NodeId(3)) };
    report.result.as_mut().unwrap().faults = vec![cut];
    let overview = ClusterOverview::from_reports(&[report, reachable_report(2, 40, (4, 1), Vec::new())]);
    let table = render(&overview, None);
    assert!(table.ends_with("\nnode 1: link to node 3: cut in both directions"), "{table}");
    assert!(serde_json::to_string(&overview).unwrap().contains("\"faults\":[{\"peer\":3,\"cut_in\":true"));
}

/// Returns the advice for two running nodes of three that cannot connect to any peer. The membership has the hosts
/// 10.0.0.N, and the nodes listen on `subnet`.N.
fn advice_without_contact(subnet: &str, problem: &str) -> String {
    let unreachable_peer = |node| PeerStatus {
        address: Some(format!("10.0.0.{node}:8001")),
        problem: Some(format!("10.0.0.{node}:9001 {problem}")),
        ..peer(node, None, 0.0)
    };
    let reports = [(1, [2, 3]), (2, [1, 3])].map(|(node, peers)| {
        let mut report = reachable_report(node, 40, (3, 1), peers.map(unreachable_peer).into());
        let status = report.result.as_mut().unwrap();
        (status.coordinator, status.address) = (None, format!("{subnet}.{node}:8001"));
        report
    });
    ClusterOverview::from_reports(&reports).advice().join("\n")
}

#[test]
fn blocked_port_is_distinguished_from_changed_addresses() {
    let blocked = advice_without_contact("10.0.0", "did not respond within 1500 ms");
    assert!(blocked.contains("node 2: 10.0.0.2:9001 did not respond") && blocked.contains("firewall"), "{blocked}");
    let moved = advice_without_contact("192.168.43", "did not respond within 1500 ms");
    assert!(moved.contains("`cloud-node 2 --via 192.168.43.1`") && !moved.contains("firewall"), "{moved}");
    assert!(!advice_without_contact("10.0.0", "has an expired certificate").contains("firewall"));
}

#[test]
fn each_figure_is_in_its_column_and_only_the_coordinator_is_marked() {
    let overview = ClusterOverview::from_reports(&[
        reachable_report(1, 34, (4, 3), vec![peer(2, Some(900), 0.25), peer(3, Some(5), 0.5)]),
        unreachable_report(Some(2)),
        reachable_report(3, 40, (4, 3), vec![peer(1, Some(5), 0.5), peer(2, Some(950), 0.75)]),
    ]);
    let expected = [
        "NODE|ADDRESS|STATE|ROLE|TERM|LOAD|QUEUE|DONE|COMMIT|LAG|LAST SEEN",
        "1|127.0.0.1:8001|Active|follower|4|0.50|2+3|17|40|6|now",
        "2|127.0.0.1:9|unreachable|-|-|0.25|-|-|-|-|0.9 s ago",
        "3|127.0.0.1:8003|Active|coordinator|4|0.50|2+3|17|40|0|now",
    ];
    assert_eq!(table_rows(&status_table(&overview, TableLayout::Compact)), expected);
}
