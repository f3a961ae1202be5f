//! `client lease`: reserves views for offline use and returns unused ones.

use std::time::Duration;

use image_cloud_protocol::rights::MAX_VIEWS;
use image_cloud_protocol::units::format;
use image_cloud_protocol::units::parse::{integer_parser, parse_duration};
use image_cloud_sharing::batch::PlannedImage;
use image_cloud_sharing::{LeaseBatch, ReturnBatch, ViewLeaseReceipt};
use serde_json::json;

use crate::commands::sharing::view::format_views_left;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_arguments::EncryptedImagesArgument;
use crate::support::image_batch::{Planner, notify_resuming};
use crate::support::output::{OutputFormat, format_date};
use crate::support::user_identity::UserIdentityArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "\
Examples:
  client lease locked.png --views 2 --for 24h --user bob
  client lease received/ --views 1 --for 7d --user bob    one view per image
  client view --input locked.png --user bob --offline     use a leased view
  client lease return locked.png --views 1 --user bob     if the owner allows it

The cluster counts leased views as spent immediately and does not refund them when the lease expires. Offline views \
are counted on this machine, which protects against accidents and theft, but not against the recipient, who has the \
key.")]
pub struct ViewLeaseArguments {
    #[command(subcommand)]
    pub command: Option<ViewLeaseSubcommand>,
    #[command(flatten)]
    pub images: EncryptedImagesArgument,
    // `views` and `time` are required, but not with a subcommand: hence `Option`.
    /// Number of views per image
    #[arg(long, value_name = "N", required = true, value_parser = integer_parser(1..=MAX_VIEWS))]
    pub views: Option<u64>,
    /// Lease duration
    #[arg(long = "for", value_name = "TIME", required = true, value_parser = parse_duration)]
    pub time: Option<Duration>,
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, global = true)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum ViewLeaseSubcommand {
    /// Return unused leased views
    Return {
        #[command(flatten)]
        images: EncryptedImagesArgument,
        /// Number of views per image
        #[arg(long, value_name = "N", value_parser = integer_parser(1..=MAX_VIEWS))]
        views: u64,
        #[command(flatten)]
        user: UserIdentityArguments,
    },
}

pub async fn run(arguments: &ViewLeaseArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let ViewLeaseArguments { command, images, views, time, user, output } = arguments;
    if let Some(ViewLeaseSubcommand::Return { images, views, user }) = command {
        return return_views(images, *views, user, target, *output).await;
    }
    let (Some(views), Some(time)) = (*views, *time) else {
        return Err(CommandError::new(
            CliExitCode::Usage,
            "--views and --for are required; hint: run `client lease locked.png --views 2 --for 24h`",
        ));
    };
    let scan = images.paths().scan_sealed(&user.keys.store, target)?;
    let batch = Planner::new("leased views for", target).plan(scan)?;
    let session = user.open(target).await?;
    let resumable_batch = LeaseBatch::open(&session, &batch.inputs, views, time)?;
    if resumable_batch.is_resumed() {
        notify_resuming();
    }
    let lease_one = async |image: &PlannedImage| {
        let ViewLeaseReceipt { until: expires_at, response } = resumable_batch.lease(image).await?;
        let balance = response.right;
        let remaining = format_views_left(balance);
        let json_output = json!({
            "image": batch.inputs.id(image), "views": views, "until": expires_at, "right": balance,
            "commit": response.commit
        });
        let line = format!(
            "leased {} until {}: {remaining}",
            format::pluralize(views, "view", "views"),
            format_date(expires_at)
        );
        Ok((json_output, line))
    };
    batch.run_and_print_messages(*output, lease_one).await
}

async fn return_views(
    images: &EncryptedImagesArgument,
    views: u64,
    user: &UserIdentityArguments,
    target: &ClusterConnectionArguments,
    format: OutputFormat,
) -> Result<(), CommandError> {
    let scan = images.paths().scan_sealed(&user.keys.store, target)?;
    let batch = Planner::new("returned views for", target).plan(scan)?;
    let session = user.open(target).await?;
    let resumable_batch = ReturnBatch::open(&session, &batch.inputs, views)?;
    if resumable_batch.is_resumed() {
        notify_resuming();
    }
    let return_one = async |image: &PlannedImage| {
        let (returned_views, response) = resumable_batch.return_views(image).await?;
        let line = format!(
            "returned {}: {}",
            format::pluralize(returned_views, "view", "views"),
            format_views_left(response.right)
        );
        Ok((response, line))
    };
    batch.run_and_print_messages(format, return_one).await
}
