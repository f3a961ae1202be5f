//! `client lease`: reserves views for offline use and returns unused ones.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use image_cloud_base::protocol::rights::MAX_VIEWS;
use image_cloud_base::units::format;
use image_cloud_base::units::parse::{integer_parser, parse_duration};
use image_cloud_client::sharing::ViewLeaseReceipt;
use serde_json::json;

use crate::commands::sharing::view::format_views_left;
use crate::support::batch::run_and_print;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, date};
use crate::support::sealed_files::{self, EncryptedImagesArgument};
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
    let session = user.open(target).await?;
    let seen_images = RefCell::new(BTreeSet::new());
    let lease_one = async |image: &Path| {
        let file = sealed_files::find(image, &user.keys, target)?;
        if !seen_images.borrow_mut().insert(file.image) {
            return Err(CommandError::new(CliExitCode::Usage, "image specified more than once"));
        }
        let ViewLeaseReceipt { until, answer: response } = session.lease(&file, views, time).await?;
        let remaining = format_views_left(response.right);
        let json_output = json!({
            "image": file.image, "views": views, "until": until, "right": response.right, "commit": response.commit
        });
        Ok((
            json_output,
            format!("leased {} until {}: {remaining}", format::pluralize(views, "view", "views"), date(until)),
        ))
    };
    run_and_print(&images.paths()?, "leased views for", *output, lease_one).await
}

async fn return_views(
    images: &EncryptedImagesArgument,
    views: u64,
    user: &UserIdentityArguments,
    target: &ClusterConnectionArguments,
    format: OutputFormat,
) -> Result<(), CommandError> {
    let session = user.open(target).await?;
    let return_one = async |image: &Path| {
        let file = sealed_files::find(image, &user.keys, target)?;
        let (returned_views, response) = session.return_views(&file, views).await?;
        let line = format!(
            "returned {}: {}",
            format::pluralize(returned_views, "view", "views"),
            format_views_left(response.right)
        );
        Ok((response, line))
    };
    run_and_print(&images.paths()?, "returned views for", format, return_one).await
}
