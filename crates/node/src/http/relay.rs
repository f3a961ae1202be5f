//! A joint is a relay for two users who cannot reach one another. Both connect to this node, and it passes on to each what the other sends.
//!
//! The users speak their own TLS through the joint, so the node cannot read it. It keeps only the few pieces that are under way. The owner
//! of pictures opens a connection, called a line, and waits. A user who was offered a picture calls with the number of that letter, and is
//! connected to the owner's line.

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

/// The protocol to which the connection is upgraded. It is the only one whose bytes the HTTP library passes on, and proxies know it. No
/// WebSocket frames follow.
const PROTOCOL: &str = "websocket";

/// How many lines may wait at a time, one for each user.
const LINES: usize = 4096;
/// How many joints there may be at a time: in all, and for one reader.
const JOINTS: usize = 64;
const JOINTS_PER_READER: usize = 8;
/// How long a caller waits for a line of the owner. Another caller may just have taken the last one.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long the owner may send nothing before the joint ends.
const IDLE: Duration = Duration::from_secs(60);
/// The most that an owner may send through one joint.
const BYTES_PER_SECOND: u64 = 256 << 20;
/// How many pieces may be under way in each direction. The HTTP library reads up to 32 KiB at once.
const PIECES: usize = 8;

/// All joints of this node.
#[derive(Default)]
pub struct Relays {
    table: Mutex<Table>,
    /// Notified when an owner begins to wait.
    owner_waits: Notify,
}

#[derive(Default)]
struct Table {
    waiting: HashMap<UserId, WaitingOwner>,
    /// How many joints each reader has.
    joined: HashMap<UserId, usize>,
}

/// The connection of an owner who waits for a caller. If the owner has gone, one of the two channels is closed.
struct WaitingOwner {
    since: Moment,
    /// Bytes from the owner.
    from_owner: mpsc::Receiver<Bytes>,
    /// Bytes to the owner.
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

    /// Keeps a line until somebody calls. It replaces an earlier line of the same user.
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

    /// Takes the line of that user. Waits for one, but not longer than [`PATIENCE`].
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

    /// Counts a new joint of this reader. Refuses it if there are too many.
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

/// Counts one joint of a reader until it is dropped.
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
    /// The offer whose owner is called. Without it, the caller waits to be called.
    letter: Option<u64>,
}

/// Reach somebody through this node
///
/// Joins the caller's connection to that of the user who offers the picture of the letter, or keeps it until somebody calls. What both send is
/// handed on as it is.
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

/// The answer to a `Sec-WebSocket-Key`. It shows a proxy that the server has understood the upgrade (RFC 6455, 4.2.2). It is no secret, so
/// SHA-1 is good enough.
fn accept(key: &[u8]) -> String {
    let mut hasher = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(key);
    hasher.update(b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    BASE64_STANDARD.encode(hasher.finish())
}

/// Passes on what one side sends, until either side has gone.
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

/// Streams the owner's bytes, at no more than [`BYTES_PER_SECOND`]. The stream ends after a long silence ([`IDLE`]), or when the node
/// fails.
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

    /// The example of RFC 6455, 1.3.
    #[test]
    fn a_websocket_key_is_answered_as_the_standard_says() {
        assert_eq!(accept(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
