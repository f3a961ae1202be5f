//! Tests transfers to a real node over an emulated slow link.

use std::time::Duration;

use futures::future::join_all;
use image_cloud_client::api::new_request_id;
use image_cloud_client::{ClientSettings, Cluster, Job, JobSpec};
use image_cloud_demo::cluster::link_emulator::{EmulatedLink, LinkShape};
use image_cloud_protocol::job::SealedImageEncoding;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use testkit::program::quote;
use testkit::{TestCluster, test_png};

/// A busy machine can miss a short time limit, so a test repeats with its limits and sizes multiplied by these factors.
const SCALES: [u64; 3] = [1, 3, 9];

/// A node behind a link that carries 100 KB per second.
async fn start(config: &str) -> (TestCluster, EmulatedLink) {
    let node = TestCluster::single(config).await;
    let shape = LinkShape { round_trip: Duration::ZERO, mbit_per_s: Some(0.8) };
    let link = EmulatedLink::start(node.http_address(1), shape).unwrap();
    (node, link)
}

fn connect(link: &EmulatedLink, deadline_s: u64) -> Cluster {
    let settings = ClientSettings::new(vec![link.address.to_string().parse().unwrap()], 1);
    Cluster::new(ClientSettings { request_deadline: Duration::from_secs(deadline_s), ..settings }).unwrap()
}

fn job(bytes: u64) -> Job {
    let image = test_png(1)
        .into_iter()
        .chain(Xoshiro256PlusPlus::seed_from_u64(1).random_iter())
        .take(bytes as usize)
        .collect();
    Job { id: new_request_id(), image, name: String::new(), work: JobSpec::Seal(SealedImageEncoding::Compact) }
}

/// The image fits into the socket buffers, so only the node can tell that it is moving.
#[tokio::test(flavor = "multi_thread")]
async fn moving_transfers_and_those_behind_them_outlast_the_stall_timeout() {
    let mut failures = Vec::new();
    for scale in SCALES {
        let (_node, link) = start("").await;
        let cluster = connect(&link, 2 * scale).with_stall_timeout();
        let results = join_all([260_000, 20_000].map(|bytes| cluster.run(job(bytes * scale)))).await;
        let attempts: Vec<_> = results.into_iter().map(|result| result.map(|output| output.attempts.len())).collect();
        if matches!(attempts[..], [Ok(1), Ok(1)]) {
            assert_eq!(cluster.link_status().uploaded, 280_000 * scale);
            return;
        }
        failures.push(attempts);
    }
    panic!("{failures:?}");
}

/// `tests/model/job_simulation/overload.rs` checks how many jobs stay unsent.
#[tokio::test(flavor = "multi_thread")]
async fn error_of_an_unsent_job_names_the_link() {
    let (_node, link) = start("").await;
    let cluster = connect(&link, 1);
    let job = job(200_000);
    let results = join_all((0..50).map(|_| cluster.run(Job { id: new_request_id(), ..job.clone() }))).await;
    let unsent: Vec<_> =
        results.into_iter().filter_map(Result::err).filter(|error| error.attempts.is_empty()).collect();
    assert!(!unsent.is_empty());
    assert!(unsent.iter().all(|error| error.last.code() == "timeout" && error.to_string().contains("network link")));
}

/// Encrypts an image that is too large for a time limit, and returns the error.
async fn encrypt_too_slowly(config: &str, flag: &str, bytes: u64) -> String {
    let (node, link) = start(config).await;
    let photo = node.directory().join("photo.png");
    std::fs::write(&photo, job(bytes).image).unwrap();
    let command = format!("encrypt {0} -o {0}.out --nodes http://{1} {flag}", quote(&photo), link.address);
    let (code, _, stderr) = node.run_client(&command).await;
    assert_ne!(code, 0, "{stderr}");
    stderr
}

#[tokio::test(flavor = "multi_thread")]
async fn error_names_the_limit_and_the_measured_rate() {
    let names = |error: &str, setting: &str| error.contains(setting) && error.contains("bit/s");
    let mut errors = Vec::new();
    for scale in SCALES {
        let config = format!("[http]\nupload_s = {}\n", 2 * scale);
        let flag = format!("--timeout {}s", 3 * scale);
        let bytes = 1_000_000 * scale;
        let (at_node, at_client) =
            tokio::join!(encrypt_too_slowly(&config, "", bytes), encrypt_too_slowly("", &flag, bytes));
        if names(&at_node, "http.upload_s") && names(&at_client, "--timeout") {
            return;
        }
        errors.extend([at_node, at_client]);
    }
    panic!("{errors:#?}");
}
