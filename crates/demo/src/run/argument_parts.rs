//! A run's arguments travel to another process in two parts. The *shared* part is what Serde serializes. Options that
//! concern only this machine, such as paths, are `#[serde(skip)]` so that no other machine can set them, and travel as
//! [`LocalOptions`].

use std::ffi::OsString;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::arguments::DemoArguments;
use super::setup_error::SetupError;
use crate::record::command::RunCommand;

/// The options that concern only this machine.
#[derive(Serialize, Deserialize)]
pub(crate) struct LocalOptions {
    /// The paths, in the order in which [`DemoArguments::local_options`] lists them. They are not `PathBuf`s, which
    /// fail to serialize if they are not UTF-8.
    paths: [Option<OsString>; 6],
    attach: Vec<String>,
    team: Option<String>,
    no_progress: bool,
    configuration_warnings: Vec<String>,
    expected_cluster: Option<String>,
    command: RunCommand,
}

impl DemoArguments {
    /// Returns the shared part of the arguments, keyed by option ID.
    pub fn shared_options(&self) -> Map<String, Value> {
        if let Ok(Value::Object(fields)) = serde_json::to_value(self) { fields } else { Map::new() }
    }

    /// Returns the part of the arguments that concerns only this machine.
    pub fn local_options(&self) -> LocalOptions {
        let arguments = self.clone();
        let cover = arguments.configured.jobs.cover;
        let paths =
            [arguments.images, arguments.cluster_key, arguments.ca, arguments.admin_token_file, arguments.out, cover];
        LocalOptions {
            paths: paths.map(|path| path.map(OsString::from)),
            attach: arguments.attach,
            team: arguments.team,
            no_progress: arguments.no_progress,
            configuration_warnings: arguments.configuration_warnings,
            expected_cluster: arguments.expected_cluster,
            command: arguments.command,
        }
    }

    /// Reassembles the arguments from their two parts. Such a run belongs to a sweep or assists another machine, so it
    /// has no live page and exits after its report.
    pub fn from_parts(shared: Map<String, Value>, local: LocalOptions) -> Result<DemoArguments, SetupError> {
        let mut arguments: DemoArguments = serde_json::from_value(shared.into()).map_err(|error| {
            SetupError::Usage(format!(
                "cannot read the run's description: {error}; hint: use the same build of the demo"
            ))
        })?;

        let [images, cluster_key, ca, admin_token_file, out, cover] = local.paths;
        arguments.configured.jobs.cover = cover.map(PathBuf::from);
        arguments.images = images.map(PathBuf::from);
        arguments.cluster_key = cluster_key.map(PathBuf::from);
        arguments.ca = ca.map(PathBuf::from);
        arguments.admin_token_file = admin_token_file.map(PathBuf::from);
        arguments.out = out.map(PathBuf::from);
        arguments.attach = local.attach;
        arguments.team = local.team;
        arguments.no_progress = local.no_progress;
        arguments.exit = true;
        arguments.no_page = true;
        arguments.configuration_warnings = local.configuration_warnings;
        arguments.expected_cluster = local.expected_cluster;
        Ok(DemoArguments { command: local.command, ..arguments })
    }
}
