//! Closed-loop clients that send the same jobs through our client or through a proxy.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_client::jobs::{Job, JobSpec};
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_demo::load::input_images;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::job::{ImageLabel, SealedImageEncoding, route};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use testkit::{TestCluster, test_png, wait_for};

use crate::scenarios::{JobKind, Scenario, Testbed};
use crate::summary::Summary;
use crate::support::run_closed_loop;

const SEED: u64 = 42;
/// Requests that end in this initial period are not measured.
const WARM_UP: Duration = Duration::from_secs(3);

/// How a request reaches a node.
pub enum Route {
    /// The benchmark's clients use these in turn.
    Clients(Vec<Cluster>),
    Proxy {
        http: reqwest::Client,
        url: String,
    },
}

pub struct Measurement {
    pub summary: Summary,
    /// Jobs that the nodes ran, divided by the successful requests.
    pub jobs_per_response: f64,
}

/// The jobs of a scenario.
pub struct Workload {
    scenario: Scenario,
    images: Vec<Bytes>,
}

pub fn connect(nodes: &[SocketAddr], seed: u64) -> Cluster {
    let nodes = nodes.iter().map(|address| address.to_string().parse().unwrap()).collect();
    Cluster::new(ClientSettings::new(nodes, seed)).unwrap()
}

/// Returns a job with a request ID that this process has not used before.
pub fn new_job(image: Bytes, work: JobSpec) -> Job {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    let id = RequestId(u128::from(NEXT_ID.fetch_add(1, Ordering::Relaxed)).to_be_bytes());
    Job { id, image, name: "image.png".to_owned(), work }
}

/// Encryption does not decode the image, so padding makes it larger.
pub fn photo(bytes: usize) -> Bytes {
    test_png(1).into_iter().chain(Xoshiro256PlusPlus::seed_from_u64(SEED).random_iter()).take(bytes).collect()
}

fn label() -> ImageLabel {
    ImageLabel { usernames: vec!["bob".to_owned()], quota: 1 }
}

impl Route {
    pub fn ours(nodes: &[SocketAddr], scenario: &Scenario) -> Route {
        let count = if scenario.are_separate { scenario.clients as u64 } else { 1 };
        Route::Clients((0..count).map(|seed| connect(nodes, seed)).collect())
    }

    pub fn proxy(url: String) -> Route {
        let http = reqwest::Client::builder().http1_only().no_proxy().tcp_nodelay(true).build().unwrap();
        Route::Proxy { http, url }
    }

    /// Runs one job and returns whether it succeeded.
    async fn send(&self, client: usize, job: Job) -> bool {
        match self {
            Route::Clients(clients) => clients[client % clients.len()].run(job).await.is_ok(),
            Route::Proxy { http, url } => {
                let url = match job.work {
                    JobSpec::Label(_) | JobSpec::SignedLabel(..) => format!("{url}{}?to=bob&quota=1", route::LABEL),
                    JobSpec::Seal(_) | JobSpec::SealOwned(..) => format!("{url}{}?name={}", route::SEAL, job.name),
                };
                let request = http.post(url).header(route::REQUEST_ID, job.id.to_string()).body(job.image);
                match request.send().await.and_then(reqwest::Response::error_for_status) {
                    Ok(response) => response.bytes().await.is_ok(),
                    Err(_) => false,
                }
            }
        }
    }
}

impl Workload {
    pub fn new(scenario: &Scenario) -> Workload {
        let images = match scenario.jobs {
            JobKind::Tiny => vec![test_png(1).into()],
            JobKind::Photo => vec![photo(450_000)],
            JobKind::Labels => input_images::generate(SEED).unwrap().into_iter().map(|image| image.bytes).collect(),
        };
        Workload { scenario: *scenario, images }
    }

    /// Runs the clients on an idle cluster for `duration` after a warm-up, injecting the scenario's fault, and waits
    /// until the cluster is idle again.
    pub async fn run(&self, testbed: &Testbed, route: &Route, duration: Duration) -> Measurement {
        let (cluster, end) = (&testbed.cluster, WARM_UP + duration);
        let jobs_before = wait_until_idle(cluster).await;
        let follower = cluster.wait_until_stable().await.node.0 % 3 + 1;
        let clients =
            (0..self.scenario.clients).map(|client| (client, Xoshiro256PlusPlus::seed_from_u64(SEED + client as u64)));
        let load = run_closed_loop(clients, end, async |(client, rng)| {
            let work = match self.scenario.jobs {
                JobKind::Labels => JobSpec::Label(label()),
                JobKind::Tiny | JobKind::Photo => JobSpec::Seal(SealedImageEncoding::Compact),
            };
            route.send(*client, new_job(self.images.choose(rng).unwrap().clone(), work)).await
        });
        let samples = tokio::select! {
            samples = load => samples,
            () = testbed.inject(self.scenario.fault, follower, end - duration / 2) => unreachable!("a fault lasts until it is dropped"),
        };
        testbed.heal(follower);
        let jobs = wait_until_idle(cluster).await - jobs_before;
        let successes = samples.iter().filter(|sample| sample.result).count();
        Measurement { summary: Summary::new(&samples, WARM_UP..end), jobs_per_response: jobs as f64 / successes as f64 }
    }
}

/// Waits until no node has a job, and returns the number of jobs completed so far.
pub async fn wait_until_idle(cluster: &TestCluster) -> u64 {
    wait_for("all nodes are idle", async || {
        let mut jobs_done = 0;
        for id in cluster.running() {
            jobs_done += cluster.status(id).await.filter(|status| status.queued + status.running == 0)?.jobs_done;
        }
        Some(jobs_done)
    })
    .await
}
