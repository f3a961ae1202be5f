//! Data loss handling. A node with stale data stays out of the cluster. If fewer than a quorum of members still have
//! their data, every node that detects this reports the recovery steps to the operator.
//!
//! Data is stale if its log lacks entries that the node once acknowledged, e.g. because it is an old copy.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use actix::Addr;
use image_cloud_base::task::spawn_blocking;
use image_cloud_core::election;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::membership::format_quorum_loss;
use image_cloud_protocol::peer_frame::HandshakeRejection;
use image_cloud_protocol::status::StaleData;

use crate::actor::NodeActor;
use crate::actor::node_core::NodeCoreEvent;
use crate::data_dir::DataDir;
use crate::raft::RaftNode;
use crate::state::SharedNodeState;
use crate::state::quorum::lost_majority;
use crate::transport::PeerPool;

/// Interval between checks in [`monitor_quorum_loss`].
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Stops Raft once the local data is known to be stale, so that the node neither votes nor appends entries.
///
/// Staleness is reported by the leader or was recorded by an earlier run. It is persisted, because a later leader could
/// not detect it. This function never returns, because the node keeps running without Raft.
pub async fn stop_if_data_is_stale(
    directory: &Arc<DataDir>,
    raft: &RaftNode,
    peers: &PeerPool,
    actor: &Addr<NodeActor>,
) -> Infallible {
    let mut local_status = peers.membership_status();
    let stale_status = local_status.wait_for(|status| status.stale_data().is_some()).await;
    if let Some(stale_data) = stale_status.ok().and_then(|status| status.stale_data()) {
        let member = directory.member();
        let directory = directory.clone();
        let marker_write = spawn_blocking(move || directory.mark_stale(stale_data));
        raft.shutdown().await;
        if let Ok(Err(error)) = marker_write.await {
            log::error!(
                "node {}: cannot persist the stale data marker, so it will be lost on restart: {error}",
                member.node
            );
        }

        let StaleData { has: log_end, had: once_acknowledged } = stale_data;
        let reason = HandshakeRejection::StaleData { caller: member, has: log_end, had: once_acknowledged }.to_string();
        // A closed mailbox means that the node is already stopping.
        let _ = actor.send(NodeCoreEvent::from(election::ElectionInput::StaleData { why: reason })).await;
    }
    std::future::pending().await
}

/// Raises an alarm when fewer than a quorum of members still have their data. Two consecutive checks must agree,
/// because a member that was unreachable may still be finding out which of its peers restarted without data.
pub async fn monitor_quorum_loss(shared: &SharedNodeState, raft: &RaftNode, peers: &PeerPool) -> Infallible {
    let mut last_observed = Vec::new();
    let mut last_reported = Vec::new();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // The list is empty as long as the voters with data still form a quorum.
        let voters_without_data = lost_majority(peers, raft, shared);
        let is_confirmed = voters_without_data == last_observed;
        if is_confirmed && voters_without_data != last_reported {
            if !voters_without_data.is_empty() {
                let text = format_quorum_loss(&voters_without_data, shared.node());
                shared.record(log::Level::Error, NodeEventKind::Alarm { text });
            }
            last_reported.clone_from(&voters_without_data);
        }
        last_observed = voters_without_data;
    }
}
