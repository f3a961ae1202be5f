//! Invariant 46: a setup command that is killed after any file operation can be repeated, and one that fails changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::read_cluster_keys;
use testkit::computer::Computer;
use testkit::files::copy_dir;
use testkit::namespaces::run_test;
use testkit::wait::eventually;

/// Returns a server that runs node 1, its join code, and an empty computer.
fn network() -> (Computer, String, Computer) {
    let [mut server, computer] = Computer::on_lan(["10.77.0.11", "10.77.0.12"]);
    server.start("cloud-node create", "");
    let code = server.wait_for_code();
    (server, code, computer)
}

fn run_node(computer: &mut Computer, line: &str, code: &str) {
    computer.start(line, code);
    assert!(completes(computer));
}

/// Waits until the command has succeeded, or has been killed.
fn completes(computer: &mut Computer) -> bool {
    eventually("the command completes", || match computer.exit_status() {
        None => (computer.log().contains("listening on") && read_record(computer).contains("done")).then_some(true),
        Some(status) => Some(status.code().inspect(|code| assert_eq!(*code, 0)).is_some()),
    })
}

/// Kills `line` after its first file operation, then after its second, and so on, each time on the computer's present
/// files. Calls `check` after repeating it.
fn interrupt_everywhere(computer: &mut Computer, line: &str, code: &str, check: impl Fn(&Computer)) {
    let (home, saved) = (computer.path(""), tempfile::tempdir().unwrap());
    computer.kill();
    copy_dir(&home, &saved.path().join("home"));
    for changes in 1.. {
        println!("{line}: killed after {changes} changes");
        computer.start_until(changes, line, code);
        let is_complete = completes(computer);
        run_node(computer, line, code);
        check(computer);
        computer.kill();
        fs::remove_dir_all(&home).unwrap();
        copy_dir(&saved.path().join("home"), &home);
        if is_complete {
            return assert!(changes > 3, "the command was hardly interrupted");
        }
    }
}

fn read_files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths
        .flat_map(
            |path| if path.is_dir() { read_files(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() },
        )
        .collect()
}

fn read_record(computer: &Computer) -> String {
    fs::read_to_string(computer.path("data/cluster/joined.toml")).unwrap_or_default()
}

fn read_key(computer: &Computer, data: &str) -> String {
    fs::read_to_string(computer.path(data).join("cluster/cluster.key")).unwrap().trim().to_owned()
}

#[test]
fn create_and_reset_can_be_repeated() {
    run_test(module_path!(), "create_and_reset_can_be_repeated", async || {
        let (mut server, code, mut computer) = network();
        let write = |computer: &Computer| _ = computer.retry("client set color blue");
        interrupt_everywhere(&mut computer, "client join", &code, write);
        interrupt_everywhere(&mut computer, "cloud-node create", "", write);
        let key = read_key(&server, "data");
        interrupt_everywhere(&mut server, "cloud-node create --start-over", "", |server| {
            assert!(read_key(server, "data/old-1") == key && read_key(server, "data") != key);
            assert!(server.path("data/old-1/node-1/raft").exists());
            write(server);
        });
        for (line, kept) in [("cloud-node reset 1 --yes", "data/cluster"), ("cloud-node reset all --yes", "data/kept")]
        {
            interrupt_everywhere(&mut server, line, "", |server| {
                let is_kept =
                    |path: &&PathBuf| [kept, "data/kept"].iter().any(|kept| path.starts_with(server.path(kept)));
                assert_eq!(read_files(&server.path("data")).keys().find(|path| !is_kept(path)), None);
            });
        }
    });
}

#[test]
fn join_can_be_repeated() {
    run_test(module_path!(), "join_can_be_repeated", async || {
        let (server, code, mut computer) = network();
        let remove = |computer: &Computer| {
            let record = read_record(computer);
            assert_eq!(record.matches("[[nodes]]").count(), 2, "{record}");
            let id = record.lines().find_map(|line| line.strip_prefix("id = ")).unwrap();
            server.retry(&format!("client members remove {id} --force"));
        };
        interrupt_everywhere(&mut computer, "cloud-node join", &code, remove);

        // A removed server has the only copy of a key, and has retired the first one. It keeps both changes.
        run_node(&mut computer, "cloud-node join", &code);
        remove(&computer);
        computer.kill();
        let keys = |computer: &Computer| read_cluster_keys(&computer.path("data/cluster/cluster.key")).unwrap();
        let first = keys(&computer).current.id();
        computer.retry("cloud-node key rotate");
        computer.retry(&format!("cloud-node key retire {first}"));
        let key = read_key(&computer, "data");
        interrupt_everywhere(&mut computer, "cloud-node join --start-over", &code, |computer| {
            assert!(read_key(computer, "data/old-1") == key && read_key(computer, "data") == key);
            assert!(keys(computer).retired.contains(&first));
            remove(computer);
        });
    });
}

#[test]
fn commands_beside_a_waiting_node_fail_and_change_nothing() {
    run_test(module_path!(), "commands_beside_a_waiting_node_fail_and_change_nothing", async || {
        let (_server, code, mut computer) = network();
        run_node(&mut computer, "cloud-node join --address 10.77.0.12", &code);
        computer.set_address("10.77.0.13");
        computer.start("cloud-node 2", "");
        computer.wait_for_log("waiting for this computer");
        let before = read_files(&computer.path("data"));
        for (arguments, exit_code) in [
            ("reset all --yes", 1),
            ("reset 2 --yes", 1),
            ("2", 1),
            ("join --port 8002", 1),
            ("create --start-over", 2),
        ] {
            computer.run(&format!("cloud-node {arguments}"), &code).expect_failure(exit_code, "in use");
            assert!(read_files(&computer.path("data")) == before, "{arguments}");
        }
    });
}
