//! The scenarios: nodes, clients, faults and targets.

use std::time::Duration;

use testkit::TestCluster;
use testkit::signals::Signal;
use tokio::time::sleep;

/// A node's workers and the simulated duration of its jobs.
#[derive(Clone, Copy)]
pub struct NodeCapacity {
    pub workers: usize,
    pub delay_ms: u64,
}

/// What the clients send, and how.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ClientKind {
    /// Tasks in this process encrypt a tiny image, so that the simulated delay dominates.
    Tasks,
    /// Like `Tasks`, but each of our requests is a new `client` process, which knows nothing about earlier requests.
    Processes,
    /// Tasks in this process label the demo's eight images.
    RealImages,
}

/// A fault of one follower, which lasts from the start to the end of each measurement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The node runs for 20 ms in every 100.
    Starved,
    /// The node hangs for two seconds in every four.
    Hangs,
}

/// A target for our results. Ratios are ours divided by `leastconn`.
#[derive(Clone, Copy)]
pub enum Target {
    MinThroughputRatio(f64),
    MaxP99Ratio(f64),
    MinShareOfIdeal(f64),
    MaxJobsPerResponse(f64),
    NoFailures,
}

#[derive(Clone, Copy)]
pub struct Scenario {
    pub name: &'static str,
    pub description: &'static str,
    pub nodes: [NodeCapacity; 3],
    pub clients: usize,
    pub kind: ClientKind,
    /// Requests per client. If `None`, the clients run for the measurement time.
    pub requests: Option<usize>,
    pub fault: Option<Fault>,
    pub targets: &'static [Target],
}

const fn node(workers: usize, delay_ms: u64) -> NodeCapacity {
    NodeCapacity { workers, delay_ms }
}

const ONE_SLOW_NODE: [NodeCapacity; 3] = [node(2, 50), node(2, 50), node(2, 500)];

const EQUAL: Scenario = Scenario {
    name: "equal",
    description: "equal nodes, 200 ms jobs, 18 clients",
    nodes: [node(2, 200); 3],
    clients: 18,
    kind: ClientKind::Tasks,
    requests: None,
    fault: None,
    targets: &[Target::MinThroughputRatio(0.97)],
};

pub const SCENARIOS: [Scenario; 10] = [
    EQUAL,
    Scenario {
        name: "workers",
        description: "1, 2 and 8 workers, 200 ms jobs, 33 clients",
        nodes: [node(1, 200), node(2, 200), node(8, 200)],
        clients: 33,
        targets: &[],
        ..EQUAL
    },
    Scenario {
        name: "slow-1",
        description: "jobs take 50, 50 and 500 ms, 1 client",
        nodes: ONE_SLOW_NODE,
        clients: 1,
        targets: &[Target::MinThroughputRatio(3.0)],
        ..EQUAL
    },
    Scenario {
        name: "slow-4",
        description: "jobs take 50, 50 and 500 ms, 4 clients",
        nodes: ONE_SLOW_NODE,
        clients: 4,
        targets: &[Target::MinThroughputRatio(1.7)],
        ..EQUAL
    },
    Scenario {
        name: "slow-50",
        description: "jobs take 50, 50 and 500 ms, 50 clients × 200 requests",
        nodes: ONE_SLOW_NODE,
        clients: 50,
        requests: Some(200),
        targets: &[Target::MaxP99Ratio(0.25)],
        ..EQUAL
    },
    Scenario {
        name: "processes",
        description: "equal nodes, 500 ms jobs, 30 client processes",
        nodes: [node(2, 500); 3],
        clients: 30,
        kind: ClientKind::Processes,
        targets: &[Target::MinShareOfIdeal(0.95), Target::MaxJobsPerResponse(1.05)],
        ..EQUAL
    },
    Scenario {
        name: "queue",
        description: "one worker per node, 500 ms jobs, 50 clients",
        nodes: [node(1, 500); 3],
        clients: 50,
        targets: &[Target::NoFailures],
        ..EQUAL
    },
    Scenario {
        name: "starved",
        description: "50 ms jobs, 4 clients, one node runs 20% of the time",
        nodes: [node(2, 50); 3],
        clients: 4,
        fault: Some(Fault::Starved),
        targets: &[],
        ..EQUAL
    },
    Scenario {
        name: "hung",
        description: "50 ms jobs, 12 clients, one node hangs for 2 s in every 4",
        nodes: [node(2, 50); 3],
        clients: 12,
        fault: Some(Fault::Hangs),
        targets: &[Target::NoFailures],
        ..EQUAL
    },
    Scenario {
        name: "images",
        description: "real labels of 0.3 to 2 megapixels, one worker per node, 6 clients",
        nodes: [node(1, 0); 3],
        clients: 6,
        kind: ClientKind::RealImages,
        targets: &[],
        ..EQUAL
    },
];

impl Scenario {
    pub async fn start_cluster(&self) -> TestCluster {
        start_cluster(&self.nodes).await
    }

    /// The throughput of the simulated jobs if every client always uses the fastest free worker, in req/s. Faults are
    /// ignored.
    pub fn simulated_capacity(&self) -> f64 {
        let mut delays: Vec<u64> =
            self.nodes.iter().flat_map(|node| std::iter::repeat_n(node.delay_ms, node.workers)).collect();
        delays.sort_unstable();
        delays.iter().take(self.clients).map(|delay_ms| 1000.0 / *delay_ms as f64).sum()
    }
}

pub async fn start_cluster(nodes: &[NodeCapacity]) -> TestCluster {
    let mut cluster = TestCluster::configure(nodes.len() as u16, "");
    for (id, node) in (1..).zip(nodes) {
        let (workers, delay) = (node.workers.to_string(), node.delay_ms.to_string());
        cluster.spawn_with_args(id, &["--workers", &workers, "--simulated-delay", &delay]);
    }
    cluster.wait_until_stable().await;
    cluster
}

impl Fault {
    /// Stops and resumes `node` until the future is dropped. The caller then resumes the node.
    pub async fn inject(self, cluster: &TestCluster, node: u16) {
        let (running_ms, stopped_ms) = match self {
            Fault::Starved => (20, 80),
            Fault::Hangs => (2000, 2000),
        };
        loop {
            sleep(Duration::from_millis(running_ms)).await;
            cluster.signal(node, Signal::STOP);
            sleep(Duration::from_millis(stopped_ms)).await;
            cluster.signal(node, Signal::CONT);
        }
    }
}
