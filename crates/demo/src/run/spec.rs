//! The description of a run. The command line is parsed into a [`RunSpec`] once. The spec is then passed to the child
//! processes of a sweep and to assisting machines, and is stored in `run.json`.
//!
//! A spec travels in two parts. The *shared* part is what Serde serializes. Options that concern only this machine,
//! such as paths, are `#[serde(skip)]` so that no other machine can set them, and travel as [`LocalOptions`].
//!
//! Add new options to [`RunSpec`] itself.

use std::ffi::OsString;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::options::DemoArguments;
use super::setup_error::SetupError;
use crate::cluster::election_rule::ElectionRule;
use crate::cluster::node_settings::NodeSettings;
use crate::record::command::RunCommand;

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
    configuration_warnings: Vec<String>,
    expected_cluster: Option<String>,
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
            configuration_warnings: Vec::new(),
            expected_cluster: None,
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
            configuration_warnings: self.configuration_warnings.clone(),
            expected_cluster: self.expected_cluster.clone(),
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
        spec.configuration_warnings = local.configuration_warnings;
        spec.expected_cluster = local.expected_cluster;
        Ok(RunSpec { command: local.command, ..spec })
    }
}
