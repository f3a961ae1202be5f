//! The inbox commands: `client inbox`, `request`, `approve`, `refuse` and `withdraw`.
//!
//! An inbox holds the numbered items that a user sent or received. A request asks an image's owner for views, and an
//! offer lets a recipient fetch an image.

use std::cell::RefCell;
use std::path::absolute;

use image_cloud_base::diagnostic;
use image_cloud_protocol::id::{ImageId, UserId};
use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxItemState, InboxRequest, InboxResponse};
use image_cloud_protocol::rights::MAX_VIEWS;
use image_cloud_protocol::units::format::pluralize;
use image_cloud_protocol::units::parse::integer_parser;
use image_cloud_sharing::DecryptedInboxItem;
use image_cloud_sharing::batch::{PlannedImage, file_name};
use image_cloud_sharing::photos::{Photos, WithheldImage};

use crate::commands::sharing::inbox_selection::{InboxItemsArgument, describe_item, image_name};
use crate::commands::sharing::lost_images::warn_about_lost_images;
use crate::support::batch::Batch;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError, all_withheld_error, with_user_flag};
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::Planner;
use crate::support::output::{OutputFormat, json_line, print_line};
use crate::support::report::{Reporter, notify, warn};
use crate::support::user_identity::UserIdentityArguments;
use crate::support::withheld::{RestoreArgument, report_withheld};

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
    pub restore: RestoreArgument,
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
    let request_one = async |image: &PlannedImage| {
        let file = batch.inputs.header(image)?;
        let path = image.path.as_path();
        let previous_number = find_open_request(&items, file.image, session.identity.user());
        let response = session.request_views(&file, *views).await?;
        // The inbox takes image names from the catalog, this machine's record of encrypted images, so add this image.
        // An existing entry is kept, because it may be the owner's more complete one.
        if path.is_file()
            && let Ok(None) = session.identity.catalog_entry(file.image)
        {
            let _ = session.identity.save_catalog_entry(&file.to_catalog_entry(file_name(path), absolute(path).ok()));
        }
        let number = response.number.unwrap_or_default();
        let replaced_note = match previous_number {
            Some(previous_number) if previous_number != number => format!(" (replaces request {previous_number})"),
            _ => String::new(),
        };
        let message = format!(
            "request {number} is awaiting the owner's approval{replaced_note}; hint: check its status with `client \
             inbox`"
        );
        Ok((response, with_user_flag(&message, target.user.as_deref())))
    };
    batch.run_and_print_messages(common.output, request_one).await
}

/// Returns the number of the user's open request for `image`.
fn find_open_request(items: &[DecryptedInboxItem], image: ImageId, user_id: UserId) -> Option<u64> {
    for decrypted in items {
        let item = &decrypted.item;
        if is_own_request(item, user_id) && item.image == image && item.state == InboxItemState::Open {
            return Some(item.number);
        }
    }
    None
}

pub async fn approve(
    arguments: &ApproveViewsArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let ApproveViewsArguments { numbers: selection, views, restore, common } = arguments;
    let session = common.user.open(target).await?;
    let user_id = session.identity.user();
    let is_eligible = |item: &InboxItem| is_request(item) && awaits_response_from(item, user_id);
    let no_share_links = [];
    let numbers = selection.resolve(&session, "approves", is_eligible, &no_share_links).await?;
    let photos = tokio::sync::Mutex::new(Photos::open(&session, &target.limits()).await?);
    let withheld = RefCell::new(Vec::new());
    let approve_one = async |number: u64| {
        let decrypted = session.inbox_item(number).await?;
        if decrypted.item.from.id == user_id {
            let message = format!(
                "cannot approve {number} because you sent it; hint: run `client withdraw {number}` to withdraw it"
            );
            return Err(CommandError::new(CliExitCode::Denied, message));
        }
        let response = match photos.lock().await.approve(&decrypted.item, *views, restore.restore).await? {
            Ok(response) => response,
            Err(image) => {
                withheld.borrow_mut().push((number, image));
                return Ok(None);
            }
        };
        let granted = match response.state {
            Some(InboxItemState::Approved { views }) => pluralize(views, "view", "views"),
            _ => "no views".to_owned(),
        };
        Ok(Some((response, format!("granted {} {granted} of {}", decrypted.item.from.name, image_name(&decrypted)))))
    };
    let batch = Batch::new("approved", "requests", numbers.len(), target);
    respond_to_each(&numbers, &batch, common.output, approve_one).await;
    let photos = photos.into_inner();
    photos.finish_giving().await;
    for warning in photos.take_warnings() {
        warn(warning);
    }

    let (withheld_numbers, images): (Vec<u64>, Vec<WithheldImage>) = withheld.into_inner().into_iter().unzip();
    let undo = |image: &WithheldImage| {
        let position = images.iter().position(|other| std::ptr::eq(other, image)).unwrap_or_default();
        let views = views.map(|views| format!(" --views {views}")).unwrap_or_default();
        format!("client approve {}{views} --restore", withheld_numbers[position])
    };
    let reporter = Reporter { is_json: common.output == OutputFormat::Json };
    batch.print(|| report_withheld(&images, &undo, reporter, target.user.as_deref()));
    batch.finish()?;
    if images.len() == numbers.len() { Err(all_withheld_error()) } else { Ok(()) }
}

/// Declines requests and offers from other users.
pub async fn refuse(
    arguments: &CloseInboxItemArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    close(arguments, target, CloseAction::Refuse).await
}

/// Withdraws the user's own requests, offers and share links.
pub async fn withdraw(
    arguments: &CloseInboxItemArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    close(arguments, target, CloseAction::Withdraw).await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CloseAction {
    /// Closes an item that the user received.
    Refuse,
    /// Closes an item that the user sent.
    Withdraw,
}

impl CloseAction {
    /// Whether a range or `all` selects `item`.
    fn applies_to(self, item: &InboxItem, user_id: UserId) -> bool {
        match self {
            CloseAction::Refuse => awaits_response_from(item, user_id),
            // A fetched offer can be fetched again until it is withdrawn.
            CloseAction::Withdraw => {
                item.from.id == user_id && matches!(item.state, InboxItemState::Open | InboxItemState::Fetched)
            }
        }
    }

    /// Checks who sent `item`, so that a mistyped number does not permanently close the wrong item.
    fn check_sender(self, number: u64, item: &InboxItem, user_id: UserId) -> Result<(), CommandError> {
        let is_outgoing = item.from.id == user_id;
        let message = match self {
            CloseAction::Withdraw if !is_outgoing => format!(
                "cannot withdraw {number} because it is from {}; hint: run `client refuse {number}` to decline it",
                item.from.name
            ),
            CloseAction::Refuse if is_outgoing => format!(
                "cannot refuse {number} because you sent it; hint: run `client withdraw {number}` to withdraw it"
            ),
            _ => return Ok(()),
        };
        Err(CommandError::new(CliExitCode::Denied, message))
    }

    fn success_message(self, number: u64, item: &InboxItem) -> String {
        match self {
            CloseAction::Refuse => format!("{number} was refused"),
            CloseAction::Withdraw if is_offer(item) => {
                format!("{number} was withdrawn; the recipient keeps the views unless you run `client revoke`")
            }
            CloseAction::Withdraw => format!("{number} was withdrawn"),
        }
    }
}

async fn close(
    arguments: &CloseInboxItemArguments,
    target: &ClusterConnectionArguments,
    action: CloseAction,
) -> Result<(), CommandError> {
    let CloseInboxItemArguments { numbers: selection, common } = arguments;
    let session = common.user.open(target).await?;
    let user_id = session.identity.user();
    // Share links exist only in a cluster that stores images.
    let can_close_links = action == CloseAction::Withdraw && session.about.stores_images;
    let links = if can_close_links { session.share_links().await? } else { Vec::new() };
    let prompt_verb = match action {
        CloseAction::Refuse => "refuses",
        CloseAction::Withdraw => "withdraws",
    };
    let numbers = selection.resolve(&session, prompt_verb, |item| action.applies_to(item, user_id), &links).await?;

    let close_one = async |number: u64| {
        // Share links use the same number space as inbox items.
        if let Some(link) = links.iter().find(|link| link.number == number) {
            let response = session.withdraw_share_link(link).await?;
            return Ok(Some((response, format!("share link {number} was revoked"))));
        }
        let item = session.inbox_item(number).await?.item;
        action.check_sender(number, &item, user_id)?;
        let response = session.send_inbox_request(&InboxRequest::Close { number }).await?;
        Ok(Some((response, action.success_message(number, &item))))
    };
    let batch = match action {
        CloseAction::Refuse => Batch::new("refused", "requests and offers", numbers.len(), target),
        CloseAction::Withdraw => Batch::new("withdrew", "requests, offers and links", numbers.len(), target),
    };
    respond_to_each(&numbers, &batch, common.output, close_one).await;
    batch.finish()
}

/// Calls `respond` for each inbox item and prints the results. It returns `None` for an item that it skips.
async fn respond_to_each(
    numbers: &[u64],
    batch: &Batch,
    format: OutputFormat,
    respond: impl AsyncFn(u64) -> Result<Option<(InboxResponse, String)>, CommandError>,
) {
    // With several items, each error starts with the number of its item.
    let respond_with_numbered_error = async |number: &u64, _turn| match respond(*number).await {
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
    // No images are sent, so there are no transfers to show.
    let transfer_client = None;
    batch.run_or_skip(numbers, u64::to_string, transfer_client, respond_with_numbered_error, show).await;
}

pub async fn inbox(
    InboxArguments { all, common }: &InboxArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let session = common.user.open(target).await?;
    let mut items = session.inbox().await?;
    warn_about_lost_images(&session).await;
    let user_id = session.identity.user();
    if !all {
        items.retain(|decrypted| is_listed_by_default(&decrypted.item, user_id));
    }
    if common.output == OutputFormat::Json {
        return print_line(&json_line(&items)?);
    }
    for decrypted in &items {
        print_line(&format!("{:<5} {}", decrypted.item.number, describe_item(decrypted, user_id)))?;
    }

    if items.is_empty() {
        diagnostic!("No pending requests or offers.{}", if *all { "" } else { " Use --all to include closed ones." });
    }

    items.retain(|decrypted| awaits_response_from(&decrypted.item, user_id));
    print_response_hints(&items, common.user.user.as_deref());
    Ok(())
}

/// Suggests the commands that respond to the `unanswered` items. `user` is the value of `--user`.
fn print_response_hints(unanswered: &[DecryptedInboxItem], user: Option<&str>) {
    let user_flag = user.map_or_else(String::new, |name| format!(" --user {name}"));
    if unanswered.iter().any(|pending| is_request(&pending.item)) {
        diagnostic!(
            "hint: to respond to a request, run `client approve NUMBER{user_flag}` or `client refuse NUMBER{user_flag}`"
        );
    }
    if unanswered.iter().any(|pending| is_offer(&pending.item)) {
        diagnostic!(
            "hint: to respond to an offer, run `client fetch NUMBER{user_flag}` or `client decline NUMBER{user_flag}`"
        );
    }
}

/// Whether `item` is listed without `--all`. Closed items are hidden, except for the user's own requests that were
/// approved or refused, because users look for the response here.
fn is_listed_by_default(item: &InboxItem, user_id: UserId) -> bool {
    match item.state {
        InboxItemState::Open => true,
        InboxItemState::Withdrawn => false,
        _ => is_own_request(item, user_id),
    }
}

/// Whether `item` is open and was sent by another user.
fn awaits_response_from(item: &InboxItem, user_id: UserId) -> bool {
    item.from.id != user_id && item.state == InboxItemState::Open
}

fn is_own_request(item: &InboxItem, user_id: UserId) -> bool {
    is_request(item) && item.from.id == user_id
}

fn is_request(item: &InboxItem) -> bool {
    matches!(item.kind, InboxItemKind::Request { .. })
}

fn is_offer(item: &InboxItem) -> bool {
    matches!(item.kind, InboxItemKind::Offer { .. })
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::blobs::FileHash;

    use super::*;
    use crate::support::test_fixtures::{inbox_item, user};

    const REQUEST: InboxItemKind = InboxItemKind::Request { views: 5 };
    const OFFER: InboxItemKind = InboxItemKind::Offer { bytes: 9, hash: FileHash([0; 32]) };

    #[test]
    fn state_decides_who_sees_withdraws_and_refuses_an_item() {
        for (kind, state, expected) in [
            (REQUEST, InboxItemState::Open, "alice sees, alice withdraws, bob sees, bob refuses"),
            (REQUEST, InboxItemState::Refused, "alice sees"),
            (REQUEST, InboxItemState::Withdrawn, ""),
            (OFFER, InboxItemState::Fetched, "alice withdraws"),
            (OFFER, InboxItemState::Refused, ""),
        ] {
            let item = inbox_item(kind, state).item;
            let mut actions = Vec::new();
            for name in ["alice", "bob"] {
                let id = user(name).id;
                if is_listed_by_default(&item, id) {
                    actions.push(format!("{name} sees"));
                }
                if CloseAction::Withdraw.applies_to(&item, id) {
                    actions.push(format!("{name} withdraws"));
                }
                if CloseAction::Refuse.applies_to(&item, id) {
                    actions.push(format!("{name} refuses"));
                }
            }
            assert_eq!(actions.join(", "), expected, "{kind:?}, {state:?}");
        }
    }

    #[test]
    fn only_an_own_request_for_the_same_image_is_replaced() {
        let items = [inbox_item(REQUEST, InboxItemState::Open)];
        let image = items[0].item.image;
        assert_eq!(find_open_request(&items, image, user("alice").id), Some(7));
        assert_eq!(find_open_request(&items, image, user("bob").id), None);
        assert_eq!(find_open_request(&items, ImageId([2; 32]), user("alice").id), None);
    }
}
