//! On a shared computer, a command uses another user's nodes only if it names them.
#![cfg(target_os = "linux")]

use std::fs;
use std::os::unix::fs::PermissionsExt;

use testkit::TestCluster;
use testkit::program::Program;

const CLASSMATE_UID: u32 = 2001;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to run a node as another user"]
async fn nodes_of_another_user_must_be_named() {
    let mut cluster = TestCluster::configure(1, "");
    // The other user may have no access to the build directory.
    let binary = cluster.directory().join("cloud-node");
    fs::hard_link(&cluster.binary, &binary).or_else(|_| fs::copy(&cluster.binary, &binary).map(drop)).unwrap();
    fs::set_permissions(cluster.directory(), fs::Permissions::from_mode(0o777)).unwrap();
    let node = Program::at(binary, cluster.directory()).words("1 --config cluster.toml");
    cluster.spawn_with_command(1, node.uid(CLASSMATE_UID));
    cluster.wait_until_stable().await;

    let home = tempfile::tempdir().unwrap();
    let address = cluster.http_address(1);
    fs::write(home.path().join("cluster.toml"), format!("[[nodes]]\nid = 1\nhttp = \"{address}\"\n")).unwrap();
    let run = |line: &str| Program::new(line, home.path()).run();
    for line in ["client set color red", "client status", "cloud-node ready", "demo --attach --requests 1 --exit"] {
        run(line).expect_failure(2, &format!("{address} belongs to another user"));
    }
    assert_eq!(run(&format!("client get color --nodes {address}")).code, Some(3), "nothing was written");
    run("client set color red --config cluster.toml").expect_success();
    run("cloud-node ready --config cluster.toml --wait 30s").expect_success();
}
