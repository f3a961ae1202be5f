//! Permission commands: `client rights` shows an image's permissions; `grant`, `quota`, `revoke`, `expire`, `returns`
//! and `burn` change them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_base::id::{ImageId, RequestId, UserId};
use image_cloud_base::protocol::rights::{ImageRightsAction, MAX_VIEWS, ViewBalance};
use image_cloud_base::protocol::sharing_api::RightsInfo;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::unix_millis;
use image_cloud_base::units::format::pluralize;
use image_cloud_base::units::parse::{integer_parser, parse_duration};
use image_cloud_client::api::new_request_id;
use image_cloud_client::sharing::UserSession;

use crate::commands::sharing::image_target::ImageTarget;
use crate::commands::sharing::resolve_grantee::{check_catalog, expand_originals, resolve_grantee};
use crate::commands::sharing::view::format_views_left;
use crate::commands::sharing::view_history::ImageQueryArguments;
use crate::support::batch::{run_and_print, run_per_image};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::confirm::confirm;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, date, new_table, print_table};
use crate::support::report::warn;
use crate::support::sealed_files::{self, EncryptedImagesArgument, ImagesAndUserArgument};
use crate::support::user_identity::{KeyUnlockArguments, UserIdentityArguments};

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
  client rights locked.png --user bob       bob's remaining views
  client rights locked.png --user alice     as the owner: all recipients' views
  client rights received/ --user bob        all images in a directory

This command does not use up a view.")]
pub struct ListRightsArguments {
    #[command(flatten)]
    pub query: ImageQueryArguments,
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

pub async fn grant(arguments: &GrantViewsArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let GrantViewsArguments { images, views, action } = arguments;
    let ((images, grantee), session) = (images.parts()?, action.user.open(target).await?);
    let (images, user) = resolve_grantee(images, &grantee, true, &session, &action.user.keys, target).await?;
    let message = format!("granted {grantee} {}", pluralize(*views, "more view", "more views"));
    apply_action(&session, &images, ImageRightsAction::Grant { user, views: *views }, action, target, &message).await
}

pub async fn quota(arguments: &ViewQuotaArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let ViewQuotaArguments { images, views, action } = arguments;
    let ((images, grantee), session) = (images.parts()?, action.user.open(target).await?);
    let (images, user) = resolve_grantee(images, &grantee, true, &session, &action.user.keys, target).await?;
    let message = format!("updated {grantee}'s quota");
    apply_action(&session, &images, ImageRightsAction::SetQuota { user, left: *views }, action, target, &message).await
}

pub async fn revoke(arguments: &RevokeArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let RevokeArguments { images, action } = arguments;
    let ((images, grantee), session) = (images.parts()?, action.user.open(target).await?);
    // The copies that can be found are revoked even if the record of another one is damaged.
    let catalog = check_catalog(&images, &session);
    let (images, user) = match resolve_grantee(images, &grantee, false, &session, &action.user.keys, target).await {
        Ok(resolved) => resolved,
        Err(error) => return catalog.and(Err(error)),
    };
    let message = format!("revoked {grantee}'s access");
    catalog.and(apply_action(&session, &images, ImageRightsAction::Revoke { user }, action, target, &message).await)
}

pub async fn expire(arguments: &ImageExpiryArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let ImageExpiryArguments { images, within, action, .. } = arguments;
    let session = action.user.open(target).await?;
    let images = expand_originals(images.paths()?, &session, target)?;
    let expires_at = within.map(timestamp_after);
    warn_about_link_expiry(&images, expires_at, &session, &action.user.keys, target).await?;
    let message = expires_at.map_or_else(
        || "permissions never expire".to_owned(),
        |expires_at| format!("permissions expire at {}", date(expires_at)),
    );
    apply_action(&session, &images, ImageRightsAction::Expire { at: expires_at }, action, target, &message).await
}

/// Warns about share links that expire before the new expiry of their images.
async fn warn_about_link_expiry(
    images: &[PathBuf],
    expires_at: Option<UnixMillis>,
    session: &UserSession,
    keys: &KeyUnlockArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let mut links = if session.about.keeps_pictures { session.share_links().await? } else { Vec::new() };
    links.retain(|link| expires_at.is_none_or(|expires_at| link.until < expires_at));
    let mut ids: Vec<ImageId> = Vec::new();
    for image in images.iter().filter(|_| !links.is_empty()) {
        ids.extend(ImageTarget::find(image, session, keys, target).await.map(|image| image.image()));
    }
    for link in links.iter().filter(|link| ids.iter().any(|image| link.rights.contains_key(image))) {
        let (name, until) = (link.name.as_deref().unwrap_or("?"), date(link.until));
        warn(format!(
            "the share link for {name} still expires on {until}; hint: create a new link with --expires, or extend an \
             album's link with `client album ALBUM --link NAME=VIEWS --expires TIME`"
        ));
    }
    Ok(())
}

pub async fn returns(
    arguments: &LeaseReturnPolicyArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let LeaseReturnPolicyArguments { images, allow, action, .. } = arguments;
    let session = action.user.open(target).await?;
    let images = expand_originals(images.paths()?, &session, target)?;
    let message = format!("leased views may {}be returned", if *allow { "" } else { "not " });
    apply_action(&session, &images, ImageRightsAction::AllowReturns { allowed: *allow }, action, target, &message).await
}

pub async fn burn(arguments: &BurnViewsArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let BurnViewsArguments { images, yes, action } = arguments;
    let (images, session) = (images.paths()?, action.user.open(target).await?);
    if images.len() > 1 && !yes {
        let consequence = format!("you will forfeit all your remaining views of {} images", images.len());
        confirm(&consequence, "Continue?").await?;
    }
    apply_action(&session, &images, ImageRightsAction::Burn, action, target, "forfeited the remaining views").await
}

/// Returns the timestamp `delay` from now, by the local clock.
pub fn timestamp_after(delay: Duration) -> UnixMillis {
    UnixMillis(unix_millis().saturating_add(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)))
}

async fn apply_action(
    session: &UserSession,
    images: &[PathBuf],
    action: ImageRightsAction,
    arguments: &PermissionChangeArguments,
    target: &ClusterConnectionArguments,
    message: &str,
) -> Result<(), CommandError> {
    if images.len() > 1 && arguments.request_id.is_some() {
        let text = "--request-id applies to a single image; hint: specify only the image to retry";
        return Err(CommandError::new(CliExitCode::Usage, text));
    }
    let apply_one = async |image: &Path| {
        let image = ImageTarget::find(image, session, &arguments.user.keys, target).await?;
        let id = arguments.request_id.unwrap_or_else(new_request_id);
        let response = image.act(session, action, id).await.map_err(|error| {
            let is_outcome_unknown = error.problem_code().is_none_or(|code| code.is_retryable());
            let error = CommandError::from(error);
            if is_outcome_unknown { error.with_unknown_outcome(id) } else { error }
        })?;
        let remaining =
            response.right.map_or_else(String::new, |remaining| format!(": {}", format_views_left(Some(remaining))));
        Ok((response, format!("{message}{remaining}")))
    };
    run_and_print(images, "changed permissions for", arguments.output, apply_one).await
}

pub async fn rights(
    ListRightsArguments { query: about }: &ListRightsArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let (images, session) = (about.images.paths()?, about.user.open(target).await?);
    let images = expand_originals(images, &session, target)?;
    let query = async |image: &Path| {
        let file = sealed_files::find(image, &about.user.keys, target)?;
        let mut info =
            session.cluster.query_rights(session.signer(), new_request_id(), &file.rights_query(u64::MAX)).await?;
        if let Some(owned) = &mut info.owned {
            owned.audit.clear();
        }
        Ok(info)
    };
    let outcome = run_per_image(&images, query, |_| ()).await;
    if about.output == OutputFormat::Json || outcome.results.is_empty() {
        return outcome.print_json("showed");
    }
    let user_id = session.identity.user();
    let rights_by_user = |info: &RightsInfo| -> Vec<(UserId, ViewBalance)> {
        match &info.owned {
            Some(owned) => owned.rights.iter().map(|(user, right)| (*user, *right)).collect(),
            None => info.right.map(|right| (user_id, right)).into_iter().collect(),
        }
    };
    let users = outcome
        .results
        .iter()
        .flat_map(|(_, info)| rights_by_user(info).into_iter().map(|(user, _)| user).chain([info.owner]));
    let names = session.names(users).await?;
    // The image and expiry columns are shown only for multiple images.
    let columns = if images.len() > 1 { 0..10 } else { 1..9 };
    let table = |_| {
        let mut table = new_table();
        let header = ["IMAGE", "USER", "LEFT", "GRANTED", "SPENT", "LEASED", "REVOKED", "BURNED", "", "EXPIRES"];
        table.set_header(&header[columns.clone()]);
        for (image, info) in &outcome.results {
            for (user, right) in rights_by_user(info) {
                let ViewBalance { granted, left, spent, revoked, burnt, leased, is_revoked } = right;
                let counts = [left, granted, spent, leased, revoked, burnt].map(|number| number.to_string());
                let state = if is_revoked { "revoked" } else { "" };
                let expiry = info.expires.map_or_else(|| "never".to_owned(), date);
                let (first, last) =
                    ([image.display().to_string(), names.display_name(user)], [state.to_owned(), expiry]);
                table.add_row(&[&first[..], &counts, &last].concat()[columns.clone()]);
            }
        }
        table
    };
    let optional_columns = [7, 6, 5, 9].map(|column| column - columns.start);
    print_table(table, &optional_columns)?;
    if let [(_, info)] = &outcome.results[..]
        && images.len() == 1
    {
        let expiry = info
            .expires
            .map_or_else(|| "never expire".to_owned(), |expires_at| format!("expire at {}", date(expires_at)));
        eprintln!("owner: {} (unlimited views); permissions {expiry}", names.display_name(info.owner));
    }
    outcome.summarize("showed", "images")
}
