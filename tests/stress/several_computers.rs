//! A cluster on several computers, formed as in the README, while their addresses change.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use testkit::computer::Computer;
use testkit::namespaces::run_test;
use testkit::program::quote;
use testkit::test_png;
use testkit::wait::eventually;

/// Forms a cluster on `servers`, and joins it from `laptop`. Returns the join code.
fn form_cluster([first, others @ ..]: [&mut Computer; 3], laptop: &Computer) -> String {
    first.start("cloud-node create", "");
    let code = first.wait_for_code();
    // The laptop joins while there is only one node, and finds the others later.
    laptop.run("client join", &code).expect_success();
    for (server, id) in others.into_iter().zip(2..) {
        server.start("cloud-node join", &code);
        server.wait_for_log(&format!("Node {id} is a voter"));
    }
    code
}

/// Waits until exactly these nodes, starting with node 1, are Active voters at these hosts.
fn wait_for_members(computer: &Computer, hosts: &[&str]) {
    let query = |line: &str, list: &str, field: &str| -> Option<Vec<Value>> {
        let output: Value = serde_json::from_str(&computer.run(line, "").stdout).ok()?;
        Some(output[list].as_array()?.iter().map(|row| row[field].clone()).collect())
    };
    let addresses: Vec<String> = hosts.iter().map(|host| format!("{host}:8001")).collect();
    eventually(&format!("the members are at {hosts:?}"), || {
        let is_recorded = query("client members -o json", "members", "address")? == addresses;
        (is_recorded && query("client status -o json", "nodes", "state")? == vec!["active"; hosts.len()]).then_some(())
    });
}

#[test]
fn cluster_survives_swapped_addresses_a_new_network_and_a_lost_node() {
    run_test(module_path!(), "cluster_survives_swapped_addresses_a_new_network_and_a_lost_node", async || {
        let [mut one, mut two, mut three, mut spare, laptop] =
            Computer::on_lan(["10.77.0.11", "10.77.0.12", "10.77.0.13", "10.77.0.14", "10.77.0.21"]);
        let code = form_cluster([&mut one, &mut two, &mut three], &laptop);
        assert!([&one, &two, &three].iter().all(|server| !server.log().contains(code.trim())));
        wait_for_members(&laptop, &["10.77.0.11", "10.77.0.12", "10.77.0.13"]);
        laptop.retry("client set color blue");
        for (name, computer) in [("alice", &laptop), ("bob", &spare)] {
            computer.run("client join", &laptop.retry(&format!("client invite {name}"))).expect_success();
        }
        fs::write(laptop.path("photo.png"), test_png(1)).unwrap();
        laptop.retry("client share photo.png --to bob=9");
        // Bob has keys, but no admin token.
        spare.run("client 1 2", "").expect_success();
        spare.run("demo --attach https://10.77.0.11:8001 --verify none --exit", "").expect_failure(1, "client join");
        let assert_intact = |hosts: &[&str]| {
            wait_for_members(&laptop, hosts);
            assert_eq!(laptop.retry("client get color").trim(), "blue");
            laptop.run("client 1 5", "").expect_success();
        };

        one.set_address("10.77.0.12");
        two.set_address("10.77.0.11");
        assert_intact(&["10.77.0.12", "10.77.0.11", "10.77.0.13"]);
        assert!(!one.log().contains("already initialized"), "the founder must not bootstrap again");

        for (computer, host) in [(&one, 5), (&two, 6), (&three, 7), (&spare, 8), (&laptop, 9)] {
            computer.set_address(&format!("192.168.43.{host}"));
        }
        eventually("the status names the repair", || {
            one.run("client status", "").stdout.contains("--via").then_some(())
        });
        two.start("cloud-node 2 --via 192.168.43.5", "");
        three.start("cloud-node 3 --via 192.168.43.5", "");
        laptop.retry("client --nodes 192.168.43.5 get color");
        assert_intact(&["192.168.43.5", "192.168.43.6", "192.168.43.7"]);

        two.run("cloud-node ready --wait 30s", "").expect_success();
        one.kill();
        let code = two.retry("cloud-node code");
        spare.start("cloud-node join --replace 1", &code);
        spare.wait_for_log("Node 1 is a voter");
        assert_intact(&["192.168.43.8", "192.168.43.6", "192.168.43.7"]);
        spare.retry("client fetch all");
        spare.retry("client view locked_photo.png -o viewed.png");
        assert_eq!(fs::read(spare.path("viewed.png")).unwrap(), test_png(1));

        let demo = laptop.run("demo --attach --clients 2 --requests 3 --exit --no-page", "");
        assert!(demo.expect_success().contains("cluster key"), "the demo should say what it could not verify");
        laptop.run("demo --attach --verify all --exit", "").expect_failure(2, "--cluster-key");
    });
}

#[test]
fn new_token_closes_the_listeners_of_a_join_code() {
    run_test(module_path!(), "new_token_closes_the_listeners_of_a_join_code", async || {
        let [mut server] = Computer::on_lan(["10.77.0.11"]);
        server.add_interface("eth1", "10.78.0.11");
        server.start("cloud-node create", "");
        server.wait_for_code();
        for (command, listeners) in [("cloud-node code", 2), ("cloud-node key new-token", 1)].repeat(2) {
            server.retry(command);
            eventually(command, || (server.listeners(8001).len() == listeners).then_some(()));
        }
    });
}

/// The default route of each computer leads to a network that the others are not on, and all have the same bridge.
#[test]
fn cluster_finds_the_one_network_that_its_computers_share() {
    run_test(module_path!(), "cluster_finds_the_one_network_that_its_computers_share", async || {
        let hosts = ["10.77.0.11", "10.77.0.12", "10.77.0.13"];
        let mut computers = Computer::on_lan([hosts[0], hosts[1], hosts[2], "10.77.0.21"]);
        for (computer, number) in computers.iter_mut().zip(2..) {
            computer.add_interface("docker0", "172.17.0.1");
            computer.add_interface("eth1", "203.0.113.9");
            computer.add_interface("vpn0", &format!("10.8.0.{number}"));
            computer.ip("route add default dev vpn0");
            computer.run("cloud-node up -n 1 --detach", "").expect_success();
            computer.run("cloud-node down", "").expect_success();
        }
        let [mut one, mut two, mut three, laptop] = computers;
        form_cluster([&mut one, &mut two, &mut three], &laptop);
        wait_for_members(&laptop, &hosts);
        assert_eq!((one.listeners(8001).len(), one.listeners(9001)), (3, vec![hosts[0].to_owned()]));
        one.retry("cloud-node code --revoke");
        eventually("the other listeners close", || (one.listeners(8001) == hosts[..1]).then_some(()));

        // Each server moves to a hotspot, and keeps its old address on a dead cable.
        let moved = ["192.168.43.5", "192.168.43.6", "192.168.43.7"];
        for (index, server) in [&one, &two, &three].into_iter().enumerate() {
            server.add_interface("eth2", hosts[index]);
            server.set_address(moved[index]);
        }
        two.start("cloud-node 2 --via 192.168.43.5", "");
        three.start("cloud-node 3 --via 192.168.43.5", "");
        wait_for_members(&one, &moved);
        one.start("cloud-node 1", "");
        one.wait_for_log("listening on https://192.168.43.5:8001");
    });
}

#[test]
fn explicit_address_is_the_only_one_until_create_is_repeated() {
    run_test(module_path!(), "explicit_address_is_the_only_one_until_create_is_repeated", async || {
        let [mut server, laptop] = Computer::on_lan(["10.77.0.11", "10.77.0.21"]);
        server.add_interface("vpn0", "10.8.0.2");
        server.start("cloud-node create --address 10.8.0.2", "");
        laptop.run("client join", &server.wait_for_code()).expect_failure(4, "no node responded");
        server.ip("link delete vpn0");
        server.wait_for_log("waiting for this computer to get the address 10.8.0.2");
        server.start("cloud-node 1", "");
        server.wait_for_log("waiting for this computer to get the address 10.8.0.2");
        server.start("cloud-node create", "");
        laptop.run("client join", &server.wait_for_code()).expect_success();
    });
}

#[test]
fn copied_and_removed_nodes_stay_out() {
    run_test(module_path!(), "copied_and_removed_nodes_stay_out", async || {
        let hosts = ["10.77.0.11", "10.77.0.12", "10.77.0.13"];
        let [mut one, mut two, mut three, mut other] = Computer::on_lan([hosts[0], hosts[1], hosts[2], "10.77.0.14"]);
        form_cluster([&mut one, &mut two, &mut three], &other);
        three.kill();
        assert!(Command::new("cp").arg("-a").arg(three.path("data")).arg(other.path("")).status().unwrap().success());
        three.start("cloud-node 3", "");
        wait_for_members(&one, &hosts);
        other.start("cloud-node 3", "");
        assert_eq!(other.wait_for_exit(), Some(2));
        assert!(other.log().contains("already running at 10.77.0.13:8001"));
        wait_for_members(&one, &hosts);

        three.kill();
        let removal = one.run("client members remove 3 --force", "");
        assert!(removal.stderr.contains("impersonate"), "{}", removal.stderr);
        three.set_address("10.77.0.33");
        three.start("cloud-node 3", "");
        assert_eq!(three.wait_for_exit(), Some(5));
        wait_for_members(&one, &hosts[..2]);
    });
}

/// A join is killed after ever longer delays, on alternating sides, until it completes.
#[test]
fn interrupted_join_can_be_repeated() {
    run_test(module_path!(), "interrupted_join_can_be_repeated", async || {
        let hosts = ["10.77.0.11", "10.77.0.12"];
        let [mut one, mut two] = Computer::on_lan(hosts);
        one.start("cloud-node create", "");
        let code = one.wait_for_code();
        one.retry("client set color blue");
        for attempt in 0..12 {
            two.start("cloud-node join", &code);
            std::thread::sleep(Duration::from_millis(8 * attempt * attempt));
            if attempt % 2 == 1 {
                one.start("cloud-node 1", "");
                one.retry("client status");
            }
        }
        one.retry("client status");
        eventually("a join starts its node", || {
            two.start("cloud-node join", &code);
            eventually("the join proceeds or fails", || {
                ["listening on", "error:"].into_iter().position(|text| two.log().contains(text))
            })
            .eq(&0)
            .then_some(())
        });
        wait_for_members(&two, &hosts);
        assert_eq!(two.retry("client get color").trim(), "blue");
    });
}

#[test]
fn backup_is_restored_on_a_new_computer_that_others_can_join() {
    run_test(module_path!(), "backup_is_restored_on_a_new_computer_that_others_can_join", async || {
        let [mut lost, mut one, mut two] = Computer::on_lan(["10.77.0.10", "10.77.0.11", "10.77.0.12"]);
        lost.start("cloud-node create", "");
        lost.wait_for_code();
        lost.retry("client set color blue");
        lost.retry(&format!("client backup {}", quote(one.path("cluster.icb"))));
        let restore = format!("cloud-node restore cluster.icb 1 --secrets {}", quote(lost.path("data/cluster")));
        one.run(&restore, "").expect_failure(1, "is running");
        lost.kill();
        one.run(&restore, "").expect_success();
        one.start("cloud-node 1", "");
        wait_for_members(&one, &["10.77.0.11"]);
        two.start("cloud-node join", &one.retry("cloud-node code"));
        wait_for_members(&one, &["10.77.0.11", "10.77.0.12"]);
        assert_eq!(two.retry("client get color").trim(), "blue");
    });
}

#[test]
fn jobs_are_sent_again_when_the_client_gets_another_address() {
    run_test(module_path!(), "jobs_are_sent_again_when_the_client_gets_another_address", async || {
        let [mut server, mut laptop] = Computer::on_lan(["10.77.0.11", "10.77.0.21"]);
        fs::write(server.path("cluster.toml"), "[jobs]\nsimulated_delay_ms = 1000\n").unwrap();
        server.start("cloud-node create", "");
        laptop.run("client join", &server.wait_for_code()).expect_success();
        laptop.retry("client set color blue");
        fs::create_dir(laptop.path("photos")).unwrap();
        fs::write(laptop.path("photos/a.png"), test_png(1)).unwrap();
        laptop.start("demo --attach --clients 2 --duration 1h --failures none --images photos --out out", "");
        let count = |text: &str| {
            let requests = fs::read_to_string(laptop.path("out/requests.csv")).unwrap_or_default();
            requests.lines().filter(|row| row.contains(",success,") && row.contains(text)).count()
        };
        eventually("the load has started", || (count("") > 0).then_some(()));
        // A change may fall between two jobs.
        for address in ["10.77.0.22", "10.77.0.23", "10.77.0.24"] {
            laptop.set_address(address);
            let earlier = count("");
            eventually("the jobs continue", || (count("") >= earlier + 4).then_some(()));
        }
        assert!(count("/connection") > 0, "the client waited for its dead connections");
    });
}

fn read_json(computer: &Computer, path: &str) -> Value {
    serde_json::from_str(&fs::read_to_string(computer.path(path)).unwrap()).unwrap()
}

/// Runs `test` with a cluster of three servers and three client computers that have the same image in `photos`.
fn with_three_laptops(test: impl FnOnce([Computer; 3])) {
    let [mut one, mut two, mut three, laptops @ ..] =
        Computer::on_lan(["10.77.0.11", "10.77.0.12", "10.77.0.13", "10.77.0.21", "10.77.0.22", "10.77.0.23"]);
    let code = form_cluster([&mut one, &mut two, &mut three], &laptops[0]);
    for laptop in &laptops {
        laptop.run("client join", &code).expect_success();
        fs::create_dir(laptop.path("photos")).unwrap();
        fs::write(laptop.path("photos/a.png"), test_png(1)).unwrap();
    }
    test(laptops);
}

#[track_caller]
fn assert_exit(computer: &mut Computer, code: i32, text: &str) {
    assert_eq!((computer.wait_for_exit(), computer.log().contains(text)), (Some(code), true));
}

const ASSIST: &str = "demo --attach --assist --images photos";

#[test]
fn sweep_from_three_machines_reports_all_their_requests() {
    run_test(module_path!(), "sweep_from_three_machines_reports_all_their_requests", async || {
        with_three_laptops(|[first, mut second, mut third]| {
            second.start(ASSIST, "");
            third.start(ASSIST, "");
            let load = "--clients 4 --rate 20 --duration 2s --warm-up 500ms --timeout 8s --images photos --out out";
            first.run(&format!("demo --attach --machines 3 --down 2,0 {load} --threshold p50<1m"), "").expect_success();
            assert_eq!([second.wait_for_exit(), third.wait_for_exit()], [Some(0); 2]);
            for (run, down) in [("out/run-1-down-2", 2), ("out/run-2-down-0", 0)] {
                let report = read_json(&first, &format!("{run}/report.json"));
                let machines = report["merged_from"].as_array().unwrap();
                let requests: Vec<_> = machines.iter().map(|machine| &machine["requests"]).collect();
                assert_eq!(
                    (requests, &report["totals"]["successful"]),
                    (vec![&20.into(), &10.into(), &10.into()], &40.into())
                );
                let nodes_used = report["by_node"].as_object().unwrap().len();
                assert!(report["failures"].as_array().unwrap().len() >= down && nodes_used <= 3 - down, "{report}");
                assert_eq!((&report["run"]["rate"], &report["thresholds"][0]["ok"]), (&20.0.into(), &true.into()));
                let own = format!("{run}/machines/{}/requests.csv", machines[0]["path"].as_str().unwrap());
                assert!(fs::read_to_string(first.path(own)).unwrap().contains(",1\n"), "the warm-up is in the CSV");
            }
        });
    });
}

#[test]
fn faults_of_other_machines_are_named() {
    run_test(module_path!(), "faults_of_other_machines_are_named", async || {
        with_three_laptops(|[mut first, mut second, mut third]| {
            let lead = "demo --attach --clients 3 --rate 10 --images photos --machines";
            third.start(&format!("{ASSIST} --team other"), "");
            third.wait_for_log("waiting for the first machine");
            first.start(&format!("{lead} 2 --wait 1s"), "");
            assert_exit(&mut first, 4, "only 1 of 2 machines arrived within 1 s");

            fs::write(third.path("photos/b.png"), test_png(2)).unwrap();
            first.start(&format!("{lead} 2 --team other"), "");
            assert_exit(&mut first, 2, "different images");
            assert_exit(&mut third, 4, "different images");
            fs::remove_file(third.path("photos/b.png")).unwrap();

            second.start(ASSIST, "");
            third.start(&format!("{ASSIST} --out parts"), "");
            first.start(&format!("{lead} 3 --duration 1h --out out"), "");
            eventually("the load has started", || {
                let run = fs::read_dir(third.path("parts")).ok()?.next()?.ok()?;
                (fs::read_to_string(run.path().join("requests.csv")).ok()?.lines().count() > 1).then_some(())
            });
            third.interrupt();
            assert_exit(&mut third, 130, "demo merge");
            first.interrupt();
            assert_eq!([second.wait_for_exit(), first.wait_for_exit()], [Some(130), Some(1)]);
            let report = read_json(&first, "out/report.json");
            assert!(
                report["run"]["partial"] == true && report["merged_from"].as_array().unwrap().len() == 2,
                "{report}"
            );
            assert!(
                report["story"].to_string().contains("are missing from this report: it was interrupted"),
                "{report}"
            );
        });
    });
}
