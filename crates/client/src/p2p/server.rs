//! The owner's side of a transfer: serves offered images to their recipients and announces its addresses to the cluster
//! every minute.

use std::any::Any;
use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use actix_tls::accept::rustls_0_23::TlsStream;
use actix_web::body::SizedStream;
use actix_web::dev::{Extensions, ServerHandle};
use actix_web::http::StatusCode;
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, web};
use bytes::Bytes;
use futures::{Stream, stream};
use image_cloud_base::id::{ImageId, NodeId};
use image_cloud_base::protocol::address::Address;
use image_cloud_base::protocol::inbox::{
    Letter, LetterRequest, LetterState, MOST_ADDRESSES, Matter, PRESENT_MS, Presence,
};
use image_cloud_base::protocol::problem::ProblemCode;
use image_cloud_base::time::unix_millis;
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use super::error::PeerError;
use super::relay::wait_at;
use super::tls;
use crate::sharing::{PeopleError, Person};

/// The delay before the next presence announcement, after a success and after a failure.
const PAUSE: Duration = Duration::from_millis(PRESENT_MS / 3);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// The concurrent connection limit. Further connections wait.
const CONNECTIONS: usize = 256;

/// The read size for streaming a file.
const PIECE: usize = 64 << 10;

/// A server for the images that its user has offered.
pub struct HandOut {
    person: Arc<Person>,
    /// The bound address.
    own: SocketAddr,
    /// The initial relay node, for recipients that cannot connect directly.
    node: Option<NodeId>,
    server: ServerHandle,
}

impl HandOut {
    /// Listens on `port` (any free port if 0) and announces the address to the cluster.
    ///
    /// # Errors
    /// Fails if the port is in use or the cluster rejects the announcement.
    pub async fn open(person: Arc<Person>, port: u16) -> Result<HandOut, PeerError> {
        let first = person.cluster.addresses_here().await.into_iter().next();
        let unusable = |source| PeerError::Port { port, source };
        let listener = TcpListener::bind((listening(first), port)).map_err(unusable)?;
        let own = listener.local_addr().map_err(unusable)?;
        let tls = tls::answering(person.signer().secret()).map_err(|error| PeerError::Tls(error.to_string()))?;
        let owner = web::Data::from(person.clone());
        let app = move || App::new().app_data(owner.clone()).route("/offers/{letter}", web::get().to(hand_out));
        let server = HttpServer::new(app)
            .workers(1)
            .max_connections(CONNECTIONS)
            .disable_signals()
            .shutdown_timeout(1)
            .tcp_nodelay(true)
            .on_connect(note_caller)
            .listen_rustls_0_23(listener, tls)
            .map_err(unusable)?
            .run();
        let node = person.cluster.any_node(person.signer()).await;
        let hand_out = HandOut { person, own, node, server: server.handle() };
        tokio::spawn(server);
        hand_out.appear(node).await?;
        Ok(hand_out)
    }

    /// Returns the addresses at which peers can connect directly.
    pub async fn addresses(&self) -> Vec<Address> {
        let here = self.person.cluster.addresses_here().await;
        here.into_iter().take(MOST_ADDRESSES).map(|address| SocketAddr::new(address, self.own.port()).into()).collect()
    }

    async fn appear(&self, node: Option<NodeId>) -> Result<(), PeopleError> {
        let presence = Presence { addresses: self.addresses().await, node };
        self.person.write(&LetterRequest::Appear(presence)).await.map(|_| ())
    }

    /// Maintains the presence announcement and the relay. Returns only if the cluster rejects the user's keys.
    pub async fn stay(&self) -> PeerError {
        let (node, told) = watch::channel(self.node);
        tokio::select! {
            error = self.keep_reporting(told) => error,
            never = self.keep_waiting(node) => match never {},
        }
    }

    /// Accepts relayed connections through a node, failing over when it becomes unreachable.
    async fn keep_waiting(&self, node: watch::Sender<Option<NodeId>>) -> Infallible {
        loop {
            let present = *node.borrow();
            wait_at(present, &self.person, self.own).await;
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            let next = self.person.cluster.any_node(self.person.signer()).await;
            node.send_if_modified(|node| std::mem::replace(node, next) != next);
        }
    }

    /// Announces presence every minute, and immediately when the relay node changes.
    async fn keep_reporting(&self, mut node: watch::Receiver<Option<NodeId>>) -> PeerError {
        let mut pause = until_next_report();
        loop {
            let _ = timeout(pause, node.changed()).await;
            let present = *node.borrow_and_update();
            pause = match self.appear(present).await {
                Ok(()) => until_next_report(),
                Err(error) if error.refusal() == Some(ProblemCode::SignatureRefused) => return error.into(),
                Err(_) => PAUSE_AFTER_FAILURE,
            }
        }
    }

    /// Clears the user's presence and stops the server. Presence is left unchanged if another of the user's processes
    /// has announced itself since.
    pub async fn close(self) {
        let (me, own) = (self.person.identity.user(), self.addresses().await);
        let letters = self.person.letters().await.unwrap_or_default();
        let mut told =
            letters.into_iter().filter(|read| read.letter.from.id == me).filter_map(|read| read.letter.presence);
        if told.all(|presence| presence.addresses == own) {
            // Best effort: the last announcement expires within three minutes.
            let _ = self.person.write(&LetterRequest::Appear(Presence::default())).await;
        }
        self.server.stop(false).await;
    }
}

impl Drop for HandOut {
    fn drop(&mut self) {
        // Stop the server without waiting, in case `close` was not called.
        drop(self.server.stop(false));
    }
}

/// Returns the delay until the next announcement: about a minute, aligned to a whole second. Alignment lets the leader
/// batch concurrent announcements into one log entry, which cuts its work to a tenth with a thousand clients.
fn until_next_report() -> Duration {
    PAUSE - Duration::from_millis(unix_millis() % 1000)
}

/// Returns loopback for a local cluster, and otherwise the wildcard address, because this machine's addresses may
/// change.
fn listening(own: Option<IpAddr>) -> IpAddr {
    match own {
        Some(own) if own.is_loopback() => own,
        Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// The peer's raw public key in its TLS encoding.
struct Caller(Vec<u8>);

fn note_caller(connection: &dyn Any, data: &mut Extensions) {
    let tls = connection.downcast_ref::<TlsStream<TcpStream>>();
    if let Some([shown, ..]) = tls.and_then(|tls| tls.get_ref().1.peer_certificates()) {
        data.insert(Caller(shown.to_vec()));
    }
}

#[derive(Deserialize)]
struct Rest {
    /// The offset of the first byte to send.
    from: u64,
}

async fn hand_out(
    owner: web::Data<Person>,
    request: HttpRequest,
    letter: web::Path<u64>,
    rest: web::Query<Rest>,
) -> HttpResponse {
    match offered(&owner, &request, *letter, rest.from).await {
        Ok((file, bytes)) => HttpResponse::Ok().body(SizedStream::new(bytes, pieces(file))),
        Err(status) => HttpResponse::new(status),
    }
}

/// Opens the file that an inbox item offers to the peer, positioned at `from`. Also returns the number of bytes
/// remaining.
async fn offered(owner: &Person, request: &HttpRequest, letter: u64, from: u64) -> Result<(File, u64), StatusCode> {
    let found = owner.cluster.letter(owner.signer(), letter).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    let caller = request.conn_data::<Caller>().ok_or(StatusCode::FORBIDDEN)?;
    let (image, bytes) = found.and_then(|letter| offer_in(caller, owner, &letter)).ok_or(StatusCode::FORBIDDEN)?;
    let kept = owner.identity.picture(image).ok().flatten().and_then(|kept| kept.file);
    let open = |path| -> io::Result<File> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(from))?;
        Ok(file)
    };
    let file = kept.and_then(|path| open(path).ok()).ok_or(StatusCode::GONE)?;
    // A different size means that the file has changed since it was offered.
    let is_whole = file.metadata().is_ok_and(|there| there.is_file() && there.len() == bytes);
    if !is_whole {
        return Err(StatusCode::GONE);
    }
    Ok((file, bytes.checked_sub(from).ok_or(StatusCode::RANGE_NOT_SATISFIABLE)?))
}

/// Returns the image ID and file size if `letter` is an open offer from `owner` to the user whose current key the peer
/// presented.
fn offer_in(caller: &Caller, owner: &Person, letter: &Letter) -> Option<(ImageId, u64)> {
    let reader = letter.to.as_ref()?;
    let Matter::Offer { bytes, .. } = letter.matter else { return None };
    let is_open = matches!(letter.state, LetterState::Open | LetterState::Fetched);
    let is_theirs = !reader.is_expelled && reader.keys.signing.in_tls().as_ref() == caller.0;
    (is_open && is_theirs && letter.from.id == owner.identity.user()).then_some((letter.image, bytes))
}

/// Streams a file in chunks. Reads block the current thread: using the blocking pool took twice as long for 200 files
/// of 2 MB.
fn pieces(file: File) -> impl Stream<Item = io::Result<Bytes>> {
    stream::try_unfold(file, |mut file| async move {
        let mut piece = vec![0; PIECE];
        let read = file.read(&mut piece)?;
        piece.truncate(read);
        Ok((read > 0).then(|| (Bytes::from(piece), file)))
    })
}
