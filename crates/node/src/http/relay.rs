//! A relay for two users who cannot connect directly. Both connect to this node, which forwards bytes between them.
//!
//! The users run end-to-end TLS over the relay, so the node cannot read the traffic, and it buffers only a few chunks.
//! An image owner opens a connection and waits. A recipient connects with the number of the offer and is paired with
//! the owner's connection.
//!
//! An *offer* is an inbox item (in the API, a "letter") in which the owner offers an image to the recipient. The entry
//! point is [`connect`].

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
use image_cloud_base::time::now;
use image_cloud_protocol::id::{RequestId, UserId};
use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxItemState, RELAY_WAIT_TIMEOUT_MS, route};
use image_cloud_protocol::job;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use utoipa::IntoParams;

use super::error::ApiError;
use super::openapi_errors::RelayErrors;
use super::{server, signature_auth};
use crate::services::{AuthenticatedUser, Node};

/// The upgrade protocol. It is the only one for which actix-web passes raw bytes through, and proxies support it. No
/// WebSocket framing is used.
const UPGRADE_PROTOCOL: &str = "websocket";

/// Maximum number of waiting owner connections. Each user can have one.
const MAX_WAITING_OWNERS: usize = 4096;
/// Maximum number of concurrent relays, in total and per recipient.
const MAX_RELAYS: usize = 64;
const MAX_RELAYS_PER_RECIPIENT: usize = 8;
/// How long a recipient waits for an owner connection. Another recipient may have just taken the previous one.
const OWNER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// A relay closes if the owner sends nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Rate limit for the owner's side of a relay.
const MAX_BYTES_PER_SECOND: u64 = 256 << 20;
/// Tokio cannot sleep for less than this, so the rate limiter lets shorter delays accumulate.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
/// Chunks buffered in each direction. A chunk from actix-web is at most 32 KiB.
const CHANNEL_CAPACITY: usize = 8;
/// `Retry-After` value when a connection limit is reached, in milliseconds.
const RETRY_AFTER_MS: u64 = 1000;

/// The relay state of this node.
#[derive(Default)]
pub struct RelayState {
    table: Mutex<RelayConnectionTable>,
    /// Notified when an owner connection is registered.
    owner_connected: Notify,
}

#[derive(Default)]
struct RelayConnectionTable {
    waiting_owners: HashMap<UserId, WaitingRelayConnection>,
    relays_per_recipient: HashMap<UserId, usize>,
}

/// An owner connection that is waiting for a recipient. One of the channels closes when the owner disconnects.
struct WaitingRelayConnection {
    connected_at: MonotonicTime,
    from_owner: mpsc::Receiver<Bytes>,
    to_owner: mpsc::Sender<Bytes>,
}

impl WaitingRelayConnection {
    fn is_open(&self) -> bool {
        !self.to_owner.is_closed() && !self.from_owner.is_closed()
    }
}

impl RelayState {
    fn lock_table(&self) -> MutexGuard<'_, RelayConnectionTable> {
        self.table.lock()
    }

    /// Registers a waiting owner connection, replacing any earlier one of the same user.
    fn register_owner(&self, user: UserId, connection: WaitingRelayConnection) -> Result<(), ApiError> {
        let waiting = &mut self.lock_table().waiting_owners;
        // A waiting owner reconnects after `RELAY_WAIT_TIMEOUT_MS`, so a connection of twice that age is abandoned.
        let max_age = 2 * Duration::from_millis(RELAY_WAIT_TIMEOUT_MS);
        waiting.retain(|_, other| other.is_open() && now().since(other.connected_at) < max_age);
        if waiting.len() >= MAX_WAITING_OWNERS && !waiting.contains_key(&user) {
            return Err(overloaded_error());
        }
        waiting.insert(user, connection);
        self.owner_connected.notify_waiters();
        Ok(())
    }

    /// Takes the waiting connection of `user`, waiting up to [`OWNER_WAIT_TIMEOUT`] for one.
    async fn take_owner(&self, user: UserId) -> Option<WaitingRelayConnection> {
        let acquire = async {
            loop {
                // Subscribe before checking the table, so that an owner who connects in between is not missed.
                let owner_connected = self.owner_connected.notified();
                let connection = self.lock_table().waiting_owners.remove(&user);
                match connection.filter(WaitingRelayConnection::is_open) {
                    Some(connection) => return connection,
                    None => owner_connected.await,
                }
            }
        };
        timeout(OWNER_WAIT_TIMEOUT, acquire).await.ok()
    }

    /// Reserves a relay slot for a recipient, or fails if a limit is reached.
    fn reserve_slot(self: &Arc<Self>, user: UserId) -> Result<RelaySlot, ApiError> {
        let counts = &mut self.lock_table().relays_per_recipient;
        let count = counts.get(&user).copied().unwrap_or_default();
        if count >= MAX_RELAYS_PER_RECIPIENT || counts.values().sum::<usize>() >= MAX_RELAYS {
            return Err(overloaded_error());
        }
        counts.insert(user, count + 1);
        Ok(RelaySlot { relays: self.clone(), user })
    }
}

fn overloaded_error() -> ApiError {
    let detail = "too many relay connections on this node; hint: retry later";
    ProblemDetails::new(ProblemCode::Overloaded, detail).retry_after(RETRY_AFTER_MS).into()
}

/// A recipient's relay slot, released on drop.
struct RelaySlot {
    relays: Arc<RelayState>,
    user: UserId,
}

impl Drop for RelaySlot {
    fn drop(&mut self) {
        let counts = &mut self.relays.lock_table().relays_per_recipient;
        match counts.get_mut(&self.user) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                counts.remove(&self.user);
            }
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RelayUrlQuery {
    /// Number of the offer whose owner to connect to. If omitted, the caller waits for an incoming connection.
    #[serde(rename = "letter")]
    offer: Option<u64>,
}

/// Connect to another user through this node
///
/// Relays the caller's connection to the user who made the offer. Without an offer number, holds the connection until a
/// recipient connects. Data is forwarded unchanged in both directions.
#[utoipa::path(get, path = route::RELAY, operation_id = "joint", tag = "letters",
    params(
        ("idempotency-key" = RequestId, Header, description = "Unique ID of this request"),
        ("upgrade" = String, Header, description = "Must be `websocket`, although no WebSocket frames are used"),
        RelayUrlQuery,
    ),
    security(("signature" = [])),
    responses((status = 101, description = "Upgraded: data sent by either side is forwarded to the other", headers(
        ("x-node" = u16, description = "The relaying node"),
    )), RelayErrors))]
pub async fn connect(
    node: web::Data<Node>,
    relays: web::Data<RelayState>,
    request: HttpRequest,
    query: web::Query<RelayUrlQuery>,
    payload: web::Payload,
) -> Result<HttpResponse, ApiError> {
    let relays = relays.into_inner();
    let response = open_relay(&node, &relays, &request, query.offer, payload).await?;
    // A transfer may take longer than the maximum age of an ordinary connection.
    server::exempt_from_deadline(&request);
    Ok(response)
}

/// Upgrades the connection of a recipient, who passes an offer number, or of an owner, who does not.
async fn open_relay(
    node: &web::Data<Node>,
    relays: &Arc<RelayState>,
    request: &HttpRequest,
    offer_number: Option<u64>,
    payload: web::Payload,
) -> Result<HttpResponse, ApiError> {
    if !requests_upgrade(request) {
        let detail = format!("this route requires the headers `connection: upgrade` and `upgrade: {UPGRADE_PROTOCOL}`");
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    }
    let signer = signature_auth::authenticate_without_body(node, request).await?;
    let mut response = HttpResponse::SwitchingProtocols();
    response.upgrade(UPGRADE_PROTOCOL).insert_header((job::route::NODE, node.shared.node().to_string()));
    if let Some(key) = request.headers().get(SEC_WEBSOCKET_KEY) {
        response.insert_header((SEC_WEBSOCKET_ACCEPT, websocket_accept(key.as_bytes())));
    }

    let Some(offer_number) = offer_number else {
        // The caller is an owner.
        let from_recipient = connect_owner(relays, signer.user, payload)?;
        return Ok(response.streaming(from_recipient));
    };

    // The caller is a recipient.
    let offer = find_offer(node, signer, offer_number).await?;
    let owner = offer.from;
    let owner_not_connected =
        || ApiError::new(ProblemCode::NotFound, format!("{} is not connected to this node", owner.name));
    // The owner's presence record names the node at which the owner waits.
    let owner_node = offer.presence.and_then(|presence| presence.node);
    if owner_node != Some(node.shared.node()) {
        return Err(owner_not_connected());
    }

    let slot = relays.reserve_slot(signer.user)?;
    let connection = relays.take_owner(owner.id).await.ok_or_else(owner_not_connected)?;
    rt::spawn(forward(payload, connection.to_owner));
    Ok(response.streaming(throttle(connection.from_owner, node.clone().into_inner(), slot)))
}

/// Looks up an active offer in the recipient's inbox.
async fn find_offer(node: &Node, recipient: AuthenticatedUser, number: u64) -> Result<InboxItem, ApiError> {
    // The inbox is listed in pages, so request a page of one item that starts at `number`. If the offer does not exist,
    // the page may hold a later item instead.
    let after_number = number.saturating_sub(1);
    let page_size = 1;
    let page = node.inbox.list(recipient, after_number, page_size).await?;
    let offer = page.items.into_iter().find(|item| item.number == number && is_active_offer_to(item, recipient.user));
    offer.ok_or_else(|| ApiError::new(ProblemCode::NotFound, format!("offer {number} not found among your offers")))
}

fn requests_upgrade(request: &HttpRequest) -> bool {
    let protocol = request.headers().get(UPGRADE).and_then(|protocol| protocol.to_str().ok());
    request.head().upgrade() && protocol.is_some_and(|protocol| protocol.eq_ignore_ascii_case(UPGRADE_PROTOCOL))
}

/// Registers an owner's connection as waiting, and returns the stream of bytes that a recipient will send to it.
fn connect_owner(
    relays: &RelayState,
    owner: UserId,
    payload: web::Payload,
) -> Result<impl Stream<Item = Result<Bytes, Infallible>> + use<>, ApiError> {
    let (to_recipient, from_owner) = mpsc::channel(CHANNEL_CAPACITY);
    let (to_owner, from_recipient) = mpsc::channel(CHANNEL_CAPACITY);
    relays.register_owner(owner, WaitingRelayConnection { connected_at: now(), from_owner, to_owner })?;
    rt::spawn(forward(payload, to_recipient));
    Ok(stream::unfold(from_recipient, |mut receiver| async {
        let chunk = receiver.recv().await?;
        Some((Ok(chunk), receiver))
    }))
}

/// Whether an item in the inbox of `user` is an open or fetched offer from another user.
fn is_active_offer_to(item: &InboxItem, user: UserId) -> bool {
    item.from.id != user
        && matches!(item.kind, InboxItemKind::Offer { .. })
        && matches!(item.state, InboxItemState::Open | InboxItemState::Fetched)
}

/// Computes `Sec-WebSocket-Accept`, which confirms the upgrade to proxies (RFC 6455, section 4.2.2). It has no security
/// role, so SHA-1 is sufficient.
fn websocket_accept(key: &[u8]) -> String {
    let mut hasher = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(key);
    hasher.update(b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11");
    BASE64_STANDARD.encode(hasher.finish())
}

/// Forwards the request payload to the channel until either side closes.
async fn forward(mut payload: web::Payload, sender: mpsc::Sender<Bytes>) {
    loop {
        let chunk = tokio::select! {
            chunk = payload.next() => chunk,
            () = sender.closed() => return,
        };
        let Some(Ok(chunk)) = chunk else { return };
        if sender.send(chunk).await.is_err() {
            return;
        }
    }
}

/// Streams the owner's bytes, limited to [`MAX_BYTES_PER_SECOND`]. The stream ends after [`IDLE_TIMEOUT`] without data,
/// or when the node fails.
fn throttle(
    from_owner: mpsc::Receiver<Bytes>,
    node: Arc<Node>,
    slot: RelaySlot,
) -> impl Stream<Item = Result<Bytes, Infallible>> {
    let failures_at_start = node.shared.failures();
    let transfer =
        ThrottledTransfer { node, from_owner, failures_at_start, started_at: now(), sent_bytes: 0, _slot: slot };
    stream::unfold(transfer, |mut transfer| async {
        let chunk = transfer.next_chunk().await?;
        Some((Ok(chunk), transfer))
    })
}

struct ThrottledTransfer {
    node: Arc<Node>,
    from_owner: mpsc::Receiver<Bytes>,
    /// The node's number of simulated failures when the transfer started.
    failures_at_start: u64,
    started_at: MonotonicTime,
    sent_bytes: u64,
    _slot: RelaySlot,
}

impl ThrottledTransfer {
    async fn next_chunk(&mut self) -> Option<Bytes> {
        // If the transfer is ahead of the rate limit, sleep for the difference.
        let time_at_max_rate = Duration::from_micros(self.sent_bytes * 1_000_000 / MAX_BYTES_PER_SECOND);
        let delay = time_at_max_rate.saturating_sub(now().since(self.started_at));
        if delay > TIMER_RESOLUTION {
            sleep(delay).await;
        }

        let Ok(Some(chunk)) = timeout(IDLE_TIMEOUT, self.from_owner.recv()).await else { return None };
        self.sent_bytes += chunk.len() as u64;
        let has_node_failed = self.node.shared.failures() != self.failures_at_start;
        if has_node_failed {
            return None;
        }
        Some(chunk)
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::blobs::FileHash;
    use image_cloud_protocol::id::ImageId;
    use image_cloud_protocol::user::{PublicKey, UnixMillis, User, UserPublicKeys};

    use super::*;

    /// Test vector from RFC 6455, section 1.3.
    #[test]
    fn websocket_accept_matches_rfc_6455() {
        assert_eq!(websocket_accept(b"dGhlIHNhbXBsZSBub25jZQ=="), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn all_slots_are_available_again_after_the_relays_end() {
        let relays = Arc::new(RelayState::default());
        for _ in 0..2 {
            let mut slots = Vec::new();
            for number in 0..MAX_RELAYS / MAX_RELAYS_PER_RECIPIENT {
                let recipient = UserId([number as u8; 32]);
                for _ in 0..MAX_RELAYS_PER_RECIPIENT {
                    slots.push(relays.reserve_slot(recipient).unwrap());
                }
                assert!(relays.reserve_slot(recipient).is_err());
            }
            assert!(relays.reserve_slot(UserId([255; 32])).is_err());
            drop(slots);
        }
    }

    #[test]
    fn disconnected_owners_free_their_places() {
        let relays = RelayState::default();
        for number in 0..3 {
            let (to_owner, _from_recipient) = mpsc::channel(1);
            let (_to_recipient, from_owner) = mpsc::channel(1);
            let connection = WaitingRelayConnection { connected_at: now(), from_owner, to_owner };
            relays.register_owner(UserId([number; 32]), connection).unwrap();
            assert_eq!(relays.lock_table().waiting_owners.len(), 1);
        }
    }

    #[test]
    fn finished_relay_frees_exactly_one_slot() {
        let relays = Arc::new(RelayState::default());
        let [bob, carol] = [UserId([1; 32]), UserId([2; 32])];
        let mut slots = Vec::from([carol, bob, bob, bob].map(|user| relays.reserve_slot(user).unwrap()));
        slots.pop();
        assert_eq!(relays.lock_table().relays_per_recipient, HashMap::from([(bob, 2), (carol, 1)]));
    }

    #[tokio::test]
    async fn recipient_gets_the_latest_connection_of_the_requested_owner() {
        let relays = RelayState::default();
        for (owner, text) in [(1, "first"), (2, "replaced"), (2, "latest"), (3, "last")] {
            let (to_owner, from_owner) = mpsc::channel(1);
            to_owner.try_send(Bytes::from(text)).unwrap();
            let connection = WaitingRelayConnection { connected_at: now(), from_owner, to_owner };
            relays.register_owner(UserId([owner; 32]), connection).unwrap();
        }
        let mut connection = relays.take_owner(UserId([2; 32])).await.unwrap();
        assert_eq!(connection.from_owner.try_recv().unwrap(), "latest");
        assert_eq!(relays.lock_table().waiting_owners.len(), 2);
    }

    #[test]
    fn only_open_and_fetched_offers_from_others_are_relayed() {
        let [alice, bob] = [UserId([1; 32]), UserId([2; 32])];
        let keys = UserPublicKeys { signing: PublicKey([3; 32]), agreement: PublicKey([4; 32]) };
        let item = |kind, state| InboxItem {
            number: 1,
            from: User { id: alice, name: "alice".to_owned(), keys, is_expelled: false, reset: None },
            to: None,
            image: ImageId([5; 32]),
            at: UnixMillis(0),
            until: UnixMillis(1),
            kind,
            state,
            name: String::new(),
            left: None,
            presence: None,
            blob: None,
        };
        let offer = InboxItemKind::Offer { bytes: 1, hash: FileHash([6; 32]) };
        let states =
            [InboxItemState::Open, InboxItemState::Fetched, InboxItemState::Refused, InboxItemState::Withdrawn];
        assert_eq!(states.map(|state| is_active_offer_to(&item(offer, state), bob)), [true, true, false, false]);
        assert!(!is_active_offer_to(&item(offer, InboxItemState::Open), alice));
        assert!(!is_active_offer_to(&item(InboxItemKind::Request { views: 1 }, InboxItemState::Open), bob));
    }
}
