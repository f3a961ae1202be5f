//! `client share --link` and `client links`: share links that open in any browser, without an account.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use image_cloud_base::protocol::rights::{MOST_VIEWS, Right};
use image_cloud_base::units::format::count;
use image_cloud_base::units::parse::whole;
use image_cloud_client::sharing::{LONGEST_NAME, LinkTo, MadeLink, OwnLink, Person, SentCopy};
use image_cloud_image::Limits;

use crate::commands::sharing::rights::from_now;
use crate::support::batch::collect;
use crate::support::exit::{CommandError, Exit};
use crate::support::files::read_original;
use crate::support::identity::UserArguments;
use crate::support::image_job::file_name;
use crate::support::output::{Format, date, json_line, new_table, print_line, print_table};
use crate::support::target::TargetArguments;

/// Default lifetime of a share link, the same as that of an offer.
pub const USUAL: Duration = Duration::from_secs(30 * 24 * 3600);

/// A share link's recipient and view limit: `Grandma=3`, or `Grandma` for unlimited views.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkArgument {
    pub name: String,
    pub views: Option<u64>,
}

impl FromStr for LinkArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<LinkArgument, String> {
        let (name, views) = match text.rsplit_once('=') {
            None => (text, None),
            Some((name, views)) => (name, Some(whole(1..=MOST_VIEWS)(views)?)),
        };
        let name = name_of_link(name).map_err(|wrong| format!("{wrong}, as in Grandma=3"))?;
        Ok(LinkArgument { name, views })
    }
}

/// Parses the name of a link recipient or an album: free-form text of limited length.
pub fn name_of_link(text: &str) -> Result<String, String> {
    let name = text.trim();
    if name.is_empty() || name.chars().count() > LONGEST_NAME || name.chars().any(char::is_control) {
        return Err(format!("a name of 1 to {LONGEST_NAME} letters is expected"));
    }
    Ok(name.to_owned())
}

/// Creates one share link per recipient, each containing all the images.
pub async fn share(
    pictures: &[PathBuf],
    links: &[LinkArgument],
    (expires, keeps_originals): (Option<Duration>, bool),
    person: &Person,
    limits: &Limits,
) -> Result<(), CommandError> {
    let copies = collect(pictures, async |path| copy(path, keeps_originals, limits), |_| ()).await.all()?;
    let until = from_now(expires.unwrap_or(USUAL));
    for LinkArgument { name, views } in links {
        let to = LinkTo { name: name.clone(), views: *views, until };
        say_link(&to, &person.make_link(&to, &copies, limits).await?)?;
    }
    Ok(())
}

/// Prints a newly created share link.
pub fn say_link(LinkTo { name, views, until }: &LinkTo, made: &MadeLink) -> Result<(), CommandError> {
    let often = views.map_or_else(|| "as often as they like".to_owned(), |views| count(views, "view", "views"));
    eprintln!("{name}, {often}, until {}. Whoever has this link can use it:", date(*until));
    print_line(&made.url)?;
    if !made.is_public {
        eprintln!("it opens on the node's machine only: set links.address there, as docs/links.md says");
    }
    Ok(())
}

/// Reads an image and builds the rendition that the share link serves.
fn copy(path: &Path, keeps_original: bool, limits: &Limits) -> Result<SentCopy, CommandError> {
    let original = read_original(path, limits)?;
    if image_cloud_image::begins_locked(&original) {
        let text = format!("{} is locked: a link needs the original", path.display());
        return Err(CommandError::new(Exit::Usage, text));
    }
    let copy = SentCopy::of(&file_name(path), original, keeps_original, limits);
    let copy = copy.map_err(|error| CommandError::from(error).about(path))?;
    if !keeps_original {
        warn_if_unchanged(&path.to_string_lossy(), &copy);
    }
    Ok(copy)
}

/// Warns if a share link sends the original file, because its format cannot be converted.
pub fn warn_if_unchanged(name: &str, copy: &SentCopy) {
    if !copy.is_smaller {
        eprintln!("warning: {name} is sent unchanged, including any location data; some browsers can only download it");
    }
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client links --user alice
  client withdraw 9 --user alice     from then on link 9 opens nothing

Your links that work. `client share --link NAME` makes one.")]
pub struct Arguments {
    #[command(flatten)]
    pub user: UserArguments,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let person = arguments.user.open(target, None).await?;
    let links = person.links().await?;
    if arguments.output == Format::Json {
        return print_line(&json_line(&links)?);
    }
    if links.is_empty() {
        eprintln!("there is none: `client share PICTURE --link NAME` makes one");
        return Ok(());
    }
    let table = |_| {
        let mut table = new_table();
        table.set_header(["", "FOR", "PICTURES", "VIEWS LEFT", "ENDS", "LAST OPENED", "LINK"]);
        for link in &links {
            let OwnLink { number, name, pictures, url, until, opened, .. } = link;
            table.add_row([
                number.to_string(),
                name.clone().unwrap_or_else(|| "?".to_owned()),
                pictures.clone(),
                left(link),
                date(*until),
                opened.map_or_else(|| "never".to_owned(), date),
                url.clone().unwrap_or_default(),
            ]);
        }
        table
    };
    let opened = 5;
    print_table(table, &[opened])
}

/// Formats the remaining views of a link's images.
fn left(link: &OwnLink) -> String {
    let rights = || link.rights.values().filter(|right| !right.is_revoked);
    let of = |right: Option<&Right>| right.map_or(0, |right| right.left);
    let (fewest, most) = (rights().min_by_key(|right| right.left), rights().max_by_key(|right| right.left));
    match (fewest, of(fewest), of(most)) {
        (None, ..) => "taken back".to_owned(),
        (Some(right), ..) if right.granted == MOST_VIEWS => "no limit".to_owned(),
        (Some(right), fewest, most) if fewest == most => format!("{fewest} of {}", right.granted),
        (Some(_), fewest, most) => format!("{fewest} to {most}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_has_a_name_and_perhaps_a_number() {
        let link = |name: &str, views| Ok(LinkArgument { name: name.to_owned(), views });
        assert_eq!("Grandma=3".parse(), link("Grandma", Some(3)));
        assert_eq!("Oma und Opa".parse(), link("Oma und Opa", None));
        for wrong in ["", "=3", "Grandma=", "Grandma=0", "Grandma=often", &"a".repeat(65)] {
            assert!(wrong.parse::<LinkArgument>().is_err(), "{wrong}");
        }
    }
}
