//! Checks a short history for linearizability under the nemesis. See `tests/stress/alone/linearizability.rs` for longer
//! runs.

use image_cloud_base::time::unix_millis;
use testkit::{from_environment, linearizability};

#[tokio::test(flavor = "multi_thread")]
async fn a_short_history_under_faults_is_linearizable() {
    linearizability::run(from_environment("SEED", unix_millis()), 3, 10, 400).await;
}
