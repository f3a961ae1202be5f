//! A relay for two users who cannot connect directly. Both connect to this node, which forwards bytes between them.
//!
//! The users run end-to-end TLS over the relay, so the node cannot read the traffic, and it buffers only a few chunks.
//! An image owner opens a connection and waits. A recipient connects with the number of the offer and is paired with
//! the owner's connection.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::header::{SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use actix_web::{HttpRequest, HttpResponse, rt, web};
use aws_lc_rs::digest;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use image_cloud_base::id::{RequestId, UserId};
use image_cloud_base::protocol::inbox::{LetterState, Matter, WAITING_MS, route};
use image_cloud_base::protocol::job;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::time::{Moment, now};
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use utoipa::IntoParams;

use super::error::Refusal;
use super::openapi_errors::OfJoints;
use super::{auth, server};
use crate::services::Node;

/// The upgrade protocol. It is the only one for which actix-web passes raw bytes through, and proxies support it. No
/// WebSocket framing is used.
const PROTOCOL: &str = "websocket";

/// Maximum number of waiting owner connections. Each user can have one.
const LINES: usize = 4096;
/// Maximum number of concurrent relays, in total and per recipient.
const JOINTS: usize = 64;
const JOINTS_PER_READER: usize = 8;
/// How long a recipient waits for an owner connection. Another recipient may have just taken the previous one.
const PATIENCE: Duration = Duration::from_secs(5);
/// A relay closes if the owner sends nothing for this long.
const IDLE: Duration = Duration::from_secs(60);
/// Rate limit for the owner's side of a relay.
const BYTES_PER_SECOND: u64 = 256 << 20;
/// Chunks buffered in each direction. A chunk from actix-web is at most 32 KiB.
const PIECES: usize = 8;

/// The relay state of this node.
#[derive(Default)]
pub struct Relays {
    table: Mutex<Table>,
    /// Notified when an owner connection is registered.
    owner_waits: Notify,
}

#[derive(Default)]
struct Table {
    waiting: HashMap<UserId, WaitingOwner>,
    /// Number of active relays per recipient.
    joined: HashMap<UserId, usize>,
}

/// An owner connection that is waiting for a recipient. One of the channels closes when the owner disconnects.
struct WaitingOwner {
    since: Moment,
    from_owner: mpsc::Receiver<Bytes>,
    to_owner: mpsc::Sender<Bytes>,
}

impl WaitingOwner {
    fn is_open(&self) -> bool {
        !self.to_owner.is_closed() && !self.from_owner.is_closed()
    }
}

impl Relays {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    /// Registers a waiting owner connection, replacing any earlier one of the same user.
    fn wait(&self, user: UserId, line: WaitingOwner) -> Result<(), Refusal> {
        let waiting = &mut self.table().waiting;
        let longest = 2 * Duration::from_millis(WAITING_MS);
        waiting.retain(|_, line| line.is_open() && now().since(line.since) < longest);
        if waiting.len() >= LINES && !waiting.contains_key(&user) {
            return Err(full());
        }
        waiting.insert(user, line);
        self.owner_waits.notify_waiters();
        Ok(())
    }

    /// Takes the waiting connection of `user`, waiting up to [`PATIENCE`] for one.
    async fn line_of(&self, user: UserId) -> Option<WaitingOwner> {
        let taken = async {
            loop {
                let owner_waits = self.owner_waits.notified();
                let line = self.table().waiting.remove(&user);
                match line.filter(WaitingOwner::is_open) {
                    Some(line) => return line,
                    None => owner_waits.await,
                }
            }
        };
        timeout(PATIENCE, taken).await.ok()
    }

    /// Reserves a relay slot for a recipient, or fails if a limit is reached.
    fn reserve_joint(self: &Arc<Self>, user: UserId) -> Result<RelaySlot, Refusal> {
        let joined = &mut self.table().joined;
        let of_reader = joined.get(&user).copied().unwrap_or_default();
        if of_reader >= JOINTS_PER_READER || joined.values().sum::<usize>() >= JOINTS {
            return Err(full());
        }
        joined.insert(user, of_reader + 1);
        Ok(RelaySlot { joints: self.clone(), user })
    }
}

fn full() -> Refusal {
    let detail = "too many connections go through this node already: try later";
    Problem::new(ProblemCode::Overloaded, detail).retry_after(1000).into()
}

/// A recipient's relay slot, released on drop.
struct RelaySlot {
    joints: Arc<Relays>,
    user: UserId,
}

impl Drop for RelaySlot {
    fn drop(&mut self) {
        let joined = &mut self.joints.table().joined;
        match joined.get_mut(&self.user) {
            Some(more) if *more > 1 => *more -= 1,
            _ => _ = joined.remove(&self.user),
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct JointQuery {
    /// Number of the offer whose owner to connect to. If omitted, the caller waits for an incoming connection.
    letter: Option<u64>,
}

/// Connect to another user through this node
///
/// Relays the caller's connection to the user who made the offer. Without an offer number, holds the connection until a
/// recipient connects. Data is forwarded unchanged in both directions.
#[utoipa::path(get, path = route::JOINT, operation_id = "joint", tag = "letters",
    params(
        ("idempotency-key" = RequestId, Header, description = "Of this request"),
        ("upgrade" = String, Header, description = "`websocket`, though no frames follow"),
        JointQuery,
    ),
    security(("signature" = [])),
    responses((status = 101, description = "From here on, what one side sends reaches the other", headers(
        ("x-node" = u16, description = "The node"),
    )), OfJoints))]
pub async fn joint(
    node: web::Data<Node>,
    joints: web::Data<Relays>,
    request: HttpRequest,
    query: web::Query<JointQuery>,
    payload: web::Payload,
) -> Result<HttpResponse, Refusal> {
    let joints = joints.into_inner();
    let response = join(&node, &joints, &request, query.letter, payload).await?;
    server::keep(&request);
    Ok(response)
}

async fn join(
    node: &web::Data<Node>,
    joints: &Arc<Relays>,
    request: &HttpRequest,
    letter: Option<u64>,
    payload: web::Payload,
) -> Result<HttpResponse, Refusal> {
    let protocol = request.headers().get(UPGRADE).and_then(|protocol| protocol.to_str().ok());
    if !request.head().upgrade() || !protocol.is_some_and(|protocol| protocol.eq_ignore_ascii_case(PROTOCOL)) {
        let detail = format!("this route needs the headers connection: upgrade and upgrade: {PROTOCOL}");
        return Err(Refusal::new(ProblemCode::BadRequest, detail));
    }
    let signer = auth::signed_read(node, request).await?;
    let mut response = HttpResponse::SwitchingProtocols();
    response.upgrade(PROTOCOL).insert_header((job::route::NODE, node.shared.node().to_string()));
    if let Some(key) = request.headers().get(SEC_WEBSOCKET_KEY) {
        response.insert_header((SEC_WEBSOCKET_ACCEPT, accept(key.as_bytes())));
    }
    let Some(number) = letter else {
        let (to_others, from_owner) = mpsc::channel(PIECES);
        let (to_owner, to_caller) = mpsc::channel(PIECES);
        joints.wait(signer.user, WaitingOwner { since: now(), from_owner, to_owner })?;
        rt::spawn(forward(payload, to_others));
        let got = stream::unfold(to_caller, |mut pieces: mpsc::Receiver<Bytes>| async {
            pieces.recv().await.map(|piece| (Ok::<_, Infallible>(piece), pieces))
        });
        return Ok(response.streaming(got));
    };
    let page = node.rights.letters(signer, number.saturating_sub(1), 1).await?;
    let offer = page.letters.into_iter().find(|letter| {
        letter.number == number
            && letter.from.id != signer.user
            && matches!(letter.matter, Matter::Offer { .. })
            && matches!(letter.state, LetterState::Open | LetterState::Fetched)
    });
    let nobody = |detail: String| Refusal::new(ProblemCode::NotFound, detail);
    let offer = offer.ok_or_else(|| nobody(format!("{number} offers you nothing")))?;
    let owner = offer.from;
    let elsewhere = || nobody(format!("{} does not wait at this node", owner.name));
    if offer.presence.and_then(|presence| presence.node) != Some(node.shared.node()) {
        return Err(elsewhere());
    }
    let place = joints.reserve_joint(signer.user)?;
    let line = joints.line_of(owner.id).await.ok_or_else(elsewhere)?;
    rt::spawn(forward(payload, line.to_owner));
    Ok(response.streaming(paced(line.from_owner, node.clone().into_inner(), place)))
}

/// Computes `Sec-WebSocket-Accept`, which confirms the upgrade to proxies (RFC 6455, section 4.2.2). It has no security
/// role, so SHA-1 is sufficient.
fn accept(key: &[u8]) -> String {
    let mut hasher = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(key);
    hasher.update(b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    BASE64_STANDARD.encode(hasher.finish())
}

/// Forwards the request payload to the channel until either side closes.
async fn forward(mut payload: web::Payload, to: mpsc::Sender<Bytes>) {
    loop {
        let piece = tokio::select! {
            piece = payload.next() => piece,
            () = to.closed() => return,
        };
        let Some(Ok(piece)) = piece else { return };
        if to.send(piece).await.is_err() {
            return;
        }
    }
}

/// Streams the owner's bytes, limited to [`BYTES_PER_SECOND`]. The stream ends after [`IDLE`] without data, or when the
/// node fails.
fn paced(
    from_owner: mpsc::Receiver<Bytes>,
    node: Arc<Node>,
    place: RelaySlot,
) -> impl Stream<Item = Result<Bytes, Infallible>> {
    let failures = node.shared.failures();
    let begun = (from_owner, now(), 0_u64, place);
    stream::unfold(begun, move |(mut from_owner, since, sent, place)| {
        let node = node.clone();
        async move {
            let early = Duration::from_micros(sent * 1_000_000 / BYTES_PER_SECOND).saturating_sub(now().since(since));
            if early > Duration::from_millis(1) {
                sleep(early).await;
            }
            let piece = timeout(IDLE, from_owner.recv()).await.ok()??;
            let sent = sent + piece.len() as u64;
            (node.shared.failures() == failures).then_some((Ok(piece), (from_owner, since, sent, place)))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Test vector from RFC 6455, section 1.3.
    #[test]
    fn a_websocket_key_is_answered_as_the_standard_says() {
        assert_eq!(accept(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
