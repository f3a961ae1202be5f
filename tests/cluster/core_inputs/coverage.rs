//! A checklist of the inputs of `NodeCore`. Their names are read from the source text, so a new method, variant or
//! field fails the test until it is listed here.
//!
//! Only the names are compared. The comments say where to find each input's test, and nothing verifies them.
//! "Simulator" marks inputs that the daemon never builds itself. They come from the core or the executor, which the
//! simulator runs.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const NODE_CORE: &str = "node/src/actor/node_core.rs";
const EVENTS: &str = "node/src/actor/node_core/events.rs";

#[test]
fn checklist_names_every_declared_input() {
    assert_listed(
        &methods(EVENTS),
        &[
            // measurements::idle_nodes
            "on_tick on_detailed_heartbeat",
            // causes::stalled_replication
            "on_raft_state",
            // causes::stopped_coordinator
            "on_stop",
        ],
    );
    assert_listed(
        &methods(NODE_CORE),
        &[
            // measurements::idle_nodes
            "schedule_tick",
            // causes::killed_follower
            "on_disconnect step",
            // causes::stopped_coordinator
            "receive election_to_record",
            // membership::cluster_grows_to_three_voters_and_shrinks_to_one
            "on_membership_change",
            // Simulator
            "tick on_raft_change on_heartbeat on_load_report",
        ],
    );

    assert_listed(
        &members(NODE_CORE, "struct NodeTickMeasurements"),
        &[
            // node_failures::least_loaded_node_wins_and_result_is_logged
            "load",
            // measurements::jobs
            "workers jobs_accepted",
            // Simulator
            "pressure last_append disk_waits unconfirmed round_trip",
        ],
    );
    assert_listed(
        &members(EVENTS, "struct RaftTimings"),
        &[
            // measurements::idle_nodes
            "last_append quorum_ack_age round_trip",
            // causes::stalled_disk
            "disk_wait",
            // causes::stalled_replication
            "quorum_wait",
        ],
    );
    assert_listed(
        &members("base/src/protocol/peer_frame.rs", "struct HeartbeatDetails"),
        &[
            // measurements::idle_nodes
            "acks sparse_interval",
            // measurements::jobs
            "report",
        ],
    );
    assert_listed(
        &members("node/src/actor/outgoing_heartbeat.rs", "struct HeartbeatInputs"),
        &[
            // measurements::idle_nodes
            "member view last_log acks agreeing_peers",
            // measurements::jobs
            "workers sample",
            // measurements::skewed_clock
            "unix_ms",
            // measurements::muted_coordinator
            "sequence",
            // causes::stalled_disk
            "disk_wait",
        ],
    );

    // Each of these variants holds one of the enums below.
    assert_listed(
        &members("node/src/actor/node_core/routing.rs", "enum NodeCoreInput"),
        &[
            // Simulator
            "Election Liveness Recovery Failure",
        ],
    );
    assert_listed(
        &members("core/src/election/inputs_and_effects.rs", "enum ElectionInput"),
        &[
            // node_failures::wiped_node_does_not_participate_and_logs_hint
            "NotAMember",
            // membership::running_node_with_stale_data_can_be_replaced
            "OldCopy",
            // causes::removed_coordinator
            "GiveUpLead",
            // Simulator
            "Tick Raft Own Suspected Trusted Heartbeat Learned Found Received Disk Entries",
            "RoundTrip HandOverRefused CampaignRefused",
        ],
    );
    assert_listed(
        &members("core/src/failure_detector/mod.rs", "enum FailureDetectorInput"),
        &[
            // causes::killed_follower
            "Closed Probed",
            // Simulator
            "Tick Heard Resumed Asked Peers Follows Appended",
        ],
    );
    assert_listed(
        &members("core/src/node_lifecycle.rs", "enum NodeRecoveryInput"),
        &[
            // node_failures::failed_node_is_unresponsive_and_recovers_via_state_sync
            "Synced",
            // Simulator
            "Tick Outsider Failed FailureOver Stop Coordinator ActivePeers Applied",
        ],
    );
    assert_listed(
        &members("core/src/failure_injection.rs", "enum FailureInjectorInput"),
        &[
            // node_failures::single_node_recovers_from_failure
            "Command End",
            // Simulator
            "Tick",
        ],
    );
}

/// Each line of `checklist` holds names, separated by spaces.
#[track_caller]
fn assert_listed(declared: &BTreeSet<String>, checklist: &[&str]) {
    let listed: BTreeSet<String> = checklist.iter().flat_map(|line| line.split(' ')).map(str::to_owned).collect();
    assert_eq!(*declared, listed, "write a test for each new input, and update the checklist");
}

/// Reads the methods through which other modules change a `NodeCore`.
fn methods(file: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for method in read_body(file, "impl NodeCore").split("\n    pub fn ").skip(1) {
        let (signature, _body) = method.split_once('{').unwrap();
        if signature.contains("&mut self") {
            names.insert(leading_name(signature));
        }
    }
    names
}

/// Reads the fields of a struct, or the variants of an enum.
fn members(file: &str, declaration: &str) -> BTreeSet<String> {
    let body = read_body(file, declaration).replace("pub ", "");
    let lines = body.lines().filter_map(|line| line.strip_prefix("    "));
    lines.map(leading_name).filter(|name| !name.is_empty()).collect()
}

/// Returns the text between the braces of a declaration, with `pub` in place of `pub(crate)`.
fn read_body(file: &str, declaration: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates").join(file);
    let source = fs::read_to_string(path).unwrap();
    let (_, rest) = source.split_once(&format!("{declaration} {{")).unwrap();
    let (body, _) = rest.split_once("\n}").unwrap();
    body.replace("pub(crate)", "pub")
}

fn leading_name(text: &str) -> String {
    text.chars().take_while(|character| character.is_alphanumeric() || *character == '_').collect()
}
