//! Checks a short history for linearizability under the nemesis. See `tests/stress/alone/linearizability.rs` for longer
//! runs.

use image_cloud_base::time::unix_millis;
use testkit::{env_or, linearizability};

#[tokio::test(flavor = "multi_thread")]
async fn short_history_under_faults_is_linearizable() {
    linearizability::run(env_or("SEED", unix_millis()), 3, 10, 400).await;
}
