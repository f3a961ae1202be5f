//! Runs openraft's storage conformance suite. It sleeps for eight seconds, so it runs in parallel with the model tests.

use std::sync::Arc;

use image_cloud_node::raft::log_store::{LogStore, SEGMENT_BYTES};
use image_cloud_node::raft::snapshot::FileSnapshotStore;
use image_cloud_node::raft::state_machine::StateMachine;
use image_cloud_node::raft::types::{Tokio, TypeConfig};
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

struct TestStoreBuilder;

impl StoreBuilder<TypeConfig<Tokio>, LogStore, StateMachine, tempfile::TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError<TypeConfig<Tokio>>> {
        let directory = tempfile::tempdir().unwrap();
        let log = LogStore::open(directory.path(), &directory.path().join("begun"), SEGMENT_BYTES).unwrap();
        let snapshots = directory.path().join("snapshots");
        std::fs::create_dir(&snapshots).unwrap();
        let machine = StateMachine::load(Arc::new(FileSnapshotStore::open(&snapshots).unwrap())).unwrap();
        Ok((directory, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_pass_openraft_conformance_suite() {
    Suite::test_all(TestStoreBuilder).await.unwrap();
}
