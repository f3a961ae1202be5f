//! Puts a real node into a state and keeps it there. Each state has the smallest cluster that can show it.

use std::time::Duration;

use image_cloud_base::identity::UserPrivateKeys;
use image_cloud_base::time::now;
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::ClusterId;
use image_cloud_protocol::job::route;
use image_cloud_protocol::status::{NodeState, NodeStatus};
use image_cloud_protocol::time::MonotonicTime;
use reqwest::redirect::Policy;
use serde_json::json;
use testkit::users::{TestUser, read_header};
use testkit::{RELAXED_TIMINGS, TestCluster, WAIT_TIMEOUT, test_png, wait_for};

use super::in_flight::OpenJob;

/// Timings under which a stalled computer causes no election. A node that won one would end its state sync.
const NO_ELECTIONS: &str = "[election]\ntick_ms = 50\nheartbeat_ms = 250\nsuspicion_ms = 20000\n\
    raft_election_min_ms = 20000\nraft_election_max_ms = 30000\nnominee_timeout_ms = 10000\ndisk_stall_ms = 20000\n\
    hand_over_hold_s = 600\n";

/// One tick of `NO_ELECTIONS`. A node waits twice as long for a `StateSyncResponse`.
const SYNC_TIMEOUT_MS: u64 = 50;

/// With this delay, every `StateSync` times out, while Raft keeps working.
const LINK_DELAY_MS: u64 = 3 * SYNC_TIMEOUT_MS;

/// Longer than the node's `PEER_RPC_TIMEOUT`, within which the target of a leadership transfer must respond.
const TRANSFER_DELAY_MS: u64 = 700;

/// Usually enough to send every request. Those that arrive too late are repeated in another failure.
const FAILURE_DURATION: Duration = Duration::from_secs(2);

/// A column of the table.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State {
    Active,
    Syncing,
    NoQuorum,
    Recovering,
    NotFormed,
    Failed,
    Stopping,
    Standby,
}

impl State {
    pub fn from_heading(heading: &str) -> State {
        match heading {
            "Active" => State::Active,
            "Syncing" => State::Syncing,
            "No quorum" => State::NoQuorum,
            "Recovering" => State::Recovering,
            "Not formed" => State::NotFormed,
            "Failed" => State::Failed,
            "Stopping" => State::Stopping,
            "Standby" => State::Standby,
            _ => panic!("add the state {heading:?} to fixture.rs"),
        }
    }

    /// The roles from which the test enters this state.
    pub fn roles(self) -> &'static [Role] {
        match self {
            State::Active | State::NotFormed | State::Failed | State::Standby => &[Role::Alone],
            State::Syncing | State::Recovering => &[Role::Follower],
            State::NoQuorum => &[Role::Follower, Role::Coordinator],
            State::Stopping => &[Role::Alone, Role::Coordinator],
        }
    }

    /// The state in the node's status.
    pub fn reported(self) -> NodeState {
        match self {
            State::Active | State::Syncing | State::NoQuorum => NodeState::Active,
            State::Recovering | State::NotFormed => NodeState::Recovering,
            State::Failed => NodeState::Failed,
            State::Stopping | State::Standby => NodeState::Stopping,
        }
    }
}

/// A node's role before it enters its state.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Role {
    /// The only running node.
    Alone,
    Follower,
    Coordinator,
}

/// The node under test.
pub struct TestNode {
    pub state: State,
    pub role: Role,
    pub cluster: TestCluster,
    pub id: u16,
    pub http: reqwest::Client,
    pub user: TestUser,
    /// The header of an image that `user` owns.
    pub image_header: Vec<u8>,
    /// The earliest time at which the simulated failure can end.
    failure_end: Option<MonotonicTime>,
    /// The job for which a Stopping node waits.
    unfinished_job: Option<OpenJob>,
}

impl TestNode {
    /// Starts a node that can enter `state`. Until then, it is Active, unless its cluster must not form.
    pub async fn prepare(state: State, role: Role) -> TestNode {
        let cluster = start_cluster(state, role).await;
        let http = testkit::http::builder().redirect(Policy::none()).timeout(WAIT_TIMEOUT).build().unwrap();
        if state == State::NotFormed {
            let user = unregistered_user();
            let image_header = Vec::new();
            return TestNode {
                state,
                role,
                cluster,
                id: 1,
                http,
                user,
                image_header,
                failure_end: None,
                unfinished_job: None,
            };
        }

        let user = TestUser::register(&cluster, "alice", 1).await;
        let coordinator = cluster.wait_until_stable().await.node.0;
        let follower = cluster.running().into_iter().find(|id| *id != coordinator);
        let id = if role == Role::Follower { follower.unwrap() } else { coordinator };
        let image = user.seal(&cluster.url(id), &test_png(1), "").await.unwrap();
        let image_header = read_header(&image);
        let node =
            TestNode { state, role, cluster, id, http, user, image_header, failure_end: None, unfinished_job: None };
        wait_for("the node is in sync", async || node.get(route::READYZ_FOR_STORE).await.error_for_status().ok()).await;
        node.wait_until("has the newest cluster version", |status| status.level == status.newest_level).await;
        node
    }

    pub async fn enter_state(&mut self) {
        match self.state {
            State::Active => {}
            State::NotFormed => self.wait_until("has no quorum", |status| status.without_quorum_ms.is_some()).await,
            State::NoQuorum => {
                self.cluster.kill(self.peer());
                self.wait_until("has no quorum", |status| status.without_quorum_ms.is_some()).await;
            }
            State::Syncing | State::Recovering => {
                self.delay_link(LINK_DELAY_MS).await;
                self.cluster.inject_failure(self.id, Duration::from_millis(1)).await;
                self.wait_until("is syncing", |status| status.state == self.state.reported()).await;
            }
            State::Failed => {
                self.wait_until("has ended any earlier failure", |status| status.state != NodeState::Failed).await;
                self.failure_end = Some(now() + FAILURE_DURATION);
                self.cluster.inject_failure(self.id, FAILURE_DURATION).await;
            }
            State::Stopping if self.role == Role::Coordinator => self.stop_coordinator().await,
            State::Stopping => self.start_stopping().await,
            State::Standby => {
                self.command(route::SHUTDOWN, "").await;
                self.wait_until("is in standby", |status| status.stands_by).await;
            }
        }
    }

    async fn start_stopping(&mut self) {
        self.unfinished_job = Some(OpenJob::start(self).await);
        self.command(route::SHUTDOWN, "").await;
        self.wait_until("is Stopping", |status| status.state == NodeState::Stopping).await;
    }

    /// The first transfer fails, and the node must try again.
    async fn stop_coordinator(&mut self) {
        self.delay_link(TRANSFER_DELAY_MS).await;
        self.start_stopping().await;
        let (from, to) = wait_for("the refused transfer is recorded", async || {
            self.cluster.events(self.id).await.into_iter().find_map(|event| match event.what {
                NodeEventKind::TransferRefused { coordinator, to, .. } => Some((coordinator.node, to)),
                _ => None,
            })
        })
        .await;
        assert_eq!(from.0, self.id);
        assert_eq!(to.0, self.peer());
        self.delay_link(0).await;
        self.wait_until("has a successor", |status| status.coordinator.is_some_and(|new| new.node == to)).await;
    }

    async fn delay_link(&self, delay_ms: u64) {
        let faults = json!([{"peer": self.peer(), "delay_ms": delay_ms}]);
        self.command(route::FAULTS, &faults.to_string()).await;
    }

    /// Returns the cell for a response that has just arrived. A slow computer cannot make a held response look early.
    pub fn cell_for(&self, outcome: &str) -> String {
        let was_held = self.failure_end.is_some_and(|end| now() >= end);
        match outcome {
            "`dropped`" if was_held => "held, `dropped`".to_owned(),
            _ if was_held => "held".to_owned(),
            _ => outcome.to_owned(),
        }
    }

    pub fn url(&self, path: &str) -> String {
        self.cluster.url(self.id) + path
    }

    pub async fn get(&self, path: &str) -> reqwest::Response {
        self.http.get(self.url(path)).send().await.unwrap()
    }

    pub async fn status(&self) -> NodeStatus {
        self.cluster.wait_for_status(self.id).await
    }

    pub async fn wait_until(&self, description: &str, condition: impl Fn(&NodeStatus) -> bool) {
        let description = format!("the node for {:?} {description}", self.state);
        wait_for(&description, async || self.cluster.status(self.id).await.filter(&condition)).await;
    }

    async fn command(&self, path: &str, json: &str) {
        self.cluster.post_json(self.id, path, json).await.error_for_status().unwrap();
    }

    fn peer(&self) -> u16 {
        if self.id == 1 { 2 } else { 1 }
    }
}

async fn start_cluster(state: State, role: Role) -> TestCluster {
    let slow_stop = "[jobs]\nfinish_s = 600\n[http]\nupload_s = 600\n";
    let recovery = format!("{NO_ELECTIONS}[recovery]\nanswer_limit_ms = {SYNC_TIMEOUT_MS}\n");
    match state {
        State::Active | State::Failed | State::Standby => TestCluster::single("").await,
        State::Stopping if role == Role::Alone => TestCluster::single(slow_stop).await,
        State::Stopping => TestCluster::start(2, &format!("{NO_ELECTIONS}{slow_stop}")).await,
        State::Syncing => TestCluster::start(2, &format!("{recovery}jobs_only_after_ms = 1\n")).await,
        State::Recovering => TestCluster::start(2, &format!("{recovery}jobs_only_after_ms = 600000\n")).await,
        State::NoQuorum => TestCluster::start(2, RELAXED_TIMINGS).await,
        State::NotFormed => {
            // A node without a cluster must stay Recovering, even if its startup outlasts this setting.
            let config = format!("{RELAXED_TIMINGS}[recovery]\njobs_only_after_ms = 1\n");
            let mut cluster = TestCluster::configure(2, &config);
            cluster.spawn(1);
            cluster
        }
    }
}

fn unregistered_user() -> TestUser {
    let secret = UserPrivateKeys::from_bytes(&[1; 64]);
    let user = secret.public().user();
    TestUser { name: "alice".to_owned(), secret, user, cluster: ClusterId([0; 32]), http: testkit::http::client() }
}
