//! Tests with three nodes in separate network namespaces. Users without the admin token connect from other machines,
//! and partitions are made at the kernel level.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use image_cloud_base::time::now;
use testkit::namespaces::{self, Machines, NODES, address, name, on};
use testkit::{picture, wait_for};

#[track_caller]
fn done(output: &Output, stdout: &str) {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end(), stdout);
}

/// Waits until a client of these nodes reports no quorum, and asserts that it never reports success.
async fn no_quorum(machines: &Machines, nodes: &[u16], arguments: &[&str]) {
    wait_for("it says that there is no quorum", async || {
        let output = machines.client(nodes, arguments);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_ne!(output.status.code(), Some(0), "a minority said that it had done it: {said}");
        (output.status.code() == Some(4) && said.contains("no quorum")).then_some(())
    })
    .await;
}

/// A partitioned minority reports "no quorum" and never success, while the majority stays available. All replicas
/// converge after healing.
#[test]
fn a_cut_cable_leaves_a_minority_that_says_so_and_is_healed() {
    namespaces::test(module_path!(), "a_cut_cable_leaves_a_minority_that_says_so_and_is_healed", async || {
        let mut machines = Machines::start(Duration::ZERO, Path::new(env!("CARGO_BIN_EXE_cloud-node")), "");
        let leader = machines.settled().await.node.0;
        done(&machines.client(&NODES, &["set", "color", "blue"]), "");
        let others: Vec<u16> = NODES.into_iter().filter(|node| *node != leader).collect();

        // Isolate the leader. The other two nodes elect a new one and continue.
        machines.pull(&[leader]);
        no_quorum(&machines, &[leader], &["set", "color", "lost"]).await;
        no_quorum(&machines, &[leader], &["get", "color"]).await;
        done(&machines.client(&[leader], &["get", "color", "--stale"]), "blue");
        wait_for("the majority goes on", async || {
            machines.client(&others, &["set", "color", "red"]).status.success().then_some(())
        })
        .await;
        done(&machines.client(&NODES, &["get", "color"]), "red");
        machines.pull(&[]);
        machines.settled().await;
        machines.replicas_are_equal().await;
        done(&machines.client(&NODES, &["get", "color"]), "red");

        // Isolate two nodes, so that there is no quorum and no request succeeds. A write that the leader accepted
        // before detecting this may commit later, and the client's error says that.
        machines.pull(&others);
        no_quorum(&machines, &NODES, &["set", "shape", "lost"]).await;
        for node in &others {
            no_quorum(&machines, &[*node], &["set", "shape", "lost"]).await;
        }
        machines.pull(&[]);
        machines.settled().await;
        done(&machines.client(&NODES, &["set", "shape", "round"]), "");
        done(&machines.client(&NODES, &["get", "shape"]), "round");
        done(&machines.client(&NODES, &["get", "color"]), "red");
        machines.replicas_are_equal().await;
    });
}

/// As documented in docs/sharing.md, a user with `ca.pem` and an invitation can seal, share and view images through any
/// node without the admin token. Requests that need the token are rejected immediately.
#[test]
fn people_with_an_invitation_share_pictures_at_every_node() {
    namespaces::test(module_path!(), "people_with_an_invitation_share_pictures_at_every_node", async || {
        let mut machines = Machines::start(Duration::ZERO, Path::new(env!("CARGO_BIN_EXE_cloud-node")), "");
        machines.settled().await;
        let run = |name: &str, node: u16, arguments: &str| {
            let output = machines.client_of(name, node, arguments);
            let said = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success(), "{name} at node {node}: client {arguments}: {said}");
            String::from_utf8(output.stdout).unwrap()
        };
        let [alice, bob] = ["alice", "bob"].map(|name| {
            let home = machines.home_of(name);
            let invited = machines.client(&NODES, &["invite"]);
            let invitation = home.join("invitation.txt");
            fs::write(&invitation, invited.stdout).unwrap();
            fs::set_permissions(&invitation, fs::Permissions::from_mode(0o600)).unwrap();
            run(name, 2, &format!("register {name} --invitation-file invitation.txt"));
            home
        });
        let photo = picture(1);
        fs::write(alice.join("photo.png"), &photo).unwrap();
        for node in NODES {
            let (locked, local) = (format!("locked-{node}.png"), format!("local-{node}.png"));
            run("alice", node, &format!("encrypt photo.png --owner alice --to bob=3 -o {locked}"));
            run("alice", node, &format!("encrypt photo.png --owner alice --to bob=1 --local -o {local}"));
            run("alice", node, &format!("label photo.png --to bob --quota 1 -o labelled-{node}.png"));
            for file in [&locked, &local] {
                fs::copy(alice.join(file), bob.join(file)).unwrap();
                run("bob", node, &format!("view {file} -o {file}.opened"));
                assert_eq!(fs::read(bob.join(format!("{file}.opened"))).unwrap(), photo);
            }
            run("bob", node, &format!("lease {locked} --views 1 --for 1h"));
            run("bob", node, &format!("view {locked} --offline -o leased-{node}.png"));
            assert!(run("bob", node, &format!("rights {locked}")).contains('1'));
            for command in ["rights", "views"] {
                assert!(run("alice", node, &format!("{command} {locked}")).contains("bob"), "{command}");
            }
            run("alice", node, &format!("audit verify {locked}"));
            run("alice", node, &format!("grant {locked} bob --views 2"));
            run("alice", node, &format!("quota {locked} bob --views 2"));
            run("alice", node, &format!("expire {locked} --in 7d"));
            run("alice", node, &format!("returns {locked} --allow"));
            run("alice", node, &format!("revoke {locked} bob"));
            assert_eq!(
                machines.client_of("bob", node, &format!("view {locked} -o denied-{node}.png")).status.code(),
                Some(5)
            );
            for command in ["images", "users", "whoami"] {
                run("alice", node, command);
            }
            for command in ["set color blue", "get color", "list", "status", "encrypt photo.png", "fail 1 --for 1s"] {
                let begun = now();
                let output = machines.client_of("alice", node, command);
                let (said, took) = (String::from_utf8_lossy(&output.stderr).into_owned(), now().since(begun));
                assert_eq!(output.status.code(), Some(5), "client {command}: {said}");
                assert!(
                    said.contains("admin token") && took < Duration::from_secs(5),
                    "client {command}: {said} {took:?}"
                );
            }
        }
        // Kill the only node that Alice ever specified. Her client has saved the other addresses.
        machines.kill(2);
        for output in [machines.client_at_home("alice", "whoami"), machines.client_of("alice", 2, "whoami")] {
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
    });
}

/// Host names are resolved on every connection, so a node is found again after its IP address changes. An unresponsive
/// resolver is reported and blocks nothing.
#[test]
fn nodes_are_found_by_name_wherever_that_leads() {
    namespaces::test(module_path!(), "nodes_are_found_by_name_wherever_that_leads", async || {
        let program = Path::new(env!("CARGO_BIN_EXE_cloud-node"));
        let mut machines = Machines::configure(Duration::ZERO, program, "", name);
        machines.know(&[(1, "10.77.0.1")]);
        machines.spawn(1);
        wait_for("it says what it waits for", async || {
            machines.said(1).contains("node-2.example has no address: the resolver has not answered yet").then_some(())
        })
        .await;
        let took = machines.stop(1);
        assert!(took < Duration::from_secs(10), "it waited for the resolver: {took:?}");

        machines.know(&[(1, "10.77.0.1"), (2, "10.77.0.2"), (3, "10.77.0.3")]);
        NODES.into_iter().for_each(|node| machines.spawn(node));
        machines.settled().await;
        done(&machines.client(&NODES, &["set", "color", "blue"]), "");

        machines.kill(3);
        machines.renumber(3);
        machines.know(&[(1, "10.77.0.1"), (2, "10.77.0.2"), (3, "10.77.1.3")]);
        machines.spawn(3);
        machines.settled().await;
        done(&machines.client(&[3], &["get", "color"]), "blue");
        machines.replicas_are_equal().await;
    });
}

/// Alice and Bob are on separate machines. They first connect directly, and then only through a relay on the third
/// machine.
#[test]
fn a_picture_crosses_from_machine_to_machine() {
    namespaces::test(module_path!(), "a_picture_crosses_from_machine_to_machine", async || {
        let machines = Machines::start(Duration::ZERO, Path::new(env!("CARGO_BIN_EXE_cloud-node")), "");
        machines.settled().await;
        let homes = ["alice", "bob"].map(|name| machines.home_of(name));
        let client = |machine: u16, arguments: &str| {
            let home = &homes[usize::from(machine) - 1];
            let mut client = on(machine, env!("CARGO_BIN_EXE_client"));
            client.args(arguments.split_whitespace()).args(["--ca", "ca.pem", "--nodes", &address(3)]);
            for name in ["CLOUD_KEYS", "CLOUD_NODES", "XDG_DATA_HOME", "RUST_LOG"] {
                client.env_remove(name);
            }
            client.env("HOME", home).current_dir(home).stdin(Stdio::null());
            client
        };
        // Retry, because on a loaded machine a node may take over a second to respond, or Alice may not have connected
        // to the relay yet.
        let run = async |machine: u16, arguments: &str| {
            wait_for(&format!("client {arguments}"), async || {
                let output = client(machine, arguments).output().unwrap();
                let said = String::from_utf8_lossy(&output.stderr).into_owned();
                assert!(matches!(output.status.code(), Some(0 | 4)), "client {arguments}: {said}");
                output.status.success().then_some(())
            })
            .await;
        };
        for (machine, name) in [(1, "alice"), (2, "bob")] {
            let invitation = homes[usize::from(machine) - 1].join("invitation.txt");
            fs::write(&invitation, machines.client(&NODES, &["invite"]).stdout).unwrap();
            fs::set_permissions(&invitation, fs::Permissions::from_mode(0o600)).unwrap();
            run(machine, &format!("register {name} --invitation-file invitation.txt")).await;
        }
        fs::write(homes[0].join("photo.png"), picture(1)).unwrap();
        run(1, "share --no-keep photo.png --to bob=3").await;
        let log = homes[0].join("serve.log");
        let mut serve = client(1, "serve --page-port 0");
        let mut serving = serve.stdout(Stdio::null()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        wait_for("alice is here", async || {
            fs::read_to_string(&log).unwrap().contains("alice is here for others, at 10.77.0.1:").then_some(())
        })
        .await;
        run(2, "fetch 1 -o direct/").await;
        for (machine, other) in [(1, 2), (2, 1)] {
            let mut cut = on(machine, "ip");
            assert!(cut.args(["route", "add", "blackhole", &address(other)]).status().unwrap().success());
        }
        run(2, "fetch 1 -o joined/").await;
        serving.kill().unwrap();
        serving.wait().unwrap();
        for directory in ["direct", "joined"] {
            let fetched = fs::read(homes[1].join(directory).join("locked_photo.png")).unwrap();
            assert!(fetched == fs::read(homes[0].join("locked_photo.png")).unwrap(), "{directory}");
        }
    });
}
