//! The test kit's launcher keeps the user's terminal, variables and paths from affecting a test.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Stdio;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use testkit::TestCluster;
use testkit::nemesis::clock_skew::ClockSkewInjector;
use testkit::program::{Program, quote};
use testkit::wait::eventually;

#[test]
fn quoted_path_stays_one_argument() {
    let characters: Vec<char> = "aë \t'\"\\/#$*~:".chars().collect();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    for length in (0..10).cycle().take(500) {
        let path: String = (0..length).map(|_| characters.choose(&mut rng).unwrap()).collect();
        let line = format!("client {0} {0}/photo.png", quote(&path));
        let words = Program::new(&line, ".").command_line();
        assert_eq!(words[1..], [path.as_str(), &format!("{path}/photo.png")], "{line}");
    }
}

#[test]
#[cfg_attr(windows, ignore = "needs env and cat")]
fn program_inherits_neither_variables_nor_input() {
    let home = tempfile::tempdir().unwrap();
    let variables = Program::at("env", &home).env("OWN", "1").run().expect_success();
    let names = variables.lines().map(|line| line.split_once('=').unwrap().0);
    let names: Vec<&str> = names.filter(|name| !["TMPDIR", "TZ", "LD_PRELOAD"].contains(name)).collect();
    assert_eq!(names, ["HOME", "OWN", "PATH"]);
    assert_eq!(Program::at("cat", &home).run().expect_success(), "");
    assert_eq!(Program::at("cat", &home).input("y\n").run().expect_success(), "y\n");
}

#[test]
fn stuck_program_fails_with_its_command_and_output() {
    let home = tempfile::tempdir().unwrap();
    let command = Program::new("client shell --nodes 127.0.0.1:1", &home);
    let mut shell = command.stdin(Stdio::piped()).timeout(Duration::from_millis(10)).spawn();
    shell.write_input("frobnicate\n");
    eventually("the shell rejects the line", || shell.stderr().contains("frobnicate").then_some(()));

    let failure = catch_unwind(AssertUnwindSafe(|| shell.wait())).unwrap_err();
    let message = failure.downcast_ref::<String>().unwrap();
    for expected in ["shell --nodes", "did not exit", "frobnicate"] {
        assert!(message.contains(expected), "{message}");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn default_is_one_worker_for_each_core_that_the_test_sees() {
    let mut cluster = TestCluster::configure(2, testkit::config::ONE_WORKER_PER_CORE);
    cluster.spawn(1);
    // A test's own libraries must not replace the one that emulates cores.
    let with_libraries = ClockSkewInjector::new(&cluster).node_command(&cluster, 2);
    cluster.spawn_with_command(2, with_libraries);
    let cores = std::thread::available_parallelism().unwrap().get();
    for id in [1, 2] {
        assert_eq!(cluster.wait_for_status(id).await.workers as usize, cores, "node {id}");
    }
}
