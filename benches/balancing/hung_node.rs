//! Measures the time from SIGSTOP of the node that runs a job until another node runs it.

use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::time::now;
use image_cloud_client::jobs::JobSpec;
use image_cloud_protocol::job::SealedImageEncoding;
use testkit::signals::Signal;
use testkit::{TestCluster, WAIT_TIMEOUT};
use tokio::time::{sleep, timeout};

use crate::load_generator::{connect, new_job, photo, wait_until_idle};
use crate::scenarios::{NodeCapacity, start_cluster};
use crate::support::{format_verdict, quantile};

pub const ROW: &str = "failover";
const TRIALS_PER_ROUND: usize = 6;
const TARGET_MS: f64 = 800.0;

pub async fn run(rounds: usize) {
    println!("\n{ROW}: time from a node hanging until another node runs its job");
    let cluster = start_cluster(&[NodeCapacity { workers: 2, delay_ms: 500 }; 3]).await;
    for (name, bytes) in [("16 KiB", 16 << 10), ("8 MiB", 8 << 20)] {
        let (image, mut times_ms) = (photo(bytes), Vec::new());
        for _ in 0..rounds * TRIALS_PER_ROUND {
            times_ms.push(run_trial(&cluster, image.clone()).await.as_secs_f64() * 1000.0);
        }
        let (median, max) = (quantile(&times_ms, 0.5), quantile(&times_ms, 1.0));
        let verdict = format_verdict(&format!("≤ {TARGET_MS} ms"), || max <= TARGET_MS);
        println!("  {name:12}median {median:.0} ms, max {max:.0} ms, {verdict}");
    }
}

async fn run_trial(cluster: &TestCluster, image: Bytes) -> Duration {
    wait_until_idle(cluster).await;
    cluster.wait_until_stable().await;
    let client = connect(&[1, 2, 3].map(|id| cluster.http_address(id)), 0);
    let job = client.run(new_job(image, JobSpec::Seal(SealedImageEncoding::Compact)));
    let hang = async {
        let mut nodes = cluster.running();
        let hung = find_running_job(cluster, &nodes).await;
        cluster.signal(hung, Signal::STOP);
        let stopped_at = now();
        nodes.retain(|node| *node != hung);
        find_running_job(cluster, &nodes).await;
        let elapsed = now().since(stopped_at);
        cluster.signal(hung, Signal::CONT);
        elapsed
    };
    let (output, elapsed) = tokio::join!(job, timeout(WAIT_TIMEOUT, hang));
    output.unwrap();
    elapsed.expect("no other node ran the job")
}

/// Polls at a fixed short interval, because the poll that finds the job ends the measurement.
async fn find_running_job(cluster: &TestCluster, nodes: &[u16]) -> u16 {
    loop {
        for node in nodes {
            if cluster.status(*node).await.is_some_and(|status| status.running > 0) {
                return *node;
            }
        }
        sleep(Duration::from_millis(5)).await;
    }
}
