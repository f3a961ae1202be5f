//! Names the check for each input of `NodeCore`. The inputs are read from the source code, so a new method, variant or
//! field fails the test until it is listed here.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::{causes, measurements};
use crate::{load, membership, node_failures};

const NODE_CORE: &str = "node/src/actor/node_core.rs";
const EVENTS: &str = "node/src/actor/node_core/events.rs";

#[test]
fn every_input_has_a_check() {
    Inputs::methods(EVENTS)
        .checked_by(measurements::idle_nodes, "on_tick on_detailed_heartbeat")
        .checked_by(causes::stalled_replication, "on_raft_state")
        .checked_by(causes::stopped_coordinator, "on_stop")
        .checked_by(load::added_load_diverts_jobs_and_is_explained, "place_jobs")
        .shared_with_simulator("on_announcement")
        .assert_complete();
    Inputs::methods(NODE_CORE)
        .checked_by(measurements::idle_nodes, "schedule_tick")
        .checked_by(causes::killed_follower, "on_disconnect step")
        .checked_by(causes::stopped_coordinator, "receive election_to_record")
        .checked_by(membership::cluster_grows_to_three_voters_and_shrinks_to_one, "on_membership_change")
        .shared_with_simulator("tick on_raft_change on_heartbeat on_load_report")
        .assert_complete();

    Inputs::members(NODE_CORE, "struct NodeTickMeasurements")
        .checked_by(node_failures::least_loaded_node_wins_and_result_is_logged, "load")
        .checked_by(measurements::jobs, "workers jobs_accepted")
        .shared_with_simulator("pressure last_append disk_waits unconfirmed round_trip")
        .assert_complete();
    Inputs::members(EVENTS, "struct RaftTimings")
        .checked_by(measurements::idle_nodes, "last_append quorum_ack_age round_trip")
        .checked_by(causes::stalled_disk, "disk_wait")
        .checked_by(causes::stalled_replication, "quorum_wait")
        .assert_complete();
    Inputs::members(EVENTS, "struct HeartbeatDetails")
        .checked_by(measurements::idle_nodes, "acks sparse_interval")
        .checked_by(measurements::jobs, "report")
        .assert_complete();
    Inputs::members("node/src/actor/outgoing_heartbeat.rs", "struct HeartbeatInputs")
        .checked_by(measurements::idle_nodes, "member version view last_log acks agreeing_peers")
        .checked_by(measurements::jobs, "workers sample")
        .checked_by(measurements::skewed_clock, "unix_ms")
        .checked_by(measurements::muted_coordinator, "sequence")
        .checked_by(causes::stalled_disk, "disk_wait")
        .assert_complete();

    // Each of these variants holds one of the enums below.
    Inputs::members(NODE_CORE, "enum NodeCoreInput")
        .shared_with_simulator("Election Liveness Recovery Failure")
        .assert_complete();
    Inputs::members("core/src/election/inputs_and_effects.rs", "enum ElectionInput")
        .checked_by(node_failures::wiped_node_does_not_participate_and_logs_hint, "NotAMember")
        .checked_by(membership::running_node_with_stale_data_can_be_replaced, "OldCopy")
        .checked_by(causes::removed_coordinator, "GiveUpLead")
        .shared_with_simulator("Tick Raft Own Suspected Trusted Heartbeat Learned Found Received Disk Entries")
        .shared_with_simulator("RoundTrip HandOverRefused CampaignRefused")
        .assert_complete();
    Inputs::members("core/src/failure_detector/mod.rs", "enum FailureDetectorInput")
        .checked_by(causes::killed_follower, "Closed Probed")
        .shared_with_simulator("Tick Heard Resumed Asked Peers Follows Appended")
        .assert_complete();
    Inputs::members("core/src/node_lifecycle.rs", "enum NodeRecoveryInput")
        .checked_by(node_failures::failed_node_is_unresponsive_and_recovers_via_state_sync, "Synced")
        .shared_with_simulator("Tick Outsider Failed FailureOver Stop Coordinator ActivePeers Applied")
        .assert_complete();
    Inputs::members("core/src/failure_injection.rs", "enum FailureInjectorInput")
        .checked_by(node_failures::single_node_recovers_from_failure, "Command End")
        .shared_with_simulator("Tick")
        .assert_complete();
}

/// The inputs of one declaration that have not been listed yet.
#[must_use]
struct Inputs(BTreeSet<String>);

impl Inputs {
    /// Reads the methods through which other modules change a `NodeCore`.
    fn methods(file: &str) -> Inputs {
        let mut names = BTreeSet::new();
        for method in read_body(file, "impl NodeCore").split("\n    pub fn ").skip(1) {
            let (signature, _body) = method.split_once('{').unwrap();
            if signature.contains("&mut self") {
                names.insert(leading_name(signature));
            }
        }
        Inputs(names)
    }

    /// Reads the fields of a struct, or the variants of an enum.
    fn members(file: &str, declaration: &str) -> Inputs {
        let body = read_body(file, declaration).replace("pub ", "");
        let lines = body.lines().filter_map(|line| line.strip_prefix("    "));
        Inputs(lines.map(leading_name).filter(|name| !name.is_empty()).collect())
    }

    /// Lists inputs without which `_check` fails. The compiler verifies that the check exists.
    fn checked_by<F>(self, _check: F, names: &str) -> Inputs {
        self.without(names)
    }

    /// Lists inputs that the daemon never builds itself. They come from the core or the executor, which the simulator runs.
    fn shared_with_simulator(self, names: &str) -> Inputs {
        self.without(names)
    }

    fn without(mut self, names: &str) -> Inputs {
        for name in names.split(' ') {
            let was_present = self.0.remove(name);
            assert!(was_present, "{name} is not an input, or is listed twice");
        }
        self
    }

    #[track_caller]
    fn assert_complete(self) {
        assert!(self.0.is_empty(), "no test shows that {:?} reaches a real node's core", self.0);
    }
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
