//! Decides what a run does. Its [`DemoArguments`] hold the options, the configuration and the variables.
//! Each value that the user set takes effect in the [`RunPlan`], or gets a warning there, or is an error.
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
mod error;
pub(crate) mod own_nodes;
pub(crate) mod sweep_defaults;
#[cfg(test)]
mod tests;

use std::time::Duration;

use image_cloud_base::config::secrets::ClusterKeyBytes;
use image_cloud_client::ClientCredentials;
use serde_json::Value;

use self::error::CliUsageError;
use self::own_nodes::OwnNodes;
use super::arguments::{DemoArguments, FailureInjectionMode};
use super::setup_error::SetupError;
use crate::load::host_info::host_info;
use crate::load::load_shape::MachineShare;
use crate::load::verification_workers::ResponseVerifyMode;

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

/// What this machine does in a run: the validated arguments, with their defaults.
#[derive(Clone, Debug)]
pub(crate) struct RunPlan {
    /// If several machines send the load, these cover only this machine's share.
    pub arguments: DemoArguments,
    pub target: ClusterTarget,
    pub failures: FailureInjectionMode,
    pub seed: u64,
    /// The attached cluster's key, if verification needs it.
    pub cluster_key: Option<ClusterKeyBytes>,
    /// Admin token and trusted CAs for an attached cluster.
    pub credentials: ClientCredentials,
    /// `None` for an attached cluster.
    pub own_nodes: Option<OwnNodes>,
    /// What the user asked for, but does not get.
    pub warnings: Vec<String>,
    /// The run as it was requested, only for the record.
    pub requested: Value,
}

impl DemoArguments {
    pub fn resolve(&self) -> Result<RunPlan, SetupError> {
        let mut plan = resolve_load(self.clone()).map_err(|error| SetupError::Usage(error.to_string()))?;
        plan.warnings = option_warnings(&plan);
        if let ClusterTarget::Own { nodes } = plan.target {
            let own = OwnNodes::new(self, nodes, plan.failures, host_info().cores);
            plan.warnings.extend(own.setting_warnings(self));
            if own.settings.failures.random {
                // A random failure may start just as the load ends, so it can outlast the load by its full length.
                plan.arguments.remote_failure_overhang = Duration::try_from_secs_f64(own.settings.failures.max_s).ok();
            }
            plan.own_nodes = Some(own);
        }
        Ok(plan)
    }
}

impl RunPlan {
    /// Returns the names of the cluster's conditions that the command line does not determine.
    pub fn not_reproduced(&self) -> Vec<String> {
        let mut names = match &self.own_nodes {
            Some(own) => own.configured_conditions.clone(),
            None => ["nodes", "election", "workers", "delay", "queue limit", "node build"].map(str::to_owned).into(),
        };
        // The command fails whichever node is the coordinator then.
        if self.arguments.down.unwrap_or(0) > 0 {
            names.push("nodes kept down".to_owned());
        }
        names
    }
}

fn resolve_load(mut arguments: DemoArguments) -> Result<RunPlan, CliUsageError> {
    let requested = arguments.shared_options().into();
    if arguments.share.is_some_and(|share| share.index > 0) {
        adapt_to_assistant(&mut arguments);
    }
    let failures = failure_mode(&arguments);
    conflicts::check(&arguments, failures)?;

    let mut plan = RunPlan {
        target: ClusterTarget::Own { nodes: arguments.nodes },
        failures,
        // The command line parser has already generated a seed if the user gave none.
        seed: arguments.seed.unwrap_or(0),
        cluster_key: None,
        credentials: ClientCredentials::default(),
        own_nodes: None,
        warnings: Vec::new(),
        requested,
        arguments,
    };
    if !plan.arguments.attach.is_empty() {
        plan.target = attached::target(&plan.arguments)?;
        plan.cluster_key = attached::cluster_key(&plan.arguments)?;
        plan.credentials = attached::load_credentials(&plan.arguments)?;
    }
    if let Some(share) = plan.arguments.share {
        reduce_to_share(&mut plan.arguments, share);
    }
    Ok(plan)
}

fn failure_mode(arguments: &DemoArguments) -> FailureInjectionMode {
    let is_attached = !arguments.attach.is_empty();
    match arguments.failures {
        // Nodes inject random failures themselves, and only if they were started that way.
        Some(FailureInjectionMode::Random) if is_attached => FailureInjectionMode::None,
        Some(mode) => mode,
        None if is_attached || arguments.down.is_some() => FailureInjectionMode::None,
        None if arguments.configured.failures.random => FailureInjectionMode::Random,
        None => FailureInjectionMode::Scenario,
    }
}

fn option_warnings(plan: &RunPlan) -> Vec<String> {
    let mut warnings = Vec::new();
    // The command has only what the user typed, so defaults and variables cause no warnings.
    for option in plan.arguments.command.0.keys() {
        if let Some(reason) = why_unused(option, plan) {
            warnings.push(format!("--{option} has no effect {reason}"));
        }
    }
    let is_attached = matches!(plan.target, ClusterTarget::Attached { .. });
    if is_attached && attached::needs_key(&plan.arguments) && plan.cluster_key.is_none() {
        warnings.push(attached::missing_key_warning());
    }
    warnings
}

fn why_unused(option: &str, plan: &RunPlan) -> Option<&'static str> {
    let arguments = &plan.arguments;
    let is_alone = !arguments.assist && arguments.machines.unwrap_or(1) == 1;
    let uses_tls = arguments.attach.iter().any(|url| url.starts_with("https:"));
    match option {
        "cluster" | "cluster-key" | "ca" | "admin-token-file" if arguments.attach.is_empty() => {
            Some("on the demo's own nodes; hint: use --attach to test a running cluster")
        }
        "cluster-key" if !attached::needs_key(arguments) => Some("because this run decrypts nothing; hint: omit it"),
        // Even without TLS, a CA can name the expected cluster.
        "ca" if !uses_tls && plan.credentials.cluster.is_none() => {
            Some("on http addresses; hint: omit it, or use https addresses")
        }
        "team" | "wait" if is_alone => Some("with one machine; hint: use --attach with --machines 2 or more"),
        _ => None,
    }
}

fn adapt_to_assistant(arguments: &mut DemoArguments) {
    // Only the lead injects failures. An assistant just needs to know how long they may outlast the load.
    let lead_injects_failures = failure_mode(arguments) != FailureInjectionMode::None;
    if lead_injects_failures || arguments.down.unwrap_or(0) > 0 {
        arguments.remote_failure_overhang = Some(arguments.failure_overhang());
    }
    arguments.down = None;
    arguments.fail_for = None;
    // With attached nodes, `--failures random` injects nothing, but describes the nodes.
    if arguments.failures != Some(FailureInjectionMode::Random) {
        arguments.failures = None;
    }

    // An assistant may not have the cluster key, and then verifies as much as it can without it.
    if arguments.verify == ResponseVerifyMode::All {
        arguments.is_key_optional = true;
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
