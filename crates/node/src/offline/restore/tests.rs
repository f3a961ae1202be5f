//! Which data on this machine prevents a restore or a rescue.

use image_cloud_core::ledger::Ledger;
use image_cloud_protocol::codec::encode_snapshot;
use image_cloud_protocol::election::ElectionResult;
use image_cloud_protocol::id::{LogPosition, Term};

use super::*;

const CLUSTER: ClusterId = ClusterId([7; 32]);

fn former_addresses(node: u64) -> MemberAddresses {
    ConfiguredNode::localhost(100 + node as u16).addresses()
}

/// The state of voters 1 to 7 after `length` log entries.
fn replica(length: u64, removed: &[MemberId]) -> ExportedState {
    let members = (1..=7_u64).map(|node| (MemberId::from(node), former_addresses(node))).collect();
    // The oldest snapshot format is the simplest one.
    let state = (Some(CLUSTER), Vec::<ElectionResult>::new(), Ledger::default(), removed.to_vec());
    ExportedState::read(LogPosition { term: Term(1), length }, members, &encode_snapshot(&state).unwrap()).unwrap()
}

fn peer(node: u64, length: u64) -> LocalPeer {
    LocalPeer { member: node.into(), replica: replica(length, &[]) }
}

/// Recovers node 1 from 50 log entries, which include the removal of node 8.
fn plan() -> DisasterRecoveryPlan {
    DisasterRecoveryPlan {
        node: NodeId(1),
        addresses: former_addresses(1),
        path: PathBuf::new(),
        cluster: CLUSTER,
        replica: replica(50, &[MemberId::from(8)]),
        source: DisasterRecoverySource::Backup { created_unix_ms: 0, secrets: None },
        images: None,
    }
}

#[track_caller]
fn assert_rejected(result: Result<(), DisasterRecoveryError>, expected: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

#[test]
fn backup_is_rejected_for_data_that_is_as_recent_or_unknown() {
    plan().check_backup_is_newest(vec![peer(2, 49), peer(8, 10)]).unwrap();
    let peers = vec![peer(2, 49), peer(3, 50), peer(4, 51), peer(9, 10)];
    assert_rejected(plan().check_backup_is_newest(peers), "data for nodes 3, 4 and 9 that");
}

#[test]
fn rescue_is_rejected_while_a_majority_has_current_data() {
    let check = |is_stale| {
        let peers = vec![peer(2, 48), peer(3, 49), peer(4, 50), peer(9, 60)];
        plan().check_rescue_is_safe(MemberId::from(1), is_stale, peers)
    };
    assert_rejected(check(false), "nodes 2, 3 and 4, which forms a majority with node 1;");
    check(true).unwrap();
}

#[test]
fn rescue_names_the_node_to_use_instead() {
    let check = |peers| plan().check_rescue_is_safe(MemberId::from(1), false, peers);
    let position = LogPosition { term: Term(1), length: 70 };
    let expected =
        format!("node 3 has a more recent log than node 1, ending at {position}; hint: run `cloud-node rescue 3`");
    assert_rejected(check(vec![peer(2, 60), peer(3, 70)]), &expected);

    let successor = LocalPeer { member: MemberId::from(9), replica: replica(20, &[MemberId::from(1)]) };
    let expected = "on node 9 without node 1; hint: start node 9, run `cloud-node reset 1`";
    assert_rejected(check(vec![peer(2, 40), successor]), expected);
}

#[test]
fn former_addresses_are_kept_unless_others_are_configured() {
    let members = replica(50, &[]).members;
    let mut config = ClusterConfig::default();
    assert_eq!(resolve_addresses(NodeId(2), &config, &members).unwrap(), former_addresses(2));
    config.origins.record("nodes", "cluster.toml");
    assert_eq!(resolve_addresses(NodeId(2), &config, &members).unwrap(), config.nodes[1].addresses());
    assert_eq!(resolve_addresses(NodeId(5), &config, &members).unwrap(), former_addresses(5));
    assert!(resolve_addresses(NodeId(9), &config, &members).is_err());
}

#[test]
fn unrelated_secrets_must_hold_every_key_of_the_backup() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("cluster");
    secrets::load_or_create(&directory, NodeId(1)).unwrap();
    let present = read_cluster_keys(&directory.join(CLUSTER_KEY_FILE)).unwrap().current.id();
    check_unrelated_secrets(&[present], &directory).unwrap();
    let message = check_unrelated_secrets(&[present, KeyId([1; 8])], &directory).unwrap_err().to_string();
    assert!(message.contains("key 0101010101010101, so its secrets are outdated"), "{message}");
}

#[test]
fn image_report_counts_each_location() {
    let report =
        BackupImageReport { in_backup: 7, in_directory: 3, missing: 2, directory: "kept".into(), damage: None };
    assert_eq!(report.to_string(), "Image files: 7 in the backup, 3 only in kept, 2 missing");
    let warnings = report.warnings().join("\n");
    assert!(warnings.contains("both lack 2 image files") && warnings.contains("omits 3 image files"), "{warnings}");
}
