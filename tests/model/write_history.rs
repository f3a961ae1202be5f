//! The write history at its real size, and in restored state. The core's unit tests check a small one against a model.

use std::collections::BTreeSet;

use image_cloud_node::raft::replicated_state::ReplicatedState;
use image_cloud_node::raft::types::RaftCommand;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{MemberId, RequestId};
use image_cloud_protocol::ledger::{KvOperation, LedgerTime, LedgerWriteCommand};
use image_cloud_protocol::user::UnixMillis;

fn increment(id: u128) -> LedgerWriteCommand {
    let add = KvOperation::Add { key: "n".into(), by: 1, floor: None };
    LedgerWriteCommand::kv(RequestId(id.to_be_bytes()), vec![add])
}

fn apply_on_day(state: &mut ReplicatedState, day: u64, ids: impl IntoIterator<Item = u128>) {
    let at_ms = day * 24 * 3_600_000;
    let writes: Vec<LedgerWriteCommand> = ids.into_iter().map(increment).collect();
    let entry = RaftCommand::Ledger { stamp: LedgerTime(at_ms), date: UnixMillis(at_ms), writes: writes.into() };
    state.apply(day + 1, entry, &mut Vec::new());
}

/// Replicas must agree on which writes they forget, so these numbers are part of the cluster version.
#[test]
fn restored_state_remembers_the_latest_100_000_writes() {
    let mut state = ReplicatedState::default();
    state.apply(1, RaftCommand::SetVersion(ClusterVersion::WRITE_HISTORY), &mut Vec::new());
    apply_on_day(&mut state, 1, 0..112_500);
    apply_on_day(&mut state, 2, []);

    state.reset_to_sole_member(&BTreeSet::new(), MemberId::from(1), 0);
    let snapshot = codec::encode_snapshot(&state).unwrap();
    assert!(snapshot.len() < 8 << 20, "the snapshot has {} bytes", snapshot.len());
    let mut restored = ReplicatedState::from_snapshot(&snapshot).unwrap();
    assert!(restored == state, "the restored state differs");

    apply_on_day(&mut restored, 3, [0, 50_000, 112_499]);
    assert_eq!(restored.ledger().get(b"n").unwrap().value, "112500");
    apply_on_day(&mut restored, 4, [112_500]);
    assert!(!restored.ledger().is_duplicate(&increment(12_499)));
    assert!(restored.ledger().is_duplicate(&increment(12_500)));
}
