//! Selection and description of inbox items for the inbox commands.
//!
//! An item is a request for views or an offer of an image. In the API types, `presence` is
//! set while the sender of an offer is online.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::str::FromStr;

use image_cloud_protocol::id::UserId;
use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxItemState};
use image_cloud_protocol::units::format::pluralize;
use image_cloud_sharing::{DecryptedInboxItem, DecryptedShareLink, UserSession};

use crate::support::confirm::confirm;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{TableLayout, format_date};
use crate::support::report::notify;

/// The inbox items that a command applies to.
#[derive(Clone, Debug, clap::Args)]
pub struct InboxItemsArgument {
    /// Item numbers from `client inbox`: one or more numbers, ranges such as 8-47, or `all`
    #[arg(value_name = "NUMBER", required = true)]
    numbers: Vec<InboxItemSelector>,
    /// Skip the confirmation prompt for ranges and `all`
    #[arg(short, long)]
    yes: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum InboxItemSelector {
    Single(u64),
    /// All applicable items in the range.
    Range(RangeInclusive<u64>),
}

impl FromStr for InboxItemSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<InboxItemSelector, String> {
        if text == "all" {
            return Ok(InboxItemSelector::Range(0..=u64::MAX));
        }
        if let Ok(number) = text.parse() {
            return Ok(InboxItemSelector::Single(number));
        }
        if let Some((first, last)) = text.split_once('-')
            && let Ok(first) = first.parse()
            && let Ok(last) = last.parse()
        {
            return Ok(InboxItemSelector::Range(first..=last));
        }
        Err("expected a number, a range such as 8-47, or \"all\"".to_owned())
    }
}

impl InboxItemsArgument {
    /// Returns the selected item numbers without duplicates. A range expands to the items in it that match
    /// `is_applicable`; these are listed for confirmation because the user did not name them individually. `verb` is
    /// the verb for the prompt, e.g. "withdraws". `links` are the share links that the command can close.
    pub async fn resolve(
        &self,
        session: &UserSession,
        verb: &str,
        is_applicable: impl Fn(&InboxItem) -> bool,
        links: &[DecryptedShareLink],
    ) -> Result<Vec<u64>, CommandError> {
        let mut selected = BTreeSet::new();
        let mut ranges = Vec::new();
        for selector in &self.numbers {
            match selector {
                InboxItemSelector::Single(number) => {
                    selected.insert(*number);
                }
                InboxItemSelector::Range(range) => ranges.push(range),
            }
        }
        if ranges.is_empty() {
            return Ok(selected.into_iter().collect());
        }

        let is_in_range = |number: u64| ranges.iter().any(|range| range.contains(&number));
        let mut items = session.inbox().await?;
        items.retain(|item| is_in_range(item.item.number) && is_applicable(&item.item));
        let links: Vec<&DecryptedShareLink> = links.iter().filter(|link| is_in_range(link.number)).collect();
        let has_range_matches = !items.is_empty() || !links.is_empty();
        if !has_range_matches && selected.is_empty() {
            return Err(CommandError::new(
                CliExitCode::NotFound,
                "no matching inbox items for this command; hint: run `client inbox` to list your items",
            ));
        }

        if !self.yes && has_range_matches {
            print_matches(&items, &links, session.identity.user());
            confirm(&format!("this {verb} all items listed above"), "Continue?").await?;
        }
        selected.extend(items.iter().map(|item| item.item.number));
        selected.extend(links.iter().map(|link| link.number));
        Ok(selected.into_iter().collect())
    }
}

fn print_matches(items: &[DecryptedInboxItem], links: &[&DecryptedShareLink], user_id: UserId) {
    for item in items {
        notify(format!("{:<5} {}", item.item.number, describe_item(item, user_id)));
    }
    for DecryptedShareLink { number, name, images, .. } in links {
        notify(format!("{number:<5} share link for {}: {images}", name.as_deref().unwrap_or("?")));
    }
}

/// Describes an inbox item from the perspective of `user_id`, its sender or recipient.
pub fn describe_item(item: &DecryptedInboxItem, user_id: UserId) -> String {
    let InboxItem { from, to, kind, state, until: expires_at, left: views_left, presence, blob: stored_copy, .. } =
        &item.item;
    let image = image_name(item);
    let recipient = to.as_ref().map_or("the owner", |user| &user.name);
    let is_outgoing = from.id == user_id;
    let summary = match kind {
        InboxItemKind::Request { views } if is_outgoing => {
            format!("you asked {recipient} for {} of {image}", pluralize(*views, "view", "views"))
        }
        InboxItemKind::Request { views } => {
            format!("{} requests {} of {image}", from.name, pluralize(*views, "view", "views"))
        }
        InboxItemKind::Offer { .. } if is_outgoing => format!("you offered {image} to {recipient}"),
        InboxItemKind::Offer { .. } => {
            let views = pluralize(views_left.unwrap_or_default(), "view", "views");
            let availability = if stored_copy.is_some() {
                "stored in the cluster".to_owned()
            } else if presence.is_some() {
                format!("{} is online", from.name)
            } else {
                format!("{} is offline", from.name)
            };
            format!("{} offers {image}, {views}; {availability}", from.name)
        }
    };
    match state {
        InboxItemState::Open if is_outgoing => format!("{summary}: pending until {}", format_date(*expires_at)),
        InboxItemState::Open => summary,
        InboxItemState::Approved { views } if is_outgoing => {
            format!("{summary}: approved, {}; open it with `client view`", pluralize(*views, "view", "views"))
        }
        InboxItemState::Approved { views } => format!("{summary}: approved, {}", pluralize(*views, "view", "views")),
        InboxItemState::Refused => format!("{summary}: refused"),
        InboxItemState::Withdrawn => format!("{summary}: withdrawn"),
        InboxItemState::Fetched => format!("{summary}: fetched"),
    }
}

/// Returns the image's name, or a prefix of its ID.
pub fn image_name(item: &DecryptedInboxItem) -> String {
    item.image_name.clone().unwrap_or_else(|| format!("image {}", TableLayout::Compact.id(item.item.image)))
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::blobs::FileHash;

    use super::*;
    use crate::support::test_fixtures::{inbox_item, user};

    #[test]
    fn items_name_the_other_user_the_expiry_and_the_approved_views() {
        let offer = inbox_item(InboxItemKind::Offer { bytes: 9, hash: FileHash([0; 32]) }, InboxItemState::Open);
        let expected = format!("you offered cat.jpg to bob: pending until {}", format_date(offer.item.until));
        assert_eq!(describe_item(&offer, user("alice").id), expected);
        let request = inbox_item(InboxItemKind::Request { views: 5 }, InboxItemState::Approved { views: 3 });
        assert_eq!(describe_item(&request, user("bob").id), "alice requests 5 views of cat.jpg: approved, 3 views");
    }
}
