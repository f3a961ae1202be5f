//! A cluster of real `cloud-node` processes in a temporary directory, on free loopback ports. The processes are killed
//! on drop.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use image_cloud_admin::node_runner::{find_free_addresses, find_free_addresses_with_offset};
use image_cloud_base::config::secrets::AdminToken;
use image_cloud_base::time::now;
use image_cloud_client::{ClientError, Cluster};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::{NodeId, RequestId};
use image_cloud_protocol::job::route;
use image_cloud_protocol::kv;
use image_cloud_protocol::kv::{KvAtomicBatch, KvWriteResponse, StateHashResponse};
use image_cloud_protocol::membership::PEER_PORT_OFFSET;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::state_sync::{STOP_COMMAND, SimulateFailureRequest};
use image_cloud_protocol::status::{ElectedCoordinator, NodeState, NodeStatus};

use crate::config::with_test_defaults;
use crate::program::{CommandOutcome, Process, Program};
use crate::signals::Signal;
use crate::wait::{WAIT_TIMEOUT, wait_for};

/// Election timings for tests that do not measure failover speed. A slow leader is not deposed, a nominee with a slow
/// disk is not skipped, and the long tick and heartbeat intervals keep an idle cluster cheap. More `[election]` keys
/// can be appended.
pub const RELAXED_TIMINGS: &str = "[election]\ntick_ms = 50\nheartbeat_ms = 250\nsuspicion_ms = 1500\nraft_election_min_ms = 2000\n\
     raft_election_max_ms = 3000\nround_timeout_ms = 600\nnominee_timeout_ms = 1500\ndisk_stall_ms = 20000\n";

/// The home and working directory of the cluster's programs, inside the cluster's directory.
const HOME_DIRECTORY: &str = "home";

/// A cluster of node processes.
pub struct TestCluster {
    directory: tempfile::TempDir,
    /// The HTTP and peer ports of each node.
    ports: BTreeMap<u16, (u16, u16)>,
    /// Maps harness IDs to node IDs where they differ. During a replacement, two processes share one node ID.
    node_ids: BTreeMap<u16, u16>,
    processes: BTreeMap<u16, Process>,
    http: reqwest::Client,
    /// The node binary. Benchmarks override it to compare two builds.
    pub binary: PathBuf,
}

fn free_ports() -> (u16, u16) {
    let addresses = find_free_addresses().expect("no free ports");
    (addresses.http.port(), addresses.peer.port())
}

/// Like [`free_ports`], but the peer port is the default: the HTTP port + 1000.
fn free_ports_with_default_offset() -> (u16, u16) {
    let addresses = find_free_addresses_with_offset(PEER_PORT_OFFSET).expect("no free ports");
    (addresses.http.port(), addresses.peer.port())
}

impl TestCluster {
    /// Configures nodes that run without a configuration file, so each peer port is the HTTP port + 1000. Does not
    /// start them.
    pub fn without_config_file(nodes: u16) -> TestCluster {
        let mut cluster = TestCluster::configure(nodes, "");
        fs::remove_file(cluster.directory().join("cluster.toml")).unwrap();
        cluster.ports.values_mut().for_each(|ports| *ports = free_ports_with_default_offset());
        cluster
    }

    /// Writes a configuration for `nodes` nodes with `extra_config` appended. Does not start them.
    pub fn configure(nodes: u16, extra_config: &str) -> TestCluster {
        crate::allow_many_sockets();
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join(HOME_DIRECTORY)).unwrap();
        let mut text = format!("data = {:?}\n", directory.path().join("data"));
        let mut ports = BTreeMap::new();
        for id in 1..=nodes {
            let (http, peer) = free_ports();
            ports.insert(id, (http, peer));
            text += &format!("[[nodes]]\nid = {id}\nhttp = \"127.0.0.1:{http}\"\npeer = \"127.0.0.1:{peer}\"\n");
        }
        fs::write(directory.path().join("cluster.toml"), text + &with_test_defaults(extra_config)).unwrap();
        let http =
            crate::http::builder().user_agent("image-cloud-tests").timeout(Duration::from_secs(10)).build().unwrap();
        let binary = crate::binary_paths::binary("cloud-node");
        TestCluster { directory, ports, node_ids: BTreeMap::new(), processes: BTreeMap::new(), http, binary }
    }

    /// Like [`TestCluster::configure`], but gives each node its own blob directory, as on separate machines.
    pub fn configure_with_blob_disks(nodes: u16, extra_config: &str) -> TestCluster {
        let cluster = TestCluster::configure(nodes, extra_config);
        let shared = fs::read_to_string(cluster.directory().join("cluster.toml")).unwrap();
        for id in 1..=nodes {
            let disk = cluster.directory().join(format!("disk-{id}"));
            fs::create_dir(&disk).unwrap();
            fs::write(cluster.directory().join(format!("node-{id}.toml")), format!("kept = {disk:?}\n{shared}"))
                .unwrap();
        }
        cluster
    }

    /// Returns a node's blob directory in a cluster from [`TestCluster::configure_with_blob_disks`].
    pub fn blob_disk(&self, id: u16) -> PathBuf {
        self.directory().join(format!("disk-{id}/kept"))
    }

    /// Replaces a node's blob disk with an empty one, and marks it as mounted. The node may be running.
    pub fn replace_blob_disk(&self, id: u16) {
        let (directory, old_disk) = (self.blob_disk(id), tempfile::tempdir_in(self.directory()).unwrap());
        fs::create_dir_all(&directory).unwrap();
        fs::rename(&directory, old_disk.path().join("kept")).unwrap();
        fs::create_dir_all(&directory).unwrap();
        File::options().create(true).append(true).open(directory.join("cluster.id")).unwrap();
    }

    /// Assigns new ports to all nodes in the configuration file.
    pub fn reassign_ports(&mut self) {
        let file = self.directory().join("cluster.toml");
        let mut text = fs::read_to_string(&file).unwrap();
        for (http, peer) in self.ports.values_mut() {
            let new_ports = free_ports();
            text = text.replace(&format!(":{http}\""), &format!(":{}\"", new_ports.0));
            text = text.replace(&format!(":{peer}\""), &format!(":{}\"", new_ports.1));
            (*http, *peer) = new_ports;
        }
        fs::write(file, text).unwrap();
    }

    /// Starts all nodes and waits until all are Active and agree on the coordinator.
    pub async fn start(nodes: u16, extra_config: &str) -> TestCluster {
        let mut cluster = TestCluster::configure(nodes, extra_config);
        for id in 1..=nodes {
            cluster.spawn(id);
        }
        cluster.wait_until_stable().await;
        cluster
    }

    /// Starts a one-node cluster with [`RELAXED_TIMINGS`] timings: the cheapest fixture.
    pub async fn single(extra_config: &str) -> TestCluster {
        TestCluster::start(1, &format!("{RELAXED_TIMINGS}{extra_config}")).await
    }

    /// Returns the PIDs of the running nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.processes.values().map(Process::id).collect()
    }

    /// Starts one node.
    pub fn spawn(&mut self, id: u16) {
        self.spawn_with_args(id, &[]);
    }

    /// Starts one node with extra arguments.
    pub fn spawn_with_args(&mut self, id: u16, arguments: &[&str]) {
        self.spawn_with_command(id, self.node_command(id).args(arguments));
    }

    /// Starts one node with extra environment variables.
    pub fn spawn_with_env(&mut self, id: u16, environment: &[(&str, PathBuf)]) {
        self.spawn_with_command(id, self.node_command(id).envs(environment.iter().cloned()));
    }

    /// Returns the command that runs one node.
    pub fn node_command(&self, id: u16) -> Program {
        let own_config = self.directory().join(format!("node-{id}.toml"));
        let config = if own_config.exists() { own_config } else { self.directory().join("cluster.toml") };
        Program::at(&self.binary, self.home()).arg(self.node_id(id).to_string()).arg("--config").arg(config)
    }

    /// Starts one node with a custom command.
    pub fn spawn_with_command(&mut self, id: u16, mut command: Program) {
        assert!(!self.processes.contains_key(&id), "node {id} is already running");
        if cfg!(windows) {
            // Windows has no SIGTERM, so `stop` reaches the node through stdin.
            command = command.arg("--with-parent").stdin(Stdio::piped());
        }
        self.processes.insert(id, command.log_to(&self.log_path(id)).spawn());
    }

    fn process(&mut self, id: u16) -> &mut Process {
        self.processes.get_mut(&id).expect("the node is not running")
    }

    /// Returns the node ID of the process with harness ID `id`.
    pub fn node_id(&self, id: u16) -> u16 {
        self.node_ids.get(&id).copied().unwrap_or(id)
    }

    /// Starts a node with an empty data directory and new addresses, under harness ID `id`. The node waits to be
    /// admitted.
    pub fn join(&mut self, id: u16, node: u16) {
        self.ports.insert(id, free_ports());
        self.node_ids.insert(id, node);
        self.spawn_unconfigured(id, &["--join"]);
    }

    /// Starts or restarts a node whose addresses and data directory are not in the configuration file.
    pub fn spawn_unconfigured(&mut self, id: u16, extra_arguments: &[&str]) {
        let directory = self.directory().join(format!("elsewhere-{id}"));
        let (http, peer) = (self.http_address(id).to_string(), self.peer_address(id).to_string());
        let arguments = ["--listen", &http, "--peer-listen", &peer, "--data", directory.to_str().unwrap()];
        self.spawn_with_args(id, &[&arguments[..], extra_arguments].concat());
    }

    /// Returns the `members CHANGE NODE` arguments, including the process's addresses.
    pub fn membership_command(&self, arguments: &str, id: u16) -> String {
        let (node, http, peer) = (self.node_id(id), self.http_address(id), self.peer_address(id));
        format!("members {arguments} {node} {http} --peer {peer}")
    }

    /// Deletes a node's data directory.
    pub fn wipe(&self, id: u16) {
        fs::remove_dir_all(self.directory().join(format!("data/node-{id}"))).unwrap();
    }

    pub fn directory(&self) -> PathBuf {
        self.directory.path().to_owned()
    }

    /// Returns the home and working directory of the cluster's programs, which is empty at first.
    pub fn home(&self) -> PathBuf {
        self.directory.path().join(HOME_DIRECTORY)
    }

    fn log_path(&self, id: u16) -> PathBuf {
        self.directory.path().join(format!("node-{id}.log"))
    }

    /// Returns a node's combined stdout and stderr.
    pub fn log(&self, id: u16) -> String {
        fs::read_to_string(self.log_path(id)).unwrap_or_default()
    }

    pub fn url(&self, id: u16) -> String {
        format!("http://{}", self.http_address(id))
    }

    /// Returns the URLs of the running nodes.
    pub fn urls(&self) -> Vec<String> {
        self.running().into_iter().map(|id| self.url(id)).collect()
    }

    pub fn http_address(&self, id: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.ports[&id].0))
    }

    pub fn peer_address(&self, id: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.ports[&id].1))
    }

    pub fn signal(&self, id: u16, signal: Signal) {
        self.processes.get(&id).expect("the node is not running").signal(signal);
    }

    /// Kills the process without waiting for it to exit.
    pub fn start_kill(&mut self, id: u16) {
        self.process(id).start_kill();
    }

    /// Kills the process and waits for it to exit.
    pub fn kill(&mut self, id: u16) {
        self.process(id).kill();
        self.processes.remove(&id);
    }

    /// Stops a node gracefully, with SIGTERM on Unix, and asserts that it exits with code 0.
    pub async fn stop(&mut self, id: u16) {
        if cfg!(windows) {
            self.process(id).write_input(&format!("{STOP_COMMAND}\n"));
        } else {
            self.signal(id, Signal::TERM);
        }
        let status = self.wait_for_exit(id).await;
        assert!(status.success(), "node {id} exited with {status}:\n{}", self.log(id));
    }

    /// Waits for a node to exit on its own.
    pub async fn wait_for_exit(&mut self, id: u16) -> ExitStatus {
        let status = wait_for(&format!("node {id} exits"), async || self.process(id).exit_status()).await;
        self.processes.remove(&id);
        status
    }

    pub fn running(&self) -> Vec<u16> {
        self.processes.keys().copied().collect()
    }

    pub async fn status(&self, id: u16) -> Option<NodeStatus> {
        let request = self.http.get(self.url(id) + route::STATUS).timeout(Duration::from_millis(500));
        let body = request.send().await.ok()?.bytes().await.ok()?;
        serde_json::from_slice(&body).ok()
    }

    /// Like [`TestCluster::status`], but retries until the node responds, which can be slow on a busy machine.
    pub async fn wait_for_status(&self, id: u16) -> NodeStatus {
        wait_for(&format!("node {id} responds"), async || self.status(id).await).await
    }

    pub async fn events(&self, id: u16) -> Vec<NodeEvent> {
        let body = self.http.get(self.url(id) + route::EVENTS).send().await.unwrap().bytes().await.unwrap();
        serde_json::from_slice(&body).unwrap()
    }

    /// Reads the cluster's admin token.
    pub fn admin_token(&self) -> AdminToken {
        AdminToken::read(&self.directory().join("data/cluster/admin.token")).unwrap()
    }

    pub async fn inject_failure(&self, id: u16, duration: Duration) {
        let command = SimulateFailureRequest { duration_ms: duration.as_millis() as u64 };
        let request = self.http.post(self.url(id) + route::FAIL).bearer_auth(self.admin_token().secret());
        let request = request.header("content-type", "application/json");
        let response = request.body(serde_json::to_vec(&command).unwrap()).send().await.unwrap();
        assert_eq!(response.status().as_u16(), 202);
    }

    /// Returns a command line such as `cloud-node ready`, configured for this cluster.
    pub fn command(&self, line: &str) -> Program {
        Program::new(line, self.home()).arg("--config").arg(self.directory().join("cluster.toml"))
    }

    /// Returns a `client` command configured for this cluster.
    pub fn client_command(&self, arguments: &str) -> Program {
        self.command(&format!("client {arguments}"))
    }

    /// Runs the `client` binary and returns its exit code, stdout and stderr.
    pub async fn run_client(&self, arguments: &str) -> (i32, String, String) {
        CommandOutcome::from(self.client_command(arguments).output_async().await).into_parts()
    }

    /// Runs the `client` binary and asserts that it succeeds.
    pub async fn run_client_ok(&self, arguments: &str) {
        let (code, _, stderr) = self.run_client(arguments).await;
        assert_eq!(code, 0, "client {arguments}: {stderr}");
    }

    /// Posts JSON to one node with the admin token.
    pub async fn post_json(&self, id: u16, path: &str, json: &str) -> reqwest::Response {
        let request = self.http.post(self.url(id) + path).bearer_auth(self.admin_token().secret());
        let request = request.header("content-type", "application/json");
        request.body(json.to_owned()).send().await.unwrap()
    }

    /// Posts an image to one node.
    pub async fn post(&self, id: u16, path: &str, image: Vec<u8>) -> reqwest::Result<reqwest::Response> {
        self.http.post(self.url(id) + path).body(image).send().await
    }

    /// Waits until all running nodes are Active, know the cluster version, and agree on a running coordinator.
    pub async fn wait_until_stable(&self) -> ElectedCoordinator {
        self.wait_until_stable_after(0).await
    }

    /// Like [`TestCluster::wait_until_stable`], but requires a term later than `term`.
    pub async fn wait_until_stable_after(&self, term: u64) -> ElectedCoordinator {
        let running = self.running();
        wait_for("the cluster is stable", async || {
            let mut coordinators = Vec::new();
            for id in &running {
                let status = self.status(*id).await?;
                if status.state != NodeState::Active || status.level < ClusterVersion::OLDEST {
                    return None;
                }
                coordinators.push(status.coordinator?);
            }
            let first = coordinators[0];
            let agreed = coordinators.iter().all(|coordinator| *coordinator == first);
            let is_running = running.iter().any(|id| self.node_id(*id) == first.node.0);
            (agreed && first.term.0 > term && is_running).then_some(first)
        })
        .await
    }

    /// Waits until the nodes have applied the same entries, then asserts that their state hashes match.
    pub async fn assert_replicas_converge(&self, nodes: &[u16]) {
        let hashes = wait_for("all nodes have applied the same entries", async || {
            let mut hashes: Vec<StateHashResponse> = Vec::new();
            for node in nodes {
                let response = self.http.get(self.url(*node) + kv::route::HASH).send().await.ok()?;
                hashes.push(serde_json::from_slice(&response.bytes().await.ok()?).ok()?);
            }
            hashes.windows(2).all(|pair| pair[0].commit == pair[1].commit).then_some(hashes)
        });
        let hashes = hashes.await;
        assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
    }

    /// Returns the winner of each term, according to these nodes' events. Panics if a term has two winners.
    pub async fn winners_by_term(&self, nodes: &[u16]) -> BTreeMap<u64, NodeId> {
        let mut winners = BTreeMap::new();
        for id in nodes {
            for event in self.events(*id).await {
                if let NodeEventKind::Elected(result) = event.what {
                    let ElectedCoordinator { term, node } = result.coordinator;
                    let previous = winners.insert(term.0, node);
                    assert!(
                        previous.is_none_or(|previous| previous == node),
                        "term {term} was won by {previous:?} and {node}"
                    );
                }
            }
        }
        winners
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        self.processes.clear();
        if std::thread::panicking() {
            for id in self.ports.keys() {
                eprintln!("--- node {id}\n{}", self.log(*id));
            }
        }
    }
}

/// Retries a write under the same ID until it has a definite outcome or the deadline passes. A cluster that has lost
/// quorum for one second rejects writes immediately, which can happen spuriously on a busy machine.
pub async fn write_with_retries(
    client: &Cluster,
    id: RequestId,
    batch: &KvAtomicBatch,
) -> Result<KvWriteResponse, ClientError> {
    let deadline = now() + WAIT_TIMEOUT;
    loop {
        let outcome = client.write(id, batch).await;
        let code = outcome.as_ref().err().and_then(ClientError::problem_code);
        if !matches!(code, Some(ProblemCode::NoQuorum | ProblemCode::OutcomeUnknown)) || now() > deadline {
            return outcome;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
