//! The owner's side of a transfer: serves offered images to their recipients and announces its addresses to the cluster
//! every minute.
//!
//! An *offer* is an inbox item that lets one recipient download one image. The owner's *presence* lists
//! their addresses and their *relay node*, which forwards the connections of recipients who cannot connect directly.

use std::any::Any;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use actix_tls::accept::rustls_0_23::TlsStream;
use actix_web::body::SizedStream;
use actix_web::dev::{Extensions, Server, ServerHandle};
use actix_web::http::StatusCode;
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, web};
use bytes::Bytes;
use futures::{Stream, stream};
use image_cloud_base::identity::to_spki;
use image_cloud_base::task::spawn_server;
use image_cloud_base::time::unix_millis;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::{ImageId, NodeId};
use image_cloud_protocol::inbox::{
    InboxItem, InboxItemKind, InboxItemState, InboxRequest, MAX_PRESENCE_ADDRESSES, PRESENCE_TTL_MS, UserPresence,
};
use image_cloud_protocol::problem_details::ProblemCode;
use rustls::ServerConfig;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use super::error::P2pTransferError;
use super::relay::accept_relayed;
use super::tls;
use crate::{SharingError, UserSession};

/// The delay before the next presence announcement after a successful one.
const PRESENCE_INTERVAL: Duration = Duration::from_millis(PRESENCE_TTL_MS / 3);

/// The delay after a failed announcement or a lost relay.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The concurrent connection limit. Further connections wait.
const MAX_CONNECTIONS: usize = 256;

/// The read size for streaming a file.
const CHUNK_BYTES: usize = 64 << 10;

/// A server for the images that its user has offered.
pub struct P2pServer {
    session: Arc<UserSession>,
    /// The bound address.
    local_address: SocketAddr,
    /// The node that `run` starts with. It may fail over to another one.
    initial_relay_node: Option<NodeId>,
    server: ServerHandle,
}

impl P2pServer {
    /// Listens on `port` (any free port if 0) and announces the address to the cluster.
    ///
    /// # Errors
    /// Fails if the port is in use or the cluster rejects the announcement.
    pub async fn open(session: Arc<UserSession>, port: u16) -> Result<P2pServer, P2pTransferError> {
        let local_ip = session.cluster.local_addresses().await.into_iter().next();
        let listen_error = |source| P2pTransferError::Port { port, source };
        let listener = TcpListener::bind((bind_address(local_ip), port)).map_err(listen_error)?;
        let local_address = listener.local_addr().map_err(listen_error)?;
        let tls =
            tls::server_config(session.signer().secret()).map_err(|error| P2pTransferError::Tls(error.to_string()))?;
        let server = start_http_server(session.clone(), listener, tls).map_err(listen_error)?;
        let relay_node = session.cluster.pick_relay_node(session.signer()).await;
        let p2p_server = P2pServer { session, local_address, initial_relay_node: relay_node, server: server.handle() };
        spawn_server(server).map_err(listen_error)?;
        p2p_server.announce_presence(relay_node).await?;
        Ok(p2p_server)
    }

    /// Returns the addresses at which peers can connect directly.
    pub async fn addresses(&self) -> Vec<HostAndPort> {
        let local_ips = self.session.cluster.local_addresses().await;
        local_ips
            .into_iter()
            .take(MAX_PRESENCE_ADDRESSES)
            .map(|address| SocketAddr::new(address, self.local_address.port()).into())
            .collect()
    }

    async fn announce_presence(&self, relay_node: Option<NodeId>) -> Result<(), SharingError> {
        let presence = UserPresence { addresses: self.addresses().await, node: relay_node };
        self.session.send_inbox_request(&InboxRequest::Appear(presence)).await.map(|_| ())
    }

    /// Maintains the presence announcement and the relay. Returns only if the cluster rejects the user's keys.
    pub async fn run(&self) -> P2pTransferError {
        let (node_tx, node_rx) = watch::channel(self.initial_relay_node);
        tokio::select! {
            error = self.presence_loop(node_rx) => error,
            never = self.relay_loop(node_tx) => match never {},
        }
    }

    /// Accepts relayed connections through a node, failing over when it becomes unreachable.
    async fn relay_loop(&self, node_tx: watch::Sender<Option<NodeId>>) -> Infallible {
        loop {
            let current = *node_tx.borrow();
            if let Some(node) = current {
                accept_relayed(node, &self.session, self.local_address).await;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            let next = self.session.cluster.pick_relay_node(self.session.signer()).await;
            if next != current {
                node_tx.send_replace(next);
            }
        }
    }

    /// Announces presence every minute, and immediately when the relay node changes.
    async fn presence_loop(&self, mut node_rx: watch::Receiver<Option<NodeId>>) -> P2pTransferError {
        let mut delay = next_presence_delay();
        loop {
            // Wait until the delay has passed or the relay node has changed.
            let _ = timeout(delay, node_rx.changed()).await;
            let current = *node_rx.borrow_and_update();
            delay = match self.announce_presence(current).await {
                Ok(()) => next_presence_delay(),
                Err(error) if error.problem_code() == Some(ProblemCode::SignatureRefused) => return error.into(),
                Err(_) => RETRY_DELAY,
            }
        }
    }

    /// Clears the user's presence and stops the server. Presence is left unchanged if another of the user's processes
    /// has announced itself since.
    pub async fn close(self) {
        let user = self.session.identity.user();
        let addresses = self.addresses().await;
        // Each inbox item that this user has sent shows the presence that the cluster currently has for them.
        let items = self.session.inbox().await.unwrap_or_default();
        let sent_items = items.into_iter().map(|item| item.item).filter(|item| item.from.id == user);
        let mut presences = sent_items.filter_map(|item| item.presence);
        let has_another_process_announced = presences.any(|presence| presence.addresses != addresses);
        if !has_another_process_announced {
            // Best effort: the last announcement expires within three minutes.
            let offline = UserPresence::default();
            let _ = self.session.send_inbox_request(&InboxRequest::Appear(offline)).await;
        }
        let graceful = false;
        self.server.stop(graceful).await;
    }
}

/// Starts serving offers on `listener`. This is a separate function to save compile time: the body of the async
/// [`P2pServer::open`] is compiled again in each crate that calls it.
fn start_http_server(owner: Arc<UserSession>, listener: TcpListener, tls: ServerConfig) -> io::Result<Server> {
    let owner = web::Data::from(owner);
    let app = move || App::new().app_data(owner.clone()).route("/offers/{letter}", web::get().to(serve_offer));
    let server = HttpServer::new(app)
        .workers(1)
        .max_connections(MAX_CONNECTIONS)
        .disable_signals()
        .shutdown_timeout(1)
        .tcp_nodelay(true)
        .on_connect(record_peer_key)
        .listen_rustls_0_23(listener, tls)?;
    Ok(server.run())
}

impl Drop for P2pServer {
    fn drop(&mut self) {
        // Stop the server in case `close` was not called. `stop` sends its command immediately, and the returned future
        // only waits for completion.
        let graceful = false;
        drop(self.server.stop(graceful));
    }
}

/// Returns the delay until the next announcement: about a minute, aligned to a whole second. Alignment lets the leader
/// batch concurrent announcements into one log entry, which cuts its work to a tenth with a thousand clients.
fn next_presence_delay() -> Duration {
    let since_whole_second = Duration::from_millis(unix_millis() % 1000);
    PRESENCE_INTERVAL - since_whole_second
}

/// Returns loopback for a local cluster, and otherwise the wildcard address, because this machine's addresses may
/// change.
fn bind_address(local_ip: Option<IpAddr>) -> IpAddr {
    match local_ip {
        Some(local_ip) if local_ip.is_loopback() => local_ip,
        Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// The peer's raw public key in its TLS encoding.
struct PeerPublicKey(Vec<u8>);

fn record_peer_key(connection: &dyn Any, data: &mut Extensions) {
    let Some(stream) = connection.downcast_ref::<TlsStream<TcpStream>>() else { return };
    let (_socket, tls) = stream.get_ref();
    if let Some([key, ..]) = tls.peer_certificates() {
        data.insert(PeerPublicKey(key.to_vec()));
    }
}

#[derive(Deserialize)]
struct DownloadOffsetUrlQuery {
    /// The offset of the first byte to send.
    #[serde(rename = "from")]
    offset: u64,
}

async fn serve_offer(
    owner: web::Data<UserSession>,
    request: HttpRequest,
    number: web::Path<u64>,
    query: web::Query<DownloadOffsetUrlQuery>,
) -> HttpResponse {
    match open_offered_file(&owner, &request, *number, query.offset).await {
        Ok((file, remaining_bytes)) => HttpResponse::Ok().body(SizedStream::new(remaining_bytes, stream_chunks(file))),
        Err(status) => HttpResponse::new(status),
    }
}

/// Opens the file that an inbox item offers to the peer, positioned at `offset`. Also returns the number of bytes
/// remaining.
async fn open_offered_file(
    owner: &UserSession,
    request: &HttpRequest,
    number: u64,
    offset: u64,
) -> Result<(File, u64), StatusCode> {
    let inbox_item =
        owner.cluster.inbox_item(owner.signer(), number).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    let peer_key = request.conn_data::<PeerPublicKey>().ok_or(StatusCode::FORBIDDEN)?;
    let item = inbox_item.ok_or(StatusCode::FORBIDDEN)?;
    let (image, offered_bytes) = authorize_offer(peer_key, owner, &item).ok_or(StatusCode::FORBIDDEN)?;

    // The catalog, the owner's local list of their images, has the file's path.
    let Ok(Some(entry)) = owner.identity.catalog_entry(image) else { return Err(StatusCode::GONE) };
    let path = entry.file.ok_or(StatusCode::GONE)?;
    let mut file = File::open(path).map_err(|_| StatusCode::GONE)?;
    file.seek(SeekFrom::Start(offset)).map_err(|_| StatusCode::GONE)?;
    // A different size means that the file has changed since it was offered.
    let has_expected_size = file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() == offered_bytes);
    if !has_expected_size {
        return Err(StatusCode::GONE);
    }
    let remaining = offered_bytes.checked_sub(offset).ok_or(StatusCode::RANGE_NOT_SATISFIABLE)?;
    Ok((file, remaining))
}

/// Returns the image ID and file size if `item` is an open offer from `owner` to the user whose current key the peer
/// presented.
fn authorize_offer(peer_key: &PeerPublicKey, owner: &UserSession, item: &InboxItem) -> Option<(ImageId, u64)> {
    let recipient = item.to.as_ref()?;
    let InboxItemKind::Offer { bytes, .. } = item.kind else { return None };
    let is_open = matches!(item.state, InboxItemState::Open | InboxItemState::Fetched);
    let is_recipient = !recipient.is_expelled && to_spki(&recipient.keys.signing).as_ref() == peer_key.0;
    let is_from_owner = item.from.id == owner.identity.user();
    if is_open && is_recipient && is_from_owner { Some((item.image, bytes)) } else { None }
}

/// Streams a file in chunks. Reads block the current thread: using the blocking pool took twice as long for 200 files
/// of 2 MB.
fn stream_chunks(file: File) -> impl Stream<Item = io::Result<Bytes>> {
    stream::try_unfold(file, |mut file| async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        let len = file.read(&mut chunk)?;
        if len == 0 {
            return Ok(None);
        }
        chunk.truncate(len);
        Ok(Some((Bytes::from(chunk), file)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_listens_beyond_loopback_only_for_a_remote_cluster() {
        let local_ips = [Some("127.0.0.1"), Some("::1"), Some("192.0.2.1"), Some("2001:db8::1"), None];
        let bound = local_ips.map(|ip| bind_address(ip.map(|ip| ip.parse().unwrap())).to_string());
        assert_eq!(bound, ["127.0.0.1", "::1", "0.0.0.0", "::", "0.0.0.0"]);
    }

    #[test]
    fn presence_is_announced_every_minute() {
        let delay_ms = next_presence_delay().as_millis();
        assert!((59_001..=60_000).contains(&delay_ms), "{delay_ms}");
    }
}
