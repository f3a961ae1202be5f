//! `client links`: lists share links, which open in any browser without an account.

use comfy_table::Table;
use image_cloud_base::terminal::one_line;
use image_cloud_protocol::rights::{MAX_VIEWS, ViewBalance};
use image_cloud_sharing::DecryptedShareLink;

use crate::commands::sharing::lost_images::warn_about_lost_images;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CommandError, with_user_flag};
use crate::support::output::{OutputFormat, format_date, json_line, new_table, print_line, print_table};
use crate::support::report::notify;
use crate::support::user_identity::UserIdentityArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client links --user alice
  client withdraw 9 --user alice     revoke link 9

Lists your active share links. To create one, run `client share --link NAME`.")]
pub struct ShareLinksArguments {
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn run(arguments: &ShareLinksArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let session = arguments.user.open(target).await?;
    let links = session.share_links().await?;
    warn_about_lost_images(&session).await;
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&links)?);
    }
    if links.is_empty() {
        let text = "No share links. Run `client share IMAGE --link NAME` to create one.";
        notify(with_user_flag(text, target.user.as_deref()));
        return Ok(());
    }
    // A narrow terminal omits the LAST OPENED column.
    let last_opened_column = 5;
    print_table(|_| links_table(&links), &[last_opened_column])
}

fn links_table(links: &[DecryptedShareLink]) -> Table {
    let mut table = new_table();
    table.set_header(["", "FOR", "IMAGES", "VIEWS LEFT", "EXPIRES", "LAST OPENED", "LINK"]);
    for link in links {
        let DecryptedShareLink { number, name, images, url, until: expires_at, opened: last_opened_at, .. } = link;
        table.add_row([
            number.to_string(),
            name.clone().unwrap_or_else(|| "?".to_owned()),
            one_line(images),
            format_views_left(link),
            format_date(*expires_at),
            last_opened_at.map_or_else(|| "never".to_owned(), format_date),
            url.clone().unwrap_or_default(),
        ]);
    }
    table
}

/// Formats the remaining views of a link's images, as a range if they differ.
fn format_views_left(link: &DecryptedShareLink) -> String {
    let balances: Vec<&ViewBalance> = link.rights.values().filter(|balance| !balance.is_revoked).collect();
    let Some(lowest) = balances.iter().min_by_key(|balance| balance.left) else { return "revoked".to_owned() };
    let highest = balances.iter().max_by_key(|balance| balance.left).unwrap_or(lowest);
    if lowest.left == highest.left || DecryptedShareLink::is_unlimited(lowest) {
        format_balance(lowest)
    } else {
        format!("{} to {}", lowest.left, format_count(highest.left, highest))
    }
}

/// Formats the remaining views of a user or a link, e.g. "2 of 3".
pub fn format_balance(balance: &ViewBalance) -> String {
    // An unlimited link is granted `MAX_VIEWS`.
    let was_always_limited = balance.granted < MAX_VIEWS;
    if was_always_limited {
        format!("{} of {}", balance.left, balance.granted)
    } else if DecryptedShareLink::is_unlimited(balance) {
        "unlimited".to_owned()
    } else {
        // The link was unlimited and got a quota later. Its total still includes `MAX_VIEWS`, so it is not shown.
        balance.left.to_string()
    }
}

/// Formats one of the counters of `balance`. A counter that holds the views of an unlimited link is not a real number.
pub fn format_count(count: u64, balance: &ViewBalance) -> String {
    let was_unlimited = balance.granted >= MAX_VIEWS;
    let counter = ViewBalance { left: count, ..*balance };
    if was_unlimited && DecryptedShareLink::is_unlimited(&counter) { "unlimited".to_owned() } else { count.to_string() }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::ImageId;
    use image_cloud_protocol::user::UnixMillis;

    use super::*;
    use crate::support::test_fixtures::{table_rows, user};

    fn balance(left: u64, granted: u64) -> ViewBalance {
        ViewBalance { left, granted, ..ViewBalance::default() }
    }

    fn link(balances: &[ViewBalance]) -> DecryptedShareLink {
        DecryptedShareLink {
            number: 7,
            name: Some("Grandma".to_owned()),
            images: "cat.jpg".to_owned(),
            url: Some("url".to_owned()),
            until: UnixMillis(900_000_000),
            rights: balances
                .iter()
                .enumerate()
                .map(|(index, balance)| (ImageId([index as u8; 32]), *balance))
                .collect(),
            opened: Some(UnixMillis(100_000_000)),
            id: user("Grandma").id,
        }
    }

    #[test]
    fn table_tells_the_expiry_from_the_last_view() {
        let link = link(&[balance(2, 5)]);
        let row =
            format!("7|Grandma|cat.jpg|2 of 5|{}|{}|url", format_date(link.until), format_date(link.opened.unwrap()));
        assert_eq!(
            table_rows(&links_table(&[link])),
            ["|FOR|IMAGES|VIEWS LEFT|EXPIRES|LAST OPENED|LINK", row.as_str()]
        );
    }

    #[test]
    fn views_left_span_the_images_that_are_not_revoked() {
        let revoked = ViewBalance { is_revoked: true, ..balance(0, 9) };
        let unlimited = balance(MAX_VIEWS - 1, MAX_VIEWS);
        for (balances, expected) in [
            (vec![balance(4, 7), balance(6, 8), revoked, balance(2, 9), balance(3, 5)], "2 to 6"),
            (vec![unlimited, balance(2, 9)], "2 to unlimited"),
            (vec![unlimited, balance(MAX_VIEWS, MAX_VIEWS)], "unlimited"),
            (vec![balance(3, MAX_VIEWS)], "3"),
            (vec![revoked], "revoked"),
        ] {
            assert_eq!(format_views_left(&link(&balances)), expected);
        }
    }
}
