use image_cloud_base::config::JobsConfig;

use super::conflicts::check_open_files;
use super::*;
use crate::record::settings::RunConditions;
use crate::test_fixtures::{parse_arguments, parser};

fn resolve(line: &[&str]) -> Result<RunPlan, SetupError> {
    parse_arguments(&[line, &["--seed", "99"]].concat()).resolve()
}

#[test]
fn threshold_hint_is_on_its_own_line() {
    let error = parser().try_get_matches_from(["demo", "--threshold", "p95"]).unwrap_err().to_string();
    assert!(error.starts_with("error: ") && error.contains("operator\nhint: use METRIC<LIMIT"), "{error}");
}

#[test]
fn defaults_are_3_nodes_50_clients_200_requests() {
    let plan = resolve(&[]).unwrap();
    assert_eq!((plan.arguments.clients, plan.arguments.requests), (50, 200));
    assert_eq!(plan.target, ClusterTarget::Own { nodes: 3 });
    assert_eq!(
        (plan.failures, plan.arguments.verify, plan.seed),
        (FailureInjectionMode::Scenario, ResponseVerifyMode::All, 99)
    );
}

#[test]
fn attached_cluster_failures_are_opt_in() {
    let plan = resolve(&["--attach", "127.0.0.1:8001,http://127.0.0.1:8002/", "--verify", "none"]).unwrap();
    let addresses = vec!["http://127.0.0.1:8001".to_owned(), "http://127.0.0.1:8002".to_owned()];
    assert_eq!(plan.target, ClusterTarget::Attached { addresses });
    assert_eq!(plan.failures, FailureInjectionMode::None);
    let explicit = resolve(&["--attach", "127.0.0.1:8001", "--verify", "none", "--failures", "scenario"]).unwrap();
    assert_eq!(explicit.failures, FailureInjectionMode::Scenario);
}

#[test]
fn missing_cluster_key_error_names_both_flags() {
    let line = ["--attach", "127.0.0.1:8001", "--cluster-key", "no/such.key"];
    let error = resolve(&line).unwrap_err().to_string();
    assert!(
        error.contains("--verify all") && error.contains("--cluster-key") && error.contains("no/such.key"),
        "{error}"
    );
    assert!(resolve(&["--attach", "127.0.0.1:8001", "--cluster-key", "no/such.key", "--op", "label"]).is_ok());
}

#[test]
fn invalid_argument_error_names_flag() {
    assert!(resolve(&["--rate", "0"]).unwrap_err().to_string().contains("--rate"));
    assert!(resolve(&["--rate", "NaN"]).unwrap_err().to_string().contains("--rate"));
    assert!(resolve(&["--clients", "10000", "--requests", "1000"]).unwrap_err().to_string().contains("--clients"));
    assert!(resolve(&["--op", "share", "--clients", "1"]).unwrap_err().to_string().contains("--clients 2"));
    assert!(resolve(&["--attach", "ftp://here", "--verify", "none"]).unwrap_err().to_string().contains("--attach"));
    for line in
        [["--clients", "0"], ["--verify", "some"], ["--threshold", "p95<250"], ["--nodes", "0"], ["--nodes", "32"]]
    {
        let error = parser().try_get_matches_from(["demo", line[0], line[1]]).unwrap_err();
        assert!(error.exit_code() == 2 && error.to_string().contains(line[0]), "{error}");
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn conditions_accept_units_and_lists() {
    let line = "--duration 1m30s --fail-for 2s --delay 50,50ms,0.5s --workers 2 --placement round-robin";
    let conditions = resolve(&words(line)).unwrap().arguments;
    assert_eq!([conditions.duration, conditions.fail_for].map(|time| time.unwrap().as_secs()), [90, 2]);
    assert_eq!((conditions.delay, conditions.workers), (vec![50, 50, 500], vec![2]));
    assert_eq!(conditions.placement.as_str(), "round-robin");
}

#[test]
fn conflicting_conditions_name_both_flags() {
    for (line, expected) in [
        ("--delay 1,2", "--delay has 2 values, but --nodes is 3; hint: "),
        ("--workers 1,2,8 --nodes 5", "--workers has 3 values, but --nodes is 5; hint: "),
        ("--delay 5 --attach 127.0.0.1:8001", "--delay cannot be used with --attach; hint: "),
        ("--workers 5 --attach 127.0.0.1:8001", "--workers cannot be used with --attach; hint: "),
        ("--bandwidth 20,200", "--bandwidth has 2 values, but --nodes is 3; hint: "),
        ("--latency 5 --attach 127.0.0.1:8001", "--latency cannot be used with --attach; hint: "),
        ("--bandwidth 5 --op share", "--bandwidth cannot be used with --op share; hint: "),
        ("--duration 5s --op share", "--duration cannot be used with --op share; hint: "),
        ("--placement single --op share", "--placement cannot be used with --op share; hint: "),
        ("--fail-for 1s --failures none", "--fail-for cannot be used with --failures none; hint: "),
        ("--fail-for 1s --attach 127.0.0.1:8001", "hint: set --failures to scenario"),
        ("--fail-for 5s --duration 5s", "hint: shorten --fail-for"),
        ("--down 1 --failures random", "--down cannot be used with --failures"),
        ("--down 1 --failures random --attach h:1 -d 5s", "--down cannot be used with --failures"),
        ("--down 3", "hint: lower --down"),
        ("--down 1 --attach h:1", "hint: use a --duration"),
        ("--down 1 --attach h:1 --duration 9m50s --warm-up 5s", "hint: use a --duration"),
        ("--machines 3 --clients 2 --attach h:1", "one client per machine"),
        ("--warm-up 1s --op share", "--warm-up cannot be used with --op share; hint: "),
    ] {
        let error = resolve(&words(line)).unwrap_err().to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
    for line in [
        "--duration 5s --requests 200",
        "--duration 10",
        "--duration 0s",
        "--duration 2d",
        "--fail-for 0s",
        "--delay 30s",
        "--delay 50,,50",
        "--workers 0",
        "--latency 3s",
        "--bandwidth 0",
        "--bandwidth NaN",
        "--placement unknown",
        "--arrivals poisson",
        "--timeout 0s",
        "--machines 2",
        "--team red",
        "--team ../red --assist --attach h:1",
    ] {
        let error = parser().try_get_matches_from(words(&format!("demo {line}"))).unwrap_err();
        assert!(error.exit_code() == 2 && error.to_string().contains(words(line)[0]), "{line}: {error}");
    }
}

#[test]
fn closed_loop_must_fit_the_open_file_limit() {
    let check = |line, limit| check_open_files(&parse_arguments(&words(line)[1..]), limit);
    assert_eq!(check("demo", 256), Ok(()));
    assert_eq!(check("demo --clients 1000 --rate 50", 256), Ok(()));
    let error = CliUsageError::OpenFiles { clients: 1000, needed: 2084, limit: 1024 };
    assert_eq!(check("demo --clients 1000", 1024), Err(error));
}

#[test]
fn verification_sample_is_exact_and_evenly_spread() {
    for (sample_size, total) in [(1, 10), (3, 10), (10, 10), (99, 10), (7, 10_000)] {
        let sampled: Vec<u64> =
            (0..total).filter(|index| ResponseVerifyMode::Sample(sample_size).includes(*index, total)).collect();
        assert_eq!(sampled.len() as u64, sample_size.min(total), "{sample_size} of {total}");
    }
    let sampled: Vec<u64> = (0..100).filter(|index| ResponseVerifyMode::Sample(4).includes(*index, 100)).collect();
    assert_eq!(sampled, [21, 37, 69, 98]);
}

#[test]
fn one_value_applies_to_all_nodes_and_a_list_to_each() {
    let arguments = parse_arguments(&words("--delay 50 --workers 1,2,8"));
    let conditions = RunConditions::new(&arguments, &arguments.node_jobs(&JobsConfig::default(), 3, 2, 10));
    let nodes: Vec<_> = conditions.nodes.iter().map(|node| (node.node.0, node.workers, node.delay_ms)).collect();
    assert_eq!(nodes, [(1, 1, Some(50)), (2, 2, Some(50)), (3, 8, Some(50))]);
    assert_eq!(conditions.uniform_workers(), None);

    let defaults = parse_arguments(&[]);
    assert_eq!(
        RunConditions::new(&defaults, &defaults.node_jobs(&JobsConfig::default(), 3, 8, 10)).uniform_workers(),
        Some(2)
    );
}

#[test]
fn every_node_can_queue_all_concurrent_requests() {
    let arguments = parse_arguments(&words("--workers 1,3,100"));
    let queues: Vec<u32> =
        arguments.node_jobs(&JobsConfig::default(), 3, 2, 1000).iter().map(|jobs| jobs.waiting_per_worker).collect();
    assert_eq!(queues, [1000, 334, 32]);
}
