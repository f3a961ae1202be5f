//! `client share --link` and `client links`: share links that open in any browser, without an account.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use image_cloud_base::protocol::rights::{MAX_VIEWS, ViewBalance};
use image_cloud_base::units::format::pluralize;
use image_cloud_base::units::parse::integer_parser;
use image_cloud_client::sharing::{
    CreatedShareLink, DecryptedShareLink, MAX_NAME_CHARS, ShareLinkImageCopy, ShareLinkOptions, UserSession,
};
use image_cloud_image::ImageSizeLimits;
use serde_json::json;

use crate::commands::sharing::lost_images::warn_about_lost_images;
use crate::commands::sharing::rights::timestamp_after;
use crate::support::batch::run_batch;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_job::file_name;
use crate::support::input_files::read_original;
use crate::support::output::{OutputFormat, date, json_line, new_table, print_line, print_table};
use crate::support::report::{Report, Reporter, warn};
use crate::support::user_identity::UserIdentityArguments;

/// Default lifetime of a share link, the same as that of an offer.
pub const DEFAULT_LINK_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// A share link's recipient and view limit: `Grandma=3`, or `Grandma` for unlimited views.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkRecipientArgument {
    pub name: String,
    pub views: Option<u64>,
}

impl FromStr for LinkRecipientArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<LinkRecipientArgument, String> {
        let (name, views) = match text.rsplit_once('=') {
            None => (text, None),
            Some((name, views)) => (name, Some(integer_parser(1..=MAX_VIEWS)(views)?)),
        };
        let name = parse_display_name(name).map_err(|error| format!("{error}, e.g. Grandma=3"))?;
        Ok(LinkRecipientArgument { name, views })
    }
}

/// Parses the name of a link recipient or an album: free-form text of limited length.
pub fn parse_display_name(text: &str) -> Result<String, String> {
    let name = text.trim();
    if name.is_empty() || name.chars().count() > MAX_NAME_CHARS || name.chars().any(char::is_control) {
        return Err(format!("expected a name of 1 to {MAX_NAME_CHARS} characters"));
    }
    Ok(name.to_owned())
}

/// Creates one share link per recipient, each containing all the images.
pub async fn create_links(
    paths: &[PathBuf],
    links: &[LinkRecipientArgument],
    (expires, send_originals): (Option<Duration>, bool),
    session: &UserSession,
    limits: &ImageSizeLimits,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let renditions =
        run_batch(paths, async |path| load_rendition(path, send_originals, limits), |_| ()).await.into_results()?;
    let warning =
        |(path, rendition): (&PathBuf, &ShareLinkImageCopy)| unchanged_warning(&path.to_string_lossy(), rendition);
    let warnings: Vec<String> = paths.iter().zip(&renditions).filter(|_| !send_originals).filter_map(warning).collect();
    warnings.iter().for_each(warn);
    let until = timestamp_after(expires.unwrap_or(DEFAULT_LINK_TTL));
    for LinkRecipientArgument { name, views } in links {
        let options = ShareLinkOptions { name: name.clone(), views: *views, until };
        let link = session.create_share_link(&options, &renditions, limits).await?;
        reporter.print(&link_report(&options, &link, renditions.len()).printed_warnings(warnings.iter().cloned()))?;
    }
    Ok(())
}

/// Describes a newly created share link.
pub fn link_report(options: &ShareLinkOptions, link: &CreatedShareLink, image_count: usize) -> Report {
    let ShareLinkOptions { name, views, until } = options;
    let view_limit = views.map_or_else(|| "unlimited views".to_owned(), |views| pluralize(views, "view", "views"));
    let warning =
        "this link works only on the machine running the node; hint: set links.address on the node (see docs/links.md)";
    let fields = json!({
        "link": link.number, "recipient": name, "url": link.url, "views": views, "expires_unix_ms": until,
        "image_count": image_count
    });
    Report::new("link_created", fields)
        .message(format!(
            "Share link for {name} ({view_limit}, expires {}). Anyone who has this link can use it:",
            date(*until)
        ))
        .output(&link.url)
        .warnings((!link.is_public).then(|| warning.to_owned()))
}

/// Reads an image and builds the rendition that the share link serves.
fn load_rendition(
    path: &Path,
    send_original: bool,
    limits: &ImageSizeLimits,
) -> Result<ShareLinkImageCopy, CommandError> {
    let original = read_original(path, limits)?;
    if image_cloud_image::has_sealed_prefix(&original) {
        let text =
            format!("{} is already encrypted; hint: pass the original image to create a share link", path.display());
        return Err(CommandError::new(CliExitCode::Usage, text));
    }
    let rendition = ShareLinkImageCopy::from_original(&file_name(path), original, send_original, limits);
    rendition.map_err(|error| CommandError::from(error).with_path(path))
}

/// Returns a warning if a share link sends the original file, because its format cannot be converted.
pub fn unchanged_warning(name: &str, rendition: &ShareLinkImageCopy) -> Option<String> {
    (!rendition.is_smaller).then(|| {
        format!(
            "{name} will be shared unmodified, including any location data; some browsers may download it instead of \
             displaying it"
        )
    })
}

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
        eprintln!("No share links. Run `client share IMAGE --link NAME` to create one.");
        return Ok(());
    }
    let table = |_| {
        let mut table = new_table();
        table.set_header(["", "FOR", "IMAGES", "VIEWS LEFT", "EXPIRES", "LAST OPENED", "LINK"]);
        for link in &links {
            let DecryptedShareLink { number, name, pictures, url, until, opened, .. } = link;
            table.add_row([
                number.to_string(),
                name.clone().unwrap_or_else(|| "?".to_owned()),
                pictures.clone(),
                format_views_left(link),
                date(*until),
                opened.map_or_else(|| "never".to_owned(), date),
                url.clone().unwrap_or_default(),
            ]);
        }
        table
    };
    let last_opened_column = 5;
    print_table(table, &[last_opened_column])
}

/// Formats the remaining views of a link's images.
fn format_views_left(link: &DecryptedShareLink) -> String {
    let rights = || link.rights.values().filter(|right| !right.is_revoked);
    let views_left = |right: Option<&ViewBalance>| right.map_or(0, |right| right.left);
    let (min, max) = (rights().min_by_key(|right| right.left), rights().max_by_key(|right| right.left));
    match (min, views_left(min), views_left(max)) {
        (None, ..) => "revoked".to_owned(),
        (Some(right), ..) if right.granted == MAX_VIEWS => "unlimited".to_owned(),
        (Some(right), min, max) if min == max => format!("{min} of {}", right.granted),
        (Some(_), min, max) => format!("{min} to {max}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_argument_parses_name_and_optional_views() {
        let link = |name: &str, views| Ok(LinkRecipientArgument { name: name.to_owned(), views });
        assert_eq!("Grandma=3".parse(), link("Grandma", Some(3)));
        assert_eq!("Oma und Opa".parse(), link("Oma und Opa", None));
        for invalid in ["", "=3", "Grandma=", "Grandma=0", "Grandma=often", &"a".repeat(65)] {
            assert!(invalid.parse::<LinkRecipientArgument>().is_err(), "{invalid}");
        }
    }
}
