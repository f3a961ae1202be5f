//! Sets up Raft and the peer connections that it uses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use image_cloud_base::config::ConfiguredNode;
use image_cloud_base::id::{MemberId, NodeId};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::frame::Lane;
use image_cloud_base::protocol::membership::Place;
use image_cloud_core::election::FirstStart;
use image_cloud_core::membership::Membership;

use super::log_position::RaftLogs;
use super::options::NodeOptions;
use super::settings::raft_settings;
use crate::admin::NodeError;
use crate::admin::data_dir::DataDir;
use crate::raft::{RaftNode, RaftTransport, TransportError};
use crate::transport::{CONNECT_TIMEOUT, CallError, Faults, Gate, LinkSettings, Links, NodeTls};

pub struct Network {
    /// The nodes listed in the configuration. Empty for a joining node.
    pub configured: Vec<ConfiguredNode>,
    pub gate: Gate,
    pub faults: Faults,
    pub links: Links,
    pub logs: Arc<RaftLogs>,
    /// Keeps Raft alive: `logs` holds only a weak reference.
    pub raft: Arc<RaftNode>,
}

impl Network {
    pub async fn open(options: &NodeOptions, directory: &DataDir, tls: &NodeTls) -> Result<Network, NodeError> {
        let NodeOptions { id, config, seed, place, .. } = options;
        let member = directory.member();
        // A joining node does not dial peers. It is contacted when it is added, and then discovers the other members.
        let knows_others = options.first_start != FirstStart::Never;
        let configured = if knows_others { config.nodes.clone() } else { Vec::new() };
        let others = configured.iter().filter(|node| node.id != *id);
        let peers: BTreeMap<NodeId, Address> = others.map(|node| (node.id, node.peer_address())).collect();
        let (gate, logs) = (Gate::default(), Arc::new(RaftLogs::new(directory.level())));
        let faults = Faults::new(peers.keys().copied(), seed.wrapping_add(3));
        let link_settings =
            LinkSettings { me: member, peers, connect_timeout: CONNECT_TIMEOUT, tls: tls.clone(), logs: logs.clone() };
        let links = Links::open(&link_settings, gate.clone(), faults.clone());
        if let Some(old_copy) = directory.old_copy()? {
            links.has_old_copy(old_copy);
        }
        let transport = Arc::new(LinkTransport(links.clone()));
        let raft = Arc::new(RaftNode::open(raft_settings(config, member, directory), transport).await?);
        logs.open(&raft);
        // The membership in the log supersedes the configuration.
        let membership = raft.group().membership();
        links.follow(&membership);
        warn_if_address_differs(&membership, member, place);
        if membership.is_empty() {
            let http = &place.http;
            let is_elsewhere = |node: &ConfiguredNode| !node.http.is_loopback() && !node.http.is_unspecified();
            if http.is_unspecified() && configured.iter().any(is_elsewhere) {
                raft.shutdown().await;
                return Err(NodeError::FoundNowhere { address: http.clone() });
            }
            if !knows_others {
                let http = if http.is_unspecified() { format!("HOST:{}", http.port()) } else { http.to_string() };
                log::info!(
                    "node {id}: waits to be taken in by `client members add {id} {http}`, or `replace` if there was a node {id} before"
                );
            }
        }
        Ok(Network { configured, gate, faults, links, logs, raft })
    }
}

/// Logs a warning with the remedy if this node's advertised addresses differ from the membership.
fn warn_if_address_differs(membership: &Membership, me: MemberId, place: &Place) {
    if let Some(known) = membership.places.get(&me)
        && !known.is_at(place)
        && !place.http.is_unspecified()
    {
        log::warn!(
            "node {}: the members look for it at {} and {}, it says that it is found at {} and {}. They find it if their configuration \
             has it there; otherwise start it where it was, or tell them with `client members replace {} {} --peer {}`",
            me.node,
            known.http,
            known.peer,
            place.http,
            place.peer,
            me.node,
            place.http,
            place.peer
        );
    }
}

/// Sends Raft RPCs over the peer connections.
struct LinkTransport(Links);

impl RaftTransport for LinkTransport {
    fn call(
        &self,
        to: MemberId,
        lane: Lane,
        request: Vec<u8>,
        limit: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let links = self.0.clone();
        async move {
            links.raft(to, lane, request, limit).await.map_err(|error| match error {
                CallError::Timeout(_) => TransportError::Timeout,
                other => TransportError::Unreachable(other.to_string()),
            })
        }
        .boxed()
    }
}
