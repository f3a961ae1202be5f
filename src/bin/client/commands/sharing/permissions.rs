//! The commands that change permissions: `client grant`, `quota`, `revoke`, `expire`, `returns` and `burn`.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_client::api::new_request_id;
use image_cloud_protocol::rights::{ImageRightsAction, MAX_VIEWS};
use image_cloud_protocol::units::parse::{integer_parser, parse_duration};
use image_cloud_sharing::batch::PlannedImage;
use image_cloud_sharing::photos::PermissionChange;

use super::permission_command::{
    PermissionChangeArguments, PermissionCommand, SUMMARY_VERB, check_request_id, request_error,
};
use crate::commands::sharing::view::format_views_left;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::confirm::confirm;
use crate::support::exit_codes::CommandError;
use crate::support::image_arguments::{EncryptedImagesArgument, ImagePaths, ImagesAndUserArgument, RecursiveArgument};
use crate::support::image_batch::Planner;
use crate::support::withheld::RestoreArgument;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client grant locked.png bob --views 2 --user alice
  client grant *.png bob --views 2 --user alice     the user comes last
  client grant photo.jpg Grandma --views 2          add views to a share link")]
#[command(override_usage = "client grant [OPTIONS] --views <N> <IMAGE>... <USER>")]
pub struct GrantViewsArguments {
    #[command(flatten)]
    pub images: ImagesAndUserArgument,
    /// Number of views to add
    #[arg(long, value_name = "N", value_parser = integer_parser(1..=MAX_VIEWS))]
    pub views: u64,
    #[command(flatten)]
    pub restore: RestoreArgument,
    #[command(flatten)]
    pub action: PermissionChangeArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client quota locked.png bob --views 1 --user alice      leave bob one view
  client quota *.png bob --views 1 --user alice           one view per image")]
#[command(override_usage = "client quota [OPTIONS] --views <N> <IMAGE>... <USER>")]
pub struct ViewQuotaArguments {
    #[command(flatten)]
    pub images: ImagesAndUserArgument,
    /// New number of remaining views; 0 revokes
    #[arg(long, value_name = "N", value_parser = integer_parser(0..=MAX_VIEWS))]
    pub views: u64,
    #[command(flatten)]
    pub restore: RestoreArgument,
    #[command(flatten)]
    pub action: PermissionChangeArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client revoke locked.png carol --user alice
  client revoke *.png carol --user alice     the user comes last
  client revoke --all carol --user alice     everything that carol was given

Closes every version and copy of the photos, and related photos, for the user and all share links with that name. Later \
commands withhold them until you give them back, e.g. with `client grant IMAGE USER`.

Revocation applies to all future views. The recipient may have saved images that they already opened.")]
#[command(override_usage = "client revoke [OPTIONS] <IMAGE>... <USER>\n       client revoke [OPTIONS] --all <NAME>")]
pub struct RevokeArguments {
    /// Encrypted images, their originals, ID prefixes, or directories
    #[arg(value_name = "IMAGE", required_unless_present = "all")]
    image: Option<PathBuf>,
    /// User name, user ID, or share link name or number; must come after all images
    #[arg(value_name = "USER", required_unless_present = "all")]
    others_and_user: Vec<PathBuf>,
    #[command(flatten)]
    directories: RecursiveArgument,
    /// Revoke every photo of NAME, remove NAME from your albums, and withdraw NAME's links and offers
    #[arg(short, long, value_name = "NAME", conflicts_with_all = ["image", "request_id"])]
    all: Option<String>,
    #[command(flatten)]
    pub action: PermissionChangeArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client expire locked.png --in 7d --user alice
  client expire locked.png --in 0s --user alice     only the owner can open it
  client expire locked.png --never --user alice")]
#[command(group(clap::ArgGroup::new("when").required(true).args(["within", "never"])))]
pub struct ImageExpiryArguments {
    #[command(flatten)]
    pub images: EncryptedImagesArgument,
    /// Time until the permissions expire
    #[arg(long = "in", id = "within", value_name = "TIME", value_parser = parse_duration)]
    pub within: Option<Duration>,
    /// Remove the expiration time
    #[arg(long)]
    pub never: bool,
    #[command(flatten)]
    pub action: PermissionChangeArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client returns locked.png --allow --user alice
  client returns locked.png --forbid --user alice

Controls whether recipients can return leased views. The cluster trusts the recipient's client to report that they \
are unused.")]
#[command(group(clap::ArgGroup::new("whether").required(true).args(["allow", "forbid"])))]
pub struct LeaseReturnPolicyArguments {
    #[command(flatten)]
    pub images: EncryptedImagesArgument,
    /// Allow returning leased views
    #[arg(long)]
    pub allow: bool,
    /// Forbid returning leased views
    #[arg(long)]
    pub forbid: bool,
    #[command(flatten)]
    pub action: PermissionChangeArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client burn locked.png --user bob     forfeit bob's remaining views")]
pub struct BurnViewsArguments {
    #[command(flatten)]
    pub images: EncryptedImagesArgument,
    /// Skip the confirmation prompt for multiple images
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub action: PermissionChangeArguments,
}

pub async fn grant(arguments: &GrantViewsArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let GrantViewsArguments { images, views, restore, action: flags } = arguments;
    let change = PermissionChange::Grant { grantee: images.grantee(), views: *views };
    PermissionCommand { flags, target, change, restores: restore.restore }.run(&images.paths()).await
}

pub async fn quota(arguments: &ViewQuotaArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let ViewQuotaArguments { images, views, restore, action: flags } = arguments;
    let change = PermissionChange::Quota { grantee: images.grantee(), views: *views };
    PermissionCommand { flags, target, change, restores: restore.restore }.run(&images.paths()).await
}

pub async fn revoke(arguments: &RevokeArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let RevokeArguments { image, others_and_user, directories, all, action: flags } = arguments;
    let (change, paths) = match image {
        Some(image) => {
            let images = ImagesAndUserArgument::new(image.clone(), others_and_user.clone(), *directories);
            (PermissionChange::Revoke { grantee: images.grantee() }, images.paths())
        }
        None => (
            PermissionChange::RevokeAll { grantee: all.clone().unwrap_or_default() },
            ImagePaths::new(&[], *directories),
        ),
    };
    PermissionCommand { flags, target, change, restores: false }.run(&paths).await
}

pub async fn expire(arguments: &ImageExpiryArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let ImageExpiryArguments { images, within, action: flags, .. } = arguments;
    PermissionCommand { flags, target, change: PermissionChange::Expire(*within), restores: false }
        .run(&images.paths())
        .await
}

pub async fn returns(
    arguments: &LeaseReturnPolicyArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let LeaseReturnPolicyArguments { images, allow, action: flags, .. } = arguments;
    PermissionCommand { flags, target, change: PermissionChange::AllowReturns(*allow), restores: false }
        .run(&images.paths())
        .await
}

pub async fn burn(arguments: &BurnViewsArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let BurnViewsArguments { images, yes, action: flags } = arguments;
    let mut scan = images.paths().scan_sealed(&flags.user.keys.store, target)?;
    scan.read_pipes();
    let batch = Planner::new(SUMMARY_VERB, target).plan(scan)?;
    // Fail before asking for confirmation.
    let session = flags.user.open(target).await?;
    let count = batch.inputs.images.len();
    if count > 1 && !yes {
        confirm(&format!("you will forfeit all your remaining views of {count} images"), "Continue?").await?;
    }
    check_request_id(flags, count <= 1)?;
    let burn_one = async |image: &PlannedImage| {
        let request_id = flags.request_id.unwrap_or_else(new_request_id);
        let result = session.act(&batch.inputs.header(image)?, ImageRightsAction::Burn, request_id).await;
        let response = result.map_err(|error| request_error(error.into(), request_id))?;
        let message = format!("forfeited the remaining views: {}", format_views_left(response.right));
        Ok((response, message))
    };
    batch.run_and_print_messages(flags.output, burn_one).await
}
