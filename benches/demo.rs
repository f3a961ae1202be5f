//! Compares the demo's run time with a lower bound: `cargo bench --bench demo -- --help`.
//!
//! The lower bound is the unavoidable work, measured in the same run on all cores: (a) sealing the same images in a
//! tight loop, and (b) transferring the same bytes between reqwest and a minimal actix-web handler, with one request in
//! flight per client. The *ratio* is (a + b) divided by the duration of the demo's load. A ratio of 1 would mean that
//! announcements, placement, elections, admission, caching and metrics are free, and that three nodes use the cores as
//! efficiently as a single loop.

#![expect(clippy::unwrap_used, reason = "a benchmark should abort on any error")]

mod support;

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use actix_web::dev::ServerHandle;
use actix_web::{App, HttpResponse, HttpServer, web};
use bytes::{Bytes, BytesMut};
use image_cloud_base::time::now;
use image_cloud_demo::load::input_images::{self, InputImage};
use image_cloud_demo::load::request_plan::{LoadTestPlan, OperationMix};
use image_cloud_image::{
    BufferPool, ClusterId, ClusterKey, DataKey, ImageNonce, ImageSizeLimits, SealKeys, SealOptions, seal,
};

use support::{arg_or, describe_machine, format_verdict, print_help_if_requested, quantile};

const HELP: &str = "Compare the demo with a baseline: the same seals in a tight loop, and the same bytes through a minimal \
     server.\n\ncargo bench --bench demo [-- OPTIONS]\n  --rounds N      number of rounds (default: 3)\n  --clients \
     N     number of clients (default: 50)\n  --requests N    requests per client (default: 200)";

const SEED: u64 = 42;
const TARGET_RATIO: f64 = 0.85;

fn main() {
    if print_help_if_requested(HELP) {
        return;
    }
    let (rounds, clients, requests) = (arg_or("--rounds", 3), arg_or("--clients", 50), arg_or("--requests", 200));
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let images = input_images::generate(SEED).unwrap();
    let plan = LoadTestPlan {
        seed: SEED,
        run_id: String::new(),
        clients,
        requests_each: requests,
        mix: OperationMix::Seal,
        images: images.len(),
        labelled: Vec::new(),
    };
    let jobs: Vec<usize> = (0..requests)
        .flat_map(|request_index| (0..clients).map(move |client| (client, request_index)))
        .map(|(client, request_index)| plan.request(client, request_index).image_index)
        .collect();
    println!("{}; {} seals by {clients} clients, {rounds} rounds, seed {SEED}", describe_machine(), jobs.len());

    let directory = tempfile::tempdir().unwrap();
    let sizes: Vec<usize> = images.iter().map(|image| seal_one(image, &mut BufferPool::default()).len()).collect();
    let baseline = HttpTransferBaseline::start(cores, sizes.iter().copied().max().unwrap());
    let (mut demo_times, mut seal_times, mut transfer_times, mut ratios) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for round in 1..=rounds {
        let demo_secs = run_demo(&directory.path().join(round.to_string()), clients, requests);
        let seal_secs = seal_all(&images, &jobs, cores);
        let transfer_secs = baseline.transfer_all(&images, &sizes, &jobs, clients as usize);
        let ratio = (seal_secs + transfer_secs) / demo_secs;
        println!(
            "round {round}: demo {demo_secs:.2} s ({:.0} req/s), seals {seal_secs:.2} s, transfers \
             {transfer_secs:.2} s, ratio {ratio:.2}",
            jobs.len() as f64 / demo_secs
        );
        demo_times.push(demo_secs);
        seal_times.push(seal_secs);
        transfer_times.push(transfer_secs);
        ratios.push(ratio);
    }
    baseline.stop();
    println!("demo, s                  {}", format_spread(&demo_times));
    println!("(a) seals only, s        {}", format_spread(&seal_times));
    println!("(b) transfers only, s    {}", format_spread(&transfer_times));
    let median = quantile(&ratios, 0.5);
    println!(
        "ratio (a + b) / demo     {}  {}",
        format_spread(&ratios),
        format_verdict(&format!("≥ {TARGET_RATIO}"), || median >= TARGET_RATIO)
    );
}

/// Formats samples as `median [min–max]`.
fn format_spread(samples: &[f64]) -> String {
    format!("{:.2} [{:.2}–{:.2}]", quantile(samples, 0.5), quantile(samples, 0.0), quantile(samples, 1.0))
}

// Demo

/// Runs the demo and returns the duration of its load in seconds.
fn run_demo(out: &Path, clients: u32, requests: u32) -> f64 {
    let output = Command::new(env!("CARGO_BIN_EXE_demo"))
        .args(["--failures", "none", "--verify", "none", "--exit", "--no-progress", "--op", "seal"])
        .args(["--seed", &SEED.to_string(), "--clients", &clients.to_string(), "--requests", &requests.to_string()])
        .arg("--out")
        .arg(out)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "the demo exited with {}:\n{text}", output.status);
    let report: serde_json::Value = serde_json::from_slice(&std::fs::read(out.join("report.json")).unwrap()).unwrap();
    assert_eq!(report["metrics"]["success_rate"], 1.0, "{text}");
    report["totals"]["duration_s"].as_f64().unwrap()
}

// Baseline (a): sealing

fn seal_one(image: &InputImage, scratch: &mut BufferPool) -> Vec<u8> {
    let keys = SealKeys {
        cluster_key: ClusterKey::new([1; 32]),
        cluster_id: ClusterId([2; 32]),
        image_nonce: ImageNonce([3; 32]),
        data_key: DataKey([4; 32]),
    };
    seal(&image.bytes, &image.name, &keys, &SealOptions::default(), &ImageSizeLimits::default(), scratch).unwrap()
}

/// Seals every job's image using all cores and returns the elapsed seconds.
fn seal_all(images: &[InputImage], jobs: &[usize], cores: usize) -> f64 {
    let next = AtomicUsize::new(0);
    let start = now();
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                let mut scratch = BufferPool::default();
                while let Some(&job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let file = seal_one(&images[job], &mut scratch);
                    scratch.recycle(file);
                }
            });
        }
    });
    now().since(start).as_secs_f64()
}

// Baseline (b): transfers

/// An in-process HTTP server and its clients. The server reads the request body and responds with the number of bytes
/// given in the query.
struct HttpTransferBaseline {
    url: String,
    server: ServerHandle,
    client_runtime: tokio::runtime::Runtime,
}

#[derive(serde::Deserialize)]
struct BaselineTransferQuery {
    bytes: usize,
}

impl HttpTransferBaseline {
    fn start(cores: usize, max_response_len: usize) -> HttpTransferBaseline {
        let payload = Bytes::from(vec![7; max_response_len]);
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            actix_web::rt::System::new().block_on(async move {
                let handler = move |query: web::Query<BaselineTransferQuery>, body: Bytes| {
                    let payload = payload.slice(..query.bytes);
                    async move {
                        assert!(!body.is_empty());
                        HttpResponse::Ok().body(payload)
                    }
                };
                let app = move || {
                    App::new().app_data(web::PayloadConfig::new(64 << 20)).route("/", web::post().to(handler.clone()))
                };
                let server = HttpServer::new(app).workers(cores).disable_signals().bind("127.0.0.1:0").unwrap();
                let url = format!("http://{}/", server.addrs()[0]);
                let server = server.run();
                sender.send((url, server.handle())).unwrap();
                server.await.unwrap();
            });
        });
        let (url, server) = receiver.recv().unwrap();
        let client_runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(cores).enable_all().build().unwrap();
        HttpTransferBaseline { url, server, client_runtime }
    }

    /// Transfers every job's bytes with `in_flight` concurrent requests and returns the elapsed seconds.
    fn transfer_all(&self, images: &[InputImage], sizes: &[usize], jobs: &[usize], in_flight: usize) -> f64 {
        let jobs: Arc<[(Bytes, String, usize)]> = jobs
            .iter()
            .map(|&job| (images[job].bytes.clone(), format!("{}?bytes={}", self.url, sizes[job]), sizes[job]))
            .collect();
        // Match the client library's settings.
        let http = reqwest::Client::builder()
            .http1_only()
            .no_proxy()
            .tcp_nodelay(true)
            .pool_idle_timeout(Duration::from_secs(30))
            .pool_max_idle_per_host(128)
            .build()
            .unwrap();
        let next = Arc::new(AtomicUsize::new(0));
        self.client_runtime.block_on(async {
            let start = now();
            let mut workers = tokio::task::JoinSet::new();
            for _ in 0..in_flight {
                let (jobs, next, http) = (jobs.clone(), next.clone(), http.clone());
                workers.spawn(async move {
                    while let Some((image, url, size)) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                        let mut response = http.post(url).body(image.clone()).send().await.unwrap();
                        let mut body = BytesMut::with_capacity(*size);
                        while let Some(chunk) = response.chunk().await.unwrap() {
                            body.extend_from_slice(&chunk);
                        }
                        assert_eq!(body.len(), *size);
                    }
                });
            }
            while let Some(worker) = workers.join_next().await {
                worker.unwrap();
            }
            now().since(start).as_secs_f64()
        })
    }

    fn stop(self) {
        self.client_runtime.block_on(self.server.stop(false));
    }
}
