//! Checks long histories for linearizability under the nemesis, on three and five nodes.

use image_cloud_base::time;

/// Histories stay linearizable while nodes are killed, paused and partitioned, and all replicas converge afterward.
#[tokio::test(flavor = "multi_thread")]
async fn histories_under_nemesis_are_linearizable() {
    // On an overloaded machine so many calls time out that the checker cannot decide the history.
    let _exclusive = testkit::HOST_LOCK.write().await;
    let histories = testkit::env_or("HISTORIES", 2);
    let operations = testkit::env_or("OPERATIONS", 2_000) as usize;
    let seed = testkit::env_or("SEED", time::unix_millis());
    for history in 0..histories {
        testkit::linearizability::run(seed + history, if history % 2 == 0 { 3 } else { 5 }, 50, operations).await;
    }
}
