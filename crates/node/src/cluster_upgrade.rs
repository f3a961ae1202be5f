//! Raises the cluster version ([`ClusterVersion`]) once every member runs a binary that supports it. New clusters do this
//! automatically.
//!
//! The cluster version determines which formats and messages the members may use. Some released names call it *level*.

use std::time::Duration;

use image_cloud_base::config::max_supported_version;
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_base::protocol::membership::MemberAddresses;
use image_cloud_base::protocol::peer_frame::VersionMismatchError;
use thiserror::Error;

use crate::pause;
use crate::raft::error::stale_write_error;
use crate::raft::{ProposeError, RaftCommand, RaftNode};
use crate::transport::framing::PeerProtocolError;
use crate::transport::{CONNECT_TIMEOUT, DialError, PeerPool};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Failure to raise the cluster version.
#[derive(Debug, Error)]
pub enum UpgradeError {
    /// A member's binary does not support the new version, so raising it would lock the member out.
    #[error(
        "node {node} runs a release older than {level}; hint: upgrade its binary, or remove it with `client members \
         remove {node}`"
    )]
    OutdatedBinary { node: NodeId, level: ClusterVersion },
    /// A member did not respond, so its version is unknown.
    #[error(
        "cannot check the version of node {node} ({error}); hint: start it, or remove it with `client members remove \
         {node}`"
    )]
    Unreachable { node: NodeId, error: DialError },
    #[error(transparent)]
    NotCommitted(#[from] ProposeError),
}

/// How long the leader waits for a node to identify itself. TCP, TLS and the protocol take a round trip each.
pub(crate) fn handshake_timeout(raft: &RaftNode) -> Duration {
    CONNECT_TIMEOUT + 3 * raft.group().slowest_round_trip()
}

/// Raises the cluster version to the newest one that this binary supports. Must be called on the leader.
pub async fn raise_cluster_version(raft: &RaftNode, peers: &PeerPool) -> Result<ClusterVersion, UpgradeError> {
    let version = max_supported_version();
    if raft.cluster_version() >= version {
        return Ok(raft.cluster_version());
    }
    let members = raft.group().membership().places;
    let others = members.into_iter().filter(|(member, _)| *member != raft.group().me());
    let checks = others.map(|(member, addresses)| check_support(raft, peers, member.node, addresses, version));
    futures::future::try_join_all(checks).await?;
    if pause::is_request_stale() {
        return Err(stale_write_error().into());
    }
    raft.group().propose(RaftCommand::Level(version)).await?;
    Ok(version)
}

/// Checks with a handshake that the binary of `node` supports `version`.
async fn check_support(
    raft: &RaftNode,
    peers: &PeerPool,
    node: NodeId,
    addresses: MemberAddresses,
    version: ClusterVersion,
) -> Result<(), UpgradeError> {
    match peers.identify(node, addresses.peer, version, handshake_timeout(raft)).await {
        Ok(_) => Ok(()),
        Err(DialError::Wire {
            error: PeerProtocolError::OtherLevel(VersionMismatchError::TooOldThere { .. }), ..
        }) => Err(UpgradeError::OutdatedBinary { node, level: version }),
        Err(error) => Err(UpgradeError::Unreachable { node, error }),
    }
}

/// Raises the version of a newly bootstrapped cluster, so that no manual upgrade is needed. Runs on the leader, and
/// does nothing if a member runs an older release.
pub async fn initialize_cluster_version(raft: RaftNode, peers: PeerPool) {
    while raft.is_leader() {
        match raise_cluster_version(&raft, &peers).await {
            Ok(_) => return,
            Err(error @ UpgradeError::OutdatedBinary { .. }) => {
                log::warn!(
                    "node {}: starting with cluster version {}: {error}",
                    raft.group().me().node,
                    raft.cluster_version()
                );
                return;
            }
            // Every member was up during the bootstrap moments ago, so an unreachable one should respond soon.
            Err(UpgradeError::Unreachable { .. } | UpgradeError::NotCommitted(_)) => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
