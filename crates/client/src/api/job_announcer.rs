//! Batches job announcements. The client runs one announcer per node, with at most one POST in flight. Requests that
//! arrive during a POST are batched into the next one, so fifty concurrent requests need only a few announcements, and
//! a hung node does not delay the others. Every response updates the client's [`ClusterView`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::{NodeId, UserId};
use image_cloud_base::protocol::job::{EncryptionRequest, EncryptionResponse, JobAnnouncementBatch, route};
use image_cloud_base::protocol::placement::{NodeReport, PlacementHints};
use image_cloud_base::protocol::user::BodyHash;
use image_cloud_base::time::{MonotonicTime, now};
use parking_lot::Mutex;
use reqwest::header::HeaderMap;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::cluster_view::{ClusterView, NodeIndex};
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

/// How long an announcement that no job waits for is held back, so that it does not compete with the job's upload.
const CHOICE_DELAY: Duration = Duration::from_millis(10);

/// Timeout for an announcement to a node that is not known to be silent, e.g. over a saturated link.
const LIVE_NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// An update from a node's announcer to a pending request.
#[derive(Clone, Debug)]
pub(crate) enum JobAnnouncerUpdate {
    /// The node exceeded the announce timeout. Keep waiting only if no other node responds.
    Late,
    /// The node will not respond in this round.
    NoResponse,
    /// The node returned a non-retryable error, e.g. because the caller lacks permission.
    Rejected(NodeRequestError),
    Response(EncryptionResponse),
}

pub(crate) type UpdateSender = mpsc::Sender<(NodeIndex, JobAnnouncerUpdate)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnnouncementKind {
    /// The job waits for a placement. It is urgent if a worker is known to be free.
    Request { is_urgent: bool },
    /// The job has been sent to this node.
    Choice(NodeId),
    /// The job is not announced again, but needs a new report from the node.
    Poll,
}

/// A request waiting to be announced, with the channel for the node's response.
pub(crate) struct PendingJobAnnouncement {
    pub request: EncryptionRequest,
    pub kind: AnnouncementKind,
    /// Signs the announcement, for nodes that serve only registered users.
    pub signer: Option<Arc<UserRequestSigner>>,
    pub updates: Option<UpdateSender>,
}

impl PendingJobAnnouncement {
    fn user(&self) -> Option<UserId> {
        self.signer.as_ref().map(|signer| signer.user)
    }

    fn choice(&self) -> Option<NodeId> {
        if let AnnouncementKind::Choice(node) = self.kind { Some(node) } else { None }
    }

    /// Never blocks, because the channel has capacity for all of a request's updates. The update is dropped if the
    /// request has already been placed.
    fn notify(&self, index: NodeIndex, update: JobAnnouncerUpdate) {
        let _ = self.updates.as_ref().map(|updates| updates.try_send((index, update)));
    }
}

/// The task that announces requests to one node. It exits when the last `Cluster` is dropped.
pub(super) struct JobAnnouncer {
    pub index: NodeIndex,
    pub node: Arc<TrackedNodeState>,
    pub http: reqwest::Client,
    pub settings: Arc<ClientSettings>,
    pub monitor: LivenessMonitor,
    pub view: Arc<Mutex<ClusterView>>,
    pub client_id: String,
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
            let send_choices_at = now() + CHOICE_DELAY;
            loop {
                pending.extend(std::iter::from_fn(|| self.queue.try_recv().ok()));
                let is_urgent = pending.iter().any(|item| item.kind == AnnouncementKind::Request { is_urgent: true });
                let send_at = match pending.iter().all(|item| item.choice().is_some()) {
                    true => send_choices_at,
                    // A client that sends requests sequentially never waits here.
                    false if last_batch_size > 1 && !is_urgent => last_sent_at + BATCH_INTERVAL,
                    false => break,
                };
                let delay = send_at.since(now());
                if delay.is_zero() || pending.len() >= JobAnnouncementBatch::MAX_REQUESTS {
                    break;
                }
                let Ok(Some(next)) = timeout(delay, self.queue.recv()).await else { break };
                pending.push_back(next);
            }
            // Drop requests that have been placed in the meantime. If a late node is the coordinator, it would
            // otherwise count jobs that never arrive. If none are left, an empty announcement serves as a health probe.
            let (health, has_room) = (self.node.health(), pending.len() <= ANNOUNCE_QUEUE_CAPACITY);
            let mut has_poll = false;
            pending.retain(|item| match (&item.updates, item.kind) {
                (Some(updates), _) => (health == NodeResponsiveness::Responsive && !was_late) || !updates.is_closed(),
                (None, AnnouncementKind::Poll) => !std::mem::replace(&mut has_poll, true),
                (None, _) => health != NodeResponsiveness::Unresponsive && has_room,
            });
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
        let jobs: Vec<&PendingJobAnnouncement> =
            batch.iter().filter(|item| item.kind != AnnouncementKind::Poll).collect();
        let result = self.post_batch(&jobs, batch.first()).await;
        self.monitor.record_result(&self.node.url, &result);
        self.node.set_health(match &result {
            Err(NodeRequestError::Timeout(_) | NodeRequestError::Connection(_) | NodeRequestError::Broken(_)) => {
                NodeResponsiveness::Unresponsive
            }
            _ => NodeResponsiveness::Responsive,
        });
        match result {
            Ok((responses, report)) => {
                if let Some(response) = responses.first() {
                    self.node.set_id(response.node);
                }
                self.view.lock().record_announced(now(), self.index, responses.first(), report);
                for (job, response) in jobs.into_iter().zip(responses) {
                    job.notify(self.index, JobAnnouncerUpdate::Response(response));
                }
            }
            Err(error) => {
                verbose!("announcement to {}: {error}", self.node.url);
                self.view.lock().record_failed_announcement(self.index);
                let update = if error.is_retryable() {
                    self.view.lock().record_unavailable(self.index);
                    JobAnnouncerUpdate::NoResponse
                } else {
                    JobAnnouncerUpdate::Rejected(error)
                };
                jobs.iter().for_each(|job| job.notify(self.index, update.clone()));
            }
        }
    }

    /// Sends one batch, signed like its `first` item. Notifies its jobs if the announce timeout expires, and drops the
    /// connection if the node is silent.
    async fn post_batch(
        &self,
        jobs: &[&PendingJobAnnouncement],
        first: Option<&PendingJobAnnouncement>,
    ) -> Result<(Vec<EncryptionResponse>, Option<NodeReport>), NodeRequestError> {
        let encoding_error = |error| NodeRequestError::BadAnswer(format!("cannot encode the announcement: {error}"));
        let requests: Vec<EncryptionRequest> = jobs.iter().map(|job| job.request.clone()).collect();
        let body = serde_json::to_vec(&JobAnnouncementBatch { requests }).map_err(encoding_error)?;
        let chosen = jobs.iter().map(|job| job.choice()).collect();
        let hints = PlacementHints { chosen, ..self.view.lock().announce(now(), self.index) };
        let url = format!("{}{}", self.node.url, route::ANNOUNCEMENTS);
        let request = self.http.post(&url).header(route::CLIENT_ID, &self.client_id);
        let request = request.header(route::PLACEMENT_HINTS, serde_json::to_string(&hints).map_err(encoding_error)?);
        let request = match first {
            Some(PendingJobAnnouncement { signer: Some(signer), request: first, .. }) => {
                let id = first.request_id;
                let signature = signer.authorization("POST", route::ANNOUNCEMENTS, BodyHash::from_body(&body), id);
                request.header("authorization", signature).header(route::REQUEST_ID, id.to_string())
            }
            _ => self.settings.credentials.apply(&url, request),
        };
        let request = request.header("content-type", "application/json").body(body);
        let post = async {
            let response = http::send(request).await?;
            let report = parse_node_report(response.headers());
            Ok::<_, NodeRequestError>((http::read_json::<Vec<EncryptionResponse>>(response).await?, report))
        };
        tokio::pin!(post);
        let soft_timeout = self.settings.announce_timeout;
        let (responses, report) = match timeout(soft_timeout, &mut post).await {
            Ok(result) => result?,
            Err(_) => {
                if self.node.health() == NodeResponsiveness::Responsive {
                    self.node.set_health(NodeResponsiveness::Slow);
                }
                jobs.iter().for_each(|job| job.notify(self.index, JobAnnouncerUpdate::Late));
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
        let request_ids = jobs.iter().map(|job| job.request.request_id);
        if !responses.iter().map(|response| response.request_id).eq(request_ids) {
            return Err(NodeRequestError::BadAnswer("the responses do not match the announced requests".into()));
        }
        Ok((responses, report))
    }
}

/// Returns `None` for a node before 0.4.0.
pub(crate) fn parse_node_report(headers: &HeaderMap) -> Option<NodeReport> {
    serde_json::from_slice(headers.get(route::NODE_REPORT)?.as_bytes()).ok()
}
