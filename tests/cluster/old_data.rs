//! Nodes start on the data of cluster versions 7 to 12, raise it to the oldest version that they serve, and keep its
//! contents. The data comes from the released logs in `tests/levels/`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::load_or_create;
use image_cloud_core::ledger::{InboxTable, Ledger, ShareLinkTable};
use image_cloud_node::data_dir::DataDir;
use image_cloud_node::raft::log_store::{LogStore, SEGMENT_BYTES};
use image_cloud_node::raft::snapshot::{FileSnapshotStore, SnapshotStore};
use image_cloud_node::raft::types::{Entry, LogId, Payload, SnapshotMeta, StoredMembership, Vote};
use image_cloud_node::raft::{ExportedState, RaftCommand};
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::codec;
use image_cloud_protocol::id::{ImageId, MemberId, NodeId};
use image_cloud_protocol::ledger::VersionedKeyValue;
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::rights::ImageRightsRecord;
use image_cloud_protocol::user::User;
use openraft::Membership;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

const NODES: [u16; 3] = [1, 2, 3];
const RAISED: ClusterVersion = ClusterVersion(13);

/// Three stopped nodes. Node 1 has the whole log and a snapshot, node 2 only the log, and node 3 only its first half.
struct OldCluster {
    cluster: TestCluster,
    version: ClusterVersion,
    members: BTreeMap<u16, MemberId>,
    last_entry: LogId,
    ledger: Ledger,
}

/// What users have stored in a ledger, except for the key that these tests write.
#[derive(Debug, PartialEq)]
struct Contents {
    keys: Vec<VersionedKeyValue>,
    users: Vec<User>,
    images: Vec<(ImageId, ImageRightsRecord)>,
    inbox: InboxTable,
    links: ShareLinkTable,
    blobs: BTreeSet<BlobRef>,
}

impl Contents {
    fn of(ledger: &Ledger) -> Contents {
        let mut keys = ledger.list(b"", None, usize::MAX).items;
        keys.retain(|item| item.key != "after");
        let users = ledger.users(None, usize::MAX);
        let images = users.iter().flat_map(|user| ledger.images_of(user.id, None, usize::MAX)).collect();
        let inbox = ledger.inbox().clone();
        let links = ledger.links().clone();
        Contents { keys, users, images, inbox, links, blobs: ledger.referenced_blobs() }
    }
}

/// Checks that `raised` has the contents of `old`, less what has expired since the released log was written.
fn assert_same_contents(old: &Ledger, raised: &Ledger) {
    let contents = Contents::of(old);
    assert!(!contents.keys.is_empty() && !contents.users.is_empty() && !contents.images.is_empty(), "{contents:?}");
    let mut expected = old.clone();
    expected.upgrade(RAISED);
    assert_eq!(Contents::of(&expected), contents);

    expected.advance(raised.stamp(), raised.date());
    assert_eq!(raised.cluster_version(), RAISED);
    assert_eq!(Contents::of(raised), Contents::of(&expected));
    assert!(raised.get(b"after").is_some());
}

impl OldCluster {
    async fn write(version: ClusterVersion) -> OldCluster {
        OldCluster::write_log(version, read_released_log(version).await).await
    }

    async fn write_log(version: ClusterVersion, mut entries: Vec<Entry>) -> OldCluster {
        let cluster = TestCluster::configure(3, RELAXED_TIMINGS);
        let mut members = BTreeMap::new();
        let mut addresses = BTreeMap::new();
        for id in NODES {
            let directory = DataDir::open(&data_path(&cluster, id), NodeId(id)).unwrap();
            directory.set_cluster_version(version).unwrap();
            members.insert(id, directory.member());
            let node_addresses = MemberAddresses::new(cluster.http_address(id), cluster.peer_address(id));
            addresses.insert(directory.member(), node_addresses);
        }
        let voters: BTreeSet<MemberId> = members.values().copied().collect();
        let membership = Membership::new(vec![voters], addresses).unwrap();

        let mut membership_entry = None;
        for entry in &mut entries {
            if let Payload::Membership(released) = &mut entry.payload {
                *released = membership.clone();
                membership_entry = Some(entry.log_id);
            }
        }
        let last_entry = entries.last().unwrap().log_id;
        for (id, length) in [(1, entries.len()), (2, entries.len()), (3, entries.len() / 2)] {
            append(&data_path(&cluster, id), members[&id], &entries[..length]).await;
        }

        let raft_of_node_1 = data_path(&cluster, 1).join("raft");
        let exported = ExportedState::load_offline(members[&1], &raft_of_node_1).await.unwrap();
        assert_eq!(exported.state().cluster_version(), version);
        let last_membership = StoredMembership::new(membership_entry, membership);
        let meta = codec::encode(&SnapshotMeta { last_log_id: Some(last_entry), last_membership }).unwrap();
        let snapshots = FileSnapshotStore::open(&raft_of_node_1.join("snapshot")).unwrap();
        snapshots.save(&meta, &codec::encode_snapshot(exported.state()).unwrap()).unwrap();

        OldCluster { cluster, version, members, last_entry, ledger: exported.ledger().clone() }
    }

    /// Leaves the log of a leader that was killed after it had stored the version entry, but before it could send it.
    async fn append_uncommitted_version(&self, id: u16) {
        let term = self.last_entry.leader_id.term + 1;
        // Without these votes, another node could lead the same term.
        for voter in NODES {
            let mut log = open_log(&data_path(&self.cluster, voter));
            log.save_vote(&Vote::new(term, self.members[&id])).await.unwrap();
        }
        let log_id = LogId::new_term_index(term, self.last_entry.index() + 1);
        let entry = Entry { log_id, payload: Payload::Normal(RaftCommand::SetVersion(RAISED)) };
        append(&data_path(&self.cluster, id), self.members[&id], &[entry]).await;
    }

    /// Starts a majority, which must raise the version and accept a write. The missing member then catches up.
    async fn start_and_check(mut self, majority: [u16; 2], missing: u16) {
        println!("version {}, without node {missing}", self.version.0);
        for id in majority {
            self.cluster.spawn(id);
        }
        self.wait_until_raised(&majority).await;
        self.cluster.run_client_ok("set after upgrade").await;
        self.cluster.spawn(missing);
        self.wait_until_raised(&NODES).await;
        self.cluster.assert_replicas_converge(&NODES).await;

        for id in NODES {
            self.cluster.kill(id);
        }
        for (id, member) in &self.members {
            let raft = data_path(&self.cluster, *id).join("raft");
            let exported = ExportedState::load_offline(*member, &raft).await.unwrap();
            assert_same_contents(&self.ledger, exported.ledger());
        }
    }

    async fn wait_until_raised(&self, nodes: &[u16]) {
        for &id in nodes {
            let is_raised = async || self.cluster.status(id).await.filter(|status| status.level == RAISED);
            wait_for(&format!("node {id} has raised version {}", self.version.0), is_raised).await;
        }
    }
}

fn data_path(cluster: &TestCluster, id: u16) -> PathBuf {
    cluster.directory().join(format!("data/node-{id}"))
}

fn open_log(data: &Path) -> LogStore {
    let log = data.join("raft/log");
    fs::create_dir_all(&log).unwrap();
    LogStore::open(&log, &data.join("raft.begun"), SEGMENT_BYTES).unwrap()
}

async fn read_released_log(version: ClusterVersion) -> Vec<Entry> {
    let copy = tempfile::tempdir().unwrap();
    fs::create_dir_all(copy.path().join("raft/log")).unwrap();
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/levels/{}/log.wal", version.0));
    fs::copy(released, copy.path().join("raft/log/00000000000000000001.wal")).unwrap();
    open_log(copy.path()).try_get_log_entries(..).await.unwrap()
}

async fn append(data: &Path, member: MemberId, entries: &[Entry]) {
    let mut log = open_log(data);
    let term = entries.last().unwrap().log_id.leader_id.term;
    log.save_vote(&Vote::new(term, member)).await.unwrap();
    log.blocking_append(entries.to_vec()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn any_majority_raises_the_data_of_each_old_version() {
    let splits = [([1, 2], 3), ([1, 3], 2), ([2, 3], 1)];
    for (version, (majority, missing)) in (7..RAISED.0).zip(splits.into_iter().cycle()) {
        OldCluster::write(ClusterVersion(version)).await.start_and_check(majority, missing).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn version_entry_of_a_killed_leader_is_committed_or_replaced() {
    for (majority, missing) in [([2, 3], 1), ([1, 3], 2)] {
        let old = OldCluster::write(ClusterVersion(8)).await;
        old.append_uncommitted_version(2).await;
        old.start_and_check(majority, missing).await;
    }
}

/// An old release recorded no election while its new cluster waited for a member, but it accepted writes.
#[tokio::test(flavor = "multi_thread")]
async fn old_data_without_an_election_history_is_not_a_new_cluster() {
    let mut entries = read_released_log(ClusterVersion::UNVERSIONED).await;
    for entry in &mut entries {
        if matches!(entry.payload, Payload::Normal(RaftCommand::RecordElection(_))) {
            entry.payload = Payload::Blank;
        }
    }
    let mut cluster = OldCluster::write_log(ClusterVersion::UNVERSIONED, entries).await.cluster;
    for id in NODES {
        cluster.spawn(id);
    }
    let leader = cluster.wait_until_stable().await.node.0;
    let is_recorded = async || {
        let tail = DataDir::last_entries(&data_path(&cluster, leader), 100, false).ok()?;
        tail.entries.iter().any(|entry| entry.does.contains("was elected")).then_some(())
    };
    wait_for("the election is recorded", is_recorded).await;
    assert_eq!(cluster.wait_for_status(leader).await.level, RAISED);
}

/// `restore` starts a cluster in the same way, but needs the secrets that belong to the backup.
#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_rescued_from_old_data_raises_it() {
    let OldCluster { mut cluster, ledger, .. } = OldCluster::write(ClusterVersion::UNVERSIONED).await;
    cluster.wipe(1);
    cluster.wipe(3);
    load_or_create(&cluster.directory().join("data/cluster"), NodeId(2)).unwrap();
    cluster.command("cloud-node rescue 2 --yes").run().expect_success();
    cluster.spawn(2);
    cluster.wait_until_stable().await;
    cluster.run_client_ok("set after upgrade").await;

    cluster.kill(2);
    let exported = ExportedState::load_offline(MemberId::from(2), &data_path(&cluster, 2).join("raft")).await.unwrap();
    assert_same_contents(&ledger, exported.ledger());
}
