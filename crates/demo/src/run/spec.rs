//! The description of a run. The command line is parsed into it once; sweeps, assistants and `run.json` then pass it on.
//!
//! A new option is a field of [`RunSpec`], because the option types that it contains are public and cannot grow. An
//! option that concerns only this machine, such as a path, is `#[serde(skip)]`, so no other machine can set it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::config::secrets::{CA_CERT_FILE, cluster_name_from_ca, read_certificates};
use image_cloud_base::config::{FailureConfig, JobsConfig};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::options::{DemoArguments, DemoRunOptions, FailureInjectionMode};
use super::setup_error::SetupError;
use crate::cluster::node_settings::NodeSettings;
use crate::load::verification_workers::ResponseVerifyMode;

#[derive(Clone, Debug, clap::Args, Serialize, Deserialize)]
#[command(about = None, long_about = None)]
pub(crate) struct RunSpec {
    #[command(flatten)]
    #[serde(flatten)]
    pub arguments: DemoArguments,
    /// The configuration of the demo's own nodes, before the options apply.
    #[arg(skip)]
    #[serde(default)]
    pub configured: NodeSettings,
    /// Whether a machine without the cluster key checks what it can, because verification was not requested.
    #[arg(skip)]
    pub is_key_optional: bool,
}

/// The options that concern only this machine. Paths need not be UTF-8.
#[derive(Serialize, Deserialize)]
pub(crate) struct LocalOptions {
    paths: [Option<OsString>; 5],
    attach: Vec<String>,
    team: Option<String>,
    no_progress: bool,
}

impl From<DemoArguments> for RunSpec {
    fn from(arguments: DemoArguments) -> RunSpec {
        RunSpec { arguments, configured: NodeSettings::default(), is_key_optional: false }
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
        let paths = [images, cluster_key, ca, admin_token_file, out].map(|path| path.map(OsString::from));
        LocalOptions { paths, attach, team: conditions.team.team, no_progress }
    }

    /// Describes a part of a larger test, which has no live page and exits after its report.
    pub fn from_parts(shared: Map<String, Value>, local: LocalOptions) -> Result<RunSpec, SetupError> {
        let mut spec: RunSpec = serde_json::from_value(shared.into()).map_err(|error| {
            SetupError::Usage(format!(
                "cannot read the run's description: {error}; hint: use the same build of the demo"
            ))
        })?;
        let run = &mut spec.arguments;
        [run.images, run.cluster_key, run.ca, run.admin_token_file, run.out] =
            local.paths.map(|path| path.map(PathBuf::from));
        (run.attach, run.conditions.team.team, run.no_progress) = (local.attach, local.team, local.no_progress);
        (run.exit, run.no_page) = (true, true);
        Ok(spec)
    }

    /// Validates the run, and returns this machine's share of it.
    pub fn resolve(&self) -> Result<DemoRunOptions, SetupError> {
        let mut arguments = self.arguments.clone();
        let has_key =
            arguments.attach.is_empty() || arguments.cluster_key.is_some() || has_key_for(arguments.ca.as_deref());
        if self.is_key_optional && !has_key {
            arguments.verify = ResponseVerifyMode::None;
        }
        let mut options =
            DemoRunOptions::resolve(arguments, 0).map_err(|error| SetupError::Usage(error.to_string()))?;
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

    /// Returns the settings that the demo's own nodes have in common. Options win over the configuration.
    pub fn node_settings(&self) -> NodeSettings {
        let DemoArguments { nodes, failures: mode, attach, conditions, .. } = &self.arguments;
        let mut settings = self.configured.clone();
        let NodeSettings { election, jobs, failures, .. } = &mut settings;
        election.prefer.retain(|node| node.0 <= *nodes);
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
        arguments.conditions.jobs_from(&self.configured.jobs, arguments.nodes, cores, arguments.concurrent_requests())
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
