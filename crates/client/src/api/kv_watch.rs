//! Key watches. A watch fails over to another node without missing or duplicating changes.
//!
//! A node streams the changes as server-sent events. A `data` field holds one change, and an `id` field marks a
//! revision as complete. After a failure, the watch resumes from the last complete revision.

use std::collections::VecDeque;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::kv::{KvWatchEvent, route};
use image_cloud_protocol::time::MonotonicTime;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Method, Response};

use super::client_core::{Health, NodeUrl, Recovery, RetryRules};
use super::cluster_client::Cluster;
use super::error::{ClientError, NodeRequestError};
use super::http;

/// The watch fails over if its node sends nothing for this long, even if the node responds to probes.
/// Nodes send more than two keepalives in this time.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// Minimum interval between connections.
const MIN_RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum size of an event.
const MAX_EVENT_BYTES: usize = 4 << 20;

/// The empty line that ends an event.
const EVENT_TERMINATOR: &[u8] = b"\n\n";

/// A stream of changes to the keys with a given prefix.
pub struct KvWatchStream {
    cluster: Cluster,
    prefix: String,
    /// The last fully received revision.
    last_revision: Option<u64>,
    /// Selects the current node. Each failover increments it, and `current_url` wraps it around the list of nodes.
    node_index: usize,
    /// The current connection, if any.
    response: Option<Response>,
    /// When the last connection was opened.
    connected_at: Option<MonotonicTime>,
    /// Whether the user has been told about the current outage.
    has_reported_outage: bool,
    /// Received bytes that do not yet form a complete event.
    buffer: Vec<u8>,
    /// Changes of the revision that is still arriving. They are held back, because the next node would send them again
    /// after a failover.
    pending_changes: Vec<KvWatchEvent>,
    /// Changes of complete revisions that the caller has not taken yet.
    ready_changes: VecDeque<KvWatchEvent>,
}

impl Cluster {
    /// Watches the keys that start with `prefix`, beginning after the revision `after`, or from the current revision if
    /// it is `None`.
    pub fn watch(&self, prefix: &str, after: Option<u64>) -> KvWatchStream {
        KvWatchStream {
            cluster: self.clone(),
            prefix: prefix.to_owned(),
            last_revision: after,
            node_index: 0,
            response: None,
            connected_at: None,
            has_reported_outage: false,
            buffer: Vec::new(),
            pending_changes: Vec::new(),
            ready_changes: VecDeque::new(),
        }
    }
}

impl KvWatchStream {
    /// Waits indefinitely for the next change.
    ///
    /// # Errors
    /// Fails if no node responds to the initial request, if the requested revision has been compacted
    /// ([`Forgotten`](image_cloud_protocol::problem_details::ProblemCode::Forgotten)), or if a change is invalid
    /// or too large, which failing over would not fix.
    pub async fn next(&mut self) -> Result<KvWatchEvent, ClientError> {
        loop {
            if let Some(change) = self.ready_changes.pop_front() {
                return Ok(change);
            }
            let url = self.current_url();
            let Some(response) = &mut self.response else {
                self.connect_with_retries().await?;
                continue;
            };
            let read = async { response.chunk().await.map_err(|error| NodeRequestError::from_transport(&error)) };
            let result = self.cluster.shared.driver.run_while_healthy(&url, Health::Silent, READ_TIMEOUT, read).await;
            match result {
                Ok(Some(chunk)) => self.receive_chunk(&chunk)?,
                // The node is down or unresponsive. Resume from the last revision on another node.
                Ok(None) | Err(_) => self.fail_over(),
            }
        }
    }

    /// Buffers a chunk and parses the events that it completes. An invalid event closes the connection.
    fn receive_chunk(&mut self, chunk: &[u8]) -> Result<(), ClientError> {
        // The two newlines that end an event may be split across chunks, so rescan the last byte.
        let search_start = self.buffer.len().saturating_sub(1);
        self.buffer.extend_from_slice(chunk);
        if let Err(source) = self.parse_events(search_start) {
            let address = self.current_url();
            self.fail_over();
            return Err(ClientError::Exchange { address, source });
        }
        Ok(())
    }

    fn report_outage(&mut self, reason: &str) {
        if !self.has_reported_outage {
            self.has_reported_outage = true;
            let on_wait = self.cluster.shared.settings.on_wait;
            on_wait(reason);
        }
    }

    fn fail_over(&mut self) {
        self.response = None;
        self.buffer.clear();
        self.pending_changes.clear();
        self.node_index += 1;
    }

    /// Opens the stream. A reconnect waits through an outage of all nodes, because they may only be restarting.
    async fn connect_with_retries(&mut self) -> Result<(), ClientError> {
        let has_connected_before = self.connected_at.is_some();
        loop {
            match self.connect().await {
                Err(error @ ClientError::NobodyAnswers { .. }) if has_connected_before => {
                    self.report_outage(&error.to_string());
                    tokio::time::sleep(MIN_RECONNECT_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    async fn connect(&mut self) -> Result<(), ClientError> {
        // A stopping node may close every connection immediately, so throttle reconnects.
        if let Some(connected_at) = self.connected_at
            && let Some(remaining) = MIN_RECONNECT_INTERVAL.checked_sub(now().since(connected_at))
        {
            tokio::time::sleep(remaining).await;
        }

        let after = self.last_revision.map_or(String::new(), |revision| format!("&after={revision}"));
        let path = format!("{}?prefix={}{after}", route::WATCH, utf8_percent_encode(&self.prefix, NON_ALPHANUMERIC));
        let cluster = &self.cluster;
        let shared = &cluster.shared;
        let send = |url: NodeUrl| http::send(cluster.unsigned_request(Method::GET, &format!("{url}{path}")));
        let rules = RetryRules::new(&shared.settings, choose_recovery);
        let preferred = Some(self.current_url().into());
        match shared.driver.request(rules, preferred, send).await {
            Ok((url, response)) => {
                self.node_index = shared.index_of(&url).unwrap_or_default();
                self.connected_at = Some(now());
                self.response = Some(response);
                Ok(())
            }
            // This becomes `NobodyAnswers`, the error that `connect_with_retries` waits out.
            Err(failure) if failure.error.is_retryable() => Err(cluster.no_response_error(Some(&failure.error))),
            Err(failure) => Err(cluster.call_error(failure)),
        }
    }

    fn current_url(&self) -> String {
        let nodes = self.cluster.shared.nodes();
        nodes[self.node_index % nodes.len()].url.clone()
    }

    /// Parses complete events from the buffer. No terminator begins before `search_start`. Skipping those bytes
    /// avoids rescanning a long event for every chunk.
    fn parse_events(&mut self, mut search_start: usize) -> Result<(), NodeRequestError> {
        while let Some(offset) = find_terminator(&self.buffer[search_start..]) {
            let event_len = search_start + offset + EVENT_TERMINATOR.len();
            let event: Vec<u8> = self.buffer.drain(..event_len).collect();
            search_start = 0;
            self.handle_event(&String::from_utf8_lossy(&event))?;
        }
        if self.buffer.len() > MAX_EVENT_BYTES {
            return Err(NodeRequestError::AnswerTooLarge {
                have: self.buffer.len() as u64,
                limit: MAX_EVENT_BYTES as u64,
            });
        }
        Ok(())
    }

    fn handle_event(&mut self, event: &str) -> Result<(), NodeRequestError> {
        let field = |prefix| event.lines().find_map(|line| line.strip_prefix(prefix));
        if let Some(data) = field("data: ") {
            let change = serde_json::from_str(data)
                .map_err(|error| NodeRequestError::BadAnswer(format!("invalid change event: {error}")))?;
            self.pending_changes.push(change);
        }

        // A line that starts with a colon is a comment, in which the node reports its state.
        let comment = field(": ");
        match comment {
            Some(route::WATCH_WITHOUT_QUORUM) => {
                self.report_outage(&format!("{} has no quorum; trying the other nodes", self.current_url()));
            }
            // Every stream starts with this comment, even on a node without a quorum, so it does not end an outage.
            Some("watching") => {}
            // Any other event ends an outage.
            _ => self.has_reported_outage = false,
        }

        // Everything up to this revision has been received.
        if let Some(revision) = field("id: ").and_then(|id| id.parse().ok()) {
            self.last_revision = Some(revision);
            self.ready_changes.extend(self.pending_changes.drain(..));
        }
        Ok(())
    }
}

fn find_terminator(bytes: &[u8]) -> Option<usize> {
    bytes.windows(EVENT_TERMINATOR.len()).position(|window| window == EVENT_TERMINATOR)
}

/// Decides how to continue after a failed attempt to open the stream.
fn choose_recovery(error: &NodeRequestError) -> Recovery {
    if error.is_retryable() { Recovery::NextNode } else { Recovery::Fail }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::problem_details::ProblemCode;
    use parking_lot::Mutex;

    use super::*;
    use crate::api::ClientSettings;
    use crate::test_fixtures::{connect, rejection, response, start_node};

    #[tokio::test]
    async fn watch_skips_an_inactive_node_but_fails_at_a_compacted_revision() {
        let inactive = start_node(|_| rejection(ProblemCode::NotActive)).await;
        let active = start_node(|path| match path {
            "/api/v1/watch?prefix=app&after=5" => response(200, &[], b""),
            _ => rejection(ProblemCode::Forgotten),
        })
        .await;
        let nodes = [inactive, active];
        let mut watch = connect(&nodes).watch("app", Some(5));
        watch.connect().await.unwrap();
        assert_eq!(watch.current_url(), nodes[1].url);

        let error = connect(&nodes).watch("app", Some(4)).next().await.unwrap_err();
        assert_eq!(error.problem_code(), Some(ProblemCode::Forgotten));
    }

    #[tokio::test]
    async fn each_outage_is_reported_once_with_its_node() {
        static REPORTS: Mutex<Vec<String>> = Mutex::new(Vec::new());
        let nodes = [start_node(|_| Vec::new()).await, start_node(|_| Vec::new()).await];
        let mut settings = ClientSettings::new(nodes.to_vec(), 0);
        settings.on_wait = |reason| REPORTS.lock().push(reason.to_owned());
        let mut watch = Cluster::new(settings).unwrap().watch("", None);
        // Only the fourth stream, which is the second node's, makes progress before it loses the quorum.
        for progress in ["", "", "", "id: 6\n\n"] {
            let stream = format!(": watching\n\n{progress}: {}\n\n", route::WATCH_WITHOUT_QUORUM);
            for byte in stream.bytes() {
                watch.receive_chunk(&[byte]).unwrap();
            }
            watch.fail_over();
        }
        let expected = nodes.map(|node| format!("{} has no quorum; trying the other nodes", node.url));
        assert_eq!(*REPORTS.lock(), expected);
    }
}
