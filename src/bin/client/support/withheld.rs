//! Says what a command has withheld, and how to give it back.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_protocol::units::format::{format_duration, list_names};
use image_cloud_sharing::photos::{WithheldImage, WithheldReason};
use serde_json::json;

use super::exit_codes::{CommandError, with_user_flag};
use super::image_hints::as_argument;
use super::report::{Report, Reporter, warn};

/// The flag of every command that gives.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct RestoreArgument {
    /// Also give back the photos that you took away, instead of withholding them
    #[arg(long)]
    pub restore: bool,
}

/// Returns the command that gives back one image, without `--user`.
pub type Undo<'a> = dyn Fn(&WithheldImage) -> String + Sync + 'a;

/// Prints one warning per recipient and reason, or one line of JSON per image.
pub fn report_withheld(
    images: &[WithheldImage],
    undo: &Undo<'_>,
    reporter: Reporter,
    user: Option<&str>,
) -> Result<(), CommandError> {
    let undo = |image: &WithheldImage| with_user_flag(&undo(image), user);
    let mut groups: BTreeMap<_, Vec<&WithheldImage>> = BTreeMap::new();
    for image in images {
        groups.entry((&image.recipient, image.reason)).or_default().push(image);
        if reporter.is_json {
            reporter.print(&Report::new("withheld", json!(image)).field("undo", undo(image)))?;
        }
    }
    for ((recipient, reason), images) in groups {
        let names: Vec<String> = images.iter().map(|image| label(image)).collect();
        let from = recipient.as_ref().map_or("the album".to_owned(), String::clone);
        let it = if images.len() == 1 { "it" } else { "them" };
        let cause = match reason {
            WithheldReason::Revoked => format!("you revoked {it}"),
            WithheldReason::Expired => format!("you let {it} expire"),
            WithheldReason::Removed => format!("you removed {it} from an album"),
            _ => "the views have moved to another copy".to_owned(),
        };
        let first = images[0];
        let subject = if images.len() == 1 { "it" } else { &first.input };
        warn(format!(
            "withheld {} from {from}, because {cause}; hint: to give {subject} anyway, run `{}`",
            list_names(&names),
            undo(first)
        ));
    }
    Ok(())
}

fn label(image: &WithheldImage) -> String {
    match &image.related_to {
        Some(other) => format!("{} (may be the same photo as {other})", image.input),
        None => image.input.clone(),
    }
}

pub fn quote(word: &str) -> String {
    ShellSyntax::NATIVE.quote(word).into_owned()
}

/// Returns the image as an argument of a command.
pub fn input_argument(image: &WithheldImage) -> String {
    if image.input == "-" {
        return image.input.clone();
    }
    as_argument(Path::new(&image.input)).unwrap_or_else(|| "FILE".to_owned())
}

/// Returns the `--to` or `--link` that names the image's recipient, with a leading space.
pub fn recipient_flag(image: &WithheldImage) -> String {
    let Some(name) = &image.recipient else { return String::new() };
    let flag = if image.is_link { "--link" } else { "--to" };
    let views = image.views.map(|views| format!("={views}")).unwrap_or_default();
    format!(" {flag} {}", quote(&format!("{name}{views}")))
}

/// Returns `--expires` with a leading space, so that an undo gives no more than its command asked for.
pub fn expires_flag(lifetime: Option<Duration>) -> String {
    lifetime.map(|lifetime| format!(" --expires {}", quote(&format_duration(lifetime)))).unwrap_or_default()
}
