//! The watch endpoint: one server-sent event per key change, in revision order.
//!
//! A *revision* is a version of the replicated state (the ledger), and can change several keys. A node retains only
//! recent changes; older ones are *compacted*. In the stream, a line that starts with a colon is a comment.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use image_cloud_base::time::now;
use image_cloud_protocol::kv::{KvItem, KvWatchEvent, route};
use image_cloud_protocol::ledger::KvChange;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use utoipa::IntoParams;

use super::chunked_body;
use super::error::ApiError;
use super::openapi_errors::WatchErrors;
use crate::services::Node;

/// Maximum number of concurrent watchers per node.
const MAX_WATCHERS: usize = 256;

/// Maximum number of changes in one chunk of the stream.
const MAX_CHUNK_CHANGES: usize = 256;

/// Once a chunk reaches this size, no further revision is added to it. This limits the memory that a slow client holds
/// in the connection's buffer.
const TARGET_CHUNK_BYTES: usize = 256 << 10;

/// Idle time after which a keep-alive comment is sent, so that both sides detect dead connections.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Idle time after which the node checks that it is still up to date. Otherwise, a partition looks like an idle store.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The stream ends after this many consecutive failed checks. Together they take longer than an election, so a change
/// of leader does not end the stream.
const MAX_FAILED_QUORUM_CHECKS: u32 = 2;

/// `Retry-After` value when the watcher limit is reached, in milliseconds.
const RETRY_AFTER_MS: u64 = 1000;

/// Header in which a browser's `EventSource` sends the last received `id` when it reconnects.
const LAST_EVENT_ID: &str = "last-event-id";

/// Limits the number of concurrent watchers.
pub struct WatcherLimiter(Arc<Semaphore>);

impl Default for WatcherLimiter {
    fn default() -> Self {
        WatcherLimiter(Arc::new(Semaphore::new(MAX_WATCHERS)))
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct KvWatchUrlQuery {
    /// Key prefix. Default: all keys.
    #[serde(default)]
    prefix: String,
    /// Start after this revision. Default: the current revision.
    after: Option<u64>,
}

struct KvWatcher {
    node: Arc<Node>,
    prefix: Bytes,
    /// The revision up to which all changes have been sent.
    cursor: u64,
    /// The node's number of simulated failures when the stream started. A new failure ends the stream, because changes
    /// are lost while the node is Failed and the client must resubscribe.
    failures_at_start: u64,
    /// Whether the last chunk has been sent.
    has_ended: bool,
    _permit: OwnedSemaphorePermit,
}

/// Watch for changes
///
/// Streams server-sent events. `data` is a `WatchEvent` object in JSON. `id` is the revision up to which all changes
/// have been delivered; it is sent at the start, with the last change of each revision, and periodically. When idle,
/// the server sends keep-alive comment lines, which start with a colon. A node that cannot reach a quorum ends the
/// stream with a comment; resume it on another node.
#[utoipa::path(get, path = route::WATCH, operation_id = "kv_watch", tag = "kv",
    params(
        ("last-event-id" = Option<u64>, Header, description = "The last `id` received on an interrupted stream. The stream resumes after this ID. Overrides `after`"),
        KvWatchUrlQuery,
    ),
    responses((status = 200, description = "An unbounded event stream", body = String, content_type = "text/event-stream"), WatchErrors))]
pub async fn watch(
    node: web::Data<Node>,
    limiter: web::Data<WatcherLimiter>,
    request: HttpRequest,
    query: web::Query<KvWatchUrlQuery>,
) -> Result<HttpResponse, ApiError> {
    let KvWatchUrlQuery { prefix, after } = query.into_inner();
    let requested_revision = last_event_id(&request)?.or(after);
    let cursor = match requested_revision {
        Some(revision) => revision,
        None => {
            // Catch up if possible. A missing quorum is not an error, because a browser's `EventSource` never
            // reconnects after an error response.
            let _ = node.ledger.read_barrier().await;
            node.ledger.revision()
        }
    };
    // If the changes after the cursor have been compacted, fail now, while an error response is still possible.
    let max_changes = 1;
    node.ledger.changes_after(cursor, prefix.as_bytes(), max_changes)?;

    let Ok(permit) = limiter.0.clone().try_acquire_owned() else {
        let detail = format!(
            "this node has reached its limit of {MAX_WATCHERS} watchers; hint: use another node or retry later"
        );
        return Err(ProblemDetails::new(ProblemCode::Overloaded, detail).retry_after(RETRY_AFTER_MS).into());
    };
    let failures_at_start = node.shared.failures();
    let watcher = KvWatcher {
        node: node.into_inner(),
        prefix: prefix.into(),
        cursor,
        failures_at_start,
        has_ended: false,
        _permit: permit,
    };
    Ok(chunked_body::stream("text/event-stream", event_stream(watcher), &request))
}

fn last_event_id(request: &HttpRequest) -> Result<Option<u64>, ApiError> {
    let Some(id) = request.headers().get(LAST_EVENT_ID).filter(|id| !id.is_empty()) else { return Ok(None) };
    let Ok(revision) = id.to_str().unwrap_or_default().parse() else {
        let detail = format!(
            "{LAST_EVENT_ID} {id:?} is not a revision; hint: send the last id from the stream, or omit the header"
        );
        return Err(ApiError::new(ProblemCode::BadRequest, detail));
    };
    Ok(Some(revision))
}

fn event_stream(watcher: KvWatcher) -> impl Stream<Item = Result<Bytes, Infallible>> {
    let preamble = stream::iter([Ok(Bytes::from(format!("id: {}\n: watching\n\n", watcher.cursor)))]);
    let updates = stream::unfold(watcher, |mut watcher| async {
        let chunk = watcher.next_chunk().await?;
        Some((Ok(chunk), watcher))
    });
    preamble.chain(updates)
}

impl KvWatcher {
    /// Returns the next chunk of changes or a keep-alive, or `None` at the end of the stream.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        loop {
            if self.has_ended || self.has_node_failed() {
                return None;
            }
            // Fails if the watcher lags so far that its revision was compacted. The stream then ends, and the client
            // gets the error when it reconnects.
            let (changes, scanned_up_to) =
                self.node.ledger.changes_after(self.cursor, &self.prefix, MAX_CHUNK_CHANGES).ok()?;
            if !changes.is_empty() {
                let chunk = encode_chunk(changes).ok()?;
                self.cursor = match chunk.truncated_after {
                    Some(last_encoded_revision) => last_encoded_revision,
                    None => scanned_up_to,
                };
                return Some(Bytes::from(chunk.text));
            }

            // No watched key has changed. Skip the revisions of other keys, and wait.
            self.cursor = scanned_up_to;
            tokio::select! {
                () = self.node.ledger.wait_for_revision_after(scanned_up_to) => {}
                () = self.node.shared.until_stopping() => return None,
                outcome = monitor_quorum_while_idle(&self.node) => return Some(self.finish_idle_period(outcome)),
            }
        }
    }

    fn has_node_failed(&self) -> bool {
        self.node.shared.failures() != self.failures_at_start
    }

    /// Returns the comment to send after an idle period. If the quorum is lost, also ends the stream.
    fn finish_idle_period(&mut self, outcome: IdleOutcome) -> Bytes {
        let cursor = self.cursor;
        match outcome {
            IdleOutcome::KeepAliveDue => Bytes::from(format!("id: {cursor}\n: still here\n\n")),
            IdleOutcome::QuorumLost => {
                self.has_ended = true;
                Bytes::from(format!("id: {cursor}\n: {}\n\n", route::WATCH_WITHOUT_QUORUM))
            }
        }
    }
}

/// How a period without changes ends.
enum IdleOutcome {
    KeepAliveDue,
    QuorumLost,
}

/// Repeatedly asks a quorum to confirm that the node is up to date, until a keep-alive is due or too many checks fail.
async fn monitor_quorum_while_idle(node: &Node) -> IdleOutcome {
    let start = now();
    let mut failed_checks = 0;
    while failed_checks < MAX_FAILED_QUORUM_CHECKS {
        // A keep-alive tells the client that the stream is healthy, so none is sent after a failed check.
        if failed_checks == 0 && now().since(start) >= KEEP_ALIVE_INTERVAL {
            return IdleOutcome::KeepAliveDue;
        }
        tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
        match node.ledger.read_barrier().await {
            Ok(()) => failed_checks = 0,
            Err(_) => failed_checks += 1,
        }
    }
    IdleOutcome::QuorumLost
}

struct EncodedChunk {
    text: String,
    /// The last revision in `text`, if later revisions did not fit.
    truncated_after: Option<u64>,
}

/// Encodes as many complete revisions as fit in a chunk, but at least one.
///
/// Only the last change of a revision carries an `id`, so a client that disconnects mid-revision receives the entire
/// revision again.
fn encode_chunk(changes: Vec<KvChange>) -> serde_json::Result<EncodedChunk> {
    let mut text = String::new();
    let mut changes = changes.into_iter().peekable();
    while let Some(change) = changes.next() {
        let revision = change.revision();
        let key = String::from_utf8_lossy(change.key()).into_owned();
        let item = match change {
            KvChange::Written(entry) => Some(KvItem::from(entry)),
            KvChange::Gone { .. } => None,
        };
        let event = KvWatchEvent { revision, key, item };
        let ends_revision = changes.peek().is_none_or(|next| next.revision() != revision);
        if ends_revision {
            text += &format!("id: {revision}\n");
        }
        text += &format!("data: {}\n\n", serde_json::to_string(&event)?);

        let is_full = text.len() >= TARGET_CHUNK_BYTES;
        let has_more_changes = changes.peek().is_some();
        if is_full && ends_revision && has_more_changes {
            return Ok(EncodedChunk { text, truncated_after: Some(revision) });
        }
    }
    Ok(EncodedChunk { text, truncated_after: None })
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::ledger::VersionedKeyValue;

    use super::*;

    fn change(revision: u64, key: &str, bytes: usize) -> KvChange {
        let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), Bytes::from(vec![b'x'; bytes]));
        KvChange::Written(VersionedKeyValue {
            key,
            value,
            create_revision: 1,
            mod_revision: revision,
            version: 1,
            expires: None,
        })
    }

    #[test]
    fn only_last_change_of_revision_has_id() {
        let EncodedChunk { text, truncated_after } =
            encode_chunk(vec![change(7, "a", 1), change(7, "b", 1), change(9, "c", 1)]).unwrap();
        let ids: Vec<bool> = text.split_terminator("\n\n").map(|event| event.starts_with("id: ")).collect();
        assert_eq!((ids, truncated_after), (vec![false, true, true], None));
    }

    #[test]
    fn chunk_ends_on_revision_boundary() {
        let half = TARGET_CHUNK_BYTES / 2 + 1;
        let changes = vec![change(7, "a", half), change(7, "b", half), change(7, "c", half), change(9, "d", 1)];
        let EncodedChunk { text, truncated_after } = encode_chunk(changes).unwrap();
        assert_eq!((text.matches("data: ").count(), truncated_after), (3, Some(7)));
    }
}
