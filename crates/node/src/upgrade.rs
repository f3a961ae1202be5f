//! Raises the cluster's [`Level`] once every member runs a program that knows the new one. In a new cluster that happens by itself.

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

/// Pause before another attempt.
const PAUSE: Duration = Duration::from_secs(1);

/// Why the level stays as it is.
#[derive(Debug, Error)]
pub enum NotRaised {
    /// The node's program does not know the new level, so the cluster would shut the node out.
    #[error(
        "not yet: node {node} runs a release older than {level}. Replace its program, or remove the node: client members remove {node}"
    )]
    OldProgram { node: NodeId, level: Level },
    /// The node did not answer, so its program is unknown.
    #[error("not yet: node {node} could not be asked ({error}). Start it, or remove it: client members remove {node}")]
    Unasked { node: NodeId, error: DialError },
    #[error(transparent)]
    NotCommitted(#[from] ProposeError),
}

/// As leader: raises the level to the newest that this program knows.
///
/// # Errors
/// [`NotRaised`].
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

/// As leader of a cluster that has just begun: raises the level, so that nobody has to do it by hand. Leaves it as it is if a node runs an
/// older release.
pub async fn begin_with_newest_level(raft: RaftNode, links: Links) {
    while raft.leads() {
        match raise_level(&raft, &links).await {
            Ok(_) => return,
            Err(error @ NotRaised::OldProgram { .. }) => {
                log::warn!("node {}: the cluster begins like {}: {error}", raft.group().me().node, raft.level());
                return;
            }
            // Every member took part in the first start a moment ago, so one that does not answer will soon.
            Err(NotRaised::Unasked { .. } | NotRaised::NotCommitted(_)) => tokio::time::sleep(PAUSE).await,
        }
    }
}
