//! The demo's command line: [`DemoArguments`] holds the parsed flags and [`DemoRunOptions`] the validated settings.
//! New options go into `RunSpec`.

use std::path::PathBuf;

use clap::{Parser, ValueEnum};
use image_cloud_base::cli::split_hints;
use image_cloud_base::config::secrets;
use image_cloud_base::platform::process::OPEN_FILE_LIMIT_SETTING;
use image_cloud_client::ClientCredentials;
use image_cloud_protocol::membership::MAX_MEMBERS;
use image_cloud_protocol::units::parse::integer_parser;
use thiserror::Error;

use crate::analyze::threshold::MetricThreshold;
use crate::console::progress::ProgressBarVisibility;
use crate::load::request_plan::OperationMix;
use crate::load::share_workload;
use crate::load::verification_workers::ResponseVerifyMode;
use crate::run::conditions::ConditionArguments;
use crate::{compare_runs, lesson, tour};

pub(crate) const MAX_CLIENTS: u32 = 10_000;

const EXAMPLES: &str = "\
Examples:
  demo                             run 3 nodes and 50 clients, with two failures
  demo tour                        follow one photo through encryption
  demo lesson                      choose one of five guided lessons
  demo compare runs/A runs/B       compare two runs
  demo --clients 10 --requests 20 --seed 7
                                   start a small, reproducible run
  demo --duration 30s --fail-for 3s
                                   run for 30 s, with two failures of 3 s
  demo --delay 50,50,500 --placement round-robin --duration 10s
                                   slow down node 3, and ignore the nodes' load
  demo --placement coordinator     let the coordinator place every job
  demo --workers 1,2,8 --delay 200 --duration 10s
                                   give the nodes unequal capacity
  demo --bandwidth 200,200,20 --latency 5 --duration 10s
                                   put node 3 behind a slow link
  demo -c 1,10,50 --placement load,round-robin -d 10s --repeat 3
                                   run every combination, and chart the results
  demo --down 0,1,2 --duration 10s --warm-up 2s
                                   compare runs with 0, 1 and 2 nodes down
  demo --failures none,scenario --workers 2 --delay 200 -c 12 -d 10s --repeat 3
                                   compare runs with and without failures
  demo --election load,raft --nodes 5 --simulated-load 2,0,1,3,4 -d 10s
                                   compare election rules while nodes fail
  demo merge runs/A runs/B         combine runs from two client machines
  demo --op mix --images DIR       encrypt and label your own images
  demo --op share                  race recipients for views while nodes fail
  demo --failures none --verify none
                                   measure performance only
  demo --rate 300 --threshold \"p95<250ms\"
                                   send 300 req/s; exit 99 if p95 is too high
  demo --attach                    use the nodes that are running here
  demo --attach 127.0.0.1:8001     use the cluster of this node
  demo --attach --machines 3       send the load from three computers
  demo --attach --assist           be one of the other two";

const EXIT_CODES: &str = "\
Exit codes:
  0         success
  1         a request failed, a response was incorrect, the replicas differ,
            a machine was lost, or no request started after the warm-up
  2         usage error
  3         run not found
  4         cluster or machine unavailable
  6         corrupt run
  99        a threshold failed
  130, 143  interrupted by Ctrl-C, or by SIGTERM or SIGHUP; the report is partial";

/// Stress a cluster while its nodes fail, and report throughput and latency
#[derive(Clone, Debug, Parser, serde::Serialize, serde::Deserialize)]
#[command(name = "demo", bin_name = "demo", version, after_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"))]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct DemoArguments {
    /// Subcommand to run instead of a load test.
    #[command(subcommand)]
    #[serde(skip)]
    pub command: Option<DemoSubcommand>,
    /// Number of concurrent clients
    #[arg(long, short = 'c', default_value_t = 50, value_name = "N", value_parser = parse_clients)]
    pub clients: u32,
    /// Number of requests per client
    #[arg(long, short = 'n', default_value_t = 200, value_name = "N", value_parser = integer_parser::<u32>(1..=1_000_000))]
    pub requests: u32,
    /// Number of nodes to start
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = integer_parser(1..=MAX_MEMBERS as u16), conflicts_with = "attach")]
    pub nodes: u16,
    /// Operation to request
    #[arg(long, value_enum, default_value_t = OperationMix::Seal)]
    pub op: OperationMix,
    /// Use the image files in this directory (not recursive) [default: eight images generated from the seed]
    #[arg(long, value_name = "DIR")]
    #[serde(skip)]
    pub images: Option<PathBuf>,
    /// Total request rate in req/s (open loop); latency is measured from the scheduled send time
    #[arg(long, short = 'r', value_name = "R")]
    pub rate: Option<f64>,
    /// Failure injection mode [default: scenario, or none with --attach]
    #[arg(long, value_enum)]
    pub failures: Option<FailureInjectionMode>,
    #[command(flatten)]
    #[serde(flatten)]
    pub conditions: ConditionArguments,
    /// Random seed, printed at the start of the run [default: generated]
    #[arg(long, value_name = "SEED")]
    pub seed: Option<u64>,
    /// Responses to verify: all, none, or a sample of about N
    #[arg(long, default_value = "all", value_name = "all|none|N")]
    pub verify: ResponseVerifyMode,
    /// Pass/fail threshold, e.g. "p95<250ms" or "success_rate>=1"; can be repeated; exits with code 99 on failure
    #[arg(long, value_name = "EXPR", value_parser = parse_threshold)]
    pub threshold: Vec<MetricThreshold>,
    /// Use a running cluster instead of starting one: the HTTP address of one or more of its nodes
    #[arg(long, value_name = "URL,...", value_delimiter = ',')]
    #[serde(skip)]
    pub attach: Vec<String>,
    /// With --attach: cluster key for verifying encrypted images [default: data/cluster/cluster.key]
    #[arg(long, value_name = "PATH", requires = "attach")]
    #[serde(skip)]
    pub cluster_key: Option<PathBuf>,
    /// With --attach: CA certificate for https addresses
    #[arg(long, env = "CLOUD_CA", value_name = "FILE")]
    #[serde(skip)]
    pub ca: Option<PathBuf>,
    /// With --attach: admin token file [default: data/cluster/admin.token, if it exists]
    #[arg(long, env = "CLOUD_ADMIN_TOKEN_FILE", value_name = "FILE")]
    #[serde(skip)]
    pub admin_token_file: Option<PathBuf>,
    /// Output directory for the report [default: runs/TIME-ID]
    #[arg(long, value_name = "DIR")]
    #[serde(skip)]
    pub out: Option<PathBuf>,
    /// After the report, keep the cluster running until Ctrl-C (the default in a terminal)
    #[arg(long, conflicts_with = "exit")]
    pub keep_running: bool,
    /// Exit after the report, even in a terminal
    #[arg(long)]
    #[serde(skip)]
    pub exit: bool,
    /// Hide the progress bar
    #[arg(long)]
    #[serde(skip)]
    pub no_progress: bool,
    /// Do not serve the live page
    #[arg(long)]
    #[serde(skip)]
    pub no_page: bool,
}

fn parse_clients(text: &str) -> Result<u32, String> {
    // A leading zero is what a thousands separator leaves behind: `1,050` arrives as `1` and `050`.
    if text.len() == 3 && text.starts_with('0') {
        return Err("a comma separates the values of a list, so write a number such as 1000 without one".to_owned());
    }
    integer_parser(1..=MAX_CLIENTS)(text)
}

/// Parses a threshold. Clap prints the error, so its hint must already be on a separate line.
fn parse_threshold(text: &str) -> Result<MetricThreshold, String> {
    text.parse().map_err(split_hints)
}

/// Alternatives to the default load test.
#[derive(Clone, Debug, clap::Subcommand)]
pub(crate) enum DemoSubcommand {
    /// Follow one photo through encryption, step by step, with illustrations
    Tour(tour::TourArguments),
    /// Run five guided lessons with node failures and network partitions
    Lesson(lesson::LessonArguments),
    /// Compare two runs and show whether the differences exceed noise
    Compare(compare_runs::CompareArguments),
}

/// How failures are injected during the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FailureInjectionMode {
    /// No failures
    None,
    /// The coordinator fails at 25% of the run, and another node at 65%
    Scenario,
    /// By default, every 30 s, each node has a 20% chance of failing for 10 to 20 s
    Random,
}

/// Invalid or conflicting arguments (exit code 2). Each message names the flags involved.
#[derive(Debug, Error, PartialEq, Eq)]
pub(crate) enum CliUsageError {
    #[error("--rate {0} is out of range; hint: use a rate from 0.1 to 100000 req/s")]
    Rate(String),
    #[error(
        "--clients {clients} × --requests {requests} is {total} requests, but a run is limited to {}; hint: lower \
         --clients or --requests",
        DemoRunOptions::MAX_TOTAL_REQUESTS
    )]
    TooMany { clients: u32, requests: u32, total: u64 },
    #[error("--op share requires at least two clients; hint: use --clients 2 or more")]
    Alone,
    #[error(
        "--verify {verify} requires the attached cluster's key: {why}; hint: specify the key with \
         --cluster-key PATH, or use --verify none"
    )]
    NoKey { verify: String, looked_at: String, why: String },
    #[error(
        "--attach \"{0}\" is not a valid address; hint: use http://HOST:PORT or https://HOST:PORT, separating \
         multiple addresses with commas"
    )]
    Address(String),
    #[error("{flag}: {why}")]
    Secret { flag: &'static str, why: String },
    #[error(
        "{flag} has {values} values, but --nodes is {nodes}; hint: specify one value for all nodes, or one per node"
    )]
    ListLength { flag: &'static str, values: usize, nodes: u16 },
    #[error("{flag} cannot be used with {other}; hint: {hint}")]
    Conflict { flag: &'static str, other: &'static str, hint: &'static str },
    #[error(
        "--clients {clients} needs {needed} open files, but the limit is {limit}; hint: use fewer clients, or raise \
         the hard limit to {needed} ({})",
        OPEN_FILE_LIMIT_SETTING
    )]
    OpenFiles { clients: u32, needed: u64, limit: u64 },
}

/// The cluster to run against.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClusterTarget {
    Own {
        /// Number of local nodes to start.
        nodes: u16,
    },
    /// A cluster that is already running.
    Attached {
        /// Node addresses, as `http://host:port` or `https://host:port`.
        addresses: Vec<String>,
    },
}

impl DemoArguments {
    /// Returns the number of requests that the clients keep in flight in the closed-loop model.
    pub fn concurrent_requests(&self) -> u32 {
        let per_client = if self.op.is_sharing() { share_workload::REQUESTS_IN_FLIGHT_PER_CLIENT } else { 1 };
        self.clients * per_client
    }

    /// Returns the total number of requests across all clients, unless the run has a `--duration`.
    pub fn total(&self) -> u64 {
        u64::from(self.clients) * u64::from(self.requests)
    }

    /// Returns whether the cluster keeps running after the report.
    pub(crate) fn keeps_running(&self, is_terminal: bool) -> bool {
        self.keep_running || (is_terminal && !self.exit)
    }

    pub(crate) fn progress_bar(&self) -> ProgressBarVisibility {
        if self.no_progress { ProgressBarVisibility::Hidden } else { ProgressBarVisibility::Shown }
    }
}

/// Validated arguments with defaults applied.
#[derive(Clone, Debug)]
pub(crate) struct DemoRunOptions {
    /// The raw arguments.
    pub arguments: DemoArguments,
    pub target: ClusterTarget,
    pub failures: FailureInjectionMode,
    pub seed: u64,
    /// The attached cluster's key, if verification needs it.
    pub cluster_key: Option<secrets::ClusterKeyBytes>,
    /// Admin token and trusted CAs for an attached cluster.
    pub credentials: ClientCredentials,
}

impl DemoRunOptions {
    /// Maximum requests in a run without `--duration`.
    pub const MAX_TOTAL_REQUESTS: u64 = 5_000_000;
    /// Default cluster key path for a cluster on this machine.
    pub const DEFAULT_KEY: &str = "data/cluster/cluster.key";
    /// Default admin token path for a cluster on this machine.
    pub const DEFAULT_TOKEN: &str = "data/cluster/admin.token";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::resolve::conflicts::check_open_files;
    use crate::test_fixtures::{parse_arguments, parser};

    fn resolve(line: &[&str]) -> Result<DemoRunOptions, CliUsageError> {
        DemoRunOptions::resolve(parse_arguments(line), 99)
    }

    #[test]
    fn help_has_description_usage_examples_and_exit_codes_in_order() {
        let help = parser().try_get_matches_from(["demo", "--help"]).unwrap_err().to_string();
        let positions = ["Stress a cluster", "\nUsage: ", "\nExamples:\n  demo ", "\n  99        a threshold failed"]
            .map(|section| help.find(section).unwrap_or_else(|| panic!("{section:?} is missing in\n{help}")));
        assert!(positions[0] == 0 && positions.is_sorted(), "{help}");
    }

    #[test]
    fn threshold_hint_is_on_its_own_line() {
        let error = parser().try_get_matches_from(["demo", "--threshold", "p95"]).unwrap_err().to_string();
        assert!(error.starts_with("error: ") && error.contains("operator\nhint: use METRIC<LIMIT"), "{error}");
    }

    #[test]
    fn defaults_are_3_nodes_50_clients_200_requests() {
        let options = resolve(&[]).unwrap();
        assert_eq!((options.arguments.clients, options.arguments.requests), (50, 200));
        assert_eq!(options.target, ClusterTarget::Own { nodes: 3 });
        assert_eq!(
            (options.failures, options.arguments.verify, options.seed),
            (FailureInjectionMode::Scenario, ResponseVerifyMode::All, 99)
        );
    }

    #[test]
    fn attached_cluster_failures_are_opt_in() {
        let options = resolve(&["--attach", "127.0.0.1:8001,http://127.0.0.1:8002/", "--verify", "none"]).unwrap();
        let addresses = vec!["http://127.0.0.1:8001".to_owned(), "http://127.0.0.1:8002".to_owned()];
        assert_eq!(options.target, ClusterTarget::Attached { addresses });
        assert_eq!(options.failures, FailureInjectionMode::None);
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
        let conditions = resolve(&words(line)).unwrap().arguments.conditions;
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
}
