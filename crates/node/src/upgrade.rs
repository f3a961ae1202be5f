//! Raises the cluster version ([`Level`]) once every member runs a binary that supports it. New clusters do this
//! automatically.

use std::time::Duration;

use image_cloud_base::config::newest_level;
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_base::protocol::frame::OtherLevel;
use image_cloud_base::protocol::membership::Place;
use thiserror::Error;

use crate::raft::{Command, ProposeError, RaftNode};
use crate::transport::framing::WireError;
use crate::transport::{CONNECT_TIMEOUT, DialError, Links};

const PAUSE: Duration = Duration::from_secs(1);

/// Failure to raise the cluster version.
#[derive(Debug, Error)]
pub enum NotRaised {
    /// A member's binary does not support the new version, so raising it would lock the member out.
    #[error(
        "not yet: node {node} runs a release older than {level}. Replace its program, or remove the node: client members remove {node}"
    )]
    OldProgram { node: NodeId, level: Level },
    /// A member did not respond, so its version is unknown.
    #[error("not yet: node {node} could not be asked ({error}). Start it, or remove it: client members remove {node}")]
    Unasked { node: NodeId, error: DialError },
    #[error(transparent)]
    NotCommitted(#[from] ProposeError),
}

/// Raises the cluster version to the newest one that this binary supports. Must be called on the leader.
pub async fn raise_level(raft: &RaftNode, links: &Links) -> Result<Level, NotRaised> {
    let level = newest_level();
    if raft.level() >= level {
        return Ok(raft.level());
    }
    let members = raft.group().membership().places;
    let others = members.into_iter().filter(|(member, _)| *member != raft.group().me());
    let greet = |(member, place): (MemberId, Place)| async move {
        let node = member.node;
        links.introduce(node, place.peer, level, CONNECT_TIMEOUT).await.map_err(|error| match error {
            DialError::Wire { error: WireError::OtherLevel(OtherLevel::TooOldThere { .. }), .. } => {
                NotRaised::OldProgram { node, level }
            }
            error => NotRaised::Unasked { node, error },
        })
    };
    futures::future::try_join_all(others.map(greet)).await?;
    raft.group().propose(Command::Level(level)).await?;
    Ok(level)
}

/// Raises the version of a newly bootstrapped cluster, so that no manual upgrade is needed. Runs on the leader, and
/// does nothing if a member runs an older release.
pub async fn begin_with_newest_level(raft: RaftNode, links: Links) {
    while raft.leads() {
        match raise_level(&raft, &links).await {
            Ok(_) => return,
            Err(error @ NotRaised::OldProgram { .. }) => {
                log::warn!("node {}: the cluster begins like {}: {error}", raft.group().me().node, raft.level());
                return;
            }
            // Every member was up during the bootstrap moments ago, so an unreachable one should respond soon.
            Err(NotRaised::Unasked { .. } | NotRaised::NotCommitted(_)) => tokio::time::sleep(PAUSE).await,
        }
    }
}
