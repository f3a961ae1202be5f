//! Decides what a run does. The input is a [`RunSpec`], which has the options, the configuration and the variables.
//! Each value that the user set takes effect in the [`ResolvedRun`], or gets a warning there, or is an error.
//!
//! | Module | Decides |
//! |---|---|
//! | [`conflicts`] | Which combinations are errors |
//! | [`own_nodes`] | The settings of the nodes that the demo starts |
//! | [`attached`] | The addresses and secrets of a running cluster |
//! | [`sweep_defaults`] | The defaults that differ in a sweep |
//!
//! `cli/option_tests.rs` checks this rule for every option in every mode.

mod attached;
pub(crate) mod conflicts;
pub(crate) mod own_nodes;
pub(crate) mod sweep_defaults;

use std::time::Duration;

use image_cloud_client::ClientCredentials;
use serde_json::Value;

use self::own_nodes::OwnNodes;
use super::options::{CliUsageError, ClusterTarget, DemoArguments, DemoRunOptions, FailureInjectionMode};
use super::setup_error::SetupError;
use super::spec::RunSpec;
use crate::load::host_info::host_info;
use crate::load::load_shape::MachineShare;
use crate::load::verification_workers::ResponseVerifyMode;
use crate::record::command::RunCommand;

/// What this machine does in a run.
#[derive(Clone, Debug)]
pub(crate) struct ResolvedRun {
    /// The load. If several machines send it, the options cover only this machine's share.
    pub options: DemoRunOptions,
    /// `None` for an attached cluster.
    pub own_nodes: Option<OwnNodes>,
    /// What the user asked for, but does not get.
    pub warnings: Vec<String>,
    /// The run as it was requested, only for the record.
    pub requested: Value,
    pub command: RunCommand,
}

impl RunSpec {
    pub fn resolve(&self) -> Result<ResolvedRun, SetupError> {
        let options = resolve_load(self.clone()).map_err(|error| SetupError::Usage(error.to_string()))?;
        Ok(ResolvedRun::new(self, options))
    }
}

#[cfg(test)]
impl DemoRunOptions {
    /// Validates the arguments and applies defaults. Uses `fresh_seed` if no seed is given.
    ///
    /// # Errors
    /// Fails on invalid or conflicting arguments.
    pub fn resolve(arguments: DemoArguments, fresh_seed: u64) -> Result<DemoRunOptions, CliUsageError> {
        let seed = arguments.seed.unwrap_or(fresh_seed);
        Ok(DemoRunOptions { seed, ..resolve_load(arguments.into())? })
    }
}

#[cfg(test)]
impl From<DemoRunOptions> for ResolvedRun {
    fn from(options: DemoRunOptions) -> ResolvedRun {
        ResolvedRun::new(&options.arguments.clone().into(), options)
    }
}

impl ResolvedRun {
    fn new(spec: &RunSpec, mut options: DemoRunOptions) -> ResolvedRun {
        let mut warnings = option_warnings(spec, &options);
        let mut own_nodes = None;
        if let ClusterTarget::Own { nodes } = options.target {
            let own = OwnNodes::new(spec, nodes, options.failures, host_info().cores);
            warnings.extend(own.setting_warnings(spec));
            if own.settings.failures.random {
                // A random failure may start just as the load ends, so it can outlast the load by its full length.
                let longest_failure = Duration::try_from_secs_f64(own.settings.failures.max_s).ok();
                options.arguments.conditions.team.remote_failure_overhang = longest_failure;
            }
            own_nodes = Some(own);
        }
        let requested = spec.shared_options().into();
        ResolvedRun { options, own_nodes, warnings, requested, command: spec.command.clone() }
    }

    /// Returns the names of the cluster's conditions that the command line does not determine.
    pub fn not_reproduced(&self) -> Vec<String> {
        let mut names = match &self.own_nodes {
            Some(own) => own.configured_conditions.clone(),
            None => ["nodes", "election", "workers", "delay", "queue limit", "node build"].map(str::to_owned).into(),
        };
        // The command fails whichever node is the coordinator then.
        if self.options.arguments.conditions.down.unwrap_or(0) > 0 {
            names.push("nodes kept down".to_owned());
        }
        names
    }
}

fn resolve_load(mut spec: RunSpec) -> Result<DemoRunOptions, CliUsageError> {
    let share = spec.arguments.conditions.team.share;
    if share.is_some_and(|share| share.index > 0) {
        adapt_to_assistant(&mut spec);
    }
    let failures = failure_mode(&spec);
    conflicts::check(&spec, failures)?;

    let mut options = DemoRunOptions {
        arguments: spec.arguments.clone(),
        target: ClusterTarget::Own { nodes: spec.arguments.nodes },
        failures,
        // The command line parser has already generated a seed if the user gave none.
        seed: spec.arguments.seed.unwrap_or(0),
        cluster_key: None,
        credentials: ClientCredentials::default(),
    };
    if !spec.arguments.attach.is_empty() {
        options.target = attached::target(&spec.arguments)?;
        options.cluster_key = attached::cluster_key(&spec)?;
        options.credentials = attached::load_credentials(&spec)?;
    }
    if let Some(share) = share {
        reduce_to_share(&mut options.arguments, share);
    }
    Ok(options)
}

fn failure_mode(spec: &RunSpec) -> FailureInjectionMode {
    let arguments = &spec.arguments;
    let is_attached = !arguments.attach.is_empty();
    match arguments.failures {
        // Nodes inject random failures themselves, and only if they were started that way.
        Some(FailureInjectionMode::Random) if is_attached => FailureInjectionMode::None,
        Some(mode) => mode,
        None if is_attached || arguments.conditions.down.is_some() => FailureInjectionMode::None,
        None if spec.configured.failures.random => FailureInjectionMode::Random,
        None => FailureInjectionMode::Scenario,
    }
}

fn option_warnings(spec: &RunSpec, options: &DemoRunOptions) -> Vec<String> {
    let mut warnings = Vec::new();
    // The command has only what the user typed, so defaults and variables cause no warnings.
    for option in spec.command.0.keys() {
        if let Some(reason) = why_unused(option, options) {
            warnings.push(format!("--{option} has no effect {reason}"));
        }
    }
    let is_attached = matches!(options.target, ClusterTarget::Attached { .. });
    if is_attached && attached::needs_key(&options.arguments) && options.cluster_key.is_none() {
        warnings.push(attached::missing_key_warning());
    }
    warnings
}

fn why_unused(option: &str, options: &DemoRunOptions) -> Option<&'static str> {
    let arguments = &options.arguments;
    let team = &arguments.conditions.team;
    let is_alone = !team.assist && team.machines.unwrap_or(1) == 1;
    let uses_tls = arguments.attach.iter().any(|url| url.starts_with("https:"));
    match option {
        "cluster" | "cluster-key" | "ca" | "admin-token-file" if arguments.attach.is_empty() => {
            Some("on the demo's own nodes; hint: use --attach to test a running cluster")
        }
        "cluster-key" if !attached::needs_key(arguments) => Some("because this run decrypts nothing; hint: omit it"),
        // Even without TLS, a CA can name the expected cluster.
        "ca" if !uses_tls && options.credentials.cluster.is_none() => {
            Some("on http addresses; hint: omit it, or use https addresses")
        }
        "team" | "wait" if is_alone => Some("with one machine; hint: use --attach with --machines 2 or more"),
        _ => None,
    }
}

fn adapt_to_assistant(spec: &mut RunSpec) {
    // Only the lead injects failures. An assistant just needs to know how long they may outlast the load.
    let lead_injects_failures = failure_mode(spec) != FailureInjectionMode::None;
    let conditions = &mut spec.arguments.conditions;
    if lead_injects_failures || conditions.down.unwrap_or(0) > 0 {
        conditions.team.remote_failure_overhang = Some(conditions.failure_overhang());
    }
    conditions.down = None;
    conditions.fail_for = None;
    // With attached nodes, `--failures random` injects nothing, but describes the nodes.
    if spec.arguments.failures != Some(FailureInjectionMode::Random) {
        spec.arguments.failures = None;
    }

    // An assistant may not have the cluster key, and then verifies as much as it can without it.
    if spec.arguments.verify == ResponseVerifyMode::All {
        spec.is_key_optional = true;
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
