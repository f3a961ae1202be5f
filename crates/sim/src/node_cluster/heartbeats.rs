//! Builds each node's heartbeats, and sends them over the simulated network.
//!
//! A node is identified by the `index` of its slot, which stands for one computer. The slot's `epoch` changes whenever
//! its process exits, so an epoch identifies one process. A node's *group* is its Raft instance, and its *core* is its
//! logic without I/O.

use std::time::Duration;

use image_cloud_core::heartbeat_filter::{HeartbeatFilter, HeartbeatRate};
use image_cloud_node::actor::executor;
use image_cloud_node::actor::node_core::NodeCoreEvent;
use image_cloud_node::actor::outgoing_heartbeat::{HeartbeatInputs, OutgoingHeartbeat, next_heartbeat};
use image_cloud_protocol::peer_frame::{PeerHeartbeat, PeerTrafficClass};
use openraft::AsyncRuntime;

use super::{HEARTBEAT_INTERVAL, SimCluster, now};
use crate::raft_cluster::SimMessageBody;
use crate::runtime::SimRuntime;

impl SimCluster {
    /// Sends heartbeats until the process exits. Each is sent `offset` after a multiple of the interval.
    pub(super) async fn send_heartbeats(self, index: usize, epoch: u64, offset: Duration) {
        let heartbeat_timeout = self.election_template.heartbeat_timeout;
        let mut filter = HeartbeatFilter::new(HEARTBEAT_INTERVAL, heartbeat_timeout);
        for sequence in 0.. {
            let is_alive = self.world.wait_while_paused(index, epoch).await;
            if !is_alive {
                return;
            }
            if let Some(outgoing) = self.prepare_heartbeat(index, sequence, &mut filter) {
                self.broadcast_heartbeat(index, outgoing);
            }
            let next_interval_start = (now() - offset).next_multiple_of(HEARTBEAT_INTERVAL);
            let next_heartbeat_at = next_interval_start + offset;
            SimRuntime::sleep(next_heartbeat_at.since(now())).await;
        }
    }

    /// Builds the node's next heartbeat. `filter` decides which peers need it. Returns `None` if none does, or if the
    /// node is not running.
    fn prepare_heartbeat(
        &self,
        index: usize,
        sequence: u64,
        filter: &mut HeartbeatFilter,
    ) -> Option<OutgoingHeartbeat> {
        let (workers, sample) = self.refresh_load(index);
        let (group, _) = self.world.running_group(index)?;
        let now_micros = now().0;
        let disk_wait = self.world.disk(index).pending_sync_time();
        let inputs = self.inspect(index, |core| HeartbeatInputs {
            member: group.me(),
            unix_ms: now_micros / 1000,
            sequence,
            view: executor::leadership_view(core),
            workers,
            sample,
            disk_wait,
            last_log: core.raft.last_log,
            acks: core.election.heartbeat_acks(now()),
            agreeing_peers: core.agreeing_peers(),
        })?;
        next_heartbeat(filter, inputs)
    }

    /// Sends a heartbeat to the peers that its `plan` selects, unless the node's throttle holds it back.
    fn broadcast_heartbeat(&self, index: usize, outgoing: OutgoingHeartbeat) {
        let may_send = self.nodes.lock().unwrap()[index].throttle.admit(now());
        if !may_send {
            return;
        }
        let OutgoingHeartbeat { heartbeat, report, acks, plan } = outgoing;
        let sender = heartbeat.member;
        for to in self.world.slots().filter(|to| *to != index) {
            let Some(rate) = plan.rate(self.world.member(to).node) else { continue };
            let cluster = self.clone();
            let heartbeat = heartbeat.clone();
            let acks = acks.clone();
            // A peer at the sparse rate gets only some of the heartbeats, so tell it which interval to expect.
            let sparse_interval = (rate == HeartbeatRate::Sparse).then_some(plan.sparse_interval);
            SimRuntime::spawn(async move {
                let body = SimMessageBody::Heartbeat(Box::new(heartbeat.clone()));
                let is_delivered = cluster.deliver(sender, to, PeerTrafficClass::Heartbeat, body).await;
                if is_delivered {
                    cluster.nodes.lock().unwrap()[to].peer_states.insert(sender, heartbeat.state);
                    let received = PeerHeartbeat { heartbeat, report: Some(report), acks: Some(acks), sparse_interval };
                    cluster.step(to, NodeCoreEvent::Heartbeat(received));
                }
            });
        }
    }
}
