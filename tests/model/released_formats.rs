//! Compatibility tests: the wire, log and snapshot formats of a released cluster version never change.
//!
//! `levels/7` and `levels/8` hold fixtures written by releases 0.1.0 and 0.2.0: a node's log containing every ledger
//! command, a backup taken at the end of that log, and the serde formats of all types. Never edit or regenerate these
//! files. Each release with a new cluster version adds a directory.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::id::{Incarnation, MemberId, NodeId};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::blobs::{KeptRequest, KeptResponse};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::election::{Campaign, ElectionMessage, Finding};
use image_cloud_base::protocol::election_cause::Cause;
use image_cloud_base::protocol::frame::{Hello, Lane, NodeFrame, Purpose, Refusal, Welcome};
use image_cloud_base::protocol::inbox::{LetterAction, LetterState, Matter};
use image_cloud_base::protocol::ledger::{
    self, Answer, Caller, Done, Expectation, KvOperation, KvResult, Refused, RefusedWhy,
};
use image_cloud_base::protocol::rights::ImageAction;
use image_cloud_base::protocol::share_links::LinkAction;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::protocol::user::{Admission, UserCommand};
use image_cloud_base::protocol::{backup, codec};
use image_cloud_core::ledger::{Kept, Ledger, Letters, Links, Resets};
use image_cloud_node::raft::Replica;
use image_cloud_node::raft::messages::{Append, Appended, AskForVote, NotTransferred, Response, Transfer, Voted};
use image_cloud_node::raft::state::State;
use image_cloud_node::raft::types::{Command, Entry, LogId, Payload, SnapshotMeta, StoredMembership, Vote};
use serde::Serialize;
use serde_json::Value;
use serde_reflection::{Samples, Tracer, TracerConfig};

/// Each released cluster version, the length of its fixture log, and the output of `client hash` at the end of that
/// log.
const RELEASED: [(u16, u64, &str); 2] = [
    (7, 50, "1616a1060fb5048d01656ce7d98f6ca75da84ec42e7ad54cc8bd30ce0c5ebe2e"),
    (8, 45, "262aeab0f8b86883ddda37a17eb162e9864ab6c8dfcd39d145c50b06cb2f6548"),
];

fn fixture(level: u16, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/levels/{level}/{name}"))
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

#[tokio::test]
async fn logs_and_backups_of_released_levels_are_read() {
    for (level, length, hash) in RELEASED {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("raft/log");
        fs::create_dir_all(&log).unwrap();
        fs::copy(fixture(level, "log.wal"), log.join("00000000000000000001.wal")).unwrap();
        let replayed = Replica::of_stopped(MemberId::from(1), &directory.path().join("raft")).await.unwrap();
        assert_eq!((replayed.state().level().0, replayed.position.length), (level, length));
        assert_eq!(hexadecimal(&codec::hash(replayed.state()).unwrap()), hash, "level {level}");

        let backup = fs::read(fixture(level, "cluster.icb")).unwrap();
        let (_, snapshot) = backup::read(&backup).unwrap();
        assert_eq!(codec::encode_snapshot(replayed.state()).unwrap(), snapshot, "level {level}");
        let restored = State::from_snapshot(snapshot).unwrap();
        assert_eq!(codec::encode_snapshot(&restored).unwrap(), snapshot, "level {level}");

        let upgraded = [replayed.state().clone(), restored].map(|mut state| {
            state.apply(length + 1, Command::Level(Level::NEWEST), &mut Vec::new());
            state
        });
        assert_eq!(upgraded[0], upgraded[1], "level {level}: the log and the snapshot give the same upgraded state");
    }
}

/// A new release may use a different version of the Raft library, but released nodes must still be able to decode its
/// messages.
#[test]
fn raft_messages_keep_their_released_encoding() {
    let member = |node| MemberId { node: NodeId(node), incarnation: Incarnation(300 + u64::from(node)) };
    let (vote, committed) = (Vote::new(3, member(2)), Vote::new_committed(2, member(1)));
    let log = LogId::new_term_index(2, 700);
    let entry = Entry { log_id: log, payload: Payload::Normal(Command::ProveLeadership) };
    let ask = |is_transfer| encoded(&AskForVote { vote, last_log: Some(log), is_transfer });
    let changed = NotTransferred::VoteChanged { expected: committed, actual: vote };
    let not_flushed = NotTransferred::LogNotFlushed { expected: Some(log), actual: None };
    let empty = Append { vote: committed, previous: Some(log), entries: Vec::new(), committed: None };
    let one_entry = Append { vote: committed, previous: None, entries: vec![entry], committed: Some(log) };
    let messages = [
        ("vote", encoded(&vote)),
        ("committed vote", encoded(&committed)),
        ("log id", encoded(&log)),
        ("vote request", ask(false)),
        ("vote request of a transfer", ask(true)),
        ("vote response", encoded(&Voted { vote, is_granted: true, last_log: Some(log) })),
        ("append, empty", encoded(&empty)),
        ("append, one entry", encoded(&one_entry)),
        ("appended: success", encoded(&Appended::All)),
        ("appended: partly", encoded(&Appended::UpTo(Some(log)))),
        ("appended: conflict", encoded(&Appended::Conflict)),
        ("appended: higher vote", encoded(&Appended::HigherVote(vote))),
        ("transfer", encoded(&Transfer { from: committed, to: member(3), last_log: Some(log) })),
        ("transfer: accepted", encoded(&Ok::<(), NotTransferred>(()))),
        ("transfer: vote changed", encoded(&Err::<(), _>(changed))),
        ("transfer: log not flushed", encoded(&Err::<(), _>(not_flushed))),
        ("snapshot response", encoded(&vote)),
        (
            "snapshot meta",
            encoded(&SnapshotMeta { last_log_id: Some(log), last_membership: StoredMembership::default() }),
        ),
    ];
    let written: String = messages.iter().map(|(name, bytes)| format!("{name}: {bytes}\n")).collect();
    for (level, ..) in RELEASED {
        assert_eq!(written, fs::read_to_string(fixture(level, "raft-messages.txt")).unwrap(), "level {level}");
    }
}

fn encoded<T: Serialize>(value: &T) -> String {
    hexadecimal(&codec::encode(value).unwrap())
}

/// The `serde` format of each type, keyed by type name.
type Forms = BTreeMap<String, Value>;

macro_rules! forms_of {
    ($($type:ty),+ $(,)?) => {{
        let mut tracer = Tracer::new(TracerConfig::default().record_samples_for_structs(true));
        let mut samples = Samples::new();
        // Supply a sample, because the tracer would otherwise build an invalid vote with no member.
        tracer.trace_value(&mut samples, &Vote::new(3, MemberId::from(2))).unwrap();
        $(tracer.trace_type::<$type>(&samples).unwrap();)+
        let registry = tracer.registry_unchecked();
        registry.iter().map(|(name, form)| (name.clone(), serde_json::to_value(form).unwrap())).collect::<Forms>()
    }};
}

/// Types are traced in several groups, because a registry holds one format per name and some types share a name. Enums
/// precede the types that contain them, so that the tracer sees all their variants. `WRITE_FORMS=LEVEL` writes the
/// fixtures for a new cluster version.
#[test]
fn no_form_of_a_released_level_changes() {
    let messages = forms_of!(
        Address,
        Purpose,
        Lane,
        Refusal,
        NodeState,
        Cause,
        Campaign,
        Finding,
        ElectionMessage,
        KeptRequest,
        KeptResponse,
        Hello,
        Welcome,
        NodeFrame,
    );
    let raft = forms_of!(
        Address,
        Caller,
        Expectation,
        KvOperation,
        Admission,
        UserCommand,
        ImageAction,
        Matter,
        LetterAction,
        LinkAction,
        ledger::Request,
        KvResult,
        RefusedWhy,
        LetterState,
        Done,
        Result<Done, Refused>,
        Answer,
        Appended,
        NotTransferred,
        Response,
    );
    let log = forms_of!(
        Address,
        Cause,
        Campaign,
        Finding,
        NodeState,
        Caller,
        Expectation,
        KvOperation,
        Admission,
        UserCommand,
        ImageAction,
        Matter,
        LetterAction,
        LinkAction,
        ledger::Request,
        Command,
        Payload,
        Vote,
        LogId,
    );
    let snapshot = forms_of!(
        Address,
        SnapshotMeta,
        KvResult,
        Admission,
        ImageAction,
        LetterState,
        Matter,
        Ledger,
        Letters,
        Kept,
        Links,
        Resets
    );
    let mut wrong = Vec::new();
    for (list, forms) in [("messages", messages), ("raft", raft), ("log", log), ("snapshot", snapshot)] {
        let path = |level| fixture(level, &format!("{list}.txt"));
        if let Ok(level) = std::env::var("WRITE_FORMS") {
            let lines: String = forms.iter().map(|(name, form)| format!("{name}: {form}\n")).collect();
            fs::write(path(level.parse().unwrap()), lines).unwrap();
        }
        let released = RELEASED.map(|(level, ..)| fs::read_to_string(path(level)).unwrap());
        for line in released.iter().flat_map(|text| text.lines()) {
            let (name, form) = line.split_once(": ").unwrap();
            let was = serde_json::from_str(form).unwrap();
            if !forms.get(name).is_some_and(|is| keeps(&was, is)) {
                wrong.push(format!("{list}: {name} was {was}\n  and is {:?}", forms.get(name)));
            }
        }
    }
    let advice = "leave these types as they were, and put what is new into a new variant at the end of an enum (see `protocol::level`)";
    assert!(wrong.is_empty(), "{advice}:\n{}", wrong.join("\n"));
}

/// Returns whether a format is unchanged, allowing enums to gain variants with new indexes.
fn keeps(was: &Value, is: &Value) -> bool {
    match (was.get("ENUM").and_then(Value::as_object), is.get("ENUM")) {
        (Some(variants), Some(now)) => variants.iter().all(|(number, variant)| now.get(number) == Some(variant)),
        _ => was == is,
    }
}
