//! Options have the right values and units where they take effect, also in another process.

use std::time::Duration;

use image_cloud_base::config::ClusterConfig;
use image_cloud_base::config::secrets::{ADMIN_TOKEN_FILE, CA_CERT_FILE, CLUSTER_KEY_FILE, read_certificates};
use image_cloud_protocol::id::NodeId;

use super::tests::matches;
use super::*;
use crate::cluster::link_emulator::LinkShape;
use crate::console::progress::ProgressBarVisibility;
use crate::team::plan::Plan;
use crate::test_fixtures::parse_arguments;

fn parse(line: &str) -> DemoArguments {
    DemoArguments::from_arg_matches(&matches(line).unwrap()).unwrap()
}

/// Returns the arguments as the child process of a sweep receives them.
fn in_child(arguments: &DemoArguments) -> DemoArguments {
    let json = serde_json::to_string(&(arguments.shared_options(), arguments.local_options())).unwrap();
    let (shared, local) = serde_json::from_str(&json).unwrap();
    DemoArguments::from_parts(shared, local).unwrap()
}

#[test]
fn child_of_a_sweep_receives_every_option() {
    for line in [
        "-c 2 -n 3 --nodes 4 --op mix -r 5.5 --failures random --fail-for 6s --seed 7 --verify 8 --threshold p95<9ms",
        "-d 1s --down 2 --delay 3 --workers 4 --latency 5 --bandwidth 6 --simulated-load 7 --election raft",
        "-r 1 --arrivals poisson --warm-up 2s --ramp 3s --timeout 4s --placement single --no-progress",
        "--attach h:1 --machines 2 --wait 3s --team a --images b --cluster-key c --ca d --admin-token-file e --out f",
    ] {
        let expected = parse(&format!("{line} --exit --no-page"));
        assert_eq!(format!("{:?}", in_child(&parse(line))), format!("{expected:?}"));
    }
}

#[test]
fn each_node_gets_its_own_workers_delay_load_and_link() {
    let arguments =
        parse("--nodes 2 --workers 1,2 --delay 3,4s --simulated-load 5,0.5 --latency 7,1s --bandwidth 9,2.5");
    let run = arguments.resolve().unwrap();
    let own = run.own_nodes.unwrap();
    let jobs: Vec<_> =
        own.jobs.iter().map(|jobs| (jobs.workers, jobs.simulated_delay_ms, jobs.simulated_load)).collect();
    assert_eq!(jobs, [(1, 3, 5.0), (2, 4000, 0.5)]);
    for (index, ms, mbit) in [(0, 7, 9.0), (1, 1000, 2.5)] {
        let expected = LinkShape { round_trip: Duration::from_millis(ms), mbit_per_s: Some(mbit) };
        assert_eq!(run.arguments.link(index), Some(expected));
    }
}

#[test]
fn nodes_fail_at_random_only_on_request_and_for_the_requested_time() {
    let failures = |line| parse(line).resolve().unwrap().own_nodes.unwrap().settings.failures;
    let requested = failures("--failures random --fail-for 1500ms");
    assert!(requested.random);
    assert_eq!((requested.min_s, requested.max_s), (1.5, 1.5));
    assert!(!failures("--failures scenario --fail-for 1500ms").random);
}

#[test]
fn assistant_waits_for_the_leads_failures_but_injects_none() {
    for (options, overhang_s) in [("--failures scenario --fail-for 2s", 2), ("--down 1 --timeout 3s", 3)] {
        let lead = parse(&format!("--attach h:1 --machines 2 --op label -d 9s {options}"));
        let share = Plan::new(&lead).arguments_for(&parse("--attach h:1 --assist"), 1).unwrap();
        let assistant = share.resolve().unwrap();
        assert_eq!(assistant.failures, run::arguments::FailureInjectionMode::None);
        assert_eq!(assistant.arguments.down, None);
        assert_eq!(assistant.arguments.remote_failure_overhang, Some(Duration::from_secs(overhang_s)));
    }
}

#[test]
fn secrets_come_from_the_named_files() {
    let data = tempfile::tempdir().unwrap();
    let config = ClusterConfig { data: data.path().to_owned(), ..ClusterConfig::default() };
    let secrets = config.node_secrets(NodeId(1)).unwrap();
    let directory = config.secrets_directory();
    let option = |name: &str, file: &str| format!("--{name}={}", directory.join(file).display());
    let arguments = parse_arguments(&[
        "--attach=https://h:1",
        &option("cluster-key", CLUSTER_KEY_FILE),
        &option("ca", CA_CERT_FILE),
        &option("admin-token-file", ADMIN_TOKEN_FILE),
    ]);
    let plan = arguments.resolve().unwrap();
    assert_eq!(plan.cluster_key, Some(secrets.cluster_key));
    assert_eq!(plan.credentials.authorities, read_certificates(&directory.join(CA_CERT_FILE)).unwrap());
    assert_eq!(plan.credentials.token.unwrap().secret(), secrets.admin_token.secret());
}

#[test]
fn variables_stand_in_for_their_options() {
    let command = command();
    for (option, variable) in [("ca", "CLOUD_CA"), ("admin-token-file", "CLOUD_ADMIN_TOKEN_FILE")] {
        let argument = command.get_arguments().find(|argument| argument.get_long() == Some(option)).unwrap();
        assert_eq!(argument.get_env().unwrap(), variable);
    }
}

#[test]
fn cluster_keeps_running_in_a_terminal_unless_an_option_decides() {
    for (line, in_terminal, in_pipe) in [("", true, false), ("--exit", false, false), ("--keep-running", true, true)] {
        let arguments = parse(line);
        assert_eq!(arguments.keeps_running(true), in_terminal, "{line}");
        assert_eq!(arguments.keeps_running(false), in_pipe, "{line}");
    }
}

#[test]
fn progress_bar_is_hidden_on_request() {
    assert_eq!(parse("").progress_bar(), ProgressBarVisibility::Shown);
    assert_eq!(parse("--no-progress").progress_bar(), ProgressBarVisibility::Hidden);
}
