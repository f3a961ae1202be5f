//! Tests with three nodes in separate network namespaces. Users without the admin token connect from other machines,
//! and partitions are made at the kernel level.

use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use image_cloud_base::time::now;
use testkit::files::write_private;
use testkit::namespaces::{self, NODES, NetworkNamespaceCluster, address, command_on, hostname};
use testkit::{test_png, wait_for};

#[track_caller]
fn assert_success(output: &Output, stdout: &str) {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end(), stdout);
}

/// Waits until a client of these nodes reports no quorum, and asserts that it never reports success.
async fn wait_for_no_quorum(machines: &NetworkNamespaceCluster, nodes: &[u16], arguments: &[&str]) {
    wait_for("the client reports no quorum", async || {
        let output = machines.run_client(nodes, arguments);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_ne!(output.status.code(), Some(0), "a minority reported success: {stderr}");
        (output.status.code() == Some(4) && stderr.contains("no quorum")).then_some(())
    })
    .await;
}

/// A partitioned minority reports "no quorum" and never success, while the majority stays available. All replicas
/// converge after healing.
#[test]
fn partitioned_minority_reports_no_quorum_and_heals() {
    namespaces::run_test(module_path!(), "partitioned_minority_reports_no_quorum_and_heals", async || {
        let mut machines =
            NetworkNamespaceCluster::start(Duration::ZERO, Path::new(env!("CARGO_BIN_EXE_cloud-node")), "");
        let leader = machines.wait_until_stable().await.node.0;
        assert_success(&machines.run_client(&NODES, &["set", "color", "blue"]), "");
        let followers: Vec<u16> = NODES.into_iter().filter(|node| *node != leader).collect();

        // Isolate the leader. The other two nodes elect a new one and continue.
        machines.disconnect(&[leader]);
        wait_for_no_quorum(&machines, &[leader], &["set", "color", "lost"]).await;
        wait_for_no_quorum(&machines, &[leader], &["get", "color"]).await;
        assert_success(&machines.run_client(&[leader], &["get", "color", "--stale"]), "blue");
        wait_for("the majority accepts writes", async || {
            machines.run_client(&followers, &["set", "color", "red"]).status.success().then_some(())
        })
        .await;
        assert_success(&machines.run_client(&NODES, &["get", "color"]), "red");
        machines.disconnect(&[]);
        machines.wait_until_stable().await;
        machines.wait_for_equal_replicas().await;
        assert_success(&machines.run_client(&NODES, &["get", "color"]), "red");

        // Isolate two nodes, so that there is no quorum and no request succeeds. A write that the leader accepted
        // before detecting this may commit later, and the client's error says that.
        machines.disconnect(&followers);
        wait_for_no_quorum(&machines, &NODES, &["set", "shape", "lost"]).await;
        for node in &followers {
            wait_for_no_quorum(&machines, &[*node], &["set", "shape", "lost"]).await;
        }
        machines.disconnect(&[]);
        machines.wait_until_stable().await;
        assert_success(&machines.run_client(&NODES, &["set", "shape", "round"]), "");
        assert_success(&machines.run_client(&NODES, &["get", "shape"]), "round");
        assert_success(&machines.run_client(&NODES, &["get", "color"]), "red");
        machines.wait_for_equal_replicas().await;
    });
}

/// As documented in docs/sharing.md, a user with `ca.pem` and an invitation can seal, share and view images through any
/// node without the admin token. Requests that need the token are rejected immediately.
#[test]
fn invited_users_can_share_through_any_node() {
    namespaces::run_test(module_path!(), "invited_users_can_share_through_any_node", async || {
        let mut machines =
            NetworkNamespaceCluster::start(Duration::ZERO, Path::new(env!("CARGO_BIN_EXE_cloud-node")), "");
        machines.wait_until_stable().await;
        let run = |name: &str, node: u16, arguments: &str| {
            let output = machines.run_client_as(name, node, arguments);
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{name} via node {node}: client {arguments}: {stderr}");
            String::from_utf8(output.stdout).unwrap()
        };
        let [alice_home, bob_home] = ["alice", "bob"].map(|name| {
            let home = machines.create_home(name);
            let invite_output = machines.run_client(&NODES, &["invite"]);
            let invitation = home.join("invitation.txt");
            write_private(&invitation, invite_output.stdout);
            run(name, 2, &format!("register {name} --invitation-file invitation.txt"));
            home
        });
        let photo = test_png(1);
        fs::write(alice_home.join("photo.png"), &photo).unwrap();
        for node in NODES {
            let (sealed, locally_sealed) = (format!("locked-{node}.png"), format!("local-{node}.png"));
            run("alice", node, &format!("encrypt photo.png --owner alice --to bob=3 -o {sealed}"));
            run("alice", node, &format!("encrypt photo.png --owner alice --to bob=1 --local -o {locally_sealed}"));
            run("alice", node, &format!("label photo.png --to bob --quota 1 -o labelled-{node}.png"));
            for file in [&sealed, &locally_sealed] {
                fs::copy(alice_home.join(file), bob_home.join(file)).unwrap();
                run("bob", node, &format!("view {file} -o {file}.opened"));
                assert_eq!(fs::read(bob_home.join(format!("{file}.opened"))).unwrap(), photo);
            }
            run("bob", node, &format!("lease {sealed} --views 1 --for 1h"));
            run("bob", node, &format!("view {sealed} --offline -o leased-{node}.png"));
            assert!(run("bob", node, &format!("rights {sealed}")).contains('1'));
            for command in ["rights", "views"] {
                assert!(run("alice", node, &format!("{command} {sealed}")).contains("bob"), "{command}");
            }
            run("alice", node, &format!("audit verify {sealed}"));
            run("alice", node, &format!("grant {sealed} bob --views 2"));
            run("alice", node, &format!("quota {sealed} bob --views 2"));
            run("alice", node, &format!("expire {sealed} --in 7d"));
            run("alice", node, &format!("returns {sealed} --allow"));
            run("alice", node, &format!("revoke {sealed} bob"));
            assert_eq!(
                machines.run_client_as("bob", node, &format!("view {sealed} -o denied-{node}.png")).status.code(),
                Some(5)
            );
            for command in ["images", "users", "whoami"] {
                run("alice", node, command);
            }
            for command in ["set color blue", "get color", "list", "status", "encrypt photo.png", "fail 1 --for 1s"] {
                let start = now();
                let output = machines.run_client_as("alice", node, command);
                let (stderr, elapsed) = (String::from_utf8_lossy(&output.stderr).into_owned(), now().since(start));
                assert_eq!(output.status.code(), Some(5), "client {command}: {stderr}");
                assert!(
                    stderr.contains("token") && elapsed < Duration::from_secs(5),
                    "client {command}: {stderr} {elapsed:?}"
                );
            }
        }
        // Kill the only node that Alice ever specified. Her client has saved the other addresses.
        machines.kill(2);
        for output in
            [machines.run_client_with_defaults("alice", "whoami"), machines.run_client_as("alice", 2, "whoami")]
        {
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
    });
}

/// Host names are resolved on every connection, so a node is found again after its IP address changes. An unresponsive
/// resolver is reported and blocks nothing.
#[test]
fn host_names_are_resolved_on_each_connection() {
    namespaces::run_test(module_path!(), "host_names_are_resolved_on_each_connection", async || {
        let binary = Path::new(env!("CARGO_BIN_EXE_cloud-node"));
        let mut machines = NetworkNamespaceCluster::configure(Duration::ZERO, binary, "", hostname);
        machines.set_dns_records(&[(1, "10.77.0.1")]);
        machines.spawn(1);
        wait_for("the node logs the pending DNS lookup", async || {
            machines.read_log(1).contains("cannot resolve node-2.example: DNS lookup is still pending").then_some(())
        })
        .await;
        let elapsed = machines.stop(1);
        assert!(elapsed < Duration::from_secs(10), "shutdown blocked on the resolver: {elapsed:?}");

        machines.set_dns_records(&[(1, "10.77.0.1"), (2, "10.77.0.2"), (3, "10.77.0.3")]);
        NODES.into_iter().for_each(|node| machines.spawn(node));
        machines.wait_until_stable().await;
        assert_success(&machines.run_client(&NODES, &["set", "color", "blue"]), "");

        machines.kill(3);
        machines.change_address(3);
        machines.set_dns_records(&[(1, "10.77.0.1"), (2, "10.77.0.2"), (3, "10.77.1.3")]);
        machines.spawn(3);
        machines.wait_until_stable().await;
        assert_success(&machines.run_client(&[3], &["get", "color"]), "blue");
        machines.wait_for_equal_replicas().await;
    });
}

/// Alice and Bob are on separate machines. They first connect directly, and then only through a relay on the third
/// machine.
#[test]
fn image_transfers_directly_and_via_relay() {
    namespaces::run_test(module_path!(), "image_transfers_directly_and_via_relay", async || {
        let machines = NetworkNamespaceCluster::start(Duration::ZERO, Path::new(env!("CARGO_BIN_EXE_cloud-node")), "");
        machines.wait_until_stable().await;
        let homes = ["alice", "bob"].map(|name| machines.create_home(name));
        let client = |machine: u16, arguments: &str| {
            let home = &homes[usize::from(machine) - 1];
            let client = command_on(machine, env!("CARGO_BIN_EXE_client"), home).words(arguments);
            client.args(["--ca", "ca.pem", "--nodes", &address(3)])
        };
        // Retry, because on a loaded machine a node may take over a second to respond, or Alice may not have connected
        // to the relay yet.
        let run = async |machine: u16, arguments: &str| {
            wait_for(&format!("client {arguments}"), async || {
                let output = client(machine, arguments).output();
                let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
                assert!(matches!(output.status.code(), Some(0 | 4)), "client {arguments}: {stderr}");
                output.status.success().then_some(())
            })
            .await;
        };
        for (machine, name) in [(1, "alice"), (2, "bob")] {
            let invitation = homes[usize::from(machine) - 1].join("invitation.txt");
            write_private(&invitation, machines.run_client(&NODES, &["invite"]).stdout);
            run(machine, &format!("register {name} --invitation-file invitation.txt")).await;
        }
        fs::write(homes[0].join("photo.png"), test_png(1)).unwrap();
        run(1, "share --no-keep photo.png --to bob=3").await;
        let mut server = client(1, "serve --page-port 0").spawn();
        server.stderr_line("serving alice's images on 10.77.0.1:").await;
        run(2, "fetch 1 -o direct/").await;
        for (machine, peer) in [(1, 2), (2, 1)] {
            command_on(machine, "ip", &homes[0]).words("route add blackhole").arg(address(peer)).run().expect_success();
        }
        run(2, "fetch 1 -o relayed/").await;
        server.kill();
        for directory in ["direct", "relayed"] {
            let fetched = fs::read(homes[1].join(directory).join("locked_photo.png")).unwrap();
            assert!(fetched == fs::read(homes[0].join("locked_photo.png")).unwrap(), "{directory}");
        }
    });
}
