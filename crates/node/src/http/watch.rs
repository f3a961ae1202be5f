//! The watch endpoint: one server-sent event per key change, in revision order.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use bytes::Bytes;
use futures::{Stream, stream};
use image_cloud_base::protocol::kv::{Changed, Item, route};
use image_cloud_base::protocol::ledger::Change;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use utoipa::IntoParams;

use super::chunked_body;
use super::error::Refusal;
use super::openapi_errors::OfWatches;
use crate::services::Node;

/// Maximum number of concurrent watchers per node.
const WATCHERS: usize = 256;

/// Maximum number of changes in one chunk of the stream.
const PIECE_CHANGES: usize = 256;

/// A chunk ends with the revision that takes it past this size, so that a slow client holds only one chunk in the
/// connection's buffer.
const PIECE_BYTES: usize = 256 << 10;

/// Idle time after which a keep-alive comment is sent, so that both sides detect dead connections.
const SIGN_OF_LIFE: Duration = Duration::from_secs(10);

/// `Retry-After` value when the watcher limit is reached, in milliseconds.
const FULL_PAUSE_MS: u64 = 1000;

/// Header in which a browser's `EventSource` sends the last received `id` when it reconnects.
const LAST_EVENT_ID: &str = "last-event-id";

/// Limits the number of concurrent watchers.
pub struct Places(Arc<Semaphore>);

impl Default for Places {
    fn default() -> Self {
        Places(Arc::new(Semaphore::new(WATCHERS)))
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WatchQuery {
    /// Key prefix. Default: all keys.
    #[serde(default)]
    prefix: String,
    /// Start after this revision. Default: the current revision.
    after: Option<u64>,
}

struct Watcher {
    node: Arc<Node>,
    prefix: Bytes,
    seen: u64,
    /// The node's failure count when the stream started. A new failure ends the stream, because changes are lost while
    /// the node is Failed and the client must resubscribe.
    failures: u64,
    _place: OwnedSemaphorePermit,
}

/// Watch for changes
///
/// Streams server-sent events. `data` is a `Changed` object in JSON. `id` is the revision up to which all changes have
/// been delivered; it is sent at the start, with the last change of each revision, and periodically. While nothing
/// changes, the server sends keep-alive comment lines, which start with a colon.
#[utoipa::path(get, path = route::WATCH, operation_id = "kv_watch", tag = "kv",
    params(
        ("last-event-id" = Option<u64>, Header, description = "The last `id` of a stream that broke off: goes on behind it, whatever `after` says"),
    ),
    responses((status = 200, description = "A stream without end", body = String, content_type = "text/event-stream"), OfWatches))]
pub async fn watch(
    node: web::Data<Node>,
    places: web::Data<Places>,
    request: HttpRequest,
    query: web::Query<WatchQuery>,
) -> Result<HttpResponse, Refusal> {
    let WatchQuery { prefix, after } = query.into_inner();
    let seen = last_event_id(&request)?.or(after).unwrap_or_else(|| node.ledger.revision());
    node.ledger.changes_after(seen, prefix.as_bytes(), 1)?;
    let Ok(place) = places.0.clone().try_acquire_owned() else {
        let detail = format!("{WATCHERS} watchers are here already: try another node, or later");
        return Err(Problem::new(ProblemCode::Overloaded, detail).retry_after(FULL_PAUSE_MS).into());
    };
    let failures = node.shared.failures();
    let watcher = Watcher { node: node.into_inner(), prefix: prefix.into(), seen, failures, _place: place };
    Ok(chunked_body::stream("text/event-stream", events(watcher), &request))
}

fn last_event_id(request: &HttpRequest) -> Result<Option<u64>, Refusal> {
    let Some(id) = request.headers().get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else { return Ok(None) };
    id.to_str().ok().and_then(|id| id.parse().ok()).map(Some).ok_or_else(|| {
        let detail = format!("{LAST_EVENT_ID}: {id:?} is no revision: send the last id of the stream, or leave it out");
        Refusal::new(ProblemCode::BadRequest, detail)
    })
}

fn events(watcher: Watcher) -> impl Stream<Item = Result<Bytes, Infallible>> {
    let begun = stream::iter([Ok(Bytes::from(format!("id: {}\n: watching\n\n", watcher.seen)))]);
    let rest = stream::unfold(watcher, |mut watcher| async {
        let piece = watcher.next().await?;
        Some((Ok(piece), watcher))
    });
    futures::StreamExt::chain(begun, rest)
}

impl Watcher {
    /// Returns the next chunk of changes or a keep-alive, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if self.node.shared.failures() != self.failures {
                return None;
            }
            // Fails if the watcher lags so far that its revision was compacted. The stream then ends, and the client
            // gets the error when it reconnects.
            let (changes, seen) = self.node.ledger.changes_after(self.seen, &self.prefix, PIECE_CHANGES).ok()?;
            if !changes.is_empty() {
                let (piece, told) = piece(changes)?;
                self.seen = told.unwrap_or(seen);
                return Some(Bytes::from(piece));
            }
            self.seen = seen;
            let change = tokio::time::timeout(SIGN_OF_LIFE, self.node.ledger.revision_after(seen));
            let changed = tokio::select! {
                changed = change => changed,
                () = self.node.shared.until_stopping() => return None,
            };
            if changed.is_err() {
                return Some(Bytes::from(format!("id: {seen}\n: still here\n\n")));
            }
        }
    }
}

/// Encodes as many complete revisions as fit in a chunk, but at least one. If changes remain, also returns the last
/// revision encoded.
///
/// Only the last change of a revision carries an `id`, so a client that disconnects mid-revision receives the entire
/// revision again.
fn piece(changes: Vec<Change>) -> Option<(String, Option<u64>)> {
    let mut piece = String::new();
    let mut changes = changes.into_iter().peekable();
    while let Some(change) = changes.next() {
        let revision = change.revision();
        let key = String::from_utf8_lossy(change.key()).into_owned();
        let item = match change {
            Change::Written(now) => Some(Item::from(now)),
            Change::Gone { .. } => None,
        };
        let changed = Changed { revision, key, item };
        let is_last = changes.peek().is_none_or(|next| next.revision() != revision);
        if is_last {
            piece += &format!("id: {revision}\n");
        }
        piece += &format!("data: {}\n\n", serde_json::to_string(&changed).ok()?);
        if is_last && piece.len() >= PIECE_BYTES && changes.peek().is_some() {
            return Some((piece, Some(revision)));
        }
    }
    Some((piece, None))
}

#[cfg(test)]
mod tests {
    use image_cloud_base::protocol::ledger::KeyValue;

    use super::*;

    fn change(revision: u64, key: &str, bytes: usize) -> Change {
        let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), Bytes::from(vec![b'x'; bytes]));
        Change::Written(KeyValue { key, value, create_revision: 1, mod_revision: revision, version: 1, expires: None })
    }

    #[test]
    fn only_the_last_change_of_a_revision_says_that_it_is_complete() {
        let (text, told) = piece(vec![change(7, "a", 1), change(7, "b", 1), change(9, "c", 1)]).unwrap();
        let ids: Vec<bool> = text.split_terminator("\n\n").map(|event| event.starts_with("id: ")).collect();
        assert_eq!((ids, told), (vec![false, true, true], None));
    }

    #[test]
    fn a_piece_ends_behind_a_whole_revision() {
        let half = PIECE_BYTES / 2 + 1;
        let changes = vec![change(7, "a", half), change(7, "b", half), change(7, "c", half), change(9, "d", 1)];
        let (text, told) = piece(changes).unwrap();
        assert_eq!((text.matches("data: ").count(), told), (3, Some(7)));
    }
}
