//! The description of a run. The command line is parsed into [`DemoArguments`] once. They are then passed to the child
//! processes of a sweep and to assisting machines (`argument_parts.rs`), and are stored in `run.json`.
//!
//! The demo either starts its *own* nodes, or uses an *attached* cluster that is already running (`--attach`). If a
//! *team* of machines sends the load, one defines the run with `--machines`, and the others join it with `--assist`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Parser, ValueEnum};
use image_cloud_client::jobs::PlacementPolicy;
use image_cloud_protocol::membership::MAX_MEMBERS;
use image_cloud_protocol::state_sync::SimulateFailureRequest;
use image_cloud_protocol::units::parse::integer_parser;

use super::value_parsers::{
    parse_bandwidth, parse_clients, parse_delay, parse_failure_duration, parse_latency, parse_load, parse_run_duration,
    parse_team, parse_threshold, parse_time,
};
use crate::analyze::threshold::MetricThreshold;
use crate::cluster::election_rule::ElectionRule;
use crate::cluster::link_emulator::LinkShape;
use crate::cluster::node_settings::NodeSettings;
use crate::console::progress::ProgressBarVisibility;
use crate::load::load_shape::{LoadShape, MachineShare};
use crate::load::request_plan::OperationMix;
use crate::load::share_workload;
use crate::load::verification_workers::ResponseVerifyMode;
use crate::record::command::RunCommand;
use crate::record::settings::{DEFAULT_REQUEST_TIMEOUT, value_for_node};
use crate::{compare_runs, lesson, tour};

/// Extra length of a `--down` failure. The nodes fail before the load starts, so their failure must also cover the
/// election of a new coordinator and the wait until all client machines start together.
const DOWN_MARGIN: Duration = Duration::from_secs(6);

/// Stress a cluster while its nodes fail, and report throughput and latency
#[derive(Clone, Debug, Parser, serde::Serialize, serde::Deserialize)]
#[command(name = "demo", bin_name = "demo", version)]
#[group(skip)]
#[command(args_conflicts_with_subcommands = true, group = ArgGroup::new("team_role").args(["machines", "assist"]))]
pub(crate) struct DemoArguments {
    /// Subcommand to run instead of a load test.
    #[command(subcommand)]
    #[serde(skip)]
    pub subcommand: Option<DemoSubcommand>,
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
    /// Send requests for this long, e.g. 10s or 5m, instead of a fixed number
    #[arg(long, short = 'd', value_name = "TIME", value_parser = parse_run_duration, conflicts_with = "requests")]
    pub duration: Option<Duration>,
    /// Duration of each injected failure, e.g. 3s [default: 20% of the run, at most 5s]
    #[arg(long, value_name = "TIME", value_parser = parse_failure_duration)]
    pub fail_for: Option<Duration>,
    /// Keep N nodes failed for the whole run, the coordinator first (in a sweep, the lowest IDs); implies --failures none
    #[arg(long, value_name = "N", value_parser = integer_parser(0..=MAX_MEMBERS as u16 - 1))]
    pub down: Option<u16>,
    /// Minimum duration of every job in milliseconds: one value, or one per node, e.g. 50,50,500 [default: 0]
    #[arg(long, value_name = "MS,...", value_delimiter = ',', value_parser = parse_delay)]
    pub delay: Vec<u64>,
    /// Number of image workers: one value, or one per node, e.g. 1,2,8 [default: cores divided by nodes]
    #[arg(long, value_name = "N,...", value_delimiter = ',', value_parser = integer_parser::<u32>(1..=1024))]
    pub workers: Vec<u32>,
    /// Emulated round-trip time between the clients and a node in milliseconds: one value, or one per node, e.g. 2,2,80
    #[arg(long, value_name = "MS,...", value_delimiter = ',', value_parser = parse_latency)]
    pub latency: Vec<u64>,
    /// Emulated bandwidth between the clients and a node in Mbit/s: one value, or one per node, e.g. 200,200,20
    #[arg(long, value_name = "MBIT,...", value_delimiter = ',', value_parser = parse_bandwidth)]
    pub bandwidth: Vec<f64>,
    /// Job placement policy
    #[arg(long, value_enum, default_value_t = PlacementPolicy::Load)]
    pub placement: PlacementPolicy,
    /// First send requests for this long without measuring them, e.g. 5s
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub warm_up: Option<Duration>,
    /// Raise the number of clients, or the --rate, linearly from zero for this long; starts with the warm-up
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub ramp: Option<Duration>,
    /// With --rate: spacing of the requests [default: uniform]
    #[arg(long, value_enum, requires = "rate")]
    pub arrivals: Option<Arrivals>,
    /// Time after which a request fails, including its retries [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub timeout: Option<Duration>,
    /// With --attach: divide the load among N machines, this one and others that run --assist
    #[arg(long, value_name = "N", requires = "attach", conflicts_with = "keep_running", value_parser = integer_parser::<u32>(1..=64))]
    pub machines: Option<u32>,
    /// With --attach: send a share of the load for the machine that runs --machines
    #[arg(long, requires = "attach")]
    #[serde(skip)]
    pub assist: bool,
    /// With --machines or --assist: a name that tells your machines from others that test the same cluster
    #[arg(long, value_name = "NAME", requires = "team_role", value_parser = parse_team)]
    #[serde(skip)]
    pub team: Option<String>,
    /// With --machines: how long to wait for the other machines [default: 2m]
    #[arg(long, value_name = "TIME", requires = "machines", value_parser = parse_time)]
    pub wait: Option<Duration>,
    /// The ID of the sweep to which the run belongs.
    #[arg(skip)]
    pub sweep_id: Option<String>,
    /// Tells the other machines to stay for the sweep's next run.
    #[arg(skip)]
    pub more_runs: bool,
    /// The clients that this machine runs.
    #[arg(skip)]
    #[serde(skip)]
    pub share: Option<MachineShare>,
    /// If another machine or the nodes themselves inject failures, how long they may outlast the load.
    #[arg(skip)]
    #[serde(skip)]
    pub remote_failure_overhang: Option<Duration>,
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
    /// With --attach: ID of a joined or local cluster; a unique prefix is enough
    #[arg(long, value_name = "ID", requires = "attach")]
    #[serde(skip)]
    pub cluster: Option<String>,
    /// Election rule [default: load, or as configured]
    #[arg(long, value_enum, value_name = "RULE")]
    pub election: Option<ElectionRule>,
    /// Load to add to a node's own, in jobs per worker: one value, or one per node, e.g. 2,0,1 [default: 0]
    #[arg(long, value_name = "LOAD,...", value_delimiter = ',', value_parser = parse_load, allow_negative_numbers = true)]
    pub simulated_load: Vec<f64>,
    /// The configuration of the demo's own nodes, before the options apply.
    #[arg(skip)]
    #[serde(default)]
    pub configured: NodeSettings,
    /// Warnings about the parts of the configuration that the demo's own nodes never use.
    #[arg(skip)]
    #[serde(skip)]
    pub configuration_warnings: Vec<String>,
    /// The name of the selected cluster, whose nodes alone accept the requests. `None` accepts any cluster.
    #[arg(skip)]
    #[serde(skip)]
    pub expected_cluster: Option<String>,
    /// Whether a machine without the cluster key checks what it can, because verification was not requested.
    // Responses are verified by default, which needs the key. Unless the user passed `--verify`, a machine without the
    // key checks only the format and checksums of encrypted images, instead of refusing to run.
    #[arg(skip)]
    pub is_key_optional: bool,
    #[arg(skip)]
    #[serde(skip)]
    pub command: RunCommand,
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Arrivals {
    /// Equal intervals
    Uniform,
    /// Random intervals, as from many independent users; reproducible with --seed
    Poisson,
}

impl DemoArguments {
    /// Returns the emulated link to the node at `index`, or `None` if the run emulates no links.
    pub(crate) fn link(&self, index: usize) -> Option<LinkShape> {
        let latency_ms = value_for_node(&self.latency, index);
        let mbit_per_s = value_for_node(&self.bandwidth, index);
        if latency_ms.is_none() && mbit_per_s.is_none() {
            return None;
        }
        Some(LinkShape { round_trip: Duration::from_millis(latency_ms.unwrap_or(0)), mbit_per_s })
    }

    /// Returns how long the nodes of `--down` must fail to stay down while requests are sent. Returns `None` if the run
    /// has no `--duration`, or is longer than a simulated failure can be.
    pub(super) fn down_duration(&self) -> Option<Duration> {
        let duration = self.duration? + self.warm_up.unwrap_or_default() + DOWN_MARGIN;
        (duration <= SimulateFailureRequest::MAX_DURATION).then_some(duration)
    }

    /// Returns how long an injected failure may continue after the last request is sent.
    pub(crate) fn failure_overhang(&self) -> Duration {
        if self.down.unwrap_or(0) > 0 {
            // The nodes stay down until the last request has timed out.
            self.timeout.unwrap_or(DEFAULT_REQUEST_TIMEOUT)
        } else {
            self.fail_for.unwrap_or_default()
        }
    }

    /// Returns the sockets that one connection needs: the client's, plus two more if it passes through an emulated
    /// link.
    pub(crate) fn sockets_per_connection(&self) -> u32 {
        // Either all nodes have an emulated link or none has, so checking the first is enough.
        let emulates_links = self.link(0).is_some();
        if emulates_links { 3 } else { 1 }
    }

    /// Returns the shape of the measured load.
    pub(super) fn shape(&self, seed: u64, share: Option<MachineShare>) -> LoadShape {
        LoadShape {
            ramp: self.ramp.unwrap_or_default(),
            // The ramp starts with the warm-up, so the measured load starts this far into the ramp.
            warm_up_length: self.warm_up.unwrap_or_default(),
            poisson_seed: (self.arrivals == Some(Arrivals::Poisson)).then_some(seed),
            share,
        }
    }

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
