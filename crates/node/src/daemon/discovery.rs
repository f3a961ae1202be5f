//! Finds out which address of a computer with several networks its peers can reach.
//!
//! The node's own address is a guess until another computer has used it. The node therefore also listens on the
//! computer's other plausible addresses:
//!
//! - For clients, while a join code for another computer is valid or the node has lost contact with its peers.
//! - For peers, only while it has lost contact with them.
//!
//! Clients and peers try these listeners only if the node's recorded address does not respond. So when one of the
//! listeners is reached, the node moves to that address.
//!
//! The additional peer listeners close once contact is restored, because the leader does not record a move while the
//! member still responds at its old address.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::platform::net;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_protocol::membership::majority;
use image_cloud_protocol::status::NodeState;
use tokio::task::JoinSet;

use super::peer_messages::PeerServer;
use crate::http::{self, HttpListener, HttpServerSettings, RunningHttpServer};
use crate::services::Node;
use crate::transport::lan_addresses::plausible_addresses;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A peer counts as lost after this long without a heartbeat. This allows for a leader that sends only one per second.
pub const CONTACT_WINDOW: Duration = Duration::from_secs(2);
/// The limit of each additional listener, which only has to serve joins and status queries.
const MAX_CONNECTIONS: u16 = 32;
const HTTP_THREADS: usize = 1;

/// The listeners on the computer's other addresses.
pub struct Discovery {
    node: Arc<Node>,
    /// The settings of the node's own listener, which has TLS and the rules for remote access.
    http: HttpServerSettings,
    peer_server: PeerServer,
    client_listeners: BTreeMap<IpAddr, Vec<RunningHttpServer>>,
    /// Each listener is one task. It is held in a `JoinSet`, which aborts the task when dropped.
    peer_listeners: BTreeMap<IpAddr, JoinSet<()>>,
}

/// Whom the additional listeners serve.
#[derive(Clone, Copy, PartialEq)]
enum Audience {
    Clients,
    ClientsAndPeers,
}

impl Discovery {
    pub fn new(node: Arc<Node>, http: &HttpServerSettings, mut peer_server: PeerServer) -> Discovery {
        node.shared.reachability.is_discoverable.store(true, Ordering::Relaxed);
        let http = HttpServerSettings { connections: MAX_CONNECTIONS.into(), ..http.clone() };
        peer_server.config.connections = MAX_CONNECTIONS.into();
        Discovery { node, http, peer_server, client_listeners: BTreeMap::new(), peer_listeners: BTreeMap::new() }
    }

    /// Opens and closes the listeners as needed. Resolves with the address that the node must move to.
    pub async fn run(&mut self) -> IpAddr {
        let shared = self.node.shared.clone();
        let started_at = now();
        let mut ticker = Ticker::new(CHECK_INTERVAL);
        let mut reached_address_updates = shared.reachability.reached_address.subscribe();
        loop {
            tokio::select! {
                () = ticker.tick() => {}
                () = shared.reachability.join_code_created.notified() => {}
                _ = reached_address_updates.changed() => {}
            }
            let is_serving = matches!(shared.view().state, NodeState::Active | NodeState::Recovering);
            let reached_host = *reached_address_updates.borrow();
            if is_serving && let Some(host) = reached_host {
                return host;
            }

            let has_had_time_to_connect = now().since(started_at) >= CONTACT_WINDOW;
            let is_isolated = is_serving && has_had_time_to_connect && self.has_lost_peers();
            let needs_listeners = is_isolated || self.node.join.has_join_code(&self.http.access.token.token());
            let mut hosts = Vec::new();
            if needs_listeners {
                hosts = spawn_blocking(plausible_addresses).await.unwrap_or_default();
            }
            hosts.retain(|host| *host != shared.address.ip());
            let audience = if is_isolated { Audience::ClientsAndPeers } else { Audience::Clients };
            self.listen_only_on(&hosts, audience).await;
        }
    }

    /// Whether the node lacks contact with a majority of the voters, or has lost all members on other computers.
    fn has_lost_peers(&self) -> bool {
        let shared = &self.node.shared;
        let reachable = shared.reachable_members(CONTACT_WINDOW);
        let voters = self.node.raft.group().membership().voters;
        let remote_members = self.node.join.remote_members();

        let reachable_voters = voters.iter().filter(|voter| **voter == shared.member || reachable.contains(voter));
        let has_lost_majority = reachable_voters.count() < majority(voters.len());
        let has_lost_all_remote =
            !remote_members.is_empty() && remote_members.iter().all(|member| !reachable.contains(member));
        has_lost_majority || has_lost_all_remote
    }

    /// Closes all listeners.
    pub async fn close(mut self) {
        let no_hosts = [];
        self.listen_only_on(&no_hosts, Audience::Clients).await;
    }

    /// Listens on `hosts` for `audience`, and closes all other listeners.
    async fn listen_only_on(&mut self, hosts: &[IpAddr], audience: Audience) {
        // Dropping a peer listener closes it, whereas HTTP servers have to be stopped.
        match audience {
            Audience::Clients => self.peer_listeners.clear(),
            Audience::ClientsAndPeers => self.peer_listeners.retain(|host, _| hosts.contains(host)),
        }
        let obsolete = self.client_listeners.extract_if(.., |host, _| !hosts.contains(host));
        join_all(obsolete.flat_map(|(_, servers)| servers).map(RunningHttpServer::stop)).await;
        for host in hosts {
            if let Err(error) = self.open(*host, audience).await {
                verbose!("node {}: cannot also listen on {host}: {error}", self.node.shared.node());
            }
        }
    }

    /// Opens the listeners on `host` that are not open yet.
    async fn open(&mut self, host: IpAddr, audience: Audience) -> io::Result<()> {
        let bind = |port| spawn_blocking(move || net::listen(SocketAddr::new(host, port), MAX_CONNECTIONS.into()));
        let own_addresses = &self.node.shared.addresses;
        if let Entry::Vacant(entry) = self.client_listeners.entry(host) {
            let socket = bind(own_addresses.http.port()).await??;
            let listener = HttpListener { listener: socket, settings: self.http.clone() };
            let servers = http::serve(vec![listener], self.node.clone(), HTTP_THREADS)?;
            entry.insert(servers);
            log::info!(
                "node {}: also listening on {host} for now, so that other computers find it",
                self.node.shared.node()
            );
        }
        if audience == Audience::ClientsAndPeers
            && let Entry::Vacant(entry) = self.peer_listeners.entry(host)
        {
            let socket = bind(own_addresses.peer.port()).await??;
            let server = self.peer_server.serve(socket, Some(host))?;
            let mut task = JoinSet::new();
            task.spawn(server);
            entry.insert(task);
        }
        Ok(())
    }
}
