//! Tests for the status table: rows for reachable, unreachable and unqueried nodes, plus the heading and footer.

use image_cloud_base::id::{Incarnation, Load, LogPosition, NodeId, Term};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::election::Cause;
use image_cloud_base::protocol::network_faults::LinkFault;
use image_cloud_base::protocol::status::{OldCopy, PeerStatus, RaftRole, Resources};
use image_cloud_client::NodeReport;

use super::*;

fn peer(node: u16, last_seen_ms: Option<u64>, load: f64) -> PeerStatus {
    PeerStatus {
        node: NodeId(node),
        address: None,
        state: NodeState::Active,
        load: Load::from(load),
        last_seen_ms,
        problem: None,
    }
}

fn answering(node: u16, applied: u64, coordinator: (u64, u16), peers: Vec<PeerStatus>) -> NodeReport {
    let status = NodeStatus {
        node: NodeId(node),
        incarnation: Incarnation(1),
        address: format!("127.0.0.1:800{node}"),
        version: "0.1.0".into(),
        level: Level::OLDEST,
        newest_level: Level::OLDEST,
        state: NodeState::Active,
        stands_by: false,
        is_outsider: false,
        old_copy: None,
        lost_majority: Vec::new(),
        role: RaftRole::Follower,
        term: Term(coordinator.0),
        coordinator: Some(Leadership { term: Term(coordinator.0), node: NodeId(coordinator.1) }),
        without_quorum_ms: None,
        cause: Some(if coordinator.0 == 4 { Cause::PlannedStop } else { Cause::Silence }),
        load: Load::from(0.5),
        workers: 2,
        queued: 3,
        running: 2,
        jobs_done: 17,
        jobs_refused: 0,
        repeats_answered: 0,
        placements: 0,
        commit: 40,
        applied,
        last_log: LogPosition::default(),
        uptime_ms: 1,
        cpu_ms: 1,
        memory_bytes: 1,
        cluster_id: None,
        faults: Vec::new(),
        wrong_clocks: Vec::new(),
        resources: Resources::default(),
        warnings: Vec::new(),
        peers,
    };
    NodeReport { address: format!("http://127.0.0.1:800{node}"), node: Some(NodeId(node)), result: Ok(status) }
}

fn silent(node: Option<u16>) -> NodeReport {
    NodeReport { address: "http://127.0.0.1:9".into(), node: node.map(NodeId), result: Err("no answer".into()) }
}

#[test]
fn a_silent_node_has_a_row_with_what_the_others_last_heard() {
    let view = Overview::of(&[
        silent(Some(2)),
        answering(1, 40, (4, 1), vec![peer(2, Some(900), 0.25), peer(3, Some(5), 0.5)]),
        answering(3, 38, (3, 2), vec![peer(2, Some(700), 0.75), peer(1, Some(4), 0.5)]),
    ]);
    assert_eq!(view.coordinator, Some(Leadership { term: Term(4), node: NodeId(1) }), "the highest term counts");
    let rows: Vec<_> =
        view.nodes.iter().map(|row| (row.node.unwrap().0, row.answers, row.last_seen_ms, row.lag)).collect();
    assert_eq!(rows, [(1, true, None, Some(0)), (2, false, Some(700), None), (3, true, None, Some(2))]);
    assert_eq!(view.nodes[1].load, Some(Load::from(0.75)));
    let table = text(&view, None);
    let heading = "coordinator: node 1 since term 4 (the one before was told to stop)";
    for part in [heading, "no answer (was Active)", "0.7 s ago", "[COORDINATOR]", "2+3"] {
        assert!(table.contains(part), "{part} in\n{table}");
    }
    assert_eq!(table.matches("[COORDINATOR]").count(), 1);
    assert!(!table.contains('\u{1b}'), "no colour where there is no terminal");
}

#[test]
fn nodes_that_were_not_asked_are_rows_too() {
    let view = Overview::of(&[answering(1, 40, (4, 3), vec![peer(2, None, 0.0), peer(3, Some(5), 0.5)])]);
    let rows: Vec<_> = view.nodes.iter().map(|row| (row.node.unwrap().0, row.state)).collect();
    assert_eq!(rows, [(1, Some(NodeState::Active)), (2, None), (3, Some(NodeState::Active))]);
    assert!(text(&view, None).contains("never"));
}

#[test]
fn a_cluster_without_answers_has_a_table_too() {
    let view = Overview::of(&[silent(None), silent(Some(1))]);
    assert_eq!(view.nodes[0].node, Some(NodeId(1)));
    assert!(text(&view, None).contains("coordinator: none confirmed"));
    assert!(serde_json::to_string(&view).unwrap().contains("\"answers\":false"));
}

fn without_coordinator(node: u16, term: u64, without_quorum_ms: u64) -> NodeReport {
    let mut report = answering(node, 40, (term, node), Vec::new());
    let status = report.result.as_mut().unwrap();
    (status.coordinator, status.without_quorum_ms) = (None, Some(without_quorum_ms));
    report
}

#[test]
fn the_heading_says_why_there_is_no_coordinator() {
    let without_quorum = Overview::of(&[without_coordinator(1, 4, 3_200), without_coordinator(2, 4, 2_900)]);
    assert!(
        text(&without_quorum, None).starts_with("coordinator: none confirmed, no quorum for 2.9 s\n"),
        "{}",
        text(&without_quorum, None)
    );
    let new = Overview::of(&[without_coordinator(1, 0, 3_200), silent(Some(2))]);
    assert!(text(&new, None).starts_with("coordinator: none, and no node that answers knows"), "{}", text(&new, None));
    let one_is_cut_off = Overview::of(&[without_coordinator(1, 4, 3_200), answering(2, 40, (5, 2), Vec::new())]);
    assert!(
        text(&one_is_cut_off, None).starts_with("coordinator: node 2 since term 5"),
        "{}",
        text(&one_is_cut_off, None)
    );
    assert!(text(&one_is_cut_off, None).contains("no coordinator for 3 s"), "{}", text(&one_is_cut_off, None));
    let mut report = without_coordinator(1, 4, 3_200);
    let problem = Some("10.0.0.2:9001 did not answer within 1500 ms".to_owned());
    report.result.as_mut().unwrap().peers = vec![PeerStatus { problem, ..peer(2, Some(3_300), 0.0) }];
    let said = text(&Overview::of(&[report, answering(2, 40, (5, 2), Vec::new())]), None);
    let why = "\nnode 1 has had no coordinator for 3 s, as it cannot reach node 2: 10.0.0.2:9001 did not answer within 1500 ms";
    assert!(said.contains(why), "{said}");
    // Two of five nodes remain. One still follows the other, which has already stepped down.
    let two_of_five = Overview::of(&[without_coordinator(1, 4, 3_200), answering(2, 40, (4, 1), Vec::new())]);
    assert!(
        text(&two_of_five, None).starts_with("coordinator: none confirmed, no quorum"),
        "{}",
        text(&two_of_five, None)
    );
}

/// A node that lost its data appears to be catching up, but the cluster never admits it automatically.
#[test]
fn the_command_that_admits_a_node_is_below_the_table() {
    let mut report = answering(2, 0, (4, 1), Vec::new());
    report.result.as_mut().unwrap().is_outsider = true;
    for (peers, command) in [(vec![peer(2, None, 0.0)], "replace"), (Vec::new(), "add")] {
        let table = text(&Overview::of(&[answering(1, 40, (4, 1), peers), report.clone()]), None);
        assert!(table.contains(&format!("`client members {command} 2 127.0.0.1:8002`")), "{table}");
        assert_eq!(table.matches("client members").count(), 1, "{table}");
        assert!(!table.contains("\nnode 1"), "{table}");
    }
    // A node bound to all interfaces does not know its externally reachable address.
    report.result.as_mut().unwrap().address = "0.0.0.0:8001".to_owned();
    report.address = "https://node-2:8001".to_owned();
    let table = text(&Overview::of(&[answering(1, 40, (4, 1), Vec::new()), report]), None);
    assert!(table.contains("`client members add 2 node-2:8001`"), "{table}");
}

/// The commands must appear in execution order and include the node's address.
#[test]
fn the_commands_for_an_older_copy_are_below_the_table() {
    let mut report = answering(2, 30, (4, 1), Vec::new());
    let status = report.result.as_mut().unwrap();
    let position = |length| LogPosition { term: Term(4), length };
    (status.is_outsider, status.old_copy) = (true, Some(OldCopy { has: position(30), had: position(40) }));
    let table = text(&Overview::of(&[answering(1, 40, (4, 1), Vec::new()), report]), None);
    assert!(table.contains("\nnode 2 has an older copy of its data (its log ends at 4-30"), "{table}");
    let commands = ["Stop it", "cloud-node reset 2 --yes", "start it", "client members replace 2 127.0.0.1:8002"];
    let places: Vec<_> = commands.iter().map(|command| table.find(command).expect(command)).collect();
    assert!(places.is_sorted(), "{table}");
}

/// A removed node is permanently unreachable, and no member lists it as a peer.
#[test]
fn a_removed_node_that_is_still_configured_is_named_below_the_table() {
    let table = |peers: &[u16]| {
        let peers = |me: u16| peers.iter().filter(|id| **id != me).map(|id| peer(*id, Some(5), 0.5)).collect();
        text(
            &Overview::of(&[answering(1, 40, (4, 1), peers(1)), answering(2, 40, (4, 1), peers(2)), silent(Some(3))]),
            None,
        )
    };
    let said = table(&[1, 2]);
    assert!(said.contains("\nnode 3 does not answer, and is no member"), "{said}");
    assert!(said.contains("`export CLOUD_NODES=http://127.0.0.1:8001,http://127.0.0.1:8002`"), "{said}");
    assert!(!table(&[1, 2, 3]).contains("no member"), "{}", table(&[1, 2, 3]));
}

/// `members replace` needs a quorum, so it is not suggested when a majority has lost its data.
#[test]
fn a_lost_majority_is_reported_below_the_table() {
    let mut survivor = without_coordinator(1, 4, 3_200);
    survivor.result.as_mut().unwrap().lost_majority = vec![NodeId(2), NodeId(3)];
    let mut wiped = [without_coordinator(2, 0, 3_200), without_coordinator(3, 0, 3_200)];
    wiped.iter_mut().for_each(|report| report.result.as_mut().unwrap().is_outsider = true);
    let [two, three] = wiped;
    let table = text(&Overview::of(&[survivor, two, three]), None);
    assert!(table.contains("\na majority of the members has lost its data (node 2, 3)"), "{table}");
    assert!(!table.contains("client members replace 2"), "{table}");
}

/// A partitioned coordinator still reports itself as leader, and takes about a second to detect the loss of quorum.
#[test]
fn only_one_node_leads() {
    for without_quorum_ms in [None, Some(6_000)] {
        let mut without_quorum = answering(3, 40, (4, 3), Vec::new());
        let status = without_quorum.result.as_mut().unwrap();
        (status.role, status.without_quorum_ms) = (RaftRole::Leader, without_quorum_ms);
        status.coordinator = status.coordinator.filter(|_| without_quorum_ms.is_none());
        let mut leader = answering(1, 41, (5, 1), Vec::new());
        leader.result.as_mut().unwrap().role = RaftRole::Leader;
        let view = Overview::of(&[leader, answering(2, 41, (5, 1), Vec::new()), without_quorum]);
        let table = text(&view, None);
        assert_eq!(table.matches("leader").count(), 1, "{table}");
        let row = table.lines().find(|line| line.contains("127.0.0.1:8003")).unwrap();
        assert!(row.contains("cut off, commits nothing"), "{table}");
        let json = serde_json::to_string(&view).unwrap();
        assert_eq!(json.matches("\"role\":\"leader\"").count(), 2, "programs read what the node says: {json}");
    }
}

/// Cut links appear in both the table output and the JSON.
#[test]
fn cut_links_are_listed_below_the_table() {
    let mut report = answering(1, 40, (4, 1), Vec::new());
    let cut = LinkFault { cut_in: true, cut_out: true, ..LinkFault::none(NodeId(3)) };
    report.result.as_mut().unwrap().faults = vec![cut];
    let view = Overview::of(&[report, answering(2, 40, (4, 1), Vec::new())]);
    let table = text(&view, None);
    assert!(table.ends_with("\nnode 1: link to node 3: cut both ways"), "{table}");
    assert!(serde_json::to_string(&view).unwrap().contains("\"faults\":[{\"peer\":3,\"cut_in\":true"));
}
