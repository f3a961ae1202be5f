//! Whether a repeated `create` or `join` resumes a node, replaces it or fails.

use std::fs;
use std::net::Ipv4Addr;

use image_cloud_base::config::HttpTlsMode;
use image_cloud_base::config::secrets::{CA_CERT_FILE, read_certificates};
use image_cloud_protocol::id::{Incarnation, MemberId};
use image_cloud_protocol::invitation::CertificateFingerprint;
use image_cloud_protocol::membership::{MemberRole, PEER_PORT_OFFSET};
use image_cloud_protocol::user::UnixMillis;
use tempfile::TempDir;

use super::*;
use crate::node_runner::find_free_addresses_with_offset;

const GUESSED: NodeLocation =
    NodeLocation { host: IpAddr::V4(Ipv4Addr::new(127, 0, 0, 9)), is_explicit: false, port: None };
const EXPLICIT: NodeLocation = NodeLocation { is_explicit: true, ..GUESSED };

/// A directory in which nodes 1 and 2 have data.
fn data_directory() -> (TempDir, ClusterConfig) {
    let root = tempfile::tempdir().unwrap();
    let mut config = ClusterConfig { data: root.path().to_owned(), ..ClusterConfig::default() };
    config.http.tls = HttpTlsMode::Always;
    for id in [1, 2] {
        fs::create_dir(config.node_directory(NodeId(id))).unwrap();
    }
    (root, config)
}

fn node(id: u16) -> ConfiguredNode {
    configured_node(NodeId(id), ConfiguredNode::localhost(id).addresses())
}

fn record(id: u16, stage: JoinStage) -> JoinedNode {
    JoinedNode { stage, has_one_address: Some(false), preferred: node(id), nodes: vec![node(1), node(2), node(3)] }
}

fn member(id: u16) -> MemberStatus {
    MemberStatus {
        node: NodeId(id),
        incarnation: Incarnation(id.into()),
        role: MemberRole::Voter,
        address: node(id).http.to_string(),
        peer_address: node(id).peer_address().to_string(),
        since_unix_ms: None,
        last_seen_ms: None,
        entries: None,
    }
}

#[test]
fn replace_flag_selects_the_stage() {
    assert_eq!([None, Some(NodeId(2))].map(initial_stage), [JoinStage::Add, JoinStage::Replace]);
}

#[test]
fn detected_host_replaces_only_a_guess() {
    let detected = IpAddr::from([127, 0, 0, 5]);
    assert_eq!(GUESSED.corrected_by(Some(detected)).host, detected);
    assert_eq!(EXPLICIT.corrected_by(Some(detected)).host, EXPLICIT.host);
}

#[test]
fn join_resumes_a_node_unless_it_is_a_lost_or_replaced_voter() {
    let (_root, config) = data_directory();
    for (id, stage, replaces, expected) in [
        (2, JoinStage::Done, None, true),
        (2, JoinStage::Done, Some(NodeId(2)), false),
        (3, JoinStage::Done, None, false),
        (3, JoinStage::Add, None, true),
        (3, JoinStage::Replace, Some(NodeId(3)), true),
    ] {
        assert_eq!(can_resume(&config, &record(id, stage), replaces).unwrap(), expected, "{id} {stage:?} {replaces:?}");
    }
    let error = can_resume(&config, &record(2, JoinStage::Done), Some(NodeId(3))).unwrap_err();
    assert!(error.to_string().contains("holds node 2, not node 3"), "{error}");
}

#[test]
fn create_resumes_a_single_node_or_changes_the_address_of_node_1() {
    let (_root, config) = data_directory();
    let voter = |id| record(id, JoinStage::Done);
    let alone = |id| JoinedNode { nodes: vec![node(id)], ..voter(id) };
    for (existing, location, expected) in [
        (alone(2), GUESSED, true),
        (alone(3), GUESSED, false),
        (voter(1), GUESSED, false),
        (voter(1), EXPLICIT, true),
        (voter(2), EXPLICIT, false),
        (JoinedNode { has_one_address: Some(true), ..voter(1) }, GUESSED, true),
    ] {
        assert_eq!(can_repeat_create(&config, &existing, location), expected, "{existing:?} {location:?}");
    }
}

#[test]
fn resumed_join_keeps_its_address_and_adds_the_new_ones_in_the_code() {
    let (_root, config) = data_directory();
    SecretDirectory::create(&config.secrets_directory()).unwrap();
    let own = configured_node(NodeId(2), find_free_addresses_with_offset(PEER_PORT_OFFSET).unwrap());
    let existing = JoinedNode { preferred: own.clone(), has_one_address: Some(true), ..record(2, JoinStage::Add) };
    let resumed = resume(&config, existing, GUESSED, None, &[node(3).http, node(4).http]).unwrap();
    let unknown = ConfiguredNode { id: UNKNOWN_NODE_ID, http: node(4).http, peer: None };
    assert_eq!(resumed.nodes, [own, node(1), node(3), unknown]);
    assert_eq!(resumed.has_one_address, Some(false));
    assert_eq!(JoinedNode::load(&config).unwrap(), Some(resumed));
}

#[test]
fn data_belongs_only_to_the_same_incarnation() {
    let data = ExistingData::locked(vec![MemberId::from(2)], true, || Ok(()));
    assert!(data.belongs_to_any(&[member(1), member(2)]));
    assert!(!data.belongs_to_any(&[member(1), MemberStatus { incarnation: Incarnation(9), ..member(2) }]));
}

#[test]
fn member_that_ran_here_must_be_replaced() {
    let (root, config) = data_directory();
    let old = ClusterConfig { data: root.path().join("old-1"), ..ClusterConfig::default() };
    old.node_secrets(NodeId(2)).unwrap();
    record(2, JoinStage::Done).save(&SecretDirectory::open(&old.secrets_directory()).unwrap()).unwrap();
    let certificates = read_certificates(&old.secrets_directory().join(CA_CERT_FILE)).unwrap();
    let authority = CertificateFingerprint::from_certificate(&certificates[0]);
    let code = JoinCode { secret: Default::default(), until: UnixMillis(0), authority, nodes: Vec::new() };
    let data = ExistingData::locked(Vec::new(), true, || Ok(()));
    let check = |second| check_not_already_member(&config, &code, None, &data, &[member(1), second]);

    let error = check(member(2)).unwrap_err();
    assert!(error.to_string().ends_with("`cloud-node join --replace 2 --start-over`"), "{error}");
    let successor_elsewhere = MemberStatus { node: NodeId(2), ..member(5) };
    check(successor_elsewhere).unwrap();
}
