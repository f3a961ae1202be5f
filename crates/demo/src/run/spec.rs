//! The description of a run. The command line is parsed into a [`RunSpec`] once. The spec is then passed to the child
//! processes of a sweep and to assisting machines, and is stored in `run.json`.
//!
//! A spec travels in two parts. The *shared* part is what Serde serializes. Options that concern only this machine,
//! such as paths, are `#[serde(skip)]` so that no other machine can set them, and travel as [`LocalOptions`].
//!
//! Add new options to [`RunSpec`] itself: a new field in one of the types that it contains would break the public API.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::config::secrets::{CA_CERT_FILE, cluster_name_from_ca, read_certificates};
use image_cloud_base::config::{FailureConfig, JobsConfig};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::election_rule::ElectionRule;
use super::options::{CliUsageError, DemoArguments, DemoRunOptions, FailureInjectionMode};
use super::setup_error::SetupError;
use crate::cluster::node_settings::NodeSettings;
use crate::load::load_shape::MachineShare;
use crate::load::verification_workers::ResponseVerifyMode;
use crate::record::command::RunCommand;
use crate::record::settings::value_for_node;

#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
#[command(about = None, long_about = None)]
pub(crate) struct RunSpec {
    #[command(flatten)]
    #[serde(flatten)]
    pub arguments: DemoArguments,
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
    /// Whether a machine without the cluster key checks what it can, because verification was not requested.
    // Responses are verified by default, which needs the key. Unless the user passed `--verify`, a machine without the
    // key checks only the format and checksums of encrypted images, instead of refusing to run.
    #[arg(skip)]
    pub is_key_optional: bool,
    #[arg(skip)]
    #[serde(skip)]
    pub command: RunCommand,
}

fn parse_load(text: &str) -> Result<f64, &'static str> {
    match text.parse() {
        Ok(load) if (0.0..=1000.0).contains(&load) => Ok(load),
        _ => Err("expected a number from 0 to 1000"),
    }
}

/// The options that concern only this machine.
#[derive(Serialize, Deserialize)]
pub(crate) struct LocalOptions {
    /// The paths, in the order in which [`RunSpec::local_options`] lists them. They are not `PathBuf`s, which fail to
    /// serialize if they are not UTF-8.
    paths: [Option<OsString>; 6],
    attach: Vec<String>,
    team: Option<String>,
    no_progress: bool,
    command: RunCommand,
}

impl From<DemoArguments> for RunSpec {
    fn from(arguments: DemoArguments) -> RunSpec {
        RunSpec {
            arguments,
            cluster: None,
            election: None,
            simulated_load: Vec::new(),
            configured: NodeSettings::default(),
            is_key_optional: false,
            command: RunCommand::default(),
        }
    }
}

impl RunSpec {
    /// Returns the shared part of the spec, keyed by option ID.
    pub fn shared_options(&self) -> Map<String, Value> {
        if let Ok(Value::Object(fields)) = serde_json::to_value(self) { fields } else { Map::new() }
    }

    /// Returns the part of the spec that concerns only this machine.
    pub fn local_options(&self) -> LocalOptions {
        let arguments = self.arguments.clone();
        let cover = self.configured.jobs.cover.clone();
        let paths =
            [arguments.images, arguments.cluster_key, arguments.ca, arguments.admin_token_file, arguments.out, cover];
        LocalOptions {
            paths: paths.map(|path| path.map(OsString::from)),
            attach: arguments.attach,
            team: arguments.conditions.team.team,
            no_progress: arguments.no_progress,
            command: self.command.clone(),
        }
    }

    /// Reassembles a spec from its two parts. Such a run belongs to a sweep or assists another machine, so it has no
    /// live page and exits after its report.
    pub fn from_parts(shared: Map<String, Value>, local: LocalOptions) -> Result<RunSpec, SetupError> {
        let mut spec: RunSpec = serde_json::from_value(shared.into()).map_err(|error| {
            SetupError::Usage(format!(
                "cannot read the run's description: {error}; hint: use the same build of the demo"
            ))
        })?;

        let [images, cluster_key, ca, admin_token_file, out, cover] = local.paths;
        spec.configured.jobs.cover = cover.map(PathBuf::from);
        let arguments = &mut spec.arguments;
        arguments.images = images.map(PathBuf::from);
        arguments.cluster_key = cluster_key.map(PathBuf::from);
        arguments.ca = ca.map(PathBuf::from);
        arguments.admin_token_file = admin_token_file.map(PathBuf::from);
        arguments.out = out.map(PathBuf::from);
        arguments.attach = local.attach;
        arguments.conditions.team.team = local.team;
        arguments.no_progress = local.no_progress;
        arguments.exit = true;
        arguments.no_page = true;
        Ok(RunSpec { command: local.command, ..spec })
    }

    /// Validates the run and returns its options. If several machines send the load, the options cover only this
    /// machine's share of the clients.
    pub fn resolve(&self) -> Result<DemoRunOptions, SetupError> {
        let mut options = self.validate().map_err(|error| SetupError::Usage(error.to_string()))?;
        let arguments = &mut options.arguments;
        let has_own_nodes = arguments.attach.is_empty();
        if options.failures == FailureInjectionMode::Random && has_own_nodes {
            // The nodes inject random failures themselves. One may start just as the load ends, so it can outlast the
            // load by its full length.
            let longest_failure_s = self.node_settings().failures.max_s;
            let max_time_after_load = Duration::try_from_secs_f64(longest_failure_s).ok();
            arguments.conditions.team.remote_failure_overhang = max_time_after_load;
        }
        if let Some(share) = arguments.conditions.team.share {
            reduce_to_share(arguments, share);
        }
        Ok(options)
    }

    fn validate(&self) -> Result<DemoRunOptions, CliUsageError> {
        // `DemoRunOptions::resolve` fails if verification is on and the cluster key is missing. If the key is optional,
        // avoid that error by turning verification off for the call, and restore the requested mode afterward.
        let requested_verification = self.arguments.verify;
        let mut arguments = self.arguments.clone();
        let has_own_nodes = arguments.attach.is_empty();
        let has_key = has_own_nodes || arguments.cluster_key.is_some() || has_default_key_for(arguments.ca.as_deref());
        if self.is_key_optional && !has_key {
            arguments.verify = ResponseVerifyMode::None;
        }

        self.check_node_options()?;
        // The command line parser has already generated a seed if the user gave none.
        let fallback_seed = 0;
        let mut options = DemoRunOptions::resolve(arguments, fallback_seed)?;
        options.arguments.verify = requested_verification;
        Ok(options)
    }

    /// Checks `--election` and `--simulated-load`, which configure the demo's own nodes.
    fn check_node_options(&self) -> Result<(), CliUsageError> {
        let is_attached = !self.arguments.attach.is_empty();
        let load_count = self.simulated_load.len();
        let nodes = self.arguments.nodes;
        let conflict = |flag, hint| Err(CliUsageError::Conflict { flag, other: "--attach", hint });
        if is_attached && self.election.is_some() {
            conflict("--election", "omit --election, and set election.strategy or election.prefer on each node")
        } else if is_attached && load_count > 0 {
            conflict("--simulated-load", "run `client load NODE --add LOAD --for TIME` instead")
        } else if load_count > 1 && load_count != usize::from(nodes) {
            Err(CliUsageError::ListLength { flag: "--simulated-load", values: load_count, nodes })
        } else {
            Ok(())
        }
    }

    /// Returns the nodes' settings that differ from the defaults, for the report.
    pub fn changed_settings(&self) -> BTreeMap<String, Value> {
        let mut changed = self.node_settings().changed();
        if !self.simulated_load.is_empty() {
            changed.insert("jobs.simulated_load".to_owned(), self.simulated_load.clone().into());
        }
        changed
    }

    pub fn election_note(&self) -> Option<String> {
        self.election?.note(&self.node_settings().election)
    }

    /// Returns the settings that the demo's own nodes have in common. Options win over the configuration.
    pub fn node_settings(&self) -> NodeSettings {
        let arguments = &self.arguments;
        let conditions = &arguments.conditions;
        let mut settings = self.configured.clone();
        // The configuration may prefer nodes that this run does not start. Node IDs go from 1 to `nodes`.
        settings.election.prefer.retain(|node| node.0 <= arguments.nodes);
        if let Some(rule) = self.election {
            rule.apply(&mut settings.election, arguments.nodes);
        }

        // `--workers` and `--delay` override the configured values later, in `node_jobs`. The report lists every
        // setting that differs from its default, so reset an overridden value to its default, which is zero.
        if !conditions.workers.is_empty() {
            settings.jobs.workers = 0;
        }
        if !conditions.delay.is_empty() {
            settings.jobs.simulated_delay_ms = 0;
        }

        let has_own_nodes = arguments.attach.is_empty();
        if arguments.failures == Some(FailureInjectionMode::Random) && has_own_nodes {
            settings.failures.random = true;
            if let Some(fail_for) = conditions.fail_for {
                settings.failures.min_s = fail_for.as_secs_f64();
                settings.failures.max_s = fail_for.as_secs_f64();
            }
        } else {
            // The failure settings apply only to random failures of the demo's own nodes.
            settings.failures = FailureConfig::default();
        }
        settings
    }

    /// Returns the job settings of each of the demo's own nodes.
    pub fn node_jobs(&self, cores: usize) -> Vec<JobsConfig> {
        let arguments = &self.arguments;
        let mut jobs_per_node = arguments.conditions.node_jobs_from(
            &self.configured.jobs,
            arguments.nodes,
            cores,
            arguments.concurrent_requests(),
        );
        for (index, jobs) in jobs_per_node.iter_mut().enumerate() {
            jobs.simulated_load = value_for_node(&self.simulated_load, index).unwrap_or(jobs.simulated_load);
        }
        jobs_per_node
    }
}

/// Reduces the load of a run with several machines to one machine's `share`.
fn reduce_to_share(arguments: &mut DemoArguments, share: MachineShare) {
    arguments.clients = share.clients();
    arguments.rate = arguments.rate.map(|rate| rate * share.fraction());
    if let ResponseVerifyMode::Sample(size) = &mut arguments.verify {
        *size = size.div_ceil(share.machines.into());
    }
    // The live page and the thresholds are turned off, because they would see only this machine's requests.
    arguments.no_page = true;
    arguments.threshold = Vec::new();
}

/// Returns whether the default cluster key exists and may belong to the attached cluster, whose CA file is `ca`.
fn has_default_key_for(ca: Option<&Path>) -> bool {
    let key = Path::new(DemoRunOptions::DEFAULT_KEY);
    if !key.exists() {
        return false;
    }
    // The CA file next to the key identifies the key's cluster.
    let ca_of_key = key.with_file_name(CA_CERT_FILE);
    let is_for_other_cluster = ca.is_some_and(|ca| are_different_clusters(ca, &ca_of_key));
    !is_for_other_cluster
}

/// Returns `true` only if both CA files name a cluster and they have no certificate in common.
fn are_different_clusters(first_file: &Path, second_file: &Path) -> bool {
    let first = read_certificates(first_file).unwrap_or_default();
    let second = read_certificates(second_file).unwrap_or_default();
    let first_names_cluster = first.iter().any(|ca| cluster_name_from_ca(ca).is_some());
    let second_names_cluster = second.iter().any(|ca| cluster_name_from_ca(ca).is_some());
    let have_common_ca = second.iter().any(|ca| first.contains(ca));
    first_names_cluster && second_names_cluster && !have_common_ca
}
