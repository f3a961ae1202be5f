//! The inbox commands: `client inbox`, `request`, `approve`, `refuse` and `withdraw`.

use std::path::absolute;

use image_cloud_base::diagnostic;
use image_cloud_base::protocol::inbox::{InboxItem, InboxItemKind, InboxItemState, InboxRequest, InboxResponse};
use image_cloud_base::protocol::rights::MAX_VIEWS;
use image_cloud_base::units::format::pluralize;
use image_cloud_base::units::parse::integer_parser;
use image_cloud_client::sharing::DecryptedInboxItem;
use image_cloud_client::sharing::batch::{PlannedImage, file_name};

use crate::commands::sharing::inbox_selection::{InboxItemsArgument, describe_item, image_name};
use crate::commands::sharing::lost_images::warn_about_lost_images;
use crate::support::batch::Batch;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError, with_user_flag};
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::Planner;
use crate::support::output::{OutputFormat, json_line, print_line};
use crate::support::report::notify;
use crate::support::user_identity::UserIdentityArguments;

/// Arguments shared by the inbox commands.
#[derive(Clone, Debug, clap::Args)]
pub struct CommonInboxArguments {
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client request beach.png --views 5 --user carol
  client request received/ --user carol         Request one view of each image

Anyone who has an encrypted file can request views. The owner does not need to be online: requests stay open for 30 \
days. Repeating a request does not create a duplicate.")]
pub struct RequestViewsArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    /// Number of views to request per image
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = integer_parser(1..=MAX_VIEWS))]
    pub views: u64,
    #[command(flatten)]
    pub common: CommonInboxArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client inbox --user alice             List pending requests and offers
  client inbox --all --user alice       Include closed requests and offers")]
pub struct InboxArguments {
    /// Include closed requests and offers (retained for 30 days)
    #[arg(short, long)]
    pub all: bool,
    #[command(flatten)]
    pub common: CommonInboxArguments,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client approve 7 --user alice             Grant the requested views
  client approve 7 --views 3 --user alice
  client approve 7 9 12-20 --user alice     List the range, then confirm")]
pub struct ApproveViewsArguments {
    #[command(flatten)]
    pub numbers: InboxItemsArgument,
    /// Number of views to grant per request [default: the number requested]
    #[arg(long, value_name = "N", value_parser = integer_parser(1..=MAX_VIEWS))]
    pub views: Option<u64>,
    #[command(flatten)]
    pub common: CommonInboxArguments,
}

#[derive(Clone, Debug, clap::Args)]
pub struct CloseInboxItemArguments {
    #[command(flatten)]
    pub numbers: InboxItemsArgument,
    #[command(flatten)]
    pub common: CommonInboxArguments,
}

pub async fn request(
    arguments: &RequestViewsArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let RequestViewsArguments { images, views, common } = arguments;
    let scan = images.paths().scan_sealed(&common.user.keys.store, target)?;
    let batch = Planner::new("requested views of", target).plan(scan)?;
    let session = common.user.open(target).await?;
    let items = session.inbox().await?;
    let request = async |image: &PlannedImage| {
        let file = batch.inputs.header(image)?;
        let path = image.path.as_path();
        let previous = items.iter().find(|DecryptedInboxItem { letter: item, .. }| {
            let is_request = matches!(item.matter, InboxItemKind::Request { .. });
            is_request
                && item.image == file.image
                && item.from.id == session.identity.user()
                && item.state == InboxItemState::Open
        });
        let response = session.request_views(&file, *views).await?;
        // Record the image name for display in the inbox. Do not overwrite an existing entry, which may be the owner's
        // and more complete.
        if path.is_file()
            && let Ok(None) = session.identity.catalog_entry(file.image)
        {
            let _ = session.identity.save_catalog_entry(&file.to_catalog_entry(file_name(path), absolute(path).ok()));
        }
        let number = response.number.unwrap_or_default();
        let replaced_note = match previous.map(|previous| previous.letter.number) {
            Some(previous_number) if previous_number != number => format!(" (replaces request {previous_number})"),
            _ => String::new(),
        };
        let message = format!(
            "request {number} is awaiting the owner's approval{replaced_note}; hint: check its status with `client \
             inbox`"
        );
        Ok((response, with_user_flag(&message, target.user.as_deref())))
    };
    batch.print_messages(common.output, request).await
}

pub async fn approve(
    arguments: &ApproveViewsArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let ApproveViewsArguments { numbers, views, common } = arguments;
    let session = common.user.open(target).await?;
    let user_id = session.identity.user();
    let is_eligible = |item: &InboxItem| {
        matches!(item.matter, InboxItemKind::Request { .. })
            && item.from.id != user_id
            && item.state == InboxItemState::Open
    };
    let numbers = numbers.resolve(&session, "approves", is_eligible, &[]).await?;
    let approve = async |number: u64| {
        let decrypted = session.inbox_item(number).await?;
        if decrypted.letter.from.id == user_id {
            let message = format!(
                "cannot approve {number} because you sent it; hint: run `client withdraw {number}` to withdraw it"
            );
            return Err(CommandError::new(CliExitCode::Denied, message));
        }
        let response = session.send_inbox_request(&InboxRequest::Approve { number, views: *views }).await?;
        let granted = match response.state {
            Some(InboxItemState::Approved { views }) => pluralize(views, "view", "views"),
            _ => "no views".to_owned(),
        };
        Ok((response, format!("granted {} {granted} of {}", decrypted.letter.from.name, image_name(&decrypted))))
    };
    let batch = Batch::new("approved", "requests", numbers.len(), target);
    respond_to_each(&numbers, &batch, common.output, approve).await
}

/// Declines requests and offers from other users.
pub async fn refuse(
    arguments: &CloseInboxItemArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    close(arguments, target, false).await
}

/// Withdraws the user's own requests, offers and share links.
pub async fn withdraw(
    arguments: &CloseInboxItemArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    close(arguments, target, true).await
}

async fn close(
    CloseInboxItemArguments { numbers, common }: &CloseInboxItemArguments,
    target: &ClusterConnectionArguments,
    is_withdrawal: bool,
) -> Result<(), CommandError> {
    let session = common.user.open(target).await?;
    let user_id = session.identity.user();
    let is_eligible = |item: &InboxItem| {
        // A fetched offer can be fetched again until it is withdrawn.
        let is_open = item.state == InboxItemState::Open || (is_withdrawal && item.state == InboxItemState::Fetched);
        is_open && is_withdrawal == (item.from.id == user_id)
    };
    let (present_verb, past_verb, new_state) =
        if is_withdrawal { ("withdraws", "withdrew", "withdrawn") } else { ("refuses", "refused", "refused") };
    let links = if is_withdrawal && session.about.keeps_pictures { session.share_links().await? } else { Vec::new() };
    let numbers = numbers.resolve(&session, present_verb, is_eligible, &links).await?;
    let close = async |number: u64| {
        // Share links use the same number space as inbox items.
        if let Some(link) = links.iter().find(|link| link.number == number) {
            return Ok((session.withdraw_share_link(link).await?, format!("share link {number} was revoked")));
        }
        let InboxItem { from, matter: kind, .. } = session.inbox_item(number).await?.letter;
        // Check the direction, so that a mistyped number does not permanently close the wrong item.
        if is_withdrawal != (from.id == user_id) {
            let message = match is_withdrawal {
                true => format!(
                    "cannot withdraw {number} because it is from {}; hint: run `client refuse {number}` to decline it",
                    from.name
                ),
                false => format!(
                    "cannot refuse {number} because you sent it; hint: run `client withdraw {number}` to withdraw it"
                ),
            };
            return Err(CommandError::new(CliExitCode::Denied, message));
        }
        let response = session.send_inbox_request(&InboxRequest::Close { number }).await?;
        let note = match kind {
            InboxItemKind::Offer { .. } if is_withdrawal => {
                "; the recipient keeps the views unless you run `client revoke`"
            }
            _ => "",
        };
        Ok((response, format!("{number} was {new_state}{note}")))
    };
    let noun = if is_withdrawal { "requests, offers and links" } else { "requests and offers" };
    respond_to_each(&numbers, &Batch::new(past_verb, noun, numbers.len(), target), common.output, close).await
}

/// Calls `respond` for each inbox item and prints the results.
async fn respond_to_each(
    numbers: &[u64],
    batch: &Batch,
    format: OutputFormat,
    respond: impl AsyncFn(u64) -> Result<(InboxResponse, String), CommandError>,
) -> Result<(), CommandError> {
    let respond = async |number: &u64, _| match respond(*number).await {
        Err(error) if numbers.len() > 1 => {
            Err(CommandError { message: error.message.map(|message| format!("{number}: {message}")), ..error })
        }
        result => result,
    };
    let show = |_, (response, message): (InboxResponse, String)| {
        if format == OutputFormat::Json {
            return print_line(&json_line(&response)?);
        }
        notify(message);
        Ok(())
    };
    batch.run(numbers, u64::to_string, None, respond, show).await;
    batch.finish()
}

pub async fn inbox(
    InboxArguments { all, common }: &InboxArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let session = common.user.open(target).await?;
    let mut items = session.inbox().await?;
    warn_about_lost_images(&session).await;
    let user_id = session.identity.user();
    // Without `--all`, hide closed items except for responses to the user's own requests, which users expect to find
    // here.
    items.retain(|decrypted| {
        let is_own_request =
            decrypted.letter.from.id == user_id && matches!(decrypted.letter.matter, InboxItemKind::Request { .. });
        *all || decrypted.letter.state == InboxItemState::Open
            || (is_own_request && decrypted.letter.state != InboxItemState::Withdrawn)
    });
    if common.output == OutputFormat::Json {
        return print_line(&json_line(&items)?);
    }
    for decrypted in &items {
        print_line(&format!("{:<5} {}", decrypted.letter.number, describe_item(decrypted, user_id)))?;
    }
    let user_flag = common.user.user.as_ref().map_or_else(String::new, |user_flag| format!(" --user {user_flag}"));
    let has_pending = |is_kind: fn(&InboxItemKind) -> bool| {
        items.iter().any(|decrypted| {
            decrypted.letter.from.id != user_id
                && decrypted.letter.state == InboxItemState::Open
                && is_kind(&decrypted.letter.matter)
        })
    };
    if items.is_empty() {
        diagnostic!("No pending requests or offers.{}", if *all { "" } else { " Use --all to include closed ones." });
    }
    if has_pending(|kind| matches!(kind, InboxItemKind::Request { .. })) {
        diagnostic!(
            "hint: to respond to a request, run `client approve NUMBER{user_flag}` or `client refuse NUMBER{user_flag}`"
        );
    }
    if has_pending(|kind| matches!(kind, InboxItemKind::Offer { .. })) {
        diagnostic!(
            "hint: to respond to an offer, run `client fetch NUMBER{user_flag}` or `client decline NUMBER{user_flag}`"
        );
    }
    Ok(())
}
