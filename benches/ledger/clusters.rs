//! Manages a three-node cluster of each system: startup, shutdown, leader discovery, and CPU and memory usage.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use testkit::{TestCluster, wait_for};
use tokio::time::timeout;

use crate::support::{cpu_seconds, memory_mib};
use crate::{etcd_client, nats_client};

/// Display name of a second build of our node, used as the comparison.
pub const OTHER_BUILD: &str = "other";

/// A system under test.
pub enum BenchmarkedSystem {
    Ours { name: &'static str, binary: PathBuf },
    Etcd,
    JetStream,
}

impl BenchmarkedSystem {
    pub fn name(&self) -> &'static str {
        match self {
            BenchmarkedSystem::Ours { name, .. } => name,
            BenchmarkedSystem::Etcd => "etcd",
            BenchmarkedSystem::JetStream => "JetStream",
        }
    }

    pub fn describe(&self) -> String {
        match self {
            BenchmarkedSystem::Ours { binary, .. } => {
                format!("{}, HTTP/1.1; plaintext client connections, TLS 1.3 between nodes", binary.display())
            }
            BenchmarkedSystem::Etcd => {
                let version = self.version().unwrap_or_default();
                format!("{version}; gRPC over HTTP/2, no TLS")
            }
            BenchmarkedSystem::JetStream => {
                let version = self.version().unwrap_or_default();
                format!("{version}, fsync on every write; no TLS")
            }
        }
    }

    /// Returns an external system's version string, or `None` if it is not installed.
    pub fn version(&self) -> Option<String> {
        let binary = match self {
            BenchmarkedSystem::Ours { .. } => return None,
            BenchmarkedSystem::Etcd => "etcd",
            BenchmarkedSystem::JetStream => "nats-server",
        };
        let output = Command::new(binary).arg("--version").output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
    }
}

/// A running three-node cluster, stopped on drop.
pub enum BenchmarkedCluster {
    Ours { cluster: TestCluster, leader: u16 },
    Etcd(EtcdOrNatsCluster),
    JetStream(EtcdOrNatsCluster),
}

/// The three processes of an external system, in port order, and the index of the leader.
pub struct EtcdOrNatsCluster {
    processes: Vec<Child>,
    ports: [u16; 3],
    leader: usize,
    _directory: tempfile::TempDir,
}

impl BenchmarkedCluster {
    pub async fn start(system: &BenchmarkedSystem) -> BenchmarkedCluster {
        match system {
            BenchmarkedSystem::Ours { binary, .. } => {
                let mut cluster = TestCluster::configure(3, "");
                cluster.binary = binary.clone();
                (1..=3).for_each(|id| cluster.spawn(id));
                let leader = cluster.wait_until_stable().await.node.0;
                BenchmarkedCluster::Ours { cluster, leader }
            }
            BenchmarkedSystem::Etcd => BenchmarkedCluster::Etcd(start_etcd().await),
            BenchmarkedSystem::JetStream => BenchmarkedCluster::JetStream(start_jetstream().await),
        }
    }

    /// Returns the leader's client address.
    pub fn leader_address(&self) -> String {
        match self {
            BenchmarkedCluster::Ours { cluster, leader } => {
                cluster.url(*leader).trim_start_matches("http://").to_owned()
            }
            BenchmarkedCluster::Etcd(external) | BenchmarkedCluster::JetStream(external) => {
                address(external.ports[external.leader])
            }
        }
    }

    /// Rediscovers our cluster's leader, in case leadership was transferred.
    pub async fn refresh_leader(&mut self) {
        if let BenchmarkedCluster::Ours { cluster, leader } = self {
            *leader = cluster.wait_until_stable().await.node.0;
        }
    }

    /// Kills one follower with SIGKILL.
    pub fn kill_follower(&mut self) {
        match self {
            BenchmarkedCluster::Ours { cluster, leader } => cluster.kill(*leader % 3 + 1),
            BenchmarkedCluster::Etcd(external) | BenchmarkedCluster::JetStream(external) => {
                let mut follower = external.processes.remove((external.leader + 1) % 3);
                follower.kill().unwrap();
                follower.wait().unwrap();
            }
        }
    }

    fn pids(&self) -> Vec<u32> {
        match self {
            BenchmarkedCluster::Ours { cluster, .. } => cluster.pids(),
            BenchmarkedCluster::Etcd(external) | BenchmarkedCluster::JetStream(external) => {
                external.processes.iter().map(Child::id).collect()
            }
        }
    }

    /// Returns the total user and system CPU time of all three nodes.
    pub fn cpu_seconds(&self) -> f64 {
        self.pids().iter().map(|pid| cpu_seconds(*pid)).sum()
    }

    /// Returns the highest resident memory among the three nodes.
    pub fn memory_mib(&self) -> f64 {
        self.pids().iter().map(|pid| memory_mib(*pid)).fold(0.0, f64::max)
    }
}

impl Drop for EtcdOrNatsCluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Finds free ports. All listeners are held open together so that the ports are distinct.
fn free_ports<const N: usize>() -> [u16; N] {
    let listeners = [(); N].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    listeners.each_ref().map(|listener| listener.local_addr().unwrap().port())
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn spawn(mut command: Command, log: &Path) -> Child {
    let log = File::create(log).unwrap();
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap()
}

async fn start_etcd() -> EtcdOrNatsCluster {
    let directory = tempfile::tempdir().unwrap();
    let ports = free_ports::<6>();
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let cluster: Vec<String> = (0..3).map(|node| format!("n{node}={}", url(ports[3 + node]))).collect();
    let processes = (0..3).map(|node| {
        let (client, peer) = (url(ports[node]), url(ports[3 + node]));
        let mut etcd = Command::new("etcd");
        etcd.args(["--name", &format!("n{node}"), "--data-dir"])
            .arg(directory.path().join(format!("n{node}")))
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &cluster.join(","), "--initial-cluster-state", "new"])
            .args(["--quota-backend-bytes", "8589934592"]);
        spawn(etcd, &directory.path().join(format!("n{node}.log")))
    });
    let [first, second, third, ..] = ports;
    let mut external = EtcdOrNatsCluster {
        processes: processes.collect(),
        ports: [first, second, third],
        leader: 0,
        _directory: directory,
    };
    external.leader = wait_for("etcd has a leader", async || {
        for (index, port) in external.ports.iter().enumerate() {
            let (member, leader) = etcd_client::GrpcChannel::open(&address(*port)).await.ok()?.status().await.ok()?;
            if member == leader {
                return Some(index);
            }
        }
        None
    })
    .await;
    external
}

/// Starts three nodes that fsync each write before acknowledging it, with a key-value store and a counter stream.
async fn start_jetstream() -> EtcdOrNatsCluster {
    let directory = tempfile::tempdir().unwrap();
    let ports = free_ports::<6>();
    let routes: Vec<String> = ports[3..].iter().map(|port| format!("nats://{}", address(*port))).collect();
    let processes = (0..3).map(|node| {
        let file = directory.path().join(format!("n{node}.conf"));
        let (client, peer, store) =
            (address(ports[node]), address(ports[3 + node]), directory.path().join(format!("n{node}")));
        let config = format!(
            "server_name: n{node}\nlisten: \"{client}\"\njetstream {{ store_dir: {store:?}, sync_interval: always }}\n\
             cluster {{ name: bench, listen: \"{peer}\", routes: {routes:?} }}\n"
        );
        std::fs::write(&file, config).unwrap();
        let mut server = Command::new("nats-server");
        server.arg("--config").arg(file);
        spawn(server, &directory.path().join(format!("n{node}.log")))
    });
    let [first, second, third, ..] = ports;
    let mut external = EtcdOrNatsCluster {
        processes: processes.collect(),
        ports: [first, second, third],
        leader: 0,
        _directory: directory,
    };
    external.leader = wait_for("JetStream has a leader", async || {
        let channel = nats_client::NatsConnection::open(&address(first)).await.ok()?;
        // A request sent too early never gets a response.
        let leader = timeout(Duration::from_secs(2), channel.ensure_store()).await.ok()?.ok()?;
        leader.strip_prefix('n')?.parse().ok()
    })
    .await;
    external
}

pub fn client_cpu_seconds() -> f64 {
    cpu_seconds(std::process::id())
}
