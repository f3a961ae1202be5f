//! The board through which the machines of a run communicate. It is stored in mailboxes on the cluster's nodes.
//!
//! Each machine keeps publishing a *post* with its current state, and reads the posts of the others. Every node gets a
//! copy, so one reachable node is enough. Posts also serve as heartbeats: their age shows whether a machine still runs.
//! The *lead* is the machine that directs the run. Its *assistants* send it their results in *chunks*.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::FutureExt;
use image_cloud_base::task::spawn;
use image_cloud_base::time::now;
use image_cloud_client::Cluster;
use image_cloud_client::api::{NodeRequestError, mailbox};
use image_cloud_protocol::join::RELEASE;
use image_cloud_protocol::mailbox::{MailboxMessage, MailboxRequest};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::post::{Chunk, MachineId, Post, Role, machine_name};
use crate::run::resolve::{ClusterTarget, RunPlan};
use crate::run::setup::{NO_TOKEN, SetupError, discover_nodes};

/// How often a waiting machine looks at the board, and how often the board is refreshed during a transfer.
const TICK: Duration = Duration::from_millis(10);
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A machine whose post is younger than this is running.
pub const LIVE_AGE: Duration = Duration::from_secs(3);
/// A machine whose post is older than this is lost. Between the two ages, a machine is merely late:
/// [`Board::live_posts`] omits it, but [`Board::find`] still returns it.
const LOST_AGE: Duration = Duration::from_secs(15);
/// Posts are forgotten at this age, and a machine gives up if no node responds for as long.
const MAX_AGE: Duration = Duration::from_secs(60);

/// This machine's connection to the board. Background tasks keep `state` in sync until the process exits.
pub struct Board {
    pub id: MachineId,
    pub name: String,
    pub state: Mutex<BoardState>,
    /// The name from `--team`, or empty. Machines see only the posts of their own team.
    team: String,
    cluster: Cluster,
    urls: Vec<String>,
}

impl Board {
    /// Connects to the attached cluster, and reads the posts on at least one node.
    pub async fn connect(plan: &RunPlan, team: Option<&String>) -> Result<Arc<Board>> {
        let ClusterTarget::Attached { addresses } = &plan.target else {
            return Err(SetupError::Usage("several machines need a running cluster; hint: add --attach".into()).into());
        };
        let settings = discover_nodes(addresses, plan).await?;
        let board = Arc::new(Board {
            id: rand::random(),
            name: machine_name(&sysinfo::System::host_name().unwrap_or_default()),
            state: Mutex::default(),
            team: team.cloned().unwrap_or_default(),
            urls: settings.nodes.iter().map(|node| node.url.clone()).collect(),
            cluster: Cluster::new(settings)?,
        });
        board.flush().await?;
        for node in 0..board.urls.len() {
            spawn(board.clone().keep_refreshing(node));
        }
        Ok(board)
    }

    /// Exchanges posts with one node until the process exits.
    async fn keep_refreshing(self: Arc<Self>, node: usize) {
        loop {
            let has_responded = self.refresh(node).await.is_ok();
            let pause = if has_responded && self.state.lock().is_transferring { TICK } else { REFRESH_INTERVAL };
            tokio::time::sleep(pause).await;
        }
    }

    /// Waits until a node has this machine's current post.
    pub async fn flush(&self) -> Result<(), SetupError> {
        let attempts = (0..self.urls.len()).map(|node| self.refresh(node).boxed());
        futures::future::select_ok(attempts).await.map_err(|error| self.setup_error(&error))?;
        Ok(())
    }

    fn setup_error(&self, error: &NodeRequestError) -> SetupError {
        match error {
            NodeRequestError::Refused(problem) if problem.code == ProblemCode::Unauthorized => {
                SetupError::Unavailable(NO_TOKEN.to_owned())
            }
            _ => SetupError::unavailable_at(&format!("cannot reach the cluster: {error}"), &self.urls),
        }
    }

    /// Fails if no node has responded for a long time.
    pub fn check_contact(&self) -> Result<(), SetupError> {
        let message = "no node has responded for a minute";
        let has_contact = now().since(self.state.lock().last_contact_at) < MAX_AGE;
        if has_contact { Ok(()) } else { Err(SetupError::unavailable_at(message, &self.urls)) }
    }

    /// Returns the post of a machine, unless that machine is lost.
    pub fn find(&self, id: MachineId) -> Option<ReceivedPost> {
        let state = self.state.lock();
        let received = state.others.get(&id)?;
        let is_lost = received.age() >= LOST_AGE && now() >= state.grace_period_ends_at;
        if is_lost { None } else { Some(received.clone()) }
    }

    /// Starts a grace period of [`LOST_AGE`], in which no machine counts as lost. This is called after the load, which
    /// may have kept posts from getting through.
    pub fn restart_loss_timeout(&self) {
        self.state.lock().grace_period_ends_at = now() + LOST_AGE;
    }

    /// Returns the posts of the running machines, except for leads whose runs have ended.
    pub fn live_posts(&self) -> Vec<ReceivedPost> {
        let state = self.state.lock();
        state
            .others
            .values()
            .filter(|received| received.age() < LIVE_AGE && !received.is_from_finished_lead())
            .cloned()
            .collect()
    }

    /// Leaves a chunk for `lead` on one node.
    pub async fn send_chunk(&self, lead: MachineId, chunk: &Chunk) -> Result<(), NodeRequestError> {
        let key = format!("demo-records/{lead}/{}", self.id);
        let put = BTreeMap::from([(key, json!(chunk).to_string())]);
        let node = self.state.lock().last_contact_node;
        self.exchange(node, MailboxRequest { put, ..MailboxRequest::default() }).await?;
        Ok(())
    }

    /// Publishes this machine's post on one node, reads the team's posts, and takes any chunks left for this machine.
    async fn refresh(&self, node: usize) -> Result<(), NodeRequestError> {
        let team_prefix = format!("demo/{}/", self.team);
        let own_key = format!("{team_prefix}{}", self.id);
        let post = json!(self.next_post()).to_string();
        let request = MailboxRequest {
            put: BTreeMap::from([(own_key, post)]),
            read: Some(team_prefix),
            take: Some(format!("demo-records/{}/", self.id)),
        };
        let messages = self.exchange(node, request).await?;

        let now = now();
        let mut state = self.state.lock();
        for message in &messages {
            state.receive(now, self.id, message);
        }
        state.others.retain(|_, received| received.age_at(now) <= MAX_AGE);
        state.last_contact_node = node;
        state.last_contact_at = now;
        Ok(())
    }

    fn next_post(&self) -> Post {
        let mut state = self.state.lock();
        state.serial += 1;
        Post {
            id: self.id,
            name: self.name.clone(),
            release: RELEASE.to_owned(),
            serial: state.serial,
            is_lead: matches!(state.role, Role::Lead(_)),
            start_in_ms: state.load_starts_at.map(|start| start.since(now()).as_millis() as u64),
            role: state.role.clone(),
        }
    }

    async fn exchange(&self, node: usize, request: MailboxRequest) -> Result<Vec<MailboxMessage>, NodeRequestError> {
        let exchange = mailbox::exchange(&self.cluster, &self.urls[node], &request);
        tokio::time::timeout(REQUEST_TIMEOUT, exchange).await.unwrap_or(Err(NodeRequestError::Timeout(REQUEST_TIMEOUT)))
    }
}

/// The latest post of another machine.
#[derive(Clone, Debug)]
pub struct ReceivedPost {
    pub post: Post,
    received_at: MonotonicTime,
    /// The age is stored instead of the time of posting, which may be before this process's clock started.
    age_when_received: Duration,
    /// When that machine starts the load, on this machine's clock. Each of its posts has a countdown, which gives an
    /// estimate. Network delay can only make an estimate too late, so the earliest one is kept.
    pub load_starts_at: Option<MonotonicTime>,
}

impl ReceivedPost {
    pub fn age(&self) -> Duration {
        self.age_at(now())
    }

    fn is_from_finished_lead(&self) -> bool {
        matches!(&self.post.role, Role::Lead(lead) if lead.outcome.is_some())
    }

    fn age_at(&self, now: MonotonicTime) -> Duration {
        now.since(self.received_at) + self.age_when_received
    }
}

/// What this machine publishes, and what it has read from the others.
#[derive(Default)]
pub struct BoardState {
    /// This machine's role.
    pub role: Role,
    /// When the load starts. Only the lead sets it.
    pub load_starts_at: Option<MonotonicTime>,
    /// Whether chunks are being transferred, which makes the board refresh faster.
    pub is_transferring: bool,
    pub others: BTreeMap<MachineId, ReceivedPost>,
    /// The latest chunk from each assistant.
    pub chunks: BTreeMap<MachineId, Chunk>,
    /// The serial number of this machine's latest post.
    serial: u64,
    /// Until this time, no machine counts as lost.
    grace_period_ends_at: MonotonicTime,
    /// The index of the node that responded last.
    last_contact_node: usize,
    last_contact_at: MonotonicTime,
}

impl BoardState {
    /// Stores a message from a mailbox, which is either a chunk or a post.
    fn receive(&mut self, now: MonotonicTime, own_id: MachineId, message: &MailboxMessage) {
        if let Ok(chunk) = serde_json::from_str::<Chunk>(&message.text) {
            self.chunks.insert(chunk.from, chunk);
        }
        if let Some(post) = parse_post(&message.text)
            && post.id != own_id
        {
            self.store_post(now, post, message.age_ms);
        }
    }

    fn store_post(&mut self, now: MonotonicTime, post: Post, age_ms: u64) {
        // The age and the countdown come from the network, so both are capped to keep the time arithmetic in range.
        let age = Duration::from_millis(age_ms).min(MAX_AGE);
        let received = self.others.entry(post.id).or_insert_with(|| ReceivedPost {
            post: post.clone(),
            received_at: now,
            age_when_received: age,
            load_starts_at: None,
        });
        if let Some(start_in_ms) = post.start_in_ms {
            let countdown = Duration::from_millis(start_in_ms).min(MAX_AGE);
            // The countdown began when the post was sent, which was at least `age` ago.
            let estimate = now + countdown - age;
            if received.load_starts_at.is_none_or(|earliest| estimate < earliest) {
                received.load_starts_at = Some(estimate);
            }
        }
        // Every node has a copy of the post, so an older copy may arrive after a newer one.
        if post.serial > received.post.serial {
            received.post = post;
            received.received_at = now;
            received.age_when_received = age;
        }
    }
}

/// Parses a post of any release. A role that this release cannot parse becomes [`Role::Waiting`].
fn parse_post(text: &str) -> Option<Post> {
    let post: Post<Value> = serde_json::from_str(text).ok()?;
    Some(Post {
        id: post.id,
        name: machine_name(&post.name),
        release: post.release,
        serial: post.serial,
        is_lead: post.is_lead,
        start_in_ms: post.start_in_ms,
        role: serde_json::from_value(post.role).unwrap_or_default(),
    })
}

/// Waits before the next look at the board.
pub async fn tick() {
    tokio::time::sleep(TICK).await;
}

/// Fails if another machine runs a different release.
pub fn check_release(post: &Post) -> Result<(), SetupError> {
    let Post { name, release, .. } = post;
    let message = format!(
        "machine {name} runs release {}, but this one runs {RELEASE}; hint: install the same release on all machines",
        release.escape_debug()
    );
    if release == RELEASE { Ok(()) } else { Err(SetupError::Usage(message)) }
}

#[cfg(test)]
mod test_fixtures;

#[cfg(test)]
mod tests {
    use super::*;

    fn message(serial: u64, start_in_ms: u64, age_ms: u64, release: &str, role: Value) -> MailboxMessage {
        let (name, release, start_in_ms) = ("../a".to_owned(), release.to_owned(), Some(start_in_ms));
        let post = Post { id: 7, name, release, serial, is_lead: true, start_in_ms, role };
        MailboxMessage { key: String::new(), text: json!(post).to_string(), age_ms }
    }

    #[test]
    fn newest_post_and_earliest_start_are_kept() {
        let (mut state, at) = (BoardState::default(), |ms| MonotonicTime(0) + Duration::from_millis(ms));
        // The lead starts at 12 s. Its three posts spend 300, 4 and 50 ms on the network.
        for (now_ms, serial, start_in_ms, age_ms) in
            [(10_400, 1, 2000, 100), (10_554, 3, 1600, 150), (10_900, 2, 1800, 650)]
        {
            state.receive(at(now_ms), 1, &message(serial, start_in_ms, age_ms, RELEASE, json!("Waiting")));
        }
        let received = &state.others[&7];
        assert_eq!(
            (received.post.serial, received.age_at(at(11_404)).as_millis(), received.load_starts_at),
            (3, 1000, Some(at(12_004)))
        );
        assert_eq!(received.post.name, "unnamed");
    }

    #[test]
    fn other_release_is_recognized_by_a_post_that_cannot_be_read() {
        let mut state = BoardState::default();
        state.receive(now(), 1, &message(1, u64::MAX, u64::MAX, "9.0.0", json!({"Future": 1})));
        assert!(check_release(&state.others[&7].post).unwrap_err().to_string().contains("runs release 9.0.0, but"));
    }

    #[tokio::test]
    async fn each_rejection_gets_its_own_hint() {
        use image_cloud_protocol::problem_details::ProblemDetails;
        let url = crate::run::test_fixtures::silent_url();
        let board = Board::unconnected(&url);
        let refused = |code| NodeRequestError::Refused(Box::new(ProblemDetails::new(code, "no")));
        for (error, hint) in [
            (refused(ProblemCode::Unauthorized), "--admin-token-file"),
            (NodeRequestError::Timeout(REQUEST_TIMEOUT), url.as_str()),
        ] {
            let error = board.setup_error(&error);
            assert_eq!(error.exit_code(), 4);
            assert!(error.to_string().contains(hint), "{error}");
        }
    }
}
