//! `client upgrade`: shows the progress of a rolling upgrade and finalizes it, which is irreversible.

use image_cloud_base::protocol::cluster_version::Level;
use image_cloud_client::observe::{Overview, Upgrade};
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
    pub step: Option<Step>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, global = true)]
    pub output: Format,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Step {
    /// Raise the cluster version to the new release; only a backup can undo this
    Finish {
        /// Skip the confirmation prompt
        #[arg(short, long)]
        yes: bool,
    },
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let cluster = target.open(None)?;
    let overview = Overview::of(&cluster.status().await);
    let Some(upgrade) = overview.upgrade() else { return Err(cluster.nobody_answers().into()) };
    let Some(Step::Finish { yes }) = arguments.step else { return show(&upgrade, arguments.output) };
    if let Some(why) = not_begun(&upgrade) {
        return Err(CommandError::new(Exit::Failed, why));
    }
    if upgrade.is_finished() {
        return show(&upgrade, arguments.output);
    }
    // Check first: a leader running an older release does not support the request that finishes an upgrade.
    if let Some(why) = upgrade.why_not_yet() {
        return Err(CommandError::new(Exit::Failed, why));
    }
    let Upgrade { level, newest, .. } = upgrade;
    if !yes && level < newest {
        let what_comes = format!(
            "after this step no program older than {newest} can take part or read the data, and the only way back is a backup, as `client backup \
             before-{newest}.icb` makes one"
        );
        confirm::agrees(&what_comes, "Go on?").await?;
    }
    let level = cluster.finish_upgrade().await?.level;
    if arguments.output == Format::Json {
        return print_line(&json_line(&json!({ "level": level, "is_finished": true }))?);
    }
    eprintln!("the cluster works like {level} from now on");
    Ok(())
}

/// Returns a message if the upgrade has not started, i.e. all nodes run an older release than this client.
fn not_begun(upgrade: &Upgrade) -> Option<String> {
    let (own, releases) = (Level::NEWEST, upgrade.releases());
    (upgrade.newest < own)
        .then(|| format!("{releases}, and this client is of {own}: install {own} on one machine after the other"))
}

fn show(upgrade: &Upgrade, format: Format) -> Result<(), CommandError> {
    let is_finished = upgrade.is_finished();
    let next = not_begun(upgrade).or_else(|| upgrade.in_words());
    if format == Format::Json {
        let mut shown = json!(upgrade);
        (shown["is_finished"], shown["next"]) = (json!(is_finished), json!(next));
        return print_line(&json_line(&shown)?);
    }
    let rest = if is_finished { ", and no upgrade is under way" } else { "" };
    print_line(&next.unwrap_or_else(|| upgrade.releases() + rest))
}
