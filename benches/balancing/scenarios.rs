//! The scenarios: nodes, links, clients and faults.

use std::net::SocketAddr;
use std::time::Duration;

use image_cloud_demo::cluster::link_emulator::{EmulatedLink, LinkShape};
use testkit::TestCluster;
use testkit::signals::Signal;
use tokio::time::sleep;

/// A node's workers and the simulated duration of its jobs.
#[derive(Clone, Copy)]
pub struct NodeCapacity {
    pub workers: usize,
    pub delay_ms: u64,
}

/// What the clients send.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// Encryption of a tiny image, so that the simulated delay dominates.
    Tiny,
    /// Encryption of 450 KB, so that the link dominates.
    Photo,
    /// Labels for the demo's eight images.
    Labels,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A follower hangs for two seconds in every four.
    Hangs,
    /// Nodes 1 and 3 swap their links halfway through the measurement.
    LinksSwap,
}

#[derive(Clone, Copy)]
pub struct Scenario {
    pub name: &'static str,
    pub description: &'static str,
    pub nodes: [NodeCapacity; 3],
    pub links: Option<[LinkShape; 3]>,
    pub clients: usize,
    /// Whether our clients share no state, like separate processes.
    pub are_separate: bool,
    pub jobs: JobKind,
    pub fault: Option<Fault>,
}

const fn node(workers: usize, delay_ms: u64) -> NodeCapacity {
    NodeCapacity { workers, delay_ms }
}

const fn link(mbit_per_s: f64, round_trip_ms: u64) -> LinkShape {
    LinkShape { round_trip: Duration::from_millis(round_trip_ms), mbit_per_s: Some(mbit_per_s) }
}

const fn row(name: &'static str, description: &'static str, nodes: [NodeCapacity; 3], clients: usize) -> Scenario {
    Scenario { name, description, nodes, links: None, clients, are_separate: false, jobs: JobKind::Tiny, fault: None }
}

/// Links of 200, 200 and 20 Mbit/s.
const fn slow_link(name: &'static str, description: &'static str, clients: usize) -> Scenario {
    let links = Some([link(200.0, 2), link(200.0, 2), link(20.0, 2)]);
    Scenario { links, jobs: JobKind::Photo, ..row(name, description, [node(2, 0); 3], clients) }
}

pub const SCENARIOS: [Scenario; 15] = [
    row("workers", "1, 2 and 8 workers, 200 ms jobs, 33 clients", [node(1, 200), node(2, 200), node(8, 200)], 33),
    row("slow-50", "jobs take 50, 50 and 500 ms, 50 clients", [node(2, 50), node(2, 50), node(2, 500)], 50),
    row("mild-1", "jobs take 50, 75 and 95 ms, 1 client", [node(2, 50), node(2, 75), node(2, 95)], 1),
    row("one-each", "one worker per node, 10 ms jobs, 3 clients", [node(1, 10); 3], 3),
    Scenario {
        are_separate: true,
        ..row(
            "separate",
            "1, 2 and 4 workers, 100 ms jobs, 10 separate clients",
            [node(1, 100), node(2, 100), node(4, 100)],
            10,
        )
    },
    Scenario {
        fault: Some(Fault::Hangs),
        ..row("hung", "50 ms jobs, 12 clients, one node hangs for 2 s in every 4", [node(2, 50); 3], 12)
    },
    Scenario {
        jobs: JobKind::Labels,
        ..row("images", "real labels of 0.3 to 2 megapixels, one worker per node, 6 clients", [node(1, 0); 3], 6)
    },
    slow_link("slow-link-1", "links of 200, 200 and 20 Mbit/s, 450 KB, 1 client", 1),
    slow_link("slow-link-8", "links of 200, 200 and 20 Mbit/s, 450 KB, 8 clients", 8),
    Scenario {
        links: Some([link(200.0, 4), link(40.0, 4), link(120.0, 4)]),
        ..slow_link("unequal-4", "links of 200, 40 and 120 Mbit/s, 450 KB, 4 clients", 4)
    },
    Scenario {
        links: Some([link(60.0, 4), link(250.0, 4), link(100.0, 4)]),
        ..slow_link("unequal-10", "links of 60, 250 and 100 Mbit/s, 450 KB, 10 clients", 10)
    },
    Scenario {
        fault: Some(Fault::LinksSwap),
        ..slow_link("moving-link", "like slow-link-8, but the slow link moves to node 1 halfway", 8)
    },
    Scenario {
        links: Some([link(1000.0, 2), link(1000.0, 2), link(1000.0, 80)]),
        ..row("far-node", "one node is 80 ms away, 10 ms jobs, 2 clients", [node(2, 10); 3], 2)
    },
    Scenario {
        links: Some([link(1000.0, 10); 3]),
        ..row("lan", "all nodes are 10 ms away, 10 ms jobs, 4 clients", [node(2, 10); 3], 4)
    },
    Scenario {
        links: Some([link(1000.0, 10); 3]),
        are_separate: true,
        ..row("separate-lan", "like lan, but one worker per node, 40 ms jobs, 3 separate clients", [node(1, 40); 3], 3)
    },
];

/// A scenario's running nodes and links.
pub struct Testbed {
    pub cluster: TestCluster,
    links: Vec<(EmulatedLink, LinkShape)>,
}

impl Testbed {
    pub async fn start(scenario: &Scenario) -> Testbed {
        let cluster = start_cluster(&scenario.nodes).await;
        let start_link = |(id, shape)| (EmulatedLink::start(cluster.http_address(id), shape).unwrap(), shape);
        Testbed { links: (1..).zip(scenario.links.into_iter().flatten()).map(start_link).collect(), cluster }
    }

    /// Where clients and proxies reach the nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let address =
            |id: u16| self.links.get(usize::from(id) - 1).map_or(self.cluster.http_address(id), |link| link.0.address);
        self.cluster.running().into_iter().map(address).collect()
    }

    /// Injects the fault until the future is dropped. The caller then calls [`Testbed::heal`].
    pub async fn inject(&self, fault: Option<Fault>, follower: u16, halfway: Duration) {
        match fault {
            Some(Fault::Hangs) => {
                for signal in [Signal::STOP, Signal::CONT].into_iter().cycle() {
                    sleep(Duration::from_secs(2)).await;
                    self.cluster.signal(follower, signal);
                }
            }
            Some(Fault::LinksSwap) => {
                sleep(halfway).await;
                self.links
                    .iter()
                    .zip(self.links.iter().rev())
                    .for_each(|((link, _), (_, shape))| link.set_shape(*shape));
            }
            None => {}
        }
        std::future::pending::<()>().await;
    }

    pub fn heal(&self, follower: u16) {
        self.cluster.signal(follower, Signal::CONT);
        self.links.iter().for_each(|(link, shape)| link.set_shape(*shape));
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
