//! A restored cluster that shares its prefix with the original.

use testkit::namespaces::run_test;
use testkit::program::quote;
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

use super::fixture::{FAST_COLLECTION, LOCATION, S3Fixture, run};

#[test]
fn trial_restore_deletes_nothing_until_the_original_is_gone() {
    run_test(module_path!(), "trial_restore_deletes_nothing_until_the_original_is_gone", async || {
        let mut fixture = S3Fixture::start_on_bucket().await;
        fixture.share(0..1).await;
        let backup = quote(fixture.sharing.path("all.icb"));
        fixture.sharing.cluster.run_client_ok(&format!("backup {backup}")).await;
        fixture.share(1..2).await;
        let blobs = fixture.blob_keys().await;

        // `restore` refuses while it can reach the original.
        fixture.kill_all();
        let mut trial = TestCluster::configure(1, RELAXED_TIMINGS);
        let secrets = quote(fixture.sharing.cluster.directory().join("data/cluster"));
        let restore = format!("restore {backup} 1 --secrets {secrets}");
        let (code, output) = run(fixture.store.cloud_node(&trial, LOCATION, &restore)).await;
        assert_eq!(code, 0, "{output}");
        fixture.environment = vec![FAST_COLLECTION];
        fixture.restart_all().await;
        wait_for("the original has collected", async || fixture.store.list().await.remove("family/gc.json")).await;
        let node = fixture.store.cloud_node(&trial, LOCATION, "1").envs([FAST_COLLECTION]);
        trial.spawn_with_command(1, node);
        trial.wait_until_stable().await;

        // The trial does not know the second image, and withdraws the first.
        fixture.sharing.run_ok(&format!("withdraw 1 --user alice --nodes {}", trial.url(1))).await;
        // Each cluster writes this object once per simulated hour.
        let mut renewals = 0;
        wait_for("hours have passed", async || {
            for request in fixture.store.proxy.take_requests() {
                assert!(!request.starts_with("DELETE"), "{request}");
                renewals += usize::from(request == "PUT /photos/family/clusters.json");
            }
            (renewals >= 10 && trial.log(1).contains("deletion is paused")).then_some(())
        })
        .await;
        assert_eq!(fixture.blob_keys().await, blobs);
        fixture.assert_bob_opens(0..2).await;

        // Deleting these objects skips the wait for the original.
        fixture.kill_all();
        wait_for("the restored cluster collects both images", async || {
            fixture.store.delete("family/clusters.json").await;
            fixture.store.delete("family/gc.json").await;
            fixture.blob_keys().await.is_empty().then_some(())
        })
        .await;
    });
}
