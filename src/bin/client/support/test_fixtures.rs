//! Helpers for the unit tests of several commands.

use comfy_table::{Cell, Row, Table};
use image_cloud_client::NodeStatusResult;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::election::ElectionCause;
use image_cloud_protocol::id::{ImageId, Incarnation, LogPosition, NodeId, NodeLoad, Term};
use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxItemState};
use image_cloud_protocol::status::{ElectedCoordinator, NodeResources, NodeState, NodeStatus, PeerStatus, RaftRole};
use image_cloud_protocol::user::{PublicKey, UnixMillis, User, UserPublicKeys};
use image_cloud_sharing::DecryptedInboxItem;

/// Returns the header and the rows of a table, with `|` between the cells.
pub fn table_rows(table: &Table) -> Vec<String> {
    let join_cells = |row: &Row| row.cell_iter().map(Cell::content).collect::<Vec<_>>().join("|");
    table.header().into_iter().chain(table.row_iter()).map(join_cells).collect()
}

/// Returns a user whose keys and ID depend on the first letter of the name.
pub fn user(name: &str) -> User {
    let key = PublicKey([name.as_bytes()[0]; 32]);
    let keys = UserPublicKeys { signing: key, agreement: key };
    User { id: keys.user(), name: name.to_owned(), keys, is_expelled: false, reset: None }
}

/// Returns item 7, which Alice has sent to Bob about cat.jpg.
pub fn inbox_item(kind: InboxItemKind, state: InboxItemState) -> DecryptedInboxItem {
    let item = InboxItem {
        number: 7,
        from: user("alice"),
        to: Some(user("bob")),
        image: ImageId([1; 32]),
        at: UnixMillis(100_000_000),
        until: UnixMillis(900_000_000),
        kind,
        state,
        name: String::new(),
        left: Some(4),
        presence: None,
        blob: None,
    };
    DecryptedInboxItem { item, image_name: Some("cat.jpg".to_owned()) }
}

/// `coordinator` is the term and the node ID.
pub fn reachable_report(node: u16, applied: u64, coordinator: (u64, u16), peers: Vec<PeerStatus>) -> NodeStatusResult {
    let status = NodeStatus {
        node: NodeId(node),
        incarnation: Incarnation(1),
        address: format!("127.0.0.1:800{node}"),
        version: "0.1.0".into(),
        level: ClusterVersion::OLDEST,
        newest_level: ClusterVersion::OLDEST,
        state: NodeState::Active,
        stands_by: false,
        is_outsider: false,
        old_copy: None,
        lost_majority: Vec::new(),
        role: RaftRole::Follower,
        term: Term(coordinator.0),
        coordinator: Some(ElectedCoordinator { term: Term(coordinator.0), node: NodeId(coordinator.1) }),
        without_quorum_ms: None,
        cause: Some(if coordinator.0 == 4 { ElectionCause::PlannedStop } else { ElectionCause::Silence }),
        load: NodeLoad::from(0.5),
        load_parts: None,
        added_load: None,
        planned_transfer: None,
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
        resources: NodeResources::default(),
        warnings: Vec::new(),
        peers,
    };
    NodeStatusResult { address: format!("http://127.0.0.1:800{node}"), node: Some(NodeId(node)), result: Ok(status) }
}

pub fn unreachable_report(node: Option<u16>) -> NodeStatusResult {
    NodeStatusResult { address: "http://127.0.0.1:9".into(), node: node.map(NodeId), result: Err("no response".into()) }
}
