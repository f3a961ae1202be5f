//! On Windows, a query of a pipe waits while another thread reads that pipe. A supervised node reads its standard input
//! for as long as it runs, so it would hang. These tests emulate that lock on Linux, because Wine does not have it.

use testkit::demo::DemoSandbox;
use testkit::node_runner::ClusterShutdownGuard;
use testkit::{RELAXED_TIMINGS, TestCluster, ld_preload};

/// A sweep covers both kinds of supervised process: its runs, and their nodes.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
fn sweep_finishes_with_locked_pipes() {
    let sandbox = DemoSandbox::new();
    let sweep = sandbox.demo_command(&["--nodes", "1", "--clients", "1,2", "--requests", "2", "--failures", "none"]);
    sweep.preload(&[ld_preload::build("pipe_lock")]).run().expect_success();
    sandbox.assert_cleaned_up();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn background_node_serves_with_locked_pipes() {
    let cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    let _guard = ClusterShutdownGuard(&cluster);
    let outcome = cluster.command("cloud-node up --detach").preload(&[ld_preload::build("pipe_lock")]).run();
    assert!(!outcome.stderr.contains("LD_PRELOAD"), "the library was not loaded");
    outcome.expect_success();
    cluster.run_client_ok("set color blue").await;
}
