//! Compatibility tests: the wire, log and snapshot formats of a released cluster version never change.
//!
//! `levels/7` to `levels/13` hold fixtures written by releases 0.1.0 to 0.7.0: a node's log containing every ledger
//! command that the release writes, a backup taken at the end of that log, and the serde formats of the stored
//! types. From version 13, they also hold the formats of messages. Never edit or regenerate these files.
//! Each release with a new cluster version adds a directory.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_core::ledger::{
    ImageTombstoneTable, InboxTable, Ledger, OfferBlobTable, OwnerTable, ShareLinkTable, UploadTable,
    UserKeyResetTable, WithdrawnBlobTable, WriteHistory,
};
use image_cloud_node::raft::ExportedState;
use image_cloud_node::raft::messages::{
    AppendRequest, AppendResponse, LeaderTransferRejection, LeaderTransferRequest, RaftRpcResponse, RequestVoteRequest,
    RequestVoteResponse,
};
use image_cloud_node::raft::replicated_state::ReplicatedState;
use image_cloud_node::raft::types::{Entry, LogId, Payload, RaftCommand, SnapshotMeta, StoredMembership, Vote};
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::blobs::{BlobChunk, BlobRequest, BlobResponse};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::election::{CampaignKind, ElectionMessage, Heartbeat, ProbeVerdict};
use image_cloud_protocol::election_cause::ElectionCause;
use image_cloud_protocol::heartbeat_acks::{HeartbeatAcks, PeerAck};
use image_cloud_protocol::id::{Incarnation, MemberId, NodeId};
use image_cloud_protocol::inbox::{InboxAction, InboxItemKind, InboxItemState};
use image_cloud_protocol::ledger::{
    CommandCaller, FencedRequest, KvOperation, KvOperationResult, KvPrecondition, LedgerCommandOutput,
    LedgerCommandRejection, LedgerCommandResult, LedgerError,
};
use image_cloud_protocol::load::LoadReport;
use image_cloud_protocol::owner::OwnerAction;
use image_cloud_protocol::peer_frame::{
    HandshakeRejection, HeartbeatFrame, PeerHandshakeRequest, PeerHandshakeResponse, PeerTrafficClass, PeerWireFrame,
    RaftConnectionKind,
};
use image_cloud_protocol::rights::ImageRightsAction;
use image_cloud_protocol::share_links::ShareLinkAction;
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::user::{RegistrationAuthorization, UserAccountCommand};
use image_cloud_protocol::{backup, codec, ledger};
use serde::Serialize;
use serde_json::Value;
use serde_reflection::{Samples, Tracer, TracerConfig};

/// Each released cluster version, the length of its fixture log, and the output of `client hash` at the end of that
/// log.
const RELEASED_VERSIONS: [(u16, u64, &str); 7] = [
    (7, 50, "1616a1060fb5048d01656ce7d98f6ca75da84ec42e7ad54cc8bd30ce0c5ebe2e"),
    (8, 45, "262aeab0f8b86883ddda37a17eb162e9864ab6c8dfcd39d145c50b06cb2f6548"),
    (9, 57, "2f8259b411b828d35359d3b324c974be3bf2cb1d0b7d4980a3868914d3153901"),
    (10, 53, "482f0d1a4a7a4614eaf49b4a9f178041809e063aa002f4a86274ffba93e7dc49"),
    (11, 53, "e3029b5b726ab657e5e7227da71fa461d7810ae5032bd7be4fb4ce9dc25043cc"),
    (12, 66, "02a1741f576dd482ee89a80adf98d4453e48a851aee2111cb6a23011ce8b52b4"),
    (13, 74, "a570afe0bec7df854a14780482df1fe82c8a036cf2b74d69cd32fb038210edd3"),
];

/// The released versions at which this binary still talks to peers.
fn live_versions() -> impl Iterator<Item = u16> {
    RELEASED_VERSIONS.into_iter().map(|(version, ..)| version).filter(|version| *version >= ClusterVersion::OLDEST.0)
}

fn fixture(version: u16, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/levels/{version}/{name}"))
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

#[tokio::test]
async fn released_logs_and_backups_are_readable() {
    for (version, length, hash) in RELEASED_VERSIONS {
        let directory = tempfile::tempdir().unwrap();
        let log_dir = directory.path().join("raft/log");
        fs::create_dir_all(&log_dir).unwrap();
        fs::copy(fixture(version, "log.wal"), log_dir.join("00000000000000000001.wal")).unwrap();
        let replayed = ExportedState::load_offline(MemberId::from(1), &directory.path().join("raft")).await.unwrap();
        assert_eq!((replayed.state().cluster_version().0, replayed.position.length), (version, length));
        assert_eq!(to_hex(&codec::hash(replayed.state()).unwrap()), hash, "cluster version {version}");

        let backup = fs::read(fixture(version, "cluster.icb")).unwrap();
        let (_, snapshot) = backup::read(&backup).unwrap();
        assert_eq!(codec::encode_snapshot(replayed.state()).unwrap(), snapshot, "cluster version {version}");
        let restored = ReplicatedState::from_snapshot(snapshot).unwrap();
        assert_eq!(codec::encode_snapshot(&restored).unwrap(), snapshot, "cluster version {version}");

        let upgraded = [replayed.state().clone(), restored].map(|mut state| {
            state.apply(length + 1, RaftCommand::SetVersion(ClusterVersion::NEWEST), &mut Vec::new());
            state
        });
        assert_eq!(
            upgraded[0], upgraded[1],
            "cluster version {version}: the log and the snapshot should upgrade to the same state"
        );
    }
}

/// A new release may use a different version of the Raft library, but released nodes must still be able to decode its
/// messages.
#[test]
fn raft_messages_keep_their_released_encoding() {
    let member = |node| MemberId { node: NodeId(node), incarnation: Incarnation(300 + u64::from(node)) };
    let (vote, committed) = (Vote::new(3, member(2)), Vote::new_committed(2, member(1)));
    let log_id = LogId::new_term_index(2, 700);
    let entry = Entry { log_id, payload: Payload::Normal(RaftCommand::ProveLeadership) };
    let vote_request = |is_transfer| encode_hex(&RequestVoteRequest { vote, last_log: Some(log_id), is_transfer });
    let vote_changed = LeaderTransferRejection::VoteChanged { expected: committed, actual: vote };
    let not_flushed = LeaderTransferRejection::LogNotFlushed { expected: Some(log_id), actual: None };
    let empty = AppendRequest { vote: committed, previous: Some(log_id), entries: Vec::new(), committed: None };
    let one_entry = AppendRequest { vote: committed, previous: None, entries: vec![entry], committed: Some(log_id) };
    let messages = [
        ("vote", encode_hex(&vote)),
        ("committed vote", encode_hex(&committed)),
        ("log id", encode_hex(&log_id)),
        ("vote request", vote_request(false)),
        ("vote request of a transfer", vote_request(true)),
        ("vote response", encode_hex(&RequestVoteResponse { vote, is_granted: true, last_log: Some(log_id) })),
        ("append, empty", encode_hex(&empty)),
        ("append, one entry", encode_hex(&one_entry)),
        ("appended: success", encode_hex(&AppendResponse::All)),
        ("appended: partly", encode_hex(&AppendResponse::UpTo(Some(log_id)))),
        ("appended: conflict", encode_hex(&AppendResponse::Conflict)),
        ("appended: higher vote", encode_hex(&AppendResponse::HigherVote(vote))),
        ("transfer", encode_hex(&LeaderTransferRequest { from: committed, to: member(3), last_log: Some(log_id) })),
        ("transfer: accepted", encode_hex(&Ok::<(), LeaderTransferRejection>(()))),
        ("transfer: vote changed", encode_hex(&Err::<(), _>(vote_changed))),
        ("transfer: log not flushed", encode_hex(&Err::<(), _>(not_flushed))),
        ("snapshot response", encode_hex(&vote)),
        (
            "snapshot meta",
            encode_hex(&SnapshotMeta { last_log_id: Some(log_id), last_membership: StoredMembership::default() }),
        ),
    ];
    let actual: String = messages.iter().map(|(name, bytes)| format!("{name}: {bytes}\n")).collect();
    for version in live_versions() {
        assert_eq!(
            actual,
            fs::read_to_string(fixture(version, "raft-messages.txt")).unwrap(),
            "cluster version {version}"
        );
    }
}

/// `messages.txt` describes the two enums of these frames, but not the tag that joins them.
#[test]
fn heartbeats_keep_their_released_encoding() {
    let heartbeat = Heartbeat {
        member: MemberId::from(1),
        unix_ms: 2,
        sequence: 3,
        state: NodeState::Active,
        load: 0.5.into(),
        pressure: 0.5.into(),
        workers: 4,
        jobs_accepted: 5,
        disk_waits_ms: 6,
        last_log: Default::default(),
        coordinator: None,
    };
    let ack = PeerAck::new(MemberId::from(2), Some(MonotonicTime(8)), true);
    let acks = HeartbeatAcks::new(MonotonicTime(7), vec![ack]);
    let full = HeartbeatFrame::Heartbeat(heartbeat.clone(), LoadReport::default(), acks.clone());
    let sparse = HeartbeatFrame::SparseHeartbeat(heartbeat, LoadReport::default(), acks, Duration::from_millis(100));

    let fields = "0101020300000000000000e03f000000000000e03f0405060000000000000000000000\
                  0000000000000000000000000000000000000000000000000000000007010202010801";
    assert_eq!(encode_hex(&PeerWireFrame::HeartbeatWithAcks(full)), format!("0b00{fields}"));
    assert_eq!(encode_hex(&PeerWireFrame::HeartbeatWithAcks(sparse)), format!("0b01{fields}00fc00e1f505"));
}

fn encode_hex<T: Serialize>(value: &T) -> String {
    to_hex(&codec::encode(value).unwrap())
}

/// The `serde` format of each type, keyed by type name.
type SerdeFormatRegistry = BTreeMap<String, Value>;

macro_rules! forms_of {
    ($($type:ty),+ $(,)?) => {{
        let mut tracer = Tracer::new(TracerConfig::default().record_samples_for_structs(true));
        let mut samples = Samples::new();
        // Supply a sample, because the tracer would otherwise build an invalid vote with no member.
        tracer.trace_value(&mut samples, &Vote::new(3, MemberId::from(2))).unwrap();
        $(tracer.trace_type::<$type>(&samples).unwrap();)+
        let registry = tracer.registry_unchecked();
        registry.iter().map(|(name, form)| (name.clone(), serde_json::to_value(form).unwrap())).collect::<SerdeFormatRegistry>()
    }};
}

/// Types are traced in several groups, because a registry holds one format per name and some types share a name. Enums
/// precede the types that contain them, so that the tracer sees all their variants. `WRITE_FORMS=LEVEL` writes the
/// fixtures for a new cluster version.
#[test]
fn released_serde_formats_are_unchanged() {
    let messages = forms_of!(
        HostAndPort,
        PeerTrafficClass,
        RaftConnectionKind,
        HandshakeRejection,
        NodeState,
        ElectionCause,
        CampaignKind,
        ProbeVerdict,
        ElectionMessage,
        BlobChunk,
        BlobRequest,
        BlobResponse,
        PeerHandshakeRequest,
        PeerHandshakeResponse,
        HeartbeatFrame,
        PeerWireFrame,
    );
    let raft = forms_of!(
        HostAndPort,
        CommandCaller,
        KvPrecondition,
        KvOperation,
        RegistrationAuthorization,
        UserAccountCommand,
        ImageRightsAction,
        InboxItemKind,
        InboxAction,
        ShareLinkAction,
        OwnerAction,
        FencedRequest,
        ledger::LedgerRequest,
        KvOperationResult,
        LedgerError,
        InboxItemState,
        LedgerCommandOutput,
        Result<LedgerCommandOutput, LedgerCommandRejection>,
        LedgerCommandResult,
        AppendResponse,
        LeaderTransferRejection,
        RaftRpcResponse,
    );
    let log = forms_of!(
        HostAndPort,
        ElectionCause,
        CampaignKind,
        ProbeVerdict,
        NodeState,
        CommandCaller,
        KvPrecondition,
        KvOperation,
        RegistrationAuthorization,
        UserAccountCommand,
        ImageRightsAction,
        InboxItemKind,
        InboxAction,
        ShareLinkAction,
        OwnerAction,
        FencedRequest,
        ledger::LedgerRequest,
        RaftCommand,
        Payload,
        Vote,
        LogId,
    );
    let snapshot = forms_of!(
        HostAndPort,
        SnapshotMeta,
        KvOperationResult,
        RegistrationAuthorization,
        ImageRightsAction,
        InboxItemState,
        InboxItemKind,
        Ledger,
        InboxTable,
        OfferBlobTable,
        ShareLinkTable,
        UserKeyResetTable,
        WithdrawnBlobTable,
        UploadTable,
        ImageTombstoneTable,
        LedgerError,
        LedgerCommandOutput,
        Result<LedgerCommandOutput, LedgerCommandRejection>,
        WriteHistory,
        OwnerTable,
    );
    let mut mismatches = Vec::new();
    let live: Vec<u16> = live_versions().collect();
    let stored = RELEASED_VERSIONS.map(|(version, ..)| version).to_vec();
    let groups =
        [("messages", messages, &live), ("raft", raft, &live), ("log", log, &stored), ("snapshot", snapshot, &stored)];
    for (group, formats, versions) in groups {
        let path = |version| fixture(version, &format!("{group}.txt"));
        if let Ok(version) = std::env::var("WRITE_FORMS") {
            let lines: String = formats.iter().map(|(name, format)| format!("{name}: {format}\n")).collect();
            fs::write(path(version.parse().unwrap()), lines).unwrap();
        }
        let released: Vec<String> =
            versions.iter().map(|version| fs::read_to_string(path(*version)).unwrap()).collect();
        for line in released.iter().flat_map(|text| text.lines()) {
            let (name, format) = line.split_once(": ").unwrap();
            let old_format = serde_json::from_str(format).unwrap();
            if !formats.get(name).is_some_and(|new_format| is_compatible(&old_format, new_format)) {
                mismatches.push(format!("{group}: {name} changed from {old_format}\n  to {:?}", formats.get(name)));
            }
        }
    }
    let hint =
        "do not change released types; append a new enum variant instead (see `image_cloud_protocol::cluster_version`)";
    assert!(mismatches.is_empty(), "{hint}:\n{}", mismatches.join("\n"));
}

/// Returns whether a format is unchanged, allowing enums to gain variants with new indexes.
fn is_compatible(old_format: &Value, new_format: &Value) -> bool {
    match (old_format.get("ENUM").and_then(Value::as_object), new_format.get("ENUM")) {
        (Some(variants), Some(Value::Object(new_variants))) => variants.iter().all(|(index, variant)| {
            // Of a private enum, the tracer sees one variant, and records a placeholder that changes with their number.
            match index.parse::<u16>() {
                Ok(_) => new_variants.get(index) == Some(variant),
                Err(_) => new_variants.values().any(|new_variant| new_variant == variant),
            }
        }),
        _ => old_format == new_format,
    }
}
