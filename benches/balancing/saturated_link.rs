//! Compares one process of ours with plain curl, behind a link that `tc` limits.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_client::jobs::JobSpec;
use image_cloud_protocol::job::SealedImageEncoding;
use testkit::namespaces::{self, NODES, NetworkNamespaceCluster};

use crate::curl_loops::CurlLoops;
use crate::load_generator::{new_job, photo};
use crate::summary::Summary;
use crate::support::{Call, arg_or, format_verdict, run_closed_loop};

/// The name, Mbit/s, and the size of a photo.
pub const ROWS: [(&str, u32, usize); 3] =
    [("hotspot-2", 2, 220_000), ("hotspot-10", 10, 1_000_000), ("hotspot-50", 50, 5_000_000)];

/// The time after the warm-up, in which all of curl's loops start. It spans three deadlines and about 90 responses, so
/// one response changes a rate by 1%.
const MEASURED: Range<Duration> = Duration::from_secs(25)..Duration::from_secs(115);

/// Each link carries about 30 photos per deadline, so this many clients overload it.
const MIN_OVERLOAD_CLIENTS: usize = 50;
const MIN_THROUGHPUT_RATIO: f64 = 0.9;
const MAX_UPLOADS_PER_REQUEST: f64 = 1.02;

pub async fn run((name, mbit, bytes): (&str, u32, usize)) {
    if !namespaces::is_in_namespace() {
        // The first `--rows` counts.
        let arguments = ["--rows".to_owned(), name.to_owned()].into_iter().chain(std::env::args().skip(1));
        return match namespaces::reexec_in_namespace(arguments) {
            Ok(mut command) => assert!(command.status().unwrap().success()),
            Err(error) => println!("\nskipping {name}: cannot create network namespaces: {error}"),
        };
    }
    let tcp = arg_or("--tcp", default_tcp_algorithm().to_owned());
    println!("\n{name}: all nodes are behind one link of {mbit} Mbit/s, {} KB, TCP {tcp}", bytes / 1000);
    println!("{}{:>8}{:>17}", Summary::header(), "unsent", "uploads/request");
    let cluster = NetworkNamespaceCluster::start(
        Duration::from_millis(1),
        Path::new(env!("CARGO_BIN_EXE_cloud-node")),
        testkit::config::ONE_WORKER_PER_CORE,
    );
    cluster.wait_until_stable().await;
    cluster.limit_control_link(mbit, &tcp);

    let image = photo(bytes);
    let baseline = best_curl_throughput(&cluster, &image, mbit);
    for clients in list_argument("--clients", "6,20,50,200") {
        measure_ours(&cluster, &image, clients, baseline).await;
    }
}

/// CUBIC is the default of Linux, macOS and Windows. Every Linux kernel has Reno.
fn default_tcp_algorithm() -> &'static str {
    let available = fs::read_to_string("/proc/sys/net/ipv4/tcp_available_congestion_control").unwrap_or_default();
    if available.contains("cubic") { "cubic" } else { "reno" }
}

fn list_argument(name: &str, default: &str) -> Vec<usize> {
    let list = arg_or(name, default.to_owned());
    list.split(',').map(|number| number.parse().expect("expected numbers with commas between them")).collect()
}

fn best_curl_throughput(cluster: &NetworkNamespaceCluster, image: &Bytes, mbit: u32) -> f64 {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, image).unwrap();
    let upload_time = Duration::from_micros(8 * image.len() as u64 / u64::from(mbit));
    let credentials = cluster.operator_directory();
    let curl =
        CurlLoops { credentials: &credentials, photo: file.path(), stagger: upload_time, duration: MEASURED.end };
    let mut best: f64 = 0.0;
    for loops in list_argument("--loops", "4,8,16,24") {
        let summary = Summary::new(&curl.run(loops), MEASURED);
        println!("{}", summary.row(&format!("curl, {loops}")));
        best = best.max(summary.throughput);
    }
    assert!(best > 0.0, "all of curl's requests failed");
    best
}

async fn measure_ours(cluster: &NetworkNamespaceCluster, image: &Bytes, clients: usize, baseline: f64) {
    let client = cluster.library_client(&NODES);
    let calls = run_closed_loop(0..clients, MEASURED.end, async |_| {
        match client.run(new_job(image.clone(), JobSpec::Seal(SealedImageEncoding::Compact))).await {
            Ok(output) => (true, output.attempts.len()),
            Err(error) => (false, error.attempts.len()),
        }
    })
    .await;

    let mut outcomes = Vec::new();
    let mut uploads = 0;
    let mut unsent = 0;
    for Call { sent, finished, result: (has_succeeded, attempts) } in calls {
        outcomes.push(Call { sent, finished, result: has_succeeded });
        uploads += attempts;
        if attempts == 0 {
            unsent += 1;
        }
    }
    let summary = Summary::new(&outcomes, MEASURED);
    let uploads_per_request = uploads as f64 / (outcomes.len() - unsent) as f64;
    println!("{}{unsent:8}{uploads_per_request:17.3}", summary.row(&format!("ours, {clients}")));
    let ratio = summary.throughput / baseline;
    let service_verdict = if clients >= MIN_OVERLOAD_CLIENTS {
        format_verdict(&format!("≥ {MIN_THROUGHPUT_RATIO}"), || ratio >= MIN_THROUGHPUT_RATIO)
    } else {
        format_verdict("no failures", || summary.failed == 0)
    };
    let is_frugal = || uploads_per_request <= MAX_UPLOADS_PER_REQUEST;
    let upload_verdict = format_verdict(&format!("uploads ≤ {MAX_UPLOADS_PER_REQUEST}"), is_frugal);
    println!("    {ratio:.2} of curl's best; {service_verdict}; {upload_verdict}");
}
