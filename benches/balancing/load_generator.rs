//! Closed-loop clients that send the same jobs through our client or through a proxy.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::job::{ImageLabel, SealedImageEncoding, route};
use image_cloud_base::time::now;
use image_cloud_client::jobs::{Job, JobSpec};
use image_cloud_client::{ClientSettings, Cluster};
use image_cloud_demo::input_images;
use image_cloud_image::{BufferPool, ImageSizeLimits};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use testkit::signals::Signal;
use testkit::{TestCluster, test_png, wait_for};

use crate::scenarios::{ClientKind, Scenario};
use crate::support::quantile;

const SEED: u64 = 42;
/// Responses in this initial period count toward latency but not toward throughput.
const WARM_UP: Duration = Duration::from_secs(2);

/// How a request reaches a node.
pub enum Route {
    Client(Cluster),
    ClientProcess,
    Proxy { http: reqwest::Client, url: String },
}

/// When each client stops.
#[derive(Clone, Copy)]
pub enum RunLength {
    /// After the warm-up and this much more time.
    Duration(Duration),
    Requests(usize),
}

pub struct Measurement {
    /// Successful requests per second, from the end of the warm-up until the first client stops sending.
    pub throughput: f64,
    pub mean_ms: f64,
    pub p95_ms: f64,
    pub p99_ms: f64,
    pub failed: usize,
    /// Jobs that the nodes ran, divided by the successful requests.
    pub jobs_per_response: f64,
}

/// One request. Times are relative to the start of the run.
struct Sample {
    sent: Duration,
    finished: Duration,
    is_success: bool,
}

/// The jobs of a scenario.
pub struct Workload {
    scenario: Scenario,
    images: Vec<Bytes>,
    /// The calculated upper bound, in req/s.
    pub ideal_throughput: f64,
}

pub fn connect(cluster: &TestCluster) -> Cluster {
    let nodes = cluster.urls().iter().map(|url| url.parse().unwrap()).collect();
    Cluster::new(ClientSettings::new(nodes, SEED)).unwrap()
}

/// Returns a job with a request ID that this process has not used before.
pub fn new_job(image: Bytes, work: JobSpec) -> Job {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    let id = RequestId(u128::from(NEXT_ID.fetch_add(1, Ordering::Relaxed)).to_be_bytes());
    Job { id, image, name: "image.png".to_owned(), work }
}

fn label() -> ImageLabel {
    ImageLabel { usernames: vec!["bob".to_owned()], quota: 1 }
}

impl Route {
    pub fn ours(cluster: &TestCluster, scenario: &Scenario) -> Route {
        match scenario.kind {
            ClientKind::Processes => Route::ClientProcess,
            ClientKind::Tasks | ClientKind::RealImages => Route::Client(connect(cluster)),
        }
    }

    pub fn proxy(url: String) -> Route {
        let http = reqwest::Client::builder().http1_only().no_proxy().tcp_nodelay(true).build().unwrap();
        Route::Proxy { http, url }
    }

    /// Runs one job and returns whether it succeeded.
    async fn send(&self, cluster: &TestCluster, job: Job) -> bool {
        match self {
            Route::Client(client) => client.run(job).await.is_ok(),
            Route::ClientProcess => {
                let input = format!("{}.png", job.id);
                fs::write(cluster.directory().join(&input), &job.image).unwrap();
                let mut command = cluster.client_command(&format!("encrypt {input} -o encrypted-{input}"));
                command.current_dir(cluster.directory()).env("CLOUD_KEYS", cluster.directory().join("keys"));
                command.output().await.unwrap().status.success()
            }
            Route::Proxy { http, url } => {
                let url = match job.work {
                    JobSpec::Label(_) => format!("{url}{}?to=bob&quota=1", route::LABEL),
                    _ => format!("{url}{}?name={}", route::SEAL, job.name),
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
        let (images, ideal_throughput) = if scenario.kind == ClientKind::RealImages {
            let images: Vec<Bytes> =
                input_images::generate(SEED).unwrap().into_iter().map(|image| image.bytes).collect();
            let workers = scenario.nodes.iter().map(|node| node.workers).sum();
            let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
            let throughput = cores.min(workers) as f64 * labels_per_second(&images);
            (images, throughput)
        } else {
            (vec![test_png(1).into()], scenario.simulated_capacity())
        };
        Workload { scenario: *scenario, images, ideal_throughput }
    }

    /// Runs the clients on an idle cluster, injecting the scenario's fault, and waits until it is idle again.
    pub async fn run(&self, cluster: &TestCluster, route: &Route, length: RunLength) -> Measurement {
        let jobs_before = wait_until_idle(cluster).await;
        let follower = cluster.wait_until_stable().await.node.0 % 3 + 1;
        let clients =
            join_all((0..self.scenario.clients).map(|client| self.run_client(cluster, route, length, client)));
        let samples = match self.scenario.fault {
            None => clients.await,
            Some(fault) => tokio::select! {
                samples = clients => samples,
                () = fault.inject(cluster, follower) => unreachable!("a fault lasts until it is dropped"),
            },
        };
        cluster.signal(follower, Signal::CONT);
        let window_end = match length {
            RunLength::Duration(duration) => WARM_UP + duration,
            RunLength::Requests(_) => samples.iter().map(|client| client.last().unwrap().finished).min().unwrap(),
        };
        let jobs = wait_until_idle(cluster).await - jobs_before;
        summarize(samples.into_iter().flatten().collect(), window_end, jobs)
    }

    async fn run_client(&self, cluster: &TestCluster, route: &Route, length: RunLength, client: usize) -> Vec<Sample> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(SEED + client as u64);
        let (start, mut samples) = (now(), Vec::new());
        loop {
            let sent = now().since(start);
            let is_done = match length {
                RunLength::Duration(duration) => sent >= WARM_UP + duration,
                RunLength::Requests(requests) => samples.len() == requests,
            };
            if is_done {
                return samples;
            }
            let work = match self.scenario.kind {
                ClientKind::RealImages => JobSpec::Label(label()),
                ClientKind::Tasks | ClientKind::Processes => JobSpec::Seal(SealedImageEncoding::Compact),
            };
            let is_success = route.send(cluster, new_job(self.images.choose(&mut rng).unwrap().clone(), work)).await;
            samples.push(Sample { sent, finished: now().since(start), is_success });
        }
    }
}

fn summarize(samples: Vec<Sample>, window_end: Duration, jobs: u64) -> Measurement {
    let (successes, failures): (Vec<Sample>, Vec<Sample>) = samples.into_iter().partition(|sample| sample.is_success);
    assert!(!successes.is_empty(), "all {} requests failed", failures.len());
    let latencies: Vec<f64> =
        successes.iter().map(|sample| (sample.finished - sample.sent).as_secs_f64() * 1000.0).collect();
    let in_window = successes.iter().filter(|sample| (WARM_UP..window_end).contains(&sample.finished)).count();
    Measurement {
        throughput: in_window as f64 / (window_end - WARM_UP).as_secs_f64(),
        mean_ms: latencies.iter().sum::<f64>() / latencies.len() as f64,
        p95_ms: quantile(&latencies, 0.95),
        p99_ms: quantile(&latencies, 0.99),
        failed: failures.len(),
        jobs_per_response: jobs as f64 / successes.len() as f64,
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

/// Measures how many of these images one core labels per second.
fn labels_per_second(images: &[Bytes]) -> f64 {
    const PASSES: usize = 10;
    let (limits, mut scratch) = (ImageSizeLimits::default(), BufferPool::default());
    let start = now();
    for image in images.iter().cycle().take(PASSES * images.len()) {
        let output = image_cloud_image::label(image, &label(), &limits, SealedImageEncoding::Compact, &mut scratch);
        scratch.recycle(output.unwrap());
    }
    (PASSES * images.len()) as f64 / now().since(start).as_secs_f64()
}
