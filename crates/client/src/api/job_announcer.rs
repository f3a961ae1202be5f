//! Batches job announcements. The client runs one announcer per node, with at most one POST in flight. Requests that
//! arrive during a POST are batched into the next one, so fifty concurrent requests need only a few announcements, and
//! a hung node does not delay the others.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::UserId;
use image_cloud_base::protocol::job::{EncryptionRequest, EncryptionResponse, JobAnnouncementBatch, route};
use image_cloud_base::protocol::user::BodyHash;
use image_cloud_base::time::{MonotonicTime, now};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::error::NodeRequestError;
use super::http;
use super::node_state::{NodeResponsiveness, TrackedNodeState};
use super::request_signer::UserRequestSigner;
use super::retry::{Liveness, LivenessMonitor};
use super::settings::ClientSettings;

/// Maximum number of requests queued per announcer. Further requests treat the node as unresponsive.
pub(super) const ANNOUNCE_QUEUE_CAPACITY: usize = 4096;

/// Minimum interval between announcements while they carry multiple requests. Under load, a round trip costs more than
/// the few requests in it, and a request that skipped this wait would queue for a worker instead.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);

/// Timeout for an announcement to a node that is not known to be silent, e.g. over a saturated link.
const LIVE_NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Index of a node in the client's settings.
pub(crate) type NodeIndex = usize;

/// An update from a node's announcer to a pending request.
#[derive(Clone, Debug)]
pub(crate) enum JobAnnouncerUpdate {
    /// The node exceeded the announce timeout. Keep waiting only if no other node responds.
    Late,
    /// The node will not respond in this round.
    NoResponse,
    /// The node returned a non-retryable error, e.g. because the caller lacks permission.
    Rejected(NodeRequestError),
    Response {
        response: EncryptionResponse,
        /// When the announcement was sent. The reported load does not include jobs placed after that.
        sent_at: MonotonicTime,
    },
}

/// A request waiting to be announced, with the channel for the node's response.
pub(crate) struct PendingJobAnnouncement {
    pub request: EncryptionRequest,
    /// Signs the announcement, for nodes that serve only registered users.
    pub signer: Option<Arc<UserRequestSigner>>,
    pub events: mpsc::Sender<(NodeIndex, JobAnnouncerUpdate)>,
}

impl PendingJobAnnouncement {
    fn user(&self) -> Option<UserId> {
        self.signer.as_ref().map(|signer| signer.user)
    }
}

/// The task that announces requests to one node. It exits when the last `Cluster` is dropped.
pub(super) struct JobAnnouncer {
    pub index: NodeIndex,
    pub node: Arc<TrackedNodeState>,
    pub http: reqwest::Client,
    pub settings: Arc<ClientSettings>,
    pub monitor: LivenessMonitor,
    pub queue: mpsc::Receiver<PendingJobAnnouncement>,
}

impl JobAnnouncer {
    pub async fn run(mut self) {
        let mut pending: VecDeque<PendingJobAnnouncement> = VecDeque::new();
        let mut last_sent_at = MonotonicTime::default();
        let mut last_batch_size = 0;
        let mut was_late = false;
        loop {
            if pending.is_empty() {
                match self.queue.recv().await {
                    Some(first) => pending.push_back(first),
                    None => return,
                }
            }
            if self.node.health() == NodeResponsiveness::Unresponsive {
                tokio::time::sleep(self.settings.probe_interval.saturating_sub(now().since(last_sent_at))).await;
            }
            // A client that sends requests sequentially never waits here.
            if last_batch_size > 1 {
                tokio::time::sleep(BATCH_INTERVAL.saturating_sub(now().since(last_sent_at))).await;
            }
            while let Ok(next) = self.queue.try_recv() {
                pending.push_back(next);
            }
            // Drop requests that have been placed in the meantime. If a late node is the coordinator, it would
            // otherwise count jobs that never arrive. If none are left, an empty announcement serves as a health probe.
            if was_late || self.node.health() != NodeResponsiveness::Responsive {
                pending.retain(|item| !item.events.is_closed());
            }
            // An announcement has a single signature, so other users' requests go into the next batch.
            let user = pending.front().and_then(PendingJobAnnouncement::user);
            let batch_size =
                pending.iter().take(JobAnnouncementBatch::MAX_REQUESTS).take_while(|item| item.user() == user).count();
            let batch: Vec<PendingJobAnnouncement> = pending.drain(..batch_size).collect();
            last_sent_at = now();
            last_batch_size = batch.len();
            self.announce(batch).await;
            was_late = now().since(last_sent_at) >= self.settings.announce_timeout;
        }
    }

    async fn announce(&self, batch: Vec<PendingJobAnnouncement>) {
        let sent_at = now();
        let result = self.post_batch(&batch).await;
        self.monitor.record_result(&self.node.url, &result);
        self.node.set_health(match &result {
            Err(NodeRequestError::Timeout(_) | NodeRequestError::Connection(_) | NodeRequestError::Broken(_)) => {
                NodeResponsiveness::Unresponsive
            }
            _ => NodeResponsiveness::Responsive,
        });
        match result {
            Ok(responses) => {
                if let Some(response) = responses.first() {
                    self.node.set_id(response.node);
                }
                for (item, response) in batch.into_iter().zip(responses) {
                    notify(&item, self.index, JobAnnouncerUpdate::Response { response, sent_at });
                }
            }
            Err(error) => {
                verbose!("announcement to {}: {error}", self.node.url);
                let event = if error.is_retryable() {
                    JobAnnouncerUpdate::NoResponse
                } else {
                    JobAnnouncerUpdate::Rejected(error)
                };
                batch.iter().for_each(|item| notify(item, self.index, event.clone()));
            }
        }
    }

    /// Sends one batch. Notifies its requests if the announce timeout expires, and drops the connection if the node
    /// is silent.
    async fn post_batch(&self, batch: &[PendingJobAnnouncement]) -> Result<Vec<EncryptionResponse>, NodeRequestError> {
        let requests: Vec<EncryptionRequest> = batch.iter().map(|item| item.request.clone()).collect();
        let body = serde_json::to_vec(&JobAnnouncementBatch { requests })
            .map_err(|error| NodeRequestError::BadAnswer(format!("cannot encode the announcement: {error}")))?;
        let url = format!("{}{}", self.node.url, route::ANNOUNCEMENTS);
        let request = self.http.post(&url);
        let request = match batch.first() {
            Some(PendingJobAnnouncement { signer: Some(signer), request: first, .. }) => {
                let id = first.request_id;
                let signature = signer.authorization("POST", route::ANNOUNCEMENTS, BodyHash::from_body(&body), id);
                request.header("authorization", signature).header(route::REQUEST_ID, id.to_string())
            }
            _ => self.settings.credentials.apply(&url, request),
        };
        let request = request.header("content-type", "application/json").body(body);
        let post = http::send_for_json::<Vec<EncryptionResponse>>(request);
        tokio::pin!(post);
        let soft_timeout = self.settings.announce_timeout;
        let responses = match timeout(soft_timeout, &mut post).await {
            Ok(result) => result?,
            Err(_) => {
                if self.node.health() == NodeResponsiveness::Responsive {
                    self.node.set_health(NodeResponsiveness::Slow);
                }
                batch.iter().for_each(|item| notify(item, self.index, JobAnnouncerUpdate::Late));
                let hang_timeout = self.settings.announce_hang;
                let hang = async {
                    let min_wait = tokio::time::sleep(hang_timeout.saturating_sub(soft_timeout));
                    let silence = self.monitor.wait_for(&self.node.url, Liveness::Silent);
                    tokio::join!(min_wait, timeout(LIVE_NODE_TIMEOUT, silence))
                };
                tokio::select! {
                    result = post => result?,
                    _ = hang => return Err(NodeRequestError::Timeout(hang_timeout)),
                }
            }
        };
        let request_ids = batch.iter().map(|item| item.request.request_id);
        if !responses.iter().map(|response| response.request_id).eq(request_ids) {
            return Err(NodeRequestError::BadAnswer("the responses do not match the announced requests".into()));
        }
        Ok(responses)
    }
}

/// Sends an event to a pending request. Never blocks, because the channel has capacity for all of a request's events.
/// The event is dropped if the request has already been placed.
fn notify(item: &PendingJobAnnouncement, index: NodeIndex, event: JobAnnouncerUpdate) {
    let _ = item.events.try_send((index, event));
}
