//! The commands that change permissions: `client grant`, `quota`, `revoke`, `expire`, `returns` and `burn`.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_base::id::{ImageId, RequestId, UserId};
use image_cloud_base::protocol::rights::{ImageRightsAction, MAX_VIEWS};
use image_cloud_base::protocol::sharing_api::ImageRightsActionResponse;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::terminal::one_line;
use image_cloud_base::time::unix_millis;
use image_cloud_base::units::format::pluralize;
use image_cloud_base::units::parse::{integer_parser, parse_duration};
use image_cloud_client::api::new_request_id;
use image_cloud_client::sharing::UserSession;
use image_cloud_client::sharing::batch::{InputPhotos, PermissionChange, PlannedImage, Scan, other_copies};
use image_cloud_client::sharing::remaining_access::check_remaining_access;
use tokio::sync::OnceCell;

use crate::commands::sharing::view::format_views_left;
use crate::support::batch::list_names;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::confirm::confirm;
use crate::support::exit_codes::{CliExitCode, CommandError, with_user_flag};
use crate::support::image_arguments::{EncryptedImagesArgument, ImagePaths, ImagesAndUserArgument};
use crate::support::image_batch::{ImageBatch, Planner};
use crate::support::output::{OutputFormat, format_date};
use crate::support::report::{notify_lines, warn};
use crate::support::user_identity::UserIdentityArguments;

/// Flags shared by the commands that change permissions.
#[derive(Clone, Debug, clap::Args)]
pub struct PermissionChangeArguments {
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Idempotency key, 32 hex digits: a request with the same ID is applied only once [default: random]
    #[arg(long, value_name = "ID")]
    pub request_id: Option<RequestId>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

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
    /// New number of remaining views
    #[arg(long, value_name = "N", value_parser = integer_parser(0..=MAX_VIEWS))]
    pub views: u64,
    #[command(flatten)]
    pub action: PermissionChangeArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client revoke locked.png carol --user alice
  client revoke *.png carol --user alice     the user comes last

If a user and a share link have the same name, the name means the user, except for images that only the link holds.

Revocation applies to all future views. The recipient may have saved images that they already opened.")]
#[command(override_usage = "client revoke [OPTIONS] <IMAGE>... <USER>")]
pub struct RevokeArguments {
    #[command(flatten)]
    pub images: ImagesAndUserArgument,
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

/// The verb of a batch's summary, e.g. "changed permissions for all 3 images".
const SUMMARY_VERB: &str = "changed permissions for";

pub async fn grant(arguments: &GrantViewsArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let GrantViewsArguments { images, views, action: flags } = arguments;
    let message = format!("granted {} {}", images.grantee(), pluralize(*views, "more view", "more views"));
    let action = |user| ImageRightsAction::Grant { user, views: *views };
    PermissionCommand::new(flags, target).apply_to_grantee(images, PermissionChange::SetsViews, action, &message).await
}

pub async fn quota(arguments: &ViewQuotaArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let ViewQuotaArguments { images, views, action: flags } = arguments;
    let change = if *views == 0 { PermissionChange::ClearsViews } else { PermissionChange::SetsViews };
    let message = format!("updated {}'s quota", images.grantee());
    let action = |user| ImageRightsAction::SetQuota { user, left: *views };
    let mut command = PermissionCommand::new(flags, target);
    let result = command.apply_to_grantee(images, change, action, &message).await;
    if *views == 0 { command.advise(result, Some(&images.grantee())).await } else { result }
}

pub async fn revoke(arguments: &RevokeArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let RevokeArguments { images, action: flags } = arguments;
    let message = format!("revoked {}'s access", images.grantee());
    let action = |user| ImageRightsAction::Revoke { user };
    let mut command = PermissionCommand::new(flags, target);
    let result = command.apply_to_grantee(images, PermissionChange::Revokes, action, &message).await;
    command.advise(result, Some(&images.grantee())).await
}

pub async fn expire(arguments: &ImageExpiryArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let ImageExpiryArguments { images, within, action: flags, .. } = arguments;
    let reach = if *within == Some(Duration::ZERO) { Reach::AllCopies } else { Reach::OwnFiles };
    let mut command = PermissionCommand::new(flags, target);
    let set_expiry = async {
        let batch = command.select_for_all(&images.paths(), reach).await?;
        let expires_at = within.map(timestamp_after);
        if reach == Reach::OwnFiles {
            warn_about_links(&batch.inputs.ids(), expires_at, command.session().await?).await?;
        }
        let message = match expires_at {
            Some(expires_at) => format!("permissions expire at {}", format_date(expires_at)),
            None => "permissions never expire".to_owned(),
        };
        command.apply(batch, ImageRightsAction::Expire { at: expires_at }, &message).await
    };
    let result = set_expiry.await;
    if reach == Reach::AllCopies { command.advise(result, None).await } else { result }
}

/// Warns about share links that do not follow the new expiry of `images`. There are two cases:
///
/// - The link includes one of the images, but the link itself expires earlier.
/// - The link has a separately encrypted copy of the same original. That copy is not among `images`, so it stays open.
///   This matters only if the link lasts until the new expiry.
async fn warn_about_links(
    images: &BTreeSet<ImageId>,
    expires_at: Option<UnixMillis>,
    session: &UserSession,
) -> Result<(), CommandError> {
    // Share links exist only in a cluster that stores images.
    let links = if session.about.keeps_pictures { session.share_links().await? } else { Vec::new() };
    if links.is_empty() {
        return Ok(());
    }
    let copy_names = other_copies(&session.identity, images);
    for link in links {
        let name = link.name.as_deref().unwrap_or("?");
        let link_expires_first = expires_at.is_none_or(|expires_at| link.until < expires_at);
        let has_selected_image = link.rights.keys().any(|image| images.contains(image));
        if link_expires_first && has_selected_image {
            warn(format!(
                "the share link for {name} still expires on {}; hint: create a new link with --expires, or extend an \
                 album's link with `client album ALBUM --link NAME=VIEWS --expires TIME`",
                format_date(link.until)
            ));
        }
        let unaffected: Vec<String> = link.rights.keys().filter_map(|image| copy_names.get(image)).cloned().collect();
        let copy_outlives_expiry = !unaffected.is_empty() && !link_expires_first;
        if copy_outlives_expiry {
            warn(format!(
                "the share link for {name} has its own copy of {}, which is unaffected; hint: specify the original, or \
                 an ID from `client images`",
                list_names(&unaffected)
            ));
        }
    }
    Ok(())
}

pub async fn returns(
    arguments: &LeaseReturnPolicyArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let LeaseReturnPolicyArguments { images, allow, action: flags, .. } = arguments;
    let mut command = PermissionCommand::new(flags, target);
    let batch = command.select_for_all(&images.paths(), Reach::OwnFiles).await?;
    let message = format!("leased views may {}be returned", if *allow { "" } else { "not " });
    command.apply(batch, ImageRightsAction::AllowReturns { allowed: *allow }, &message).await
}

pub async fn burn(arguments: &BurnViewsArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let BurnViewsArguments { images, yes, action: flags } = arguments;
    let mut scan = images.paths().scan_sealed(&flags.user.keys.store, target)?;
    scan.read_pipes();
    let batch = Planner::new(SUMMARY_VERB, target).plan(scan)?;
    let mut command = PermissionCommand::new(flags, target);
    // Fail before asking for confirmation.
    command.session().await?;
    let count = batch.inputs.images.len();
    if count > 1 && !yes {
        confirm(&format!("you will forfeit all your remaining views of {count} images"), "Continue?").await?;
    }
    command.apply(batch, ImageRightsAction::Burn, "forfeited the remaining views").await
}

/// Returns the timestamp `delay` from now, by the local clock.
pub fn timestamp_after(delay: Duration) -> UnixMillis {
    let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
    UnixMillis(unix_millis().saturating_add(delay_ms))
}

/// Which encrypted files of a folder's originals a command changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// The command only ends access, so it also changes the files in other folders.
    AllCopies,
    /// The command may widen access, so it prefers the files among its inputs.
    OwnFiles,
}

/// Selects images and changes their permissions.
struct PermissionCommand<'a> {
    flags: &'a PermissionChangeArguments,
    target: &'a ClusterConnectionArguments,
    session: OnceCell<Result<UserSession, CommandError>>,
    state: CommandState,
}

/// What a command has learned so far. It outlasts a failure, for the final check.
#[derive(Default)]
struct CommandState {
    photos: InputPhotos,
    selected: BTreeSet<ImageId>,
    /// The images to revoke from a share link instead of the user, with that link's ID and number.
    link_by_image: BTreeMap<ImageId, (UserId, u64)>,
    /// Whether the latest failed change found the cluster unavailable. A batch's exit code does not always tell.
    is_cluster_unavailable: Cell<bool>,
}

impl<'a> PermissionCommand<'a> {
    fn new(flags: &'a PermissionChangeArguments, target: &'a ClusterConnectionArguments) -> PermissionCommand<'a> {
        PermissionCommand { flags, target, session: OnceCell::new(), state: CommandState::default() }
    }

    /// Connects on the first call, so that unusable inputs can be reported before that.
    async fn session(&self) -> Result<&UserSession, CommandError> {
        let result = self.session.get_or_init(|| self.flags.user.open(self.target)).await;
        result.as_ref().map_err(CommandError::clone)
    }

    /// Finds the owner's images. IDs without a usable local record are looked up in the cluster.
    async fn scan(&mut self, images: &ImagePaths) -> Result<Scan, CommandError> {
        let mut scan = images.scan_sealed(&self.flags.user.keys.store, self.target)?;
        scan.read_pipes();
        if scan.has_candidates() {
            let session = self.session().await?;
            scan.match_cluster(session).await?;
            // The catalog is this machine's record of encrypted images.
            scan.match_catalog(&session.identity);
        }
        self.state.photos = scan.photos();
        Planner::new(SUMMARY_VERB, self.target).check(scan)
    }

    /// Selects the images for a change that concerns all their recipients.
    async fn select_for_all(&mut self, images: &ImagePaths, reach: Reach) -> Result<ImageBatch, CommandError> {
        let mut scan = self.scan(images).await?;
        scan.drop_closed_copies(self.session().await?).await;
        if reach == Reach::OwnFiles {
            warn_about_skipped_files(&scan.skip_files_elsewhere());
        }
        Planner::new(SUMMARY_VERB, self.target).plan(scan)
    }

    /// Makes a change for one grantee, which is a user or a share link.
    async fn apply_to_grantee(
        &mut self,
        images: &ImagesAndUserArgument,
        change: PermissionChange,
        action: impl FnOnce(UserId) -> ImageRightsAction,
        message: &str,
    ) -> Result<(), CommandError> {
        let mut scan = self.scan(&images.paths()).await?;
        let lookup = scan.narrow_to_grantee(self.session().await?, &images.grantee(), change).await;
        let grantee = match lookup {
            Ok(grantee) => grantee,
            Err(lookup_error) => {
                // The lookup may have failed because the catalog is damaged. If so, report the damage instead.
                ensure_catalog_is_intact(&mut scan)?;
                return Err(lookup_error.into());
            }
        };

        // With a damaged catalog, the scan may have missed images, so the user will have to repeat the command. A
        // revocation is safe to repeat, so it proceeds. A repeated grant would add its views twice, so it fails now.
        if change != PermissionChange::Revokes {
            ensure_catalog_is_intact(&mut scan)?;
        }
        warn_about_skipped_files(&grantee.skipped_files);
        for warning in &grantee.warnings {
            warn(with_user_flag(warning, self.target.user.as_deref()));
        }
        self.state.link_by_image = grantee.link_by_image;
        let batch = Planner::new(SUMMARY_VERB, self.target).plan(scan)?;
        self.apply(batch, action(grantee.id), message).await
    }

    /// Follows the `result` of taking access away with what `name`, or without a name anyone, can still open.
    async fn advise(&mut self, mut result: Result<(), CommandError>, name: Option<&str>) -> Result<(), CommandError> {
        let exit = result.as_ref().err().map(|error| error.exit);
        // An empty directory or an ambiguous input has this exit code too, but selects nothing, and needs the check.
        let is_usage_error = exit == Some(CliExitCode::Usage) && !self.state.selected.is_empty();
        let is_unavailable = exit == Some(CliExitCode::Unavailable) || self.state.is_cluster_unavailable.get();
        if is_usage_error || is_unavailable || matches!(self.session.get(), Some(Err(_))) {
            return result;
        }
        // An error must not wait for the check, except in JSON, where it is the last line of stderr.
        if !self.target.is_json {
            let error_prefix = &self.target.error_prefix;
            result = result.map_err(|error| self.target.complete_hints(error).print(error_prefix, OutputFormat::Table));
        }
        let photos = std::mem::take(&mut self.state.photos);
        let check = async {
            let session = self.session().await?;
            Ok(check_remaining_access(session, name, photos, &self.state.selected, &self.target.limits()).await?)
        };
        let messages = check.await.unwrap_or_else(|error: CommandError| {
            let reason = one_line(error.message.unwrap_or_default());
            vec![format!("warning: cannot check which images stay open: {reason}")]
        });
        for message in messages {
            notify_lines(with_user_flag(&message, self.target.user.as_deref()));
        }
        result
    }

    async fn apply(&mut self, batch: ImageBatch, action: ImageRightsAction, message: &str) -> Result<(), CommandError> {
        self.state.selected = batch.inputs.ids();
        if batch.inputs.images.len() > 1 && self.flags.request_id.is_some() {
            let text = "--request-id applies to a single image; hint: specify only the image to retry";
            return Err(CommandError::new(CliExitCode::Usage, text));
        }
        let apply_one = async |image: &PlannedImage| {
            if let Some(id) = image.id
                && let Some(&(link, number)) = self.state.link_by_image.get(&id)
            {
                let response = self.send(&batch, image, ImageRightsAction::Revoke { user: link }).await?;
                return Ok((response, format!("{message} through share link {number}")));
            }
            let response = self.send(&batch, image, action).await?;
            let message = match response.right {
                Some(balance) => format!("{message}: {}", format_views_left(Some(balance))),
                None => message.to_owned(),
            };
            Ok((response, message))
        };
        batch.run_and_print_messages(self.flags.output, apply_one).await
    }

    async fn send(
        &self,
        batch: &ImageBatch,
        image: &PlannedImage,
        action: ImageRightsAction,
    ) -> Result<ImageRightsActionResponse, CommandError> {
        let session = self.session().await?;
        let request_id = self.flags.request_id.unwrap_or_else(new_request_id);
        let result = match batch.inputs.header(image) {
            Ok(header) => session.act(&header, action, request_id).await,
            // The image was encrypted on another machine, or its local record is damaged.
            Err(header_error) => {
                let Some(image_id) = image.id else { return Err(header_error.into()) };
                session.act_by_id(image_id, action, request_id, batch.inputs.limits()).await
            }
        };
        result.map_err(|error| {
            // Only a final rejection by a node proves that the change was not applied.
            let is_outcome_unknown = error.problem_code().is_none_or(|code| code.is_retryable());
            let error = CommandError::from(error);
            self.state.is_cluster_unavailable.set(error.exit == CliExitCode::Unavailable);
            if is_outcome_unknown { error.with_unknown_outcome(request_id) } else { error }
        })
    }
}

fn warn_about_skipped_files(files: &[String]) {
    if !files.is_empty() {
        warn(format!(
            "skipped {}: encrypted from the same photos, but not among the inputs; hint: specify those files or IDs \
             to change them too",
            list_names(files)
        ));
    }
}

/// Fails if the catalog is damaged. The scan may then have missed an image.
fn ensure_catalog_is_intact(scan: &mut Scan) -> Result<(), CommandError> {
    match scan.take_catalog_error() {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}
