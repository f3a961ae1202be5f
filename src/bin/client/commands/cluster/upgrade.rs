//! `client upgrade`: shows the progress of a rolling upgrade and finalizes it, which is irreversible.
//!
//! The cluster version (`level` in the API) determines which features the nodes use. Finishing an upgrade raises it to
//! `newest`, the version of the new release.

use image_cloud_base::cli::split_hints;
use image_cloud_base::diagnostic;
use image_cloud_client::observe::{ClusterOverview, ClusterUpgradeStatus};
use image_cloud_protocol::cluster_version::ClusterVersion;
use image_cloud_protocol::join::RELEASE;
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::confirm;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, json_line, print_line, print_lines};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client upgrade                     show progress and the next step
  client backup before.icb
  client upgrade finish

Install the new release one machine at a time: restart the node, then wait for `cloud-node ready`. Until you finish \
the upgrade, the cluster keeps the old cluster version and any node can be rolled back to the old binary. New \
features become available once you finish. Finishing requires the admin token.

A cluster whose version is older than 0.7.0 needs other steps, and only a backup can roll it back. This command then \
shows those steps (see docs/upgrade.md).")]
pub struct UpgradeArguments {
    #[command(subcommand)]
    pub step: Option<UpgradeSubcommand>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, global = true)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum UpgradeSubcommand {
    /// Raise the cluster version to the new release; only a backup can undo this
    Finish {
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

pub async fn run(arguments: &UpgradeArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let overview = ClusterOverview::from_reports(&cluster.status().await);
    let Some(mut upgrade) = overview.upgrade() else { return Err(cluster.unavailable_error().into()) };
    let Some(UpgradeSubcommand::Finish { yes: skip_prompt }) = arguments.step else {
        return print_upgrade(&upgrade, arguments.output);
    };
    // The leader checks this too, but there is no point in asking for confirmation first.
    check_can_finish(&upgrade, arguments.output)?;
    if upgrade.is_finished() {
        return print_upgrade(&upgrade, arguments.output);
    }
    if !skip_prompt {
        let newest = upgrade.newest;
        let consequence = format!(
            "after this step, binaries older than {newest} cannot join the cluster or read its data, and rolling \
             back requires a backup (create one with `client backup before-{newest}.icb`)"
        );
        confirm::confirm(&consequence, "Continue?").await?;
    }
    upgrade.version = cluster.finish_upgrade().await?.version;
    if !upgrade.is_finished() {
        diagnostic!("raised the cluster version to {}", upgrade.version);
        check_can_finish(&upgrade, arguments.output)?;
    }
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&json!({ "level": upgrade.version, "is_finished": upgrade.is_finished() }))?);
    }
    // The cluster version can have the number of an earlier release, which would suggest an unfinished upgrade.
    diagnostic!("the upgrade is finished; {}", upgrade.releases());
    Ok(())
}

/// Fails if a step other than raising the cluster version comes next. Scripts then still get the progress as JSON.
fn check_can_finish(upgrade: &ClusterUpgradeStatus, format: OutputFormat) -> Result<(), CommandError> {
    let Some(reason) = not_started_message(upgrade).or_else(|| upgrade.blocker()) else { return Ok(()) };
    if format == OutputFormat::Json {
        print_upgrade(upgrade, format)?;
    }
    Err(CommandError::new(CliExitCode::Failure, reason))
}

/// Returns a message if the upgrade has not started, i.e. no node supports this client's cluster version.
fn not_started_message(upgrade: &ClusterUpgradeStatus) -> Option<String> {
    if upgrade.newest >= ClusterVersion::NEWEST {
        return None;
    }
    if upgrade.version < ClusterVersion::OLDEST {
        return upgrade.describe();
    }
    let releases = upgrade.releases();
    Some(format!(
        "{releases}, but this client is version {RELEASE}; hint: install {RELEASE} on one machine at a time, while all \
         other nodes are running"
    ))
}

fn print_upgrade(upgrade: &ClusterUpgradeStatus, format: OutputFormat) -> Result<(), CommandError> {
    let is_finished = upgrade.is_finished();
    let next_step = not_started_message(upgrade).or_else(|| upgrade.describe());
    if format == OutputFormat::Json {
        let mut value = json!(upgrade);
        value["is_finished"] = json!(is_finished);
        value["next"] = json!(next_step);
        return print_line(&json_line(&value)?);
    }
    let suffix = if is_finished { "; no upgrade is in progress" } else { "" };
    let text = next_step.unwrap_or_else(|| upgrade.releases() + suffix);
    print_lines(&split_hints(text))
}
