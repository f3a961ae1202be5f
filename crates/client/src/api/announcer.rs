//! Batches job announcements. The client runs one announcer per node, with at most one POST in flight. Requests that
//! arrive during a POST are batched into the next one, so fifty concurrent requests need only a few announcements, and
//! a hung node does not delay the others.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::id::UserId;
use image_cloud_base::protocol::job::{Announcement, EncryptionRequest, EncryptionResponse, route};
use image_cloud_base::protocol::user::BodyHash;
use image_cloud_base::time::{Moment, now};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::error::AttemptError;
use super::http;
use super::node_state::{Health, KnownNode};
use super::settings::ClientSettings;
use super::signer::Signer;

/// Maximum number of requests queued per announcer. Further requests treat the node as unresponsive.
pub(super) const WAITING_LIMIT: usize = 4096;

/// Minimum interval between announcements while they carry multiple requests. Under load, a round trip costs more than
/// the few requests in it, and a request that skipped this wait would queue for a worker instead.
const GATHERING: Duration = Duration::from_millis(5);

/// Index of a node in the client's settings.
pub(crate) type Index = usize;

/// An update from a node's announcer to a pending request.
#[derive(Clone, Debug)]
pub(crate) enum Word {
    /// The node exceeded the announce timeout. Keep waiting only if no other node responds.
    Late,
    /// The node will not respond in this round.
    NoAnswer,
    /// The node returned a non-retryable error, e.g. because the caller lacks permission.
    Refused(AttemptError),
    Answer {
        response: EncryptionResponse,
        /// When the announcement was sent. The reported load does not include jobs placed after that.
        asked: Moment,
    },
}

/// A request waiting to be announced, with the channel for the node's response.
pub(crate) struct Waiting {
    pub request: EncryptionRequest,
    /// Signs the announcement, for nodes that serve only registered users.
    pub signer: Option<Arc<Signer>>,
    pub words: mpsc::Sender<(Index, Word)>,
}

impl Waiting {
    fn user(&self) -> Option<UserId> {
        self.signer.as_ref().map(|signer| signer.user)
    }
}

/// The task that announces requests to one node. It exits when the last `Cluster` is dropped.
pub(super) struct Announcer {
    pub index: Index,
    pub node: Arc<KnownNode>,
    pub connections: reqwest::Client,
    pub settings: Arc<ClientSettings>,
    pub inbox: mpsc::Receiver<Waiting>,
}

impl Announcer {
    pub async fn run(mut self) {
        let mut waiting: VecDeque<Waiting> = VecDeque::new();
        let mut last_try = Moment::default();
        let mut last_batch = 0;
        loop {
            if waiting.is_empty() {
                match self.inbox.recv().await {
                    Some(first) => waiting.push_back(first),
                    None => return,
                }
            }
            if self.node.health() == Health::Silent {
                tokio::time::sleep(self.settings.probe_interval.saturating_sub(now().since(last_try))).await;
            }
            // A client that sends requests sequentially never waits here.
            if last_batch > 1 {
                tokio::time::sleep(GATHERING.saturating_sub(now().since(last_try))).await;
            }
            while let Ok(next) = self.inbox.try_recv() {
                waiting.push_back(next);
            }
            // Drop requests that have been placed in the meantime. If a recovering node is the coordinator, it would
            // otherwise count jobs that never arrive. If none are left, an empty announcement serves as a health probe.
            if self.node.health() != Health::Answers {
                waiting.retain(|one| !one.words.is_closed());
            }
            // An announcement has a single signature, so other users' requests go into the next batch.
            let user = waiting.front().and_then(Waiting::user);
            let of_one = waiting.iter().take(Announcement::LIMIT).take_while(|one| one.user() == user).count();
            let batch: Vec<Waiting> = waiting.drain(..of_one).collect();
            last_try = now();
            last_batch = batch.len();
            self.announce(batch).await;
        }
    }

    async fn announce(&self, batch: Vec<Waiting>) {
        let asked = now();
        let result = self.exchange(&batch).await;
        self.node.set_health(match &result {
            Err(AttemptError::Timeout(_) | AttemptError::Connection(_) | AttemptError::Broken(_)) => Health::Silent,
            _ => Health::Answers,
        });
        match result {
            Ok(responses) => {
                if let Some(response) = responses.first() {
                    self.node.learn_id(response.node);
                }
                for (one, response) in batch.into_iter().zip(responses) {
                    tell(&one, self.index, Word::Answer { response, asked });
                }
            }
            Err(error) => {
                verbose!("announcement to {}: {error}", self.node.url);
                let word = if error.is_worth_a_retry() { Word::NoAnswer } else { Word::Refused(error) };
                batch.iter().for_each(|one| tell(one, self.index, word.clone()));
            }
        }
    }

    /// Sends one batch. Notifies its requests if the announce timeout expires, and drops the connection if the POST
    /// hangs.
    async fn exchange(&self, batch: &[Waiting]) -> Result<Vec<EncryptionResponse>, AttemptError> {
        let requests: Vec<EncryptionRequest> = batch.iter().map(|one| one.request.clone()).collect();
        let body = serde_json::to_vec(&Announcement { requests })
            .map_err(|error| AttemptError::BadAnswer(format!("the announcement cannot be written: {error}")))?;
        let url = format!("{}{}", self.node.url, route::ANNOUNCEMENTS);
        let request = self.connections.post(&url);
        let request = match batch.first() {
            Some(Waiting { signer: Some(signer), request: first, .. }) => {
                let id = first.request_id;
                let signature = signer.authorization("POST", route::ANNOUNCEMENTS, BodyHash::of(&body), id);
                request.header("authorization", signature).header(route::REQUEST_ID, id.to_string())
            }
            _ => self.settings.credentials.show(&url, request),
        };
        let request = request.header("content-type", "application/json").body(body);
        let post = http::send_for_json::<Vec<EncryptionResponse>>(request);
        tokio::pin!(post);
        let in_time = self.settings.announce_timeout;
        let responses = match timeout(in_time, &mut post).await {
            Ok(result) => result?,
            Err(_) => {
                if self.node.health() == Health::Answers {
                    self.node.set_health(Health::Late);
                }
                batch.iter().for_each(|one| tell(one, self.index, Word::Late));
                let rest: Duration = self.settings.announce_hang.saturating_sub(in_time);
                timeout(rest, post).await.map_err(|_| AttemptError::Timeout(self.settings.announce_hang))??
            }
        };
        let asked = batch.iter().map(|one| one.request.request_id);
        if !responses.iter().map(|response| response.request_id).eq(asked) {
            return Err(AttemptError::BadAnswer("other requests were answered than were announced".into()));
        }
        Ok(responses)
    }
}

/// Sends an event to a pending request. Never blocks, because the channel has capacity for all of a request's events.
/// The event is dropped if the request has already been placed.
fn tell(one: &Waiting, index: Index, word: Word) {
    let _ = one.words.try_send((index, word));
}
