//! The description of a run. The command line is parsed into it once; sweeps, assistants and `run.json` then pass it on.
//!
//! A new option is a field of [`RunSpec`], because the option types that it contains are public and cannot grow. An
//! option that concerns only this machine, such as a path, is `#[serde(skip)]`, so no other machine can set it.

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
    #[arg(skip)]
    pub is_key_optional: bool,
    #[arg(skip)]
    #[serde(skip)]
    pub command: RunCommand,
}

fn parse_load(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|load| (0.0..=1000.0).contains(load)).ok_or("expected a number from 0 to 1000")
}

/// The options that concern only this machine. Paths need not be UTF-8.
#[derive(Serialize, Deserialize)]
pub(crate) struct LocalOptions {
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
    /// Returns what other processes need to know, by the ID of each option.
    pub fn shared(&self) -> Map<String, Value> {
        if let Ok(Value::Object(fields)) = serde_json::to_value(self) { fields } else { Map::new() }
    }

    pub fn local(&self) -> LocalOptions {
        let DemoArguments { images, cluster_key, ca, admin_token_file, out, attach, no_progress, conditions, .. } =
            self.arguments.clone();
        let cover = self.configured.jobs.cover.clone();
        let paths = [images, cluster_key, ca, admin_token_file, out, cover].map(|path| path.map(OsString::from));
        LocalOptions { paths, attach, team: conditions.team.team, no_progress, command: self.command.clone() }
    }

    /// Describes a part of a larger test, which has no live page and exits after its report.
    pub fn from_parts(shared: Map<String, Value>, local: LocalOptions) -> Result<RunSpec, SetupError> {
        let mut spec: RunSpec = serde_json::from_value(shared.into()).map_err(|error| {
            SetupError::Usage(format!(
                "cannot read the run's description: {error}; hint: use the same build of the demo"
            ))
        })?;
        let run = &mut spec.arguments;
        [run.images, run.cluster_key, run.ca, run.admin_token_file, run.out, spec.configured.jobs.cover] =
            local.paths.map(|path| path.map(PathBuf::from));
        (run.attach, run.conditions.team.team, run.no_progress) = (local.attach, local.team, local.no_progress);
        (run.exit, run.no_page) = (true, true);
        Ok(RunSpec { command: local.command, ..spec })
    }

    /// Validates the run, and returns this machine's share of it.
    pub fn resolve(&self) -> Result<DemoRunOptions, SetupError> {
        let mut arguments = self.arguments.clone();
        let has_key =
            arguments.attach.is_empty() || arguments.cluster_key.is_some() || has_key_for(arguments.ca.as_deref());
        if self.is_key_optional && !has_key {
            arguments.verify = ResponseVerifyMode::None;
        }
        let mut options = self
            .check()
            .and_then(|()| DemoRunOptions::resolve(arguments, 0))
            .map_err(|error| SetupError::Usage(error.to_string()))?;
        let arguments = &mut options.arguments;
        arguments.verify = self.arguments.verify;
        if options.failures == FailureInjectionMode::Random && arguments.attach.is_empty() {
            arguments.conditions.team.remote_failures =
                Duration::try_from_secs_f64(self.node_settings().failures.max_s).ok();
        }
        if let Some(share) = arguments.conditions.team.share {
            (arguments.clients, arguments.rate) = (share.clients(), arguments.rate.map(|rate| rate * share.fraction()));
            if let ResponseVerifyMode::Sample(size) = &mut arguments.verify {
                *size = size.div_ceil(share.machines.into());
            }
            // The page and the thresholds would see only this share.
            (arguments.no_page, arguments.threshold) = (true, Vec::new());
        }
        Ok(options)
    }

    fn check(&self) -> Result<(), CliUsageError> {
        let (is_attached, values, nodes) =
            (!self.arguments.attach.is_empty(), self.simulated_load.len(), self.arguments.nodes);
        let conflict = |flag, hint| Err(CliUsageError::Conflict { flag, other: "--attach", hint });
        if is_attached && self.election.is_some() {
            conflict("--election", "omit --election, and set election.strategy or election.prefer on each node")
        } else if is_attached && values > 0 {
            conflict("--simulated-load", "run `client load NODE --add LOAD --for TIME` instead")
        } else if values > 1 && values != usize::from(nodes) {
            Err(CliUsageError::ListLength { flag: "--simulated-load", values, nodes })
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
        let DemoArguments { nodes, failures: mode, attach, conditions, .. } = &self.arguments;
        let mut settings = self.configured.clone();
        let NodeSettings { election, jobs, failures, .. } = &mut settings;
        election.prefer.retain(|node| node.0 <= *nodes);
        self.election.inspect(|rule| rule.apply(election, *nodes));
        jobs.workers *= u32::from(conditions.workers.is_empty());
        jobs.simulated_delay_ms *= u64::from(conditions.delay.is_empty());
        failures.random = *mode == Some(FailureInjectionMode::Random) && attach.is_empty();
        if !failures.random {
            *failures = FailureConfig::default();
        } else if let Some(seconds) = conditions.fail_for.as_ref().map(Duration::as_secs_f64) {
            (failures.min_s, failures.max_s) = (seconds, seconds);
        }
        settings
    }

    /// Returns the job settings of each of the demo's own nodes.
    pub fn node_jobs(&self, cores: usize) -> Vec<JobsConfig> {
        let arguments = &self.arguments;
        let mut all = arguments.conditions.jobs_from(
            &self.configured.jobs,
            arguments.nodes,
            cores,
            arguments.concurrent_requests(),
        );
        for (index, jobs) in all.iter_mut().enumerate() {
            jobs.simulated_load = value_for_node(&self.simulated_load, index).unwrap_or(jobs.simulated_load);
        }
        all
    }
}

/// Whether the default cluster key exists, and does not belong to another cluster than the CA certificate `ca`.
fn has_key_for(ca: Option<&Path>) -> bool {
    let key = Path::new(DemoRunOptions::DEFAULT_KEY);
    let read = |path: &Path| {
        read_certificates(path).ok().filter(|found| found.iter().any(|ca| cluster_name_from_ca(ca).is_some()))
    };
    let authorities = ca.and_then(read).zip(read(&key.with_file_name(CA_CERT_FILE)));
    key.exists() && authorities.is_none_or(|(attached, local)| local.iter().any(|ca| attached.contains(ca)))
}
