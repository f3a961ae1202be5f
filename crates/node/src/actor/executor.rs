//! Executes the effects of a `NodeCore`. The actor and the simulator both call [`execute`], and differ only in their
//! [`NodeHost`].

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use image_cloud_core::election::{ElectionEffect, ElectionInput, RaftElectionToggle};
use image_cloud_core::failure_detector::{FailureDetectorEffect, FailureDetectorInput, PortProbeOutcome};
use image_cloud_core::failure_injection::FailureInjectorEffect;
use image_cloud_core::node_lifecycle::{NodeLifecycleEffect, NodeLifecycleInput};
use image_cloud_protocol::election::{CampaignKind, ElectionMessage};
use image_cloud_protocol::id::{MemberId, NodeId, Term};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::state_sync::{StateSync, StateSyncResponse};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState};

use super::node_core::{NodeCore, NodeCoreEffect, NodeCoreEvent, RaftTimings};
use crate::raft::RaftCommand;
use crate::raft::handle::RaftGroup;
use crate::raft::types::AsyncRuntime;
use crate::state::NodeLeadershipView;

/// The runtime, Raft instance and network of one node.
pub trait NodeHost {
    type Runtime: AsyncRuntime;

    fn raft(&self) -> &RaftGroup<Self::Runtime>;

    /// Runs `task` in the background, and delivers its result to the node's core.
    fn spawn(&self, task: BoxFuture<'static, Option<NodeCoreEvent>>);

    /// Sends a message, which may be lost.
    fn send(&self, to: NodeId, message: ElectionMessage);

    /// Returns a future that tries to connect to the node's port when it is awaited.
    fn probe(&self, node: NodeId, timeout: Duration) -> BoxFuture<'static, PortProbeOutcome>;

    /// Requests a peer's state. The result is `None` after a timeout or an error.
    fn sync_state(
        &self,
        peer: NodeId,
        request: StateSync,
        timeout: Duration,
    ) -> BoxFuture<'static, Option<StateSyncResponse>>;

    /// Returns the addresses that a member has advertised. Unlike configured addresses, they are the same on all nodes,
    /// so they are used to bootstrap the cluster.
    fn addresses(&self, member: MemberId) -> Option<MemberAddresses>;

    /// Throttles heartbeats, or resumes them. A leader without a quorum is muted so that its peers can replace it.
    fn set_muted(&self, is_muted: bool);

    /// Blocks all peer traffic for a simulated failure, or resumes it.
    fn set_failed(&self, is_failed: bool);
}

/// Starts what `effect` asks for. Effects that only report something are left to the caller.
pub fn execute(host: &impl NodeHost, effect: &NodeCoreEffect) {
    match *effect {
        NodeCoreEffect::Election(ref effect) => execute_election(host, effect),
        NodeCoreEffect::Detector(FailureDetectorEffect::Probe { node, delay, timeout }) => {
            start_probe(host, node, delay, timeout);
        }
        NodeCoreEffect::Lifecycle(NodeLifecycleEffect::AskStateSync { peer, applied, timeout }) => {
            let request = StateSync { node: host.raft().me().node, applied };
            let pending_response = host.sync_state(peer, request, timeout);
            host.spawn(Box::pin(async move {
                let response = pending_response.await?;
                Some(NodeLifecycleInput::Synced(response).into())
            }));
        }
        NodeCoreEffect::Lifecycle(NodeLifecycleEffect::ProveLeadership) => propose(host, RaftCommand::ProveLeadership),
        NodeCoreEffect::Lifecycle(NodeLifecycleEffect::StateChanged { to: NodeState::Failed, .. }) => {
            host.set_failed(true);
        }
        NodeCoreEffect::Injector(FailureInjectorEffect::Recover) => host.set_failed(false),
        NodeCoreEffect::Detector(_) | NodeCoreEffect::Lifecycle(_) | NodeCoreEffect::Injector(_) => {}
    }
}

/// Commits a command in the background.
pub fn propose(host: &impl NodeHost, command: RaftCommand) {
    let raft = host.raft().clone();
    host.spawn(Box::pin(async move {
        let description = command.to_string();
        if let Err(error) = raft.propose(command).await {
            log::warn!("node {}: failed to commit {description}: {error}", raft.me().node);
        }
        None
    }));
}

/// Probes the node's port after `delay`, and delivers the outcome to the failure detector.
fn start_probe<H: NodeHost>(host: &H, node: NodeId, delay: Duration, timeout: Duration) {
    let pending_probe = host.probe(node, timeout);
    host.spawn(Box::pin(async move {
        H::Runtime::sleep(delay).await;
        let outcome = pending_probe.await;
        Some(FailureDetectorInput::Probed { node, outcome }.into())
    }));
}

fn execute_election(host: &impl NodeHost, effect: &ElectionEffect) {
    match *effect {
        ElectionEffect::Send { to, ref message } => host.send(to, message.clone()),
        ElectionEffect::Campaign { campaign, term, vacancy, ref members } => {
            start_campaign(host, campaign, term, vacancy, members);
        }
        ElectionEffect::Transfer { to, term, waits_for_entries, .. } => {
            let raft = host.raft().clone();
            host.spawn(Box::pin(async move {
                let result = if waits_for_entries {
                    raft.transfer_leadership(to).await
                } else {
                    raft.force_transfer_leadership(to).await
                };
                match result {
                    Ok(()) => None,
                    Err(error) => Some(ElectionInput::TransferRefused { term, why: error.to_string() }.into()),
                }
            }));
        }
        ElectionEffect::Mute | ElectionEffect::Unmute => {
            let is_muted = *effect == ElectionEffect::Mute;
            host.raft().set_muted(is_muted);
            host.set_muted(is_muted);
        }
        // Native elections are Raft's own, which serve as a fallback.
        ElectionEffect::NativeElections(toggle) => host.raft().set_native_elections(toggle == RaftElectionToggle::On),
        // The core handles these effects itself, or the caller only reports them.
        ElectionEffect::RequestVerdict { .. }
        | ElectionEffect::CoordinatorConfirmed(_)
        | ElectionEffect::CoordinatorLost
        | ElectionEffect::Transferred { .. }
        | ElectionEffect::Decided(_)
        | ElectionEffect::CampaignRefused { .. }
        | ElectionEffect::TransferRefused { .. }
        | ElectionEffect::Alarm(_)
        | ElectionEffect::Waiting { .. } => {}
    }
}

/// Asks Raft to elect this node. Only a failure is reported to the core, which sees a success in the Raft state.
///
/// `vacancy` is the coordinator to replace. `initial_members` are the members of a cluster that is being bootstrapped.
fn start_campaign(
    host: &impl NodeHost,
    kind: CampaignKind,
    term: Term,
    vacancy: Option<ElectedCoordinator>,
    initial_members: &[MemberId],
) {
    let raft = host.raft().clone();
    let address_lookup = advertised_addresses(host, initial_members);
    host.spawn(Box::pin(async move {
        let addresses = match address_lookup {
            Ok(addresses) => addresses,
            Err(why) => return Some(ElectionInput::CampaignRefused { term, why }.into()),
        };
        let result = match kind {
            CampaignKind::Initialise => raft.initialize(addresses).await,
            // `AgreedDeath` means that a quorum has confirmed the failure of the coordinator.
            CampaignKind::AgreedDeath | CampaignKind::PreVote => raft.campaign(kind, vacancy).await,
        };
        match result {
            Ok(()) => None,
            Err(error) => Some(ElectionInput::CampaignRefused { term, why: error.to_string() }.into()),
        }
    }));
}

fn advertised_addresses(
    host: &impl NodeHost,
    members: &[MemberId],
) -> Result<BTreeMap<MemberId, MemberAddresses>, String> {
    let mut by_member = BTreeMap::new();
    for &member in members {
        let Some(addresses) = host.addresses(member) else {
            return Err(format!("node {member} has not advertised its addresses"));
        };
        by_member.insert(member, addresses);
    }
    Ok(by_member)
}

/// Returns what the node reports about itself, to clients and in its heartbeats.
pub fn leadership_view(core: &NodeCore) -> NodeLeadershipView {
    NodeLeadershipView { state: core.lifecycle.state(), term: core.raft.term, coordinator: core.election.coordinator() }
}

/// Reads what a tick needs to know about Raft. `disk_wait` is the duration of the fsync in progress.
pub fn raft_timings<R: AsyncRuntime>(group: &RaftGroup<R>, disk_wait: Duration) -> RaftTimings {
    RaftTimings {
        last_append: group.last_append(),
        disk_wait,
        quorum_wait: group.quorum_wait_time(),
        quorum_ack_age: group.quorum_ack_age(),
        round_trip: group.round_trip(),
    }
}
