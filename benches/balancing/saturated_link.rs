//! Measures the useful throughput of one process behind a link that `tc` limits, for several numbers of clients.

use std::path::Path;
use std::time::Duration;

use image_cloud_base::protocol::job::SealedImageEncoding;
use image_cloud_client::jobs::JobSpec;
use testkit::namespaces::{self, NODES, NetworkNamespaceCluster};

use crate::load_generator::{new_job, photo};
use crate::support::{format_verdict, run_closed_loop};

/// The name, Mbit/s, and the size of a photo.
pub const ROWS: [(&str, u32, usize); 3] =
    [("hotspot-2", 2, 220_000), ("hotspot-10", 10, 1_000_000), ("hotspot-50", 50, 5_000_000)];
const CLIENTS: [usize; 4] = [3, 6, 50, 200];

/// Under overload, the first requests expire after 30 s.
const WARM_UP: Duration = Duration::from_secs(15);
const DURATION: Duration = Duration::from_secs(60);

const MIN_THROUGHPUT_RATIO: f64 = 0.9;
const MAX_UPLOADS_PER_REQUEST: f64 = 1.05;

pub async fn run((name, mbit, bytes): (&str, u32, usize)) {
    if !namespaces::is_in_namespace() {
        return match namespaces::reexec_in_namespace(["--rows", name]) {
            Ok(mut command) => assert!(command.status().unwrap().success()),
            Err(error) => println!("\nskipping {name}: cannot create network namespaces: {error}"),
        };
    }
    println!("\n{name}: all nodes are behind one link of {mbit} Mbit/s, {} KB", bytes / 1000);
    println!(
        "  {:>8}{:>8}{:>10}{:>8}{:>8}{:>17}",
        "clients", "req/s", "link use", "failed", "unsent", "uploads/request"
    );
    let cluster = NetworkNamespaceCluster::start(
        Duration::from_millis(1),
        Path::new(env!("CARGO_BIN_EXE_cloud-node")),
        testkit::config::ONE_WORKER_PER_CORE,
    );
    cluster.wait_until_stable().await;
    cluster.limit_control_link(mbit);
    let (image, mut rates, mut max_uploads) = (photo(bytes), Vec::new(), 0.0_f64);
    for clients in CLIENTS {
        let client = cluster.library_client(&NODES);
        let calls = run_closed_loop(0..clients, WARM_UP + DURATION, async |_| {
            match client.run(new_job(image.clone(), JobSpec::Seal(SealedImageEncoding::Compact))).await {
                Ok(output) => (Some(output.image.len()), output.attempts.len()),
                Err(error) => (None, error.attempts.len()),
            }
        })
        .await;
        let measured = calls.iter().filter(|call| (WARM_UP..WARM_UP + DURATION).contains(&call.finished));
        let sizes: Vec<usize> = measured.filter_map(|call| call.result.0).collect();
        let rate = sizes.len() as f64 / DURATION.as_secs_f64();
        let percent = sizes.iter().sum::<usize>() as f64 / DURATION.as_secs_f64() / f64::from(mbit * 1250);
        let failed = calls.iter().filter(|call| call.result.0.is_none()).count();
        let unsent = calls.iter().filter(|call| call.result.1 == 0).count();
        let uploads = calls.iter().map(|call| call.result.1).sum::<usize>() as f64 / (calls.len() - unsent) as f64;
        println!("  {clients:8}{rate:8.2}{percent:9.0}%{failed:8}{unsent:8}{uploads:17.2}");
        rates.push(rate);
        max_uploads = max_uploads.max(uploads);
    }
    let ratio = rates[2].min(rates[3]) / rates.iter().copied().fold(0.0, f64::max);
    let verdict = format_verdict(&format!("≥ {MIN_THROUGHPUT_RATIO} and ≤ {MAX_UPLOADS_PER_REQUEST}"), || {
        ratio >= MIN_THROUGHPUT_RATIO && max_uploads <= MAX_UPLOADS_PER_REQUEST
    });
    println!("  overload / best: throughput {ratio:.2}; uploads per request {max_uploads:.2}; {verdict}");
}
