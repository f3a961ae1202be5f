//! Tests for configuring nodes through `NODE_ID` and related environment variables, and for `cloud-node config`.

use std::fs;

use serde_json::{Value, json};
use testkit::TestCluster;
use testkit::program::Program;

/// Builds a `cloud-node` command that runs in the cluster's directory with the given environment variables.
fn cloud_node(cluster: &TestCluster, env_vars: &[(&str, &str)], arguments: &str) -> Program {
    Program::new("cloud-node", cluster.directory()).words(arguments).envs(env_vars.iter().copied())
}

/// Three nodes form a cluster without a configuration file, and `cloud-node config` prints an equivalent one.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_starts_from_env_vars_alone() {
    let mut cluster = TestCluster::without_config_file(3);
    let mut config = String::new();
    for id in 1..=3 {
        let peer_urls =
            (1..=3).filter(|other| *other != id).map(|other| (other.to_string(), json!(cluster.url(other))));
        let (node, port) = (id.to_string(), cluster.http_address(id).port().to_string());
        let peers = Value::Object(peer_urls.collect()).to_string();
        let timings = [("HEARTBEAT_MS", "120"), ("ELECTION_MIN_MS", "900"), ("ELECTION_MAX_MS", "1600")];
        let env_vars = [&[("NODE_ID", &*node), ("PORT", &*port), ("PEERS_JSON", &*peers)][..], &timings].concat();
        cluster.spawn_with_command(id, cloud_node(&cluster, &env_vars, ""));
        config = cloud_node(&cluster, &env_vars, "config").run().stdout;
    }
    cluster.wait_until_stable().await;
    fs::write(cluster.directory().join("cluster.toml"), config).unwrap();
    cluster.run_client_ok("set color blue").await;

    // Restart a node with the printed configuration.
    cluster.stop(2).await;
    cluster.spawn_with_command(2, cloud_node(&cluster, &[], "2 --config cluster.toml"));
    cluster.wait_until_stable().await;
    assert_eq!(cluster.run_client("get color").await.1.trim(), "blue");
    assert_eq!(cluster.log(3).matches("HEARTBEAT_MS=120").count(), 1, "each variable should be logged once");
}

/// A node ID argument or a flag overrides the environment, and ignored variables are reported.
#[test]
fn node_id_argument_and_flags_override_env_vars() {
    let cluster = TestCluster::without_config_file(3);
    let (code, _, stderr) = cloud_node(&cluster, &[("PORT", "invalid")], "").run().into_parts();
    assert!(code == 2 && stderr.contains("<NODE>") && stderr.contains("Usage"), "{stderr}");
    let (code, _, stderr) = cloud_node(&cluster, &[("PORT", "invalid"), ("PEERS_JSON", "{")], "").run().into_parts();
    assert!(code == 2 && stderr.contains("PEERS_JSON is set but NODE_ID is not"), "{stderr}");
    let (code, config, _) = cloud_node(&cluster, &[("CLOUD_WORKERS", "")], "config").run().into_parts();
    assert!(code == 0 && config.contains("workers = 0 "), "an empty variable should be treated as unset: {config}");

    let node_2_env = [("NODE_ID", "2"), ("PORT", "21102"), ("HEARTBEAT_MS", "90")];
    let (code, config, stderr) = cloud_node(&cluster, &node_2_env, "config 1 --workers 3").run().into_parts();
    assert!(code == 0 && stderr.contains("NODE_ID=2, PORT=21102: the command line specifies node 1"), "{stderr}");
    assert!(config.contains("raft_heartbeat_ms = 400 ") && !config.contains("21102"), "{config}");

    let (code, config, stderr) =
        cloud_node(&cluster, &node_2_env, "config --listen 127.0.0.1:21103 -o json").run().into_parts();
    assert!(code == 0 && stderr.contains("ignoring PORT=21102: --listen specifies 127.0.0.1:21103"), "{stderr}");
    let config: Value = serde_json::from_str(&config).unwrap();
    let node = json!({"value": {"id": 2, "http": "127.0.0.1:21103"}, "origin": "--listen"});
    assert_eq!(config["nodes.2"], node);
    assert_eq!(config["election.raft_heartbeat_ms"], json!({"value": 90, "origin": "HEARTBEAT_MS"}));
    assert_eq!(config["secrets"], json!({"value": null, "origin": "default"}));

    let (code, _, stderr) = cloud_node(&cluster, &[("NODE_ID", "1"), ("PEERS_JSON", "{2:x}")], "").run().into_parts();
    assert!(code == 2 && stderr.starts_with("error: PEERS_JSON: "), "{stderr}");
}

/// The help lists the `CLOUD_` variables, so a new one fails here until it has a row.
#[test]
fn every_flag_and_variable_overrides_its_setting() {
    let node = json!({"id": 1, "http": "127.0.0.1:21103", "peer": "127.0.0.1:21104"});
    let overrides = [
        ("--listen", "CLOUD_LISTEN", "127.0.0.1:21103", "nodes.1", node.clone()),
        ("--peer-listen", "CLOUD_PEER_LISTEN", "127.0.0.1:21104", "nodes.1", node),
        ("--data", "CLOUD_DATA", "disk", "data", json!("disk")),
        ("--secrets", "CLOUD_SECRETS", "bundle", "secrets", json!("bundle")),
        ("--insecure-http", "CLOUD_INSECURE_HTTP", "true", "http.tls", json!("never")),
        ("--strategy", "CLOUD_STRATEGY", "raft", "election.strategy", json!("raft")),
        ("--workers", "CLOUD_WORKERS", "5", "jobs.workers", json!(5)),
        ("--simulated-delay", "CLOUD_SIMULATED_DELAY_MS", "6", "jobs.simulated_delay_ms", json!(6)),
        ("--failures", "CLOUD_FAILURES", "true", "failures.random", json!(true)),
        ("--cover", "CLOUD_COVER", "cover.png", "jobs.cover", json!("cover.png")),
    ];
    let directory = tempfile::tempdir().unwrap();
    let file = "data = 'a'\nsecrets = 'b'\n[jobs]\nworkers = 1\nsimulated_delay_ms = 2\ncover = 'c'\n";
    fs::write(directory.path().join("cluster.toml"), file).unwrap();
    let command = || Program::new("cloud-node config 1 -o json", directory.path());

    let help = command().arg("--help").run().stdout;
    let without_setting = ["CLOUD_CONFIG", "CLOUD_SEED"];
    assert_eq!(help.matches("CLOUD_").count(), overrides.len() + without_setting.len(), "{help}");

    let mut with_flags = command();
    let mut with_variables = command();
    for (flag, variable, text, ..) in &overrides {
        with_variables = with_variables.env(variable, text);
        with_flags = with_flags.arg(flag);
        let is_switch = *text == "true";
        if !is_switch {
            with_flags = with_flags.arg(text);
        }
    }
    let from_flags: Value = serde_json::from_str(&with_flags.run().stdout).unwrap();
    let from_variables: Value = serde_json::from_str(&with_variables.run().stdout).unwrap();
    for (flag, variable, _, key, value) in overrides {
        for (origin, setting) in [(flag, &from_flags[key]), (variable, &from_variables[key])] {
            assert_eq!(setting["value"], value, "{origin}");
            assert!(setting["origin"].as_str().unwrap().contains(origin), "{origin}: {setting}");
        }
    }
}
