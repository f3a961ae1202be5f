//! Which secrets `cloud-node init` and `cloud-node key` change.

use std::fs;

use testkit::TestCluster;
use testkit::program::{CommandOutcome, Program};

fn run(cluster: &TestCluster, arguments: &str) -> CommandOutcome {
    let config = cluster.directory().join("cluster.toml");
    Program::new("cloud-node", cluster.home()).words(arguments).env("CLOUD_CONFIG", config).run()
}

fn read_secret(cluster: &TestCluster, name: &str) -> Vec<u8> {
    fs::read(cluster.home().join("bundles").join(name)).unwrap()
}

#[test]
fn renewed_and_added_bundles_keep_the_cluster_key() {
    let cluster = TestCluster::configure(1, "");
    assert!(run(&cluster, "init --out bundles").expect_success().contains("a new cluster of 1 node."));
    let key = read_secret(&cluster, "node-1/cluster.key");
    let certificate = read_secret(&cluster, "node-1/node-1.pem");

    let add = "init --out bundles --add 4=127.0.0.4:8001";
    assert_eq!(run(&cluster, &format!("{add} --config ../cluster.toml")).code, Some(2));
    assert!(run(&cluster, add).expect_success().contains("node 4 (127.0.0.4:8001)"));
    assert_eq!(read_secret(&cluster, "node-4/cluster.key"), key);
    assert_eq!(read_secret(&cluster, "node-1/node-1.pem"), certificate);

    run(&cluster, "init --out bundles --renew").expect_success();
    assert_eq!(read_secret(&cluster, "node-1/cluster.key"), key);
    assert_ne!(read_secret(&cluster, "node-1/node-1.pem"), certificate);
}

#[test]
fn key_commands_use_the_selected_directory() {
    let cluster = TestCluster::configure(2, "");
    run(&cluster, "init --out bundles").expect_success();
    run(&cluster, "key rotate --secrets bundles/node-1").expect_success();
    let new_key = read_secret(&cluster, "node-1/cluster.key");
    assert_ne!(read_secret(&cluster, "node-2/cluster.key"), new_key);
    run(&cluster, "key import bundles/node-1 --out bundles").expect_success();
    assert_eq!(read_secret(&cluster, "node-2/cluster.key"), new_key);

    run(&cluster, "key list --data disk").expect_failure(1, "no cluster key found in disk");
}
