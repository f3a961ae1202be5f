//! Owners' fences and records in the simulator, with duplicates, crashes, snapshots and the upgrade to version 14.

use image_cloud_node::raft::proposals::ProposalClocks;
use image_cloud_node::raft::types::RaftCommand;
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{ImageId, NodeId, RequestId};
use image_cloud_protocol::ledger::{CommandCaller, FencedRequest, LedgerError, LedgerRequest, LedgerWriteCommand};
use image_cloud_protocol::owner::{OwnerAction, OwnerCommand, RecordPart, RecordWrite};
use image_cloud_protocol::rights::{ImageRightsAction, ImageRightsCommand, UnwrappedAccessTerms};
use image_cloud_protocol::user::{
    PublicKey, RegistrationAuthorization, SignatureKeyAndTime, UserAccountCommand, UserPublicKeys,
};
use openraft::AsyncRuntime;
use rand::RngExt;
use sim::invariants::InvariantViolation;
use sim::raft_cluster::{NODES, SimWorld};
use sim::runtime::SimRuntime;
use testkit::env_or;

use crate::raft_simulation::{TICK, bootstrap, run_scenario, wait_for_convergence};

const KEYS: UserPublicKeys = UserPublicKeys { signing: PublicKey([1; 32]), agreement: PublicKey([2; 32]) };
const IMAGE: ImageId = ImageId([3; 32]);

/// Enough entries for several snapshots.
const ROUNDS: u8 = 30;

fn signed(world: &SimWorld) -> SignatureKeyAndTime {
    SignatureKeyAndTime { key: KEYS.id(), at: world.wall_time() }
}

/// Commits a request through a random running node.
async fn write(world: &SimWorld, request: LedgerRequest) -> Result<(), LedgerError> {
    let id = RequestId(world.random(|random| random.random()));
    let write = LedgerWriteCommand { caller: CommandCaller::User(KEYS.user()), id, request };
    for _ in 0..1000 {
        if let Some(ledger) = world.ledger(world.random(|random| random.random_range(0..NODES)))
            && let Ok(result) = ledger.write(write.clone()).await
        {
            return result.outcome.map(drop).map_err(|rejection| rejection.why);
        }
        SimRuntime::sleep(TICK).await;
    }
    panic!("not committed: {write:?}");
}

fn expiry_removal(world: &SimWorld) -> FencedRequest {
    let terms = UnwrappedAccessTerms { owner: KEYS.user(), rights: [].into(), expires: None, leases_returnable: false };
    let action = ImageRightsAction::Expire { at: None };
    let command =
        ImageRightsCommand { image: IMAGE, terms: Some(terms), node: NodeId(1), signed: signed(world), action };
    FencedRequest::Image(Box::new(command))
}

async fn scenario(world: SimWorld) -> Result<(), InvariantViolation> {
    let leader = bootstrap(&world).await?;
    let command =
        UserAccountCommand::Register { name: "a".into(), keys: KEYS, admission: RegistrationAuthorization::Open };
    write(&world, LedgerRequest::User { signed: Some(signed(&world)), command }).await.unwrap();
    leader.propose(RaftCommand::SetVersion(ClusterVersion::OLDEST)).await.unwrap();
    for _ in 0..ROUNDS {
        write(&world, expiry_removal(&world).into()).await.unwrap();
    }
    leader.propose(RaftCommand::SetVersion(ClusterVersion::OWNER_TABLE)).await.unwrap();

    let owner = |action| LedgerRequest::Owner(Box::new(OwnerCommand { signed: signed(&world), action }));
    let mut parts: Vec<RecordPart> = Vec::new();
    for round in 0..ROUNDS {
        // A follower is down for long enough to need a snapshot.
        let follower = 1 + usize::from(round / 10) % 2;
        match round % 10 {
            0 => world.crash(follower),
            8 => world.start(follower).await,
            _ => {}
        }
        let late = LedgerRequest::Fenced { fence: round.into(), request: expiry_removal(&world) };
        assert_eq!(write(&world, late.clone()).await, Ok(()));
        write(&world, owner(OwnerAction::RaiseFence)).await.unwrap();
        assert_eq!(write(&world, late).await, Err(LedgerError::Outdated));

        let last = parts.last().map(|part| part.file.hash);
        parts.truncate(world.random(|random| random.random_range(parts.len() / 2..=parts.len())));
        let part = RecordPart { file: BlobRef::of(&[round]), inline: (round % 2 == 0).then(|| vec![round]) };
        let record = RecordWrite { last, keep: parts.len() as u64, parts: vec![part.clone()], max_bytes: 100 };
        write(&world, owner(OwnerAction::WriteRecord(record))).await.unwrap();
        parts.push(part);
    }

    for index in 0..NODES {
        let ledger = world.ledger(index).unwrap();
        while ledger.read_barrier().await.is_err() {
            SimRuntime::sleep(TICK).await;
        }
        let (group, _) = world.running_group(index).unwrap();
        let ledger = group.machine().applied().state.ledger().clone();
        assert_eq!(ledger.owners().fence(KEYS.user()), u64::from(ROUNDS));
        assert!(ledger.owners().record(KEYS.user()).eq(&parts));
        assert_eq!(ledger.referenced_blobs(), parts.iter().filter_map(RecordPart::blob).collect());
    }
    wait_for_convergence(&world).await
}

#[test]
fn every_replica_has_each_raise_and_each_part_once() {
    for seed in 0..env_or("SEEDS", 3) {
        run_scenario(seed, scenario);
    }
}
