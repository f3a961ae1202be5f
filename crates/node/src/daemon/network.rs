//! Sets up Raft and the peer connections that it uses.
//!
//! Peers are dialed at their configured addresses until the Raft log provides a membership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::config::{ConfiguredNode, JoinStage, JoinedNode};
use image_cloud_core::election::BootstrapMode;
use image_cloud_core::membership::Membership;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::{MemberId, NodeId};
use image_cloud_protocol::membership::MemberAddresses;
use image_cloud_protocol::peer_frame::RaftConnectionKind;

use super::address_changes::copy_error;
use super::options::NodeOptions;
use super::raft_log_source::WeakRaftHandle;
use super::settings::{connect_timeout, raft_settings};
use crate::data_dir::DataDir;
use crate::offline::NodeError;
use crate::raft::{RaftNode, RaftTransport, TransportError};
use crate::transport::{FailureGate, NetworkFaults, NodeTlsConfig, PeerPool, RpcError, TransportConfig};

/// Added to the node's seed, so that network faults get their own random sequence.
const NETWORK_FAULT_SEED_OFFSET: u64 = 3;

/// A node's Raft instance and its connections to its peers.
pub struct NodeNetworkStack {
    /// Empty for a joining node.
    pub configured_nodes: Vec<ConfiguredNode>,
    /// Blocks peer traffic during a simulated failure.
    pub gate: FailureGate,
    /// The injected faults of network links.
    pub faults: NetworkFaults,
    pub peers: PeerPool,
    pub weak_raft: Arc<WeakRaftHandle>,
    /// Keeps Raft alive: `weak_raft` holds only a weak reference.
    pub raft: Arc<RaftNode>,
}

impl NodeNetworkStack {
    pub async fn open(
        options: &NodeOptions,
        directory: &DataDir,
        tls: &NodeTlsConfig,
    ) -> Result<NodeNetworkStack, NodeError> {
        let NodeOptions { id, config, seed, addresses: advertised, .. } = options;
        let member = directory.member();
        // A joining node does not dial peers. It is contacted when it is added, and then discovers the other members.
        let is_joining = options.first_start == BootstrapMode::Never;
        let configured_nodes = if is_joining { Vec::new() } else { config.nodes.clone() };
        let other_nodes = configured_nodes.iter().filter(|node| node.id != *id);
        let peer_addresses: BTreeMap<NodeId, HostAndPort> =
            other_nodes.map(|node| (node.id, node.peer_address())).collect();

        let gate = FailureGate::default();
        // Raft and the peer pool need each other, so the pool gets a handle that is filled in once Raft is open.
        let weak_raft = Arc::new(WeakRaftHandle::new(directory.cluster_version()));
        let faults = NetworkFaults::new(peer_addresses.keys().copied(), seed.wrapping_add(NETWORK_FAULT_SEED_OFFSET));
        let transport_config = TransportConfig {
            me: member,
            peers: peer_addresses,
            connect_timeout: connect_timeout(&config.election),
            tls: tls.clone(),
            logs: weak_raft.clone(),
        };
        let peers = PeerPool::open(&transport_config, gate.clone(), faults.clone());
        if let Some(stale_data) = directory.stale_data()? {
            peers.mark_stale(stale_data);
        }

        let transport = Arc::new(PeerRaftTransport(peers.clone()));
        let raft = Arc::new(RaftNode::open(raft_settings(config, member, directory), transport).await?);
        weak_raft.open(&raft);

        // The membership in the log supersedes the configuration.
        let membership = raft.group().membership();
        if let Err(error) = check_not_a_copy(&membership, member, advertised, &configured_nodes, &peers).await {
            raft.shutdown().await;
            return Err(error);
        }
        peers.update_membership(&membership);
        if membership.is_empty() {
            // A new member will be recorded at this address, and other machines cannot connect to a wildcard.
            let http = &advertised.http;
            let is_remote = |node: &ConfiguredNode| !node.http.is_loopback() && !node.http.is_unspecified();
            if http.is_unspecified() && configured_nodes.iter().any(is_remote) {
                raft.shutdown().await;
                return Err(NodeError::UnspecifiedAddress { address: http.clone() });
            }
            log_how_to_join(options)?;
        }
        Ok(NodeNetworkStack { configured_nodes, gate, faults, peers, weak_raft, raft })
    }
}

/// Logs the operator's next step, if there is one, for a node whose log has no membership.
fn log_how_to_join(options: &NodeOptions) -> Result<(), NodeError> {
    let id = options.id;
    if let Some(joined) = JoinedNode::load(&options.config)? {
        if joined.stage == JoinStage::Done {
            log::warn!("node {id}: its data is missing; hint: stop it, and run `cloud-node join --replace {id}`");
        }
    } else if options.first_start == BootstrapMode::Never {
        let http = &options.addresses.http;
        let address = if http.is_unspecified() { format!("HOST:{}", http.port()) } else { http.to_string() };
        log::info!(
            "node {id}: waiting to be added with `client members add {id} {address}` (use `replace` if node \
             {id} existed before)"
        );
    }
    Ok(())
}

/// If this node's addresses differ from the membership, checks that it has moved and does not run on a copy of a
/// running node's data directory. Two processes with the same identity could vote twice in a term.
async fn check_not_a_copy(
    membership: &Membership,
    member: MemberId,
    advertised: &MemberAddresses,
    configured_nodes: &[ConfiguredNode],
    peers: &PeerPool,
) -> Result<(), NodeError> {
    let Some(recorded) = membership.addresses.get(&member) else { return Ok(()) };
    if recorded.has_same_addresses(advertised) || advertised.http.is_unspecified() {
        return Ok(());
    }
    let node = member.node;
    let is_original_running = recorded.peer != advertised.peer && peers.responds_at(member, &recorded.peer).await;
    if is_original_running {
        return Err(copy_error(node, recorded));
    }
    // A sole member records its own move immediately, so no warning is needed.
    if membership.addresses.len() == 1 && recorded.http.port() == advertised.http.port() {
        return Ok(());
    }
    // After `cloud-node ports`, the members find each other through the configuration that they share.
    let is_recorded =
        |node: &ConfiguredNode| membership.addresses.values().any(|addresses| addresses.http == node.http);
    let have_all_moved = configured_nodes.iter().all(|node| node.http.is_loopback() && !is_recorded(node));
    if have_all_moved && configured_nodes.len() >= membership.addresses.len() {
        log::info!("node {node}: moving from {} to {}", recorded.http, advertised.http);
        return Ok(());
    }
    log::warn!("{}", describe_unrecorded_move(node, recorded, advertised));
    Ok(())
}

fn describe_unrecorded_move(node: NodeId, recorded: &MemberAddresses, advertised: &MemberAddresses) -> String {
    format!(
        "node {node}: the membership lists this node at {}, until a peer finds it at {}; hint: if the other nodes have \
         moved too, pass the new address of one of them with --via; if a port has changed, run `client members replace \
         {node} {} --peer {}`",
        recorded.http, advertised.http, advertised.http, advertised.peer
    )
}

/// Sends Raft RPCs over the peer connections.
struct PeerRaftTransport(PeerPool);

impl RaftTransport for PeerRaftTransport {
    fn call(
        &self,
        to: MemberId,
        connection_kind: RaftConnectionKind,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let peers = self.0.clone();
        async move {
            peers.raft(to, connection_kind, request, timeout).await.map_err(|error| match error {
                RpcError::Timeout(_) => TransportError::Timeout,
                other => TransportError::Unreachable(other.to_string()),
            })
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(http: &str, peer: &str) -> MemberAddresses {
        MemberAddresses { http: http.parse().unwrap(), peer: peer.parse().unwrap(), since_unix_ms: None }
    }

    #[test]
    fn warning_about_a_move_suggests_the_new_addresses() {
        let text = describe_unrecorded_move(
            NodeId(3),
            &addresses("old.example:81", "old.example:91"),
            &addresses("new.example:82", "new.example:92"),
        );
        assert!(text.contains("at old.example:81, until a peer finds it at new.example:82;"), "{text}");
        assert!(text.contains("`client members replace 3 new.example:82 --peer new.example:92`"), "{text}");
    }
}
