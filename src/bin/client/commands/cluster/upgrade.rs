//! `client upgrade`: shows the progress of a rolling upgrade and finalizes it, which is irreversible.

use image_cloud_base::protocol::cluster_version::ClusterVersion;
use image_cloud_client::observe::{Overview, UpgradeStatus};
use serde_json::json;

use crate::support::confirm;
use crate::support::exit::{CommandError, Exit};
use crate::support::output::{Format, json_line, print_line};
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    before_help = "\
Examples:
  client upgrade                     how far it is, and what comes next
  client backup before.icb
  client upgrade finish

Install the new release on one machine after the other: restart the node, and wait for `cloud-node ready`. Until you finish the upgrade, \
the cluster works like the old release, and each node can get its old program back. What is new works after that. Finishing needs the \
admin token."
)]
pub struct Arguments {
    #[command(subcommand)]
    pub step: Option<UpgradeCommand>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, global = true)]
    pub output: Format,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum UpgradeCommand {
    /// Raise the cluster version to the new release; only a backup can undo this
    Finish {
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let cluster = target.open(None)?;
    let overview = Overview::from_reports(&cluster.status().await);
    let Some(upgrade) = overview.upgrade() else { return Err(cluster.unavailable_error().into()) };
    let Some(UpgradeCommand::Finish { yes }) = arguments.step else { return print_upgrade(&upgrade, arguments.output) };
    if let Some(reason) = not_started_message(&upgrade) {
        return Err(CommandError::new(Exit::Failure, reason));
    }
    if upgrade.is_finished() {
        return print_upgrade(&upgrade, arguments.output);
    }
    // Check first: a leader running an older release does not support the request that finishes an upgrade.
    if let Some(reason) = upgrade.blocker() {
        return Err(CommandError::new(Exit::Failure, reason));
    }
    let UpgradeStatus { level, newest, .. } = upgrade;
    if !yes && level < newest {
        let consequence = format!(
            "after this step no program older than {newest} can take part or read the data, and the only way back is a backup, as `client backup \
             before-{newest}.icb` makes one"
        );
        confirm::confirm(&consequence, "Go on?").await?;
    }
    let version = cluster.finish_upgrade().await?.level;
    if arguments.output == Format::Json {
        return print_line(&json_line(&json!({ "level": version, "is_finished": true }))?);
    }
    eprintln!("the cluster works like {version} from now on");
    Ok(())
}

/// Returns a message if the upgrade has not started, i.e. all nodes run an older release than this client.
fn not_started_message(upgrade: &UpgradeStatus) -> Option<String> {
    let (client_version, releases) = (ClusterVersion::NEWEST, upgrade.releases());
    (upgrade.newest < client_version)
        .then(|| format!("{releases}, and this client is of {client_version}: install {client_version} on one machine after the other"))
}

fn print_upgrade(upgrade: &UpgradeStatus, format: Format) -> Result<(), CommandError> {
    let is_finished = upgrade.is_finished();
    let next = not_started_message(upgrade).or_else(|| upgrade.describe());
    if format == Format::Json {
        let mut value = json!(upgrade);
        (value["is_finished"], value["next"]) = (json!(is_finished), json!(next));
        return print_line(&json_line(&value)?);
    }
    let suffix = if is_finished { ", and no upgrade is under way" } else { "" };
    print_line(&next.unwrap_or_else(|| upgrade.releases() + suffix))
}
