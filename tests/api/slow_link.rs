//! Tests transfers to a real node over an emulated slow link.

use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::protocol::job::SealedImageEncoding;
use image_cloud_client::api::new_request_id;
use image_cloud_client::{ClientSettings, Cluster, Job, JobSpec};
use image_cloud_demo::cluster::link_emulator::{EmulatedLink, LinkShape};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use testkit::{TestCluster, test_png};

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

fn job(bytes: usize) -> Job {
    let image = test_png(1).into_iter().chain(Xoshiro256PlusPlus::seed_from_u64(1).random_iter()).take(bytes).collect();
    Job { id: new_request_id(), image, name: String::new(), work: JobSpec::Seal(SealedImageEncoding::Compact) }
}

/// The image fits into the socket buffers, so only the node can tell that it is moving.
#[tokio::test(flavor = "multi_thread")]
async fn moving_transfers_and_those_behind_them_outlast_the_stall_timeout() {
    let (_node, link) = start("").await;
    let cluster = connect(&link, 2).with_stall_timeout();
    for result in join_all([260_000, 20_000].map(|bytes| cluster.run(job(bytes)))).await {
        assert_eq!(result.unwrap().attempts.len(), 1);
    }
    assert_eq!(cluster.link_status().uploaded, 280_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_costs_only_the_excess_which_fails_unsent() {
    let (_node, link) = start("").await;
    let cluster = connect(&link, 4);
    let results = join_all((0..50).map(|_| cluster.run(job(40_000)))).await;
    assert!(results.iter().any(Result::is_ok));
    let unsent: Vec<_> =
        results.into_iter().filter_map(Result::err).filter(|error| error.attempts.is_empty()).collect();
    assert!(unsent.len() >= 25, "{}", unsent.len());
    assert!(unsent.iter().all(|error| error.last.code() == "timeout" && error.to_string().contains("network link")));
}

#[tokio::test(flavor = "multi_thread")]
async fn error_names_the_limit_and_the_measured_rate() {
    let cases = [("[http]\nupload_s = 2\n", "", "http.upload_s"), ("", "--timeout 3s", "--timeout")];
    let check = async |(config, flag, setting)| {
        let (node, link) = start(config).await;
        let photo = node.directory().join("photo.png");
        std::fs::write(&photo, job(2_000_000).image).unwrap();
        let command = format!("encrypt {0} -o {0}.out --nodes http://{1} {flag}", photo.display(), link.address);
        let (code, _, stderr) = node.run_client(&command).await;
        assert!(code != 0 && stderr.contains(setting) && stderr.contains("bit/s"), "{stderr}");
    };
    join_all(cases.map(check)).await;
}
