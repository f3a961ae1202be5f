//! Key watches. A watch fails over to another node without missing or duplicating changes.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_base::protocol::kv::{Changed, route};
use image_cloud_base::time::{Moment, now};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, Response};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::error::{AttemptError, ClientError};
use super::http;

/// A node is considered lost if it sends nothing for this long. Nodes send more than two keepalives in this time.
const SILENCE: Duration = Duration::from_secs(25);

/// Minimum interval between connections.
const PAUSE: Duration = Duration::from_millis(200);

/// Maximum size of an event.
const EVENT_LIMIT: usize = 4 << 20;

/// A stream of changes to the keys with a given prefix.
pub struct Watch {
    cluster: Cluster,
    prefix: String,
    /// The last fully received revision.
    seen: Option<u64>,
    node: usize,
    /// The current connection, if any.
    response: Option<Response>,
    /// When the last connection was opened.
    opened: Option<Moment>,
    /// Whether `on_wait` has been called for the current outage.
    has_told: bool,
    /// Received bytes that do not yet form a complete event.
    unparsed: Vec<u8>,
    /// Changes of a revision that may be incomplete. They are released together, so that a reconnect neither drops nor
    /// duplicates any.
    begun: Vec<Changed>,
    ready: VecDeque<Changed>,
}

impl Cluster {
    /// Watches the keys that start with `prefix`, beginning after the revision `after`, or from the current revision if
    /// it is `None`.
    pub fn watch(&self, prefix: &str, after: Option<u64>) -> Watch {
        let prefix = prefix.to_owned();
        let (cluster, unparsed, begun, ready) = (self.clone(), Vec::new(), Vec::new(), VecDeque::new());
        Watch {
            cluster,
            prefix,
            seen: after,
            node: 0,
            response: None,
            opened: None,
            has_told: false,
            unparsed,
            begun,
            ready,
        }
    }
}

impl Watch {
    /// Waits indefinitely for the next change.
    ///
    /// # Errors
    /// Fails if no node responds to the initial request, if the requested revision has been compacted
    /// ([`Forgotten`](image_cloud_base::protocol::problem::ProblemCode::Forgotten)), or if a change is invalid or too
    /// large, which failing over would not fix.
    pub async fn next(&mut self) -> Result<Changed, ClientError> {
        loop {
            if let Some(changed) = self.ready.pop_front() {
                return Ok(changed);
            }
            if self.response.is_none() {
                match self.connect().await {
                    // All nodes may be restarting. Resume from the last revision once one is back.
                    Err(error @ ClientError::NobodyAnswers { .. }) if self.opened.is_some() => {
                        if !std::mem::replace(&mut self.has_told, true) {
                            (self.cluster.shared.settings.on_wait)(&error.to_string());
                        }
                        tokio::time::sleep(PAUSE).await;
                        continue;
                    }
                    connected => connected?,
                }
                self.has_told = false;
            }
            let Some(response) = &mut self.response else { continue };
            match timeout(SILENCE, response.chunk()).await {
                Ok(Ok(Some(piece))) => {
                    // The two newlines that end an event may be split across chunks, so rescan the last byte.
                    let looked_through = self.unparsed.len().saturating_sub(1);
                    self.unparsed.extend_from_slice(&piece);
                    if let Err(source) = self.take_events(looked_through) {
                        let address = self.address();
                        self.leave();
                        return Err(ClientError::Exchange { address, source });
                    }
                }
                // The node is down or unresponsive. Resume from the last revision on another node.
                _ => self.leave(),
            }
        }
    }

    fn leave(&mut self) {
        self.response = None;
        self.unparsed.clear();
        self.begun.clear();
        self.node += 1;
    }

    async fn connect(&mut self) -> Result<(), ClientError> {
        // A stopping node may close every connection immediately, so throttle reconnects.
        if let Some(early) = self.opened.and_then(|at| PAUSE.checked_sub(now().since(at))) {
            tokio::time::sleep(early).await;
        }
        let mut failure = None;
        for _ in 0..self.cluster.shared.nodes.len() {
            let address = self.address();
            let after = self.seen.map_or(String::new(), |seen| format!("&after={seen}"));
            let prefix = utf8_percent_encode(&self.prefix, NON_ALPHANUMERIC);
            let url = format!("{address}{}?prefix={prefix}{after}", route::WATCH);
            let request = self.cluster.unsigned(Method::GET, &url);
            match timeout(self.cluster.shared.settings.query_timeout, http::send(request)).await {
                Ok(Ok(response)) => {
                    (self.response, self.opened) = (Some(response), Some(now()));
                    return Ok(());
                }
                Ok(Err(source)) if !source.is_worth_a_retry() => {
                    return Err(ClientError::Exchange { address, source });
                }
                Ok(Err(error)) => {
                    verbose!("watch at {address}: {error}");
                    failure = Some(error);
                }
                Err(_) => verbose!("watch at {address}: no answer"),
            }
            self.node += 1;
        }
        Err(self.cluster.silence(failure.as_ref()))
    }

    fn address(&self) -> String {
        let nodes = &self.cluster.shared.nodes;
        nodes[self.node % nodes.len()].url.clone()
    }

    /// Parses complete events from the buffer. The first `scanned` bytes are known to contain no terminator, which
    /// avoids rescanning a long event for every chunk.
    fn take_events(&mut self, mut looked_through: usize) -> Result<(), AttemptError> {
        while let Some(end) = self.unparsed[looked_through..].windows(2).position(|pair| pair == b"\n\n") {
            let event: Vec<u8> = self.unparsed.drain(..looked_through + end + 2).collect();
            looked_through = 0;
            let text = String::from_utf8_lossy(&event);
            let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
            if let Some(data) = field("data: ") {
                let changed = serde_json::from_str(data);
                self.begun.push(changed.map_err(|error| AttemptError::BadAnswer(format!("no change: {error}")))?);
            }
            // Everything up to this revision has been received.
            if let Some(revision) = field("id: ").and_then(|id| id.parse().ok()) {
                self.seen = Some(revision);
                self.ready.extend(self.begun.drain(..));
            }
        }
        let (have, limit) = (self.unparsed.len() as u64, EVENT_LIMIT as u64);
        if have > limit { Err(AttemptError::AnswerTooLarge { have, limit }) } else { Ok(()) }
    }
}
