//! Finds out which address of a computer with several networks its peers can reach.
//!
//! The node's own address is a guess until another computer has used it. So the node also listens on the other
//! plausible ones: for clients while a join code is valid, and for peers too while it has lost them. Both turn to these
//! listeners only if the recorded address does not respond, so the node then moves to the one that they have reached.
//! The peer listeners close once the peers are back, which lets the leader record the move (invariant 38).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::platform::net;
use image_cloud_base::protocol::membership::majority;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use tokio::task::JoinSet;

use super::peer_messages::PeerServer;
use crate::http::{self, HttpListener, HttpServerSettings, RunningHttpServer};
use crate::services::Node;
use crate::transport::lan_addresses::plausible_addresses;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A peer counts as lost after this long without a heartbeat. A muted leader sends one per second.
pub const CONTACT_WINDOW: Duration = Duration::from_secs(2);
/// The limit of each additional listener, which only has to serve joins and status queries.
const MAX_CONNECTIONS: u16 = 32;

/// The listeners on the computer's other addresses.
pub struct Discovery {
    node: Arc<Node>,
    /// The settings of the node's own listener, which has TLS and the rules for remote access.
    http: HttpServerSettings,
    peer_server: PeerServer,
    for_clients: BTreeMap<IpAddr, Vec<RunningHttpServer>>,
    for_peers: BTreeMap<IpAddr, JoinSet<()>>,
}

impl Discovery {
    pub fn new(node: Arc<Node>, http: &HttpServerSettings, mut peer_server: PeerServer) -> Discovery {
        node.shared.reachability.is_discoverable.store(true, Ordering::Relaxed);
        let http = HttpServerSettings { connections: MAX_CONNECTIONS.into(), ..http.clone() };
        peer_server.config.connections = MAX_CONNECTIONS.into();
        Discovery { node, http, peer_server, for_clients: BTreeMap::new(), for_peers: BTreeMap::new() }
    }

    /// Opens and closes the listeners as needed. Resolves with the address that the node must move to.
    pub async fn run(&mut self) -> IpAddr {
        let (shared, started_at, mut ticker) = (self.node.shared.clone(), now(), Ticker::new(CHECK_INTERVAL));
        let mut reached_at = shared.reachability.reached_at.subscribe();
        loop {
            tokio::select! {
                () = ticker.tick() => {}
                () = shared.reachability.has_new_code.notified() => {}
                _ = reached_at.changed() => {}
            }
            let is_serving = matches!(shared.view().state, NodeState::Active | NodeState::Recovering);
            if let Some(host) = reached_at.borrow().filter(|_| is_serving) {
                return host;
            }
            let is_lost = is_serving && now().since(started_at) >= CONTACT_WINDOW && self.has_lost_peers();
            let mut hosts = Vec::new();
            if is_lost || self.node.has_join_code(&self.http.access.token.token()) {
                hosts = spawn_blocking(plausible_addresses).await.unwrap_or_default();
            }
            hosts.retain(|host| *host != shared.address.ip());
            self.listen_on(&hosts, is_lost).await;
        }
    }

    /// Whether the node hears no majority, or none of the members on other computers.
    fn has_lost_peers(&self) -> bool {
        let (heard, voters) =
            (self.node.shared.reachable_members(CONTACT_WINDOW), self.node.ledger.raft.group().membership().voters);
        let remote = self.node.remote_members();
        let present = voters.iter().filter(|voter| **voter == self.node.shared.member || heard.contains(voter)).count();
        present < majority(voters.len()) || (!remote.is_empty() && !remote.iter().any(|member| heard.contains(member)))
    }

    /// Closes all listeners.
    pub async fn close(mut self) {
        self.listen_on(&[], false).await;
    }

    async fn listen_on(&mut self, hosts: &[IpAddr], is_for_peers: bool) {
        self.for_peers.retain(|host, _| is_for_peers && hosts.contains(host));
        let obsolete = self.for_clients.extract_if(.., |host, _| !hosts.contains(host));
        join_all(obsolete.flat_map(|(_, servers)| servers).map(RunningHttpServer::stop)).await;
        for host in hosts {
            if let Err(error) = self.open(*host, is_for_peers).await {
                verbose!("node {}: cannot also listen on {host}: {error}", self.node.shared.node());
            }
        }
    }

    async fn open(&mut self, host: IpAddr, is_for_peers: bool) -> io::Result<()> {
        let bind = |port| spawn_blocking(move || net::listen(SocketAddr::new(host, port), MAX_CONNECTIONS.into()));
        let own = &self.node.shared.place;
        if let Entry::Vacant(entry) = self.for_clients.entry(host) {
            let listener = HttpListener { listener: bind(own.http.port()).await??, settings: self.http.clone() };
            entry.insert(http::serve(vec![listener], self.node.clone(), 1)?);
            log::info!(
                "node {}: also listening on {host} for now, so that other computers find it",
                self.node.shared.node()
            );
        }
        if is_for_peers && let Entry::Vacant(entry) = self.for_peers.entry(host) {
            let server = self.peer_server.serve(bind(own.peer.port()).await??, Some(host))?;
            entry.insert(JoinSet::new()).spawn(server);
        }
        Ok(())
    }
}
