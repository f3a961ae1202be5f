//! Key watches. A watch fails over to another node without missing or duplicating changes.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_base::protocol::kv::{KvWatchEvent, route};
use image_cloud_base::time::{MonotonicTime, now};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, Response};

use super::client_core::{Health, NodeUrl, Recovery, RetryRules};
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;

/// Even a node that responds to probes is left if it sends nothing for this long.
/// Nodes send more than two keepalives in this time.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// Minimum interval between connections.
const MIN_RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum size of an event.
const MAX_EVENT_BYTES: usize = 4 << 20;

/// A stream of changes to the keys with a given prefix.
pub struct KvWatchStream {
    cluster: Cluster,
    prefix: String,
    /// The last fully received revision.
    last_revision: Option<u64>,
    node_index: usize,
    /// The current connection, if any.
    response: Option<Response>,
    /// When the last connection was opened.
    connected_at: Option<MonotonicTime>,
    /// Whether `on_wait` has been called for the current outage.
    has_reported_outage: bool,
    /// Received bytes that do not yet form a complete event.
    buffer: Vec<u8>,
    /// Changes of a revision that may be incomplete. They are released together, so that a reconnect neither drops nor
    /// duplicates any.
    pending: Vec<KvWatchEvent>,
    ready: VecDeque<KvWatchEvent>,
}

impl Cluster {
    /// Watches the keys that start with `prefix`, beginning after the revision `after`, or from the current revision if
    /// it is `None`.
    pub fn watch(&self, prefix: &str, after: Option<u64>) -> KvWatchStream {
        let prefix = prefix.to_owned();
        let (cluster, buffer, pending, ready) = (self.clone(), Vec::new(), Vec::new(), VecDeque::new());
        KvWatchStream {
            cluster,
            prefix,
            last_revision: after,
            node_index: 0,
            response: None,
            connected_at: None,
            has_reported_outage: false,
            buffer,
            pending,
            ready,
        }
    }
}

impl KvWatchStream {
    /// Waits indefinitely for the next change.
    ///
    /// # Errors
    /// Fails if no node responds to the initial request, if the requested revision has been compacted
    /// ([`Forgotten`](image_cloud_base::protocol::problem_details::ProblemCode::Forgotten)), or if a change is invalid
    /// or too large, which failing over would not fix.
    pub async fn next(&mut self) -> Result<KvWatchEvent, ClientError> {
        loop {
            if let Some(change) = self.ready.pop_front() {
                return Ok(change);
            }
            if self.response.is_none() {
                match self.connect().await {
                    // All nodes may be restarting. Resume from the last revision once one is back.
                    Err(error @ ClientError::NobodyAnswers { .. }) if self.connected_at.is_some() => {
                        self.report_outage(&error.to_string());
                        tokio::time::sleep(MIN_RECONNECT_INTERVAL).await;
                        continue;
                    }
                    result => result?,
                }
            }
            let url = self.address();
            let Some(response) = &mut self.response else { continue };
            let chunk = async { response.chunk().await.map_err(|error| NodeRequestError::from_transport(&error)) };
            let result = self.cluster.shared.driver.run_until(&url, Health::Silent, READ_TIMEOUT, chunk).await;
            match result {
                Ok(Some(chunk)) => {
                    // The two newlines that end an event may be split across chunks, so rescan the last byte.
                    let scanned = self.buffer.len().saturating_sub(1);
                    self.buffer.extend_from_slice(&chunk);
                    if let Err(source) = self.parse_events(scanned) {
                        let address = self.address();
                        self.fail_over();
                        return Err(ClientError::Exchange { address, source });
                    }
                }
                // The node is down or unresponsive. Resume from the last revision on another node.
                _ => self.fail_over(),
            }
        }
    }

    fn report_outage(&mut self, reason: &str) {
        if !std::mem::replace(&mut self.has_reported_outage, true) {
            (self.cluster.shared.settings.on_wait)(reason);
        }
    }

    fn fail_over(&mut self) {
        self.response = None;
        self.buffer.clear();
        self.pending.clear();
        self.node_index += 1;
    }

    async fn connect(&mut self) -> Result<(), ClientError> {
        // A stopping node may close every connection immediately, so throttle reconnects.
        if let Some(remaining) =
            self.connected_at.and_then(|connected_at| MIN_RECONNECT_INTERVAL.checked_sub(now().since(connected_at)))
        {
            tokio::time::sleep(remaining).await;
        }
        let after = self.last_revision.map_or(String::new(), |revision| format!("&after={revision}"));
        let path = format!("{}?prefix={}{after}", route::WATCH, utf8_percent_encode(&self.prefix, NON_ALPHANUMERIC));
        let (cluster, shared) = (&self.cluster, &self.cluster.shared);
        let recovery =
            |error: &NodeRequestError| if error.is_retryable() { Recovery::NextNode } else { Recovery::Fail };
        let send = |url: NodeUrl| http::send(cluster.unsigned_request(Method::GET, &format!("{url}{path}")));
        let (rules, first) = (RetryRules::new(&shared.settings, recovery), Some(self.address().into()));
        match shared.driver.request(rules, first, send).await {
            Ok((url, response)) => {
                self.node_index = shared.index_of(&url).unwrap_or_default();
                (self.response, self.connected_at) = (Some(response), Some(now()));
                Ok(())
            }
            Err(failure) if failure.error.is_retryable() => Err(cluster.unreachable_error(Some(&failure.error))),
            Err(failure) => Err(cluster.call_error(failure)),
        }
    }

    fn address(&self) -> String {
        let nodes = self.cluster.shared.nodes();
        nodes[self.node_index % nodes.len()].url.clone()
    }

    /// Parses complete events from the buffer. The first `scanned` bytes are known to contain no terminator, which
    /// avoids rescanning a long event for every chunk.
    fn parse_events(&mut self, mut scanned: usize) -> Result<(), NodeRequestError> {
        while let Some(end) = self.buffer[scanned..].windows(2).position(|pair| pair == b"\n\n") {
            let event: Vec<u8> = self.buffer.drain(..scanned + end + 2).collect();
            scanned = 0;
            let text = String::from_utf8_lossy(&event);
            let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
            if let Some(data) = field("data: ") {
                let change = serde_json::from_str(data);
                self.pending.push(
                    change.map_err(|error| NodeRequestError::BadAnswer(format!("invalid change event: {error}")))?,
                );
            }
            match field(": ") {
                Some(route::WATCH_WITHOUT_QUORUM) => {
                    self.report_outage(&format!("{} has no quorum; trying the other nodes", self.address()));
                }
                // Every stream starts with this comment, even on a node without a quorum.
                Some("watching") => {}
                _ => self.has_reported_outage = false,
            }
            // Everything up to this revision has been received.
            if let Some(revision) = field("id: ").and_then(|id| id.parse().ok()) {
                self.last_revision = Some(revision);
                self.ready.extend(self.pending.drain(..));
            }
        }
        let (have, limit) = (self.buffer.len() as u64, MAX_EVENT_BYTES as u64);
        if have > limit { Err(NodeRequestError::AnswerTooLarge { have, limit }) } else { Ok(()) }
    }
}
