//! Fairness, deadlines, moves and the simulated delay with real nodes.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use image_cloud_client::api::new_request_id;
use image_cloud_client::{ClientSettings, Cluster, Job, JobSpec};
use image_cloud_protocol::job::{SealedImageEncoding, route};
use testkit::wait::WAIT_TIMEOUT;
use testkit::{RELAXED_TIMINGS, TestCluster, ld_preload, test_png, wait_for};

fn job() -> Job {
    let work = JobSpec::Seal(SealedImageEncoding::Compact);
    Job { id: new_request_id(), image: test_png(1).into(), name: "a.png".to_owned(), work }
}

fn connect(urls: &[String]) -> Cluster {
    let mut settings = ClientSettings::new(urls.iter().map(|url| url.parse().unwrap()).collect(), 0);
    // On a busy machine, the client would otherwise stop waiting for the coordinator and choose the loaded node.
    (settings.announce_timeout, settings.announce_hang) = (WAIT_TIMEOUT, WAIT_TIMEOUT);
    settings.request_deadline = Duration::from_secs(300);
    Cluster::new(settings).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn long_queue_is_fair_rejects_late_jobs_and_drains_to_an_idle_node() {
    let mut cluster = TestCluster::configure(2, RELAXED_TIMINGS);
    (1..=2).for_each(|id| cluster.spawn_with_args(id, &["--workers", "1", "--simulated-delay", "1000"]));
    cluster.wait_until_stable().await;
    let single = connect(&[cluster.url(1)]);
    single.run(job()).await.unwrap();
    cluster.run_client_ok("load 2 --add 1000 --for 10m").await;
    wait_for("node 1 sees the load", async || {
        cluster.status(1).await?.peers.into_iter().find(|peer| peer.load >= 1000.0.into())
    })
    .await;
    let bulk = connect(&cluster.urls());
    let mut jobs = FuturesUnordered::new();
    wait_for("the jobs queue", async || {
        let bulk = bulk.clone();
        jobs.push(tokio::spawn(async move { bulk.run(job()).await.unwrap() }));
        cluster.status(1).await.filter(|status| status.queued >= 24)
    })
    .await;

    let (_, times) = single.run_timed(job()).await.unwrap();
    assert!(times.unwrap().work.as_millis() >= 1000, "{times:?}");
    assert!(cluster.wait_for_status(1).await.queued >= 5, "the single job waited for the whole queue");
    let status =
        wait_for("the CPU time is measured", async || cluster.status(1).await.filter(|status| status.cpu_ms >= 10))
            .await;
    assert!(status.cpu_ms < 2 * status.uptime_ms, "the only worker mostly sleeps: {status:?}");

    let http = testkit::http::client();
    for (timeout, status) in [("100", 503), ("soon", 400)] {
        let request = http.post(format!("{}{}", cluster.url(1), route::SEAL)).header(route::TIMEOUT_MS, timeout);
        assert_eq!(request.body(test_png(1)).send().await.unwrap().status(), status);
    }

    cluster.run_client_ok("heal").await;
    while let Some(output) = jobs.next().await {
        let attempts = output.unwrap().attempts;
        let nodes: Vec<_> = attempts.iter().map(|attempt| attempt.node.unwrap().0).collect();
        if nodes == [1, 2] && attempts[0].failure.as_deref() != Some("busy") {
            return;
        }
    }
    panic!("no job moved to the idle node");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn simulated_delay_includes_the_processing_time() {
    let cluster = TestCluster::configure(1, "[jobs]\nsimulated_delay_ms = 60000\n");
    let node = cluster.node_command(1).preload(&[ld_preload::build("skip_sleep")]).spawn();
    cluster.wait_for_status(1).await;
    cluster.run_client_ok("1 1").await;
    let line = node.stderr_line("skipped sleep: ").await;
    let sleep_micros: u64 = line.rsplit(' ').next().unwrap().parse().unwrap();
    // Encrypting the sample image takes far longer than 20 µs, and reading the clock twice takes far less.
    assert!(sleep_micros < 60_000_000 - 20, "{line}");
}
