//! Tests of `cloud-node up` and related commands: crashed nodes are restarted, stopped nodes stay down, and no process
//! is left behind.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures::future::join_all;
use image_cloud_admin::node_runner::NodeProcesses;
use image_cloud_admin::node_runner::control_socket::{RunnerControlRequest, send_request};
use image_cloud_base::time::now;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::reported_settings::{NODE_SETTINGS, ReportedSettings};
use testkit::node_runner::{ClusterShutdownGuard, cloud_node, cloud_node_async, is_listening, pid};
use testkit::program::{CommandOutcome, Program, quote};
use testkit::signals::{Signal, send_signal};
use testkit::{RELAXED_TIMINGS, TestCluster, wait_for};

async fn simulates_failures(cluster: &TestCluster) -> bool {
    let response = testkit::http::get(cluster.url(1) + "/api/v1/status").await.unwrap();
    let settings: ReportedSettings = serde_json::from_slice(response.headers()[NODE_SETTINGS].as_bytes()).unwrap();
    settings.random_failures.unwrap()
}

#[tokio::test]
async fn node_restarts_after_a_crash_and_for_a_new_link_address() {
    let cluster = TestCluster::configure(1, RELAXED_TIMINGS);
    let _guard = ClusterShutdownGuard(&cluster);
    // The node must not inherit these addresses, which are swapped.
    let variables = [
        ("CLOUD_LISTEN", cluster.peer_address(1).to_string()),
        ("CLOUD_PEER_LISTEN", cluster.http_address(1).to_string()),
    ];
    cluster.command("cloud-node up -d").envs(variables).run().expect_success();
    assert!(!simulates_failures(&cluster).await);
    let first = wait_for("the node is ready", async || pid(&cluster, 1)).await;
    send_signal(first, Signal::KILL);
    let second = wait_for("the node restarts", async || pid(&cluster, 1).filter(|pid| *pid != first)).await;

    let (code, output) = cloud_node(&cluster, "up -d --link-address https://photos.example");
    assert!(code == 0 && output.contains("share links: https://photos.example/"), "{output}");
    assert!(output.contains("point photos.example to") && output.contains("ports 80 and 443 "), "{output}");
    assert_ne!(wait_for("the node is ready", async || pid(&cluster, 1)).await, second);
    assert!(cloud_node(&cluster, "config 1").1.contains("https://photos.example"));
    assert!(fs::read_to_string(cluster.directory().join("data/Caddyfile")).unwrap().contains("photos.example"));
}

#[tokio::test]
async fn options_reach_the_background_runner_and_its_node() {
    let cluster = TestCluster::configure(1, &format!("{RELAXED_TIMINGS}[failures]\nprobability = 0.0\n"));
    let _guard = ClusterShutdownGuard(&cluster);
    // Only `--data` leads to the directory that the guard and `pid` use.
    let config = fs::read_to_string(cluster.directory().join("cluster.toml")).unwrap();
    let (_data_setting, other_settings) = config.split_once('\n').unwrap();
    fs::write(cluster.home().join("own.toml"), other_settings).unwrap();
    let data = cluster.directory().join("data");
    let up = Program::new("cloud-node up --detach --no-auto-restart --failures --config own.toml", cluster.home());
    up.arg("--data").arg(&data).run().expect_success();
    assert!(data.join("node-1").exists());
    assert!(simulates_failures(&cluster).await);
    let ports = Program::new("cloud-node ports --config own.toml --data", cluster.home()).arg(&data);
    assert_eq!(ports.run().code, Some(1), "the directory of a running node is locked");

    // The dashboard kills nodes with this request.
    let kill = RunnerControlRequest::Kill(NodeId(1));
    let mut lines = Vec::new();
    let reply = send_request(&data.join("run"), &kill, |line| lines.push(line.to_owned())).await;
    assert_eq!(reply.unwrap(), Some(true));
    assert_eq!(lines, ["node 1 was killed and will not be restarted"]);
    wait_for("the runner leaves the node down", async || {
        fs::read_to_string(data.join("run/nodes.log")).unwrap().contains("not restarting").then_some(())
    })
    .await;
}

/// If `down` runs during a rolling restart, no node is started again.
#[tokio::test]
async fn down_aborts_rolling_restart() {
    let cluster = TestCluster::configure(3, "");
    let _guard = ClusterShutdownGuard(&cluster);
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    let run_down = async {
        let read_log = || std::fs::read_to_string(cluster.directory().join("data/run/nodes.log")).unwrap();
        wait_for("a node stops", async || read_log().contains(", stopping").then_some(())).await;
        cloud_node_async(&cluster, "down").await
    };
    let ((restart_code, output), (down_code, _)) = tokio::join!(cloud_node_async(&cluster, "restart all"), run_down);
    // The message depends on whether `down` arrives before or after the node restarts.
    let has_reason =
        output.contains("all nodes are shutting down") || output.contains("was stopped before it became ready");
    assert!((restart_code, down_code) == (1, 0) && has_reason, "{output}");
    assert!((1..=3).all(|node| !is_listening(&cluster, node)));
}

/// Without the variables, the suggested `cloud-node down` would stop the default cluster instead.
#[test]
fn next_commands_name_the_cluster_that_was_started() {
    let cluster = TestCluster::configure(1, "");
    let _guard = ClusterShutdownGuard(&cluster);
    let data = cluster.directory().join("data");
    let (code, output) = cloud_node(&cluster, &format!("up --detach --data {}", quote(&data)));
    assert!(code == 0 && output.contains(&format!("set CLOUD_DATA to {}", data.display())), "{output}");
    assert!(!cloud_node(&cluster, "up --detach").1.contains("CLOUD_DATA"));
}

#[test]
#[cfg_attr(windows, ignore = "needs cp")]
fn up_fails_in_a_copy_of_a_running_cluster() {
    let cluster = TestCluster::configure(1, "");
    let _guard = ClusterShutdownGuard(&cluster);
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    // The exit code is ignored, because `cp` may skip the socket, or a file that the node has just renamed.
    Program::at("cp", cluster.directory()).words("-a data copy").output();
    let (code, output) = cloud_node(&cluster, &format!("up --data {}", quote(cluster.directory().join("copy"))));
    assert!(code == 1 && output.contains("is a copy") && !output.contains("reset"), "{output}");

    // With another incarnation, the directory is that of a replaced node.
    let identity = "format = 9\nnode = 1\nincarnation = \"0000000000000001\"\n";
    fs::write(cluster.directory().join("copy/node-1/node.toml"), identity).unwrap();
    let (_, output) = cloud_node(&cluster, &format!("up --data {}", quote(cluster.directory().join("copy"))));
    assert!(output.contains("node 1 is already running") && !output.contains("is a copy"), "{output}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs sh, and binaries without a signature")]
fn printed_commands_replace_an_old_build() {
    let cluster = TestCluster::configure(1, "");
    let _guard = ClusterShutdownGuard(&cluster);
    let shell = |script: &str| {
        let outcome = Program::at("sh", cluster.directory()).args(["-ec", script]).run();
        assert_eq!(outcome.code, Some(0));
        outcome.stderr
    };
    assert!(!cloud_node(&cluster, "up --detach --failures").1.contains("another build"));
    // The first build has another path than the runner. The second replaces the first.
    for (edit, expected_step) in [("first", "up --detach --failures"), ("second", "restart 1")] {
        shell(&format!("rm -f 'my node'; cp {} 'my node'; echo {edit} >>'my node'", quote(&cluster.binary)));
        let output = shell("'./my node' up");
        assert!(output.contains("node 1 still runs another build") && output.contains(expected_step), "{output}");
        let steps: Vec<&str> = output.lines().filter(|line| line.starts_with("  ")).collect();
        shell(&steps.join("\n"));
        assert!(!shell("'./my node' up").contains("another build"));
    }
    assert!(cloud_node(&cluster, "restart all").1.contains("another build"));
}

#[tokio::test]
async fn generated_cluster_uses_the_edits_of_both_files() {
    let cluster = TestCluster::configure(2, "[jobs]\nworkers = 1\n");
    let _guard = ClusterShutdownGuard(&cluster);
    let run = |arguments: &str| Program::new("cloud-node", cluster.directory()).words(arguments).run();
    let edit = |file: &str, old: u32, new: u32| {
        let path = cluster.directory().join(file);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(path, text.replace(&format!("workers = {old}"), &format!("workers = {new}"))).unwrap();
    };
    let workers = async || cluster.wait_for_status(1).await.workers;
    run("up --detach -n 1").expect_success();
    assert!(is_listening(&cluster, 1) && !is_listening(&cluster, 2));

    edit("cluster.toml", 1, 2);
    run("restart all --yes --config cluster.toml").expect_success();
    assert_eq!(workers().await, 2);

    run("down").expect_success();
    edit("cluster.toml", 2, 3);
    edit("data/run/cluster.toml", 2, 4);
    run("up --detach").expect_failure(2, "make jobs.workers the same");
    edit("cluster.toml", 3, 2);
    run("up --detach").expect_success();
    assert_eq!(workers().await, 4);
    assert!(run("config").stderr.contains("overrides jobs.workers"));
}

#[tokio::test]
async fn killing_runner_stops_its_nodes() {
    let cluster = TestCluster::configure(1, "");
    let mut runner = cluster.command("cloud-node up").spawn();
    wait_for("the node is listening", async || is_listening(&cluster, 1).then_some(())).await;
    runner.kill();
    wait_for("the node has exited", async || (!is_listening(&cluster, 1)).then_some(())).await;
}

/// A request sent before the cluster has formed immediately reports which nodes are missing.
#[tokio::test]
async fn job_before_bootstrap_reports_missing_nodes() {
    let cluster = TestCluster::configure(3, "");
    let _guard = ClusterShutdownGuard(&cluster);
    assert_eq!(cloud_node(&cluster, "up --nodes 1 --detach").0, 0);
    let client = cluster.client_command("1 5").timeout(Duration::from_secs(10)).spawn();
    let line = client.stderr_line("").await;
    assert!(line.contains("waiting for node 2, node 3"), "{line}");
}

#[tokio::test]
async fn externally_started_nodes_are_not_managed() {
    let mut cluster = TestCluster::configure(3, "");
    (1..=2).for_each(|id| cluster.spawn(id));
    wait_for("both nodes are listening", async || {
        (is_listening(&cluster, 1) && is_listening(&cluster, 2)).then_some(())
    })
    .await;
    {
        let _guard = ClusterShutdownGuard(&cluster);
        let (code, output) = cloud_node(&cluster, "up --detach");
        assert!(code == 0 && output.contains("node 1 is already running on"), "{output}");
        assert!(output.contains("node 3 ready on"), "{output}");
        for command in ["down 1", "restart 1"] {
            assert_eq!(cloud_node(&cluster, command).0, 1, "the runner must not manage an externally started node");
        }

        assert_coordinator_is_restarted_last(&cluster).await;

        // `wait_until_stable` would not accept node 3 as coordinator, because the runner started it.
        assert_eq!(cloud_node(&cluster, "ready --wait 30s").0, 0);

        // Without node 2, a restart of node 1 would break quorum, so only `--yes` gets the request to the runner.
        cluster.signal(2, Signal::KILL);
        wait_for("the restart is rejected", async || {
            let (code, output) = cloud_node(&cluster, "restart 1");
            (code == 1 && output.contains("would break quorum")).then_some(())
        })
        .await;
        assert!(cloud_node(&cluster, "restart 1 --yes").1.contains("not started by this runner"));
    }
    assert!(is_listening(&cluster, 1) && !is_listening(&cluster, 3));
}

/// A rolling restart ends at the first node that the runner does not manage, which shows the order.
async fn assert_coordinator_is_restarted_last(cluster: &TestCluster) {
    // The coordinator can change during an attempt.
    wait_for("the restart begins with a follower", async || {
        let coordinator = cluster.status(1).await?.coordinator?.node.0;
        let follower = if coordinator == 1 { 2 } else { 1 };
        let (_, output) = cloud_node(cluster, &format!("restart {coordinator} {follower} --yes"));
        let expected = format!("node {follower} is already running on {} ", cluster.http_address(follower));
        output.starts_with(&expected).then_some(())
    })
    .await;
}

/// A process that ignores SIGTERM is killed after the grace period.
#[test]
#[cfg_attr(windows, ignore = "needs sh")]
fn process_ignoring_sigterm_is_killed_after_timeout() {
    let mut processes = NodeProcesses::default();
    let node = NodeId(1);
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' TERM; echo; while :; do sleep 0.1; done"]).stdout(Stdio::piped());
    let child = processes.start(node, &mut command).unwrap();
    // The process writes this byte once its trap is installed.
    child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    let start = now();
    assert_eq!(processes.stop_all(Duration::from_millis(300)), [node]);
    assert!(now().since(start) < Duration::from_secs(10) && processes.running().is_empty());
}

#[test]
#[cfg_attr(windows, ignore = "needs sh")]
fn killed_process_never_sees_its_input_close() {
    let mut processes = NodeProcesses::default();
    let node = NodeId(1);
    for attempt in 0..200 {
        let mut command = Command::new("sh");
        command.args(["-c", "echo; read line; echo closed"]).stdout(Stdio::piped());
        let mut output = processes.start(node, &mut command).unwrap().stdout.take().unwrap();
        output.read_exact(&mut [0]).unwrap();
        processes.kill(node).unwrap();
        assert_eq!(std::io::read_to_string(output).unwrap(), "", "attempt {attempt}");
    }
}

/// If another process holds the ports, the command reports the conflict and the runner exits.
#[tokio::test(flavor = "multi_thread")]
async fn port_in_use_is_reported() {
    let cluster = TestCluster::configure(3, "");
    let _listeners: Vec<_> = (1..=3).map(|id| TcpListener::bind(cluster.http_address(id)).unwrap()).collect();
    let (code, output) = cloud_node(&cluster, "up --detach");
    let expected = format!("cannot start node 2: address {} is in use", cluster.http_address(2));
    assert!(code == 4 && output.contains(&expected), "{output}");
    wait_for("the runner has exited", async || {
        cloud_node(&cluster, "down").1.contains("No nodes started by `cloud-node up` are running").then_some(())
    })
    .await;
}

/// A single taken port fails the whole first start, and leaves nothing that would outlast `cloud-node ports`.
#[test]
fn failed_first_start_leaves_no_nodes_and_no_generated_file() {
    let cluster = TestCluster::configure(3, "");
    let _guard = ClusterShutdownGuard(&cluster);
    let _listener = TcpListener::bind(cluster.peer_address(2)).unwrap();
    let (code, output) = cloud_node(&cluster, "up -n 2 --detach");
    assert!(code == 4 && output.contains("`cloud-node ports`") && !output.contains("next:"), "{output}");
    assert!(output.contains(&format!("address {} is in use", cluster.peer_address(2))), "{output}");
    for leftover in ["data/run/cluster.toml", "data/node-1"] {
        assert!(!cluster.directory().join(leftover).exists(), "{leftover}");
    }
}

#[test]
fn moved_cluster_keeps_its_data() {
    let cluster = TestCluster::configure(2, "");
    let _guard = ClusterShutdownGuard(&cluster);
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    assert!(cluster.client_command("set color red").output().status.success());
    assert_eq!(cloud_node(&cluster, "ports").0, 1, "running nodes must keep their addresses");
    for command in ["down", "ports", "up --detach"] {
        assert_eq!(cloud_node(&cluster, command).0, 0);
    }
    assert!(!is_listening(&cluster, 1));
    assert_eq!(cluster.client_command("get color").run().stdout.trim(), "red");
}

/// Two clusters on one machine share the default ports, so the client must not write to the wrong one.
#[tokio::test(flavor = "multi_thread")]
async fn client_rejects_foreign_cluster_on_same_port() {
    let cluster = TestCluster::configure(1, "");
    assert_eq!(cloud_node(&cluster, "up --detach").0, 0);
    assert_eq!(cloud_node(&cluster, "down").0, 0);
    let other = TestCluster::single("").await;
    let config_path = cluster.directory().join("cluster.toml");
    let [own_address, foreign_address] = [&cluster, &other].map(|cluster| cluster.http_address(1).to_string());
    fs::write(&config_path, fs::read_to_string(&config_path).unwrap().replace(&own_address, &foreign_address)).unwrap();
    let (code, _, output) = cluster.run_client("set color red").await;
    assert!(code == 5 && output.contains("belongs to a different cluster"), "{code} {output}");
    assert_eq!(other.run_client("get color").await.0, 3, "the other cluster must not be written to");
}

#[tokio::test]
#[cfg_attr(windows, ignore = "a directory with open files cannot be moved")]
async fn runner_exits_when_any_part_of_its_data_is_gone() {
    let cases = [("data", false), ("data/run", false), ("data/node-1", false), ("data/node-1", true)];
    // Each case mostly waits for a periodic check, so they run together.
    let checks = cases.map(async |(part, leaves_directory)| {
        let cluster = TestCluster::configure(1, "");
        let _guard = ClusterShutdownGuard(&cluster);
        let runner = cluster.command("cloud-node up").spawn();
        runner.stderr_line("press Ctrl-C").await;

        fs::rename(cluster.directory().join(part), cluster.directory().join("trash")).unwrap();
        if leaves_directory {
            fs::create_dir(cluster.directory().join(part)).unwrap();
        }
        let (code, _, log) = CommandOutcome::from(runner.wait_async().await).into_parts();
        assert_eq!(code, 1, "{part}: {log}");
        assert!(log.contains("was deleted or moved"), "{part}: {log}");
        assert!(!is_listening(&cluster, 1), "{part}");
        assert!(log.contains("which otherwise starts"), "{part}: {log}");
        assert_eq!(cluster.directory().join("data/node-1/node.toml").exists(), part == "data/run", "{part}");
    });
    join_all(checks).await;
}

/// Three nodes must fit into a lab server's limit of 256 threads, however many workers they have.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn idle_node_has_no_thread_per_worker() {
    let cluster = TestCluster::single("[jobs]\nworkers = 100\n").await;
    assert_eq!(cluster.wait_for_status(1).await.workers, 100);
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.pids()[0])).unwrap().count();
    assert!(threads < 256 / 3, "{threads} threads");
}
