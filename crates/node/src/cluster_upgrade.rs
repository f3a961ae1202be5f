//! Raises the cluster version ([`ClusterVersion`]), which some stored names call *level*.
//!
//! Every log begins at version 7, whether the cluster is new or an old release has run it. There are three ways up:
//!
//! | To | When | Needs |
//! |---|---|---|
//! | The newest version that all members support | A new cluster's first election | Every member |
//! | [`ClusterVersion::OLDEST`] | Otherwise, as soon as a node leads | A majority: every peer that can connect supports it |
//! | This binary's newest version | `client upgrade finish` | Every member |
//!
//! A new cluster must be told apart from one that an earlier release has run, which may still want to roll back. The
//! main sign is the election history, to which every release adds its elections:
//!
//! ```text
//! 1  voters set to nodes 1, 2 and 3
//! 2  new leader started its term
//! 3  cluster version set to 0.9.0     if the leader stops before this entry, any successor writes it
//! 4  node 1 was elected in term 1     waits for the version, because it erases the sign
//! ```
//!
//! If a member is unreachable, entry 3 sets `OLDEST`, so that writes can begin. A second version entry and the record
//! follow when that member returns. The history can therefore stay empty for long, and two more signs rule out a new
//! cluster: it was restored or rescued, or it has contents from before `OLDEST`.

use std::time::Duration;

use image_cloud_base::config::max_supported_version;
use image_cloud_core::election::RaftView;
use image_cloud_protocol::backup::RecordCounts;
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::id::{LogPosition, NodeId};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::peer_frame::VersionMismatchError;
use thiserror::Error;

use crate::panic_injection::{panic_if_requested, take_failure_request};
use crate::pause;
use crate::raft::error::stale_write_error;
use crate::raft::{ProposeError, RaftCommand, RaftNode};
use crate::transport::framing::PeerProtocolError;
use crate::transport::{CONNECT_TIMEOUT, DialError, PeerPool};

/// Each attempt costs a handshake with every member, and a stopped member takes seconds to return.
const HANDSHAKE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A proposal fails if the leader changes. This node may be elected again soon, and writes wait for the entry.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Failure to raise the cluster version.
#[derive(Debug, Error)]
pub(crate) enum UpgradeError {
    /// A member's binary does not support the new version, so raising it would lock the member out.
    #[error(
        "node {node} runs a release older than {version}; hint: upgrade its binary, or remove it with `client members \
         remove {node}`"
    )]
    OutdatedBinary { node: NodeId, version: ClusterVersion },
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
pub(crate) async fn raise_cluster_version(raft: &RaftNode, peers: &PeerPool) -> Result<ClusterVersion, UpgradeError> {
    raise_to(raft, peers, max_supported_version()).await
}

async fn raise_to(raft: &RaftNode, peers: &PeerPool, version: ClusterVersion) -> Result<ClusterVersion, UpgradeError> {
    if raft.cluster_version() >= version {
        return Ok(raft.cluster_version());
    }
    if version > ClusterVersion::OLDEST {
        let members = raft.group().membership().addresses;
        let others = members.into_iter().filter(|(member, _)| *member != raft.group().me());
        let checks = others.map(|(member, addresses)| check_support(raft, peers, member.node, addresses, version));
        futures::future::try_join_all(checks).await?;
    }
    if pause::is_request_stale() {
        return Err(stale_write_error().into());
    }
    raft.group().propose(RaftCommand::SetVersion(version)).await?;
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
            error: PeerProtocolError::OtherVersion(VersionMismatchError::TooOldThere { .. }),
            ..
        }) => Err(UpgradeError::OutdatedBinary { node, version }),
        Err(error) => Err(UpgradeError::Unreachable { node, error }),
    }
}

/// Returns once the cluster has the version that it starts with. Runs on every node, and acts while that node leads.
/// The node must not record an election before this returns.
pub(crate) async fn initialize_cluster_version(raft: RaftNode, peers: PeerPool) {
    // Tests can make this node act like a leader of release 0.8, which leaves old data at its version.
    if take_failure_request("keep-version") {
        return;
    }
    let is_too_old = || raft.cluster_version() < ClusterVersion::OLDEST;
    while wait_to_lead_while(&raft, is_too_old).await {
        panic_if_requested("first-version");
        let is_new = may_be_new(&raft) && !has_old_contents(&raft);
        if is_new && raise_to_common_version(&raft, &peers).await.is_ok() {
            return;
        }
        let previous = raft.cluster_version();
        let result = raft.group().propose(RaftCommand::SetVersion(ClusterVersion::OLDEST)).await;
        if result.is_err() {
            tokio::time::sleep(PROPOSAL_RETRY_DELAY).await;
        } else if !is_new {
            log::warn!(
                "node {}: raised the cluster version from {previous} to {}; a rollback to an older release now needs \
                 a backup",
                raft.group().me().node,
                ClusterVersion::OLDEST
            );
            return;
        }
    }
    raise_new_cluster(&raft, &peers).await;
}

/// Retries until the members of a new cluster that has started at the oldest version are all reachable.
async fn raise_new_cluster(raft: &RaftNode, peers: &PeerPool) {
    let node = raft.group().me().node;
    let is_new = || may_be_new(raft) && raft.cluster_version() == ClusterVersion::OLDEST;
    let mut is_wait_reported = false;
    while wait_to_lead_while(raft, is_new).await {
        let Err(error) = raise_to_common_version(raft, peers).await else { return };
        if matches!(error, UpgradeError::Unreachable { .. }) && !is_wait_reported {
            log::info!("node {node}: the new cluster must reach every member before it enables its features: {error}");
            is_wait_reported = true;
        }
        tokio::time::sleep(HANDSHAKE_RETRY_DELAY).await;
    }
}

/// Whether the cluster has neither recorded an election, nor been restored or rescued.
fn may_be_new(raft: &RaftNode) -> bool {
    let applied = raft.group().machine().applied();
    let has_history = applied.state.elections().next().is_some();
    // A recovery removes all members, and adds one.
    let is_recovered = applied.state.removed().next().is_some() && applied.membership.nodes().count() == 1;
    !has_history && !is_recovered
}

/// Whether an earlier release has set a version or accepted writes. Only meaningful below the oldest version.
fn has_old_contents(raft: &RaftNode) -> bool {
    let applied = raft.group().machine().applied();
    let has_version = applied.state.cluster_version() > ClusterVersion::UNVERSIONED;
    has_version || applied.state.ledger().record_counts() != RecordCounts::default()
}

/// Waits until this node leads, and has applied the log that it inherited. Returns `false` once `condition` does not
/// hold, or Raft has stopped.
async fn wait_to_lead_while(raft: &RaftNode, condition: impl Fn() -> bool) -> bool {
    let node = raft.group().me().node;
    let mut views = raft.views();
    let mut replay = LogReplay::default();
    loop {
        let view = views.borrow_and_update().clone();
        if !condition() {
            return false;
        }
        if view.leader == Some(node) && replay.advance(&view) {
            return true;
        }
        if views.changed().await.is_err() {
            return false;
        }
    }
}

/// A leader's wait until it has applied the log that it inherited. Before that, any cluster may look new or old.
#[derive(Default)]
struct LogReplay {
    /// The end of the log when it first had an entry of the leader's term. Later writes do not prolong the wait.
    end: LogPosition,
}

impl LogReplay {
    /// Takes in the leader's latest view, and returns whether the wait is over.
    fn advance(&mut self, view: &RaftView) -> bool {
        if self.end.term != view.term {
            self.end = view.last_log;
        }
        self.end.term == view.term && view.applied >= self.end.length
    }
}

/// Raises the cluster version to the newest one that every member supports. A handshake tests only one version, so
/// this counts down, at most to the oldest version, which needs no test.
async fn raise_to_common_version(raft: &RaftNode, peers: &PeerPool) -> Result<(), UpgradeError> {
    let mut version = max_supported_version();
    let mut oldest_node = None;
    while let Err(error) = raise_to(raft, peers, version).await {
        let UpgradeError::OutdatedBinary { node, .. } = error else { return Err(error) };
        oldest_node = Some(node);
        version = ClusterVersion(version.0 - 1);
    }
    if let Some(oldest_node) = oldest_node {
        log::warn!(
            "node {}: starting with cluster version {version}, because node {oldest_node} runs that release; hint: \
             upgrade its binary, then run `client upgrade finish`",
            raft.group().me().node
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::Term;

    use super::*;

    #[test]
    fn leader_waits_for_the_inherited_log_but_not_for_later_writes() {
        let mut replay = LogReplay::default();
        let mut advance = |term, last_term, length, applied| {
            let last_log = LogPosition { term: Term(last_term), length };
            replay.advance(&RaftView { term: Term(term), last_log, applied, ..RaftView::default() })
        };
        assert!(!advance(2, 1, 2, 2), "the view lacks the leader's own entry");
        assert!(!advance(2, 2, 4, 2), "entry 3 may be an election record");
        assert!(!advance(4, 4, 7, 4), "the leader of term 3 may have recorded one");
        assert!(advance(4, 4, 9, 7));
    }
}
