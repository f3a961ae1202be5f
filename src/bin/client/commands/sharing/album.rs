//! `client album`: manages named sets of images and their recipients.
//!
//! An album is a record on the owner's computer. Each edit updates the record and makes the cluster's permissions match
//! it. Without an edit, the command shows the named album, or lists all albums.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::slice;
use std::time::Duration;

use comfy_table::Table;
use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::terminal::one_line;
use image_cloud_image::PreviewKind;
use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::units::format::pluralize;
use image_cloud_protocol::units::parse::parse_duration;
use image_cloud_sharing::albums::AlbumEdit;
use image_cloud_sharing::batch::{BatchInputs, is_pipe};
use image_cloud_sharing::photos::WithheldImage;
use image_cloud_sharing::{
    Album, ImageSource, LinkRecipient, ShareError, ShareOutcome, ShareWarning, UserSession, parse_display_name,
};

use crate::commands::sharing::share::PreviewSharpnessArgument;
use crate::commands::sharing::share_output::SharePrinter;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError, with_user_flag};
use crate::support::image_arguments::{ImagePaths, RecursiveArgument};
use crate::support::image_batch::Planner;
use crate::support::output::{OutputFormat, json_line, new_table, print_line, print_table};
use crate::support::progress::{show_count, with_transfers};
use crate::support::recipients::{RecipientQuotas, merge_recipients, parse_recipients};
use crate::support::report::{Reporter, notify, warn};
use crate::support::user_identity::UserIdentityArguments;
use crate::support::withheld::{RestoreArgument, expires_flag, input_argument, quote, recipient_flag, report_withheld};

/// The length of the ID prefix in an album's listing.
const ID_PREFIX_DIGITS: usize = 8;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client album Holiday *.jpg --to bob=3    Give bob three views of each image
  client album Holiday more.jpg            Add an image for all recipients
  client album Holiday --link Grandma      Link to all current and future images
  client album Holiday --remove bob        Revoke bob's remaining views
  client album Holiday --remove rain.jpg   Remove an image
  client album                             List your albums

Recipients can see the album name, but nodes cannot. Albums are stored only on the computer where you create them.")]
pub struct AlbumArguments {
    /// Album name (omit to list all albums)
    #[arg(value_name = "ALBUM", value_parser = parse_display_name)]
    pub name: Option<String>,
    /// Images or directories of images to add
    #[arg(value_name = "FILE", requires = "name")]
    pub images: Vec<PathBuf>,
    #[command(flatten)]
    pub directories: RecursiveArgument,
    /// Recipients of all current and future images, with views per image, e.g. bob=3,carol=1
    #[arg(long, value_name = "USER=VIEWS,…", value_parser = parse_recipients, requires = "name")]
    pub to: Vec<RecipientQuotas>,
    /// Create a share link to the album, or change its views, e.g. Grandma=3
    #[arg(long, value_name = "NAME[=VIEWS]", requires = "name")]
    pub link: Vec<LinkRecipient>,
    /// Lifetime of the share link, from now, e.g. 7d [default: 30d for a new link]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "link", conflicts_with = "to")]
    pub expires: Option<Duration>,
    /// User, share link or image (name, path or ID) to remove from the album
    #[arg(long, value_name = "NAME", requires = "name")]
    pub remove: Vec<String>,
    /// Revoke all access and delete the album, but not its image files
    #[arg(long, requires = "name", conflicts_with_all = ["images", "to", "link", "remove", "preview", "keep_location", "restore"])]
    pub delete: bool,
    /// Make the cluster match the album, e.g. after a restore; every other edit also does this
    #[arg(long, requires = "name")]
    pub repair: bool,
    #[command(flatten)]
    pub restore: RestoreArgument,
    /// Show a small preview in share links, and to users for images added from now on: blurred, or unblurred with =sharp
    #[arg(long, value_name = "KIND", value_enum, num_args = 0..=1, require_equals = true, default_missing_value = "blurred", requires = "name")]
    pub preview: Option<PreviewSharpnessArgument>,
    /// Let the album's users see where the photos were taken, until you pass =false (by default, the location is removed)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", requires = "name")]
    pub keep_location: Option<bool>,
    #[command(flatten)]
    pub user: UserIdentityArguments,
    /// Output format for listing albums (use --json for edits)
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn run(
    arguments: AlbumArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let AlbumArguments {
        name,
        images,
        directories,
        to,
        link,
        expires,
        remove,
        delete,
        repair,
        restore,
        preview,
        keep_location,
        user,
        output,
    } = arguments;
    let paths = ImagePaths::new(&images, directories);
    check_image_paths(&paths)?;
    let has_additions = !images.is_empty() || !to.is_empty() || !link.is_empty();
    let has_removals = delete || !remove.is_empty();
    let has_settings = preview.is_some() || keep_location.is_some();
    // `--repair` needs no field in `AlbumEdit`: even an empty edit makes the cluster match the album.
    let is_edit = has_additions || has_removals || repair || restore.restore || has_settings;

    let mut edit = AlbumEdit::default();
    edit.to = merge_recipients(&to)?;
    edit.links = link;
    edit.links_expire_in = expires;
    edit.remove = remove;
    edit.delete = delete;
    edit.restore = restore.restore;
    edit.preview = preview.map(PreviewKind::from);
    edit.keep_location = keep_location;
    edit.limits = target.limits();

    let session = user.open(target).await?;
    let Some(name) = name else { return list_albums(&session, output, target) };
    let existing = session.album_store().readable_album(&name);
    if !is_edit {
        return show_album(&name, existing, &session, output, target).await;
    }

    // An existing album keeps the spelling of its name.
    let name = existing.map_or(name, |album| album.name);
    let planner = Planner::new("shared", target).with_reporter(reporter);
    let batch = planner.plan_for_owner(paths.scan_originals(target), &session).await?;
    edit.add = sources_with_all_names(&batch.inputs);
    let undo = |image: &WithheldImage| {
        undo_command(&name, image) + &expires_flag(edit.links_expire_in.filter(|_| image.is_link))
    };
    let printer = SharePrinter::new(reporter, &session, Some(&name), &batch.runner, &undo);
    show_count(&batch.runner.bar, 0, batch.inputs.images.len());

    // The edit runs with two wrappers: one prints a summary if it is interrupted, and one shows the transferred bytes.
    let editing = Box::pin(async { session.edit_album(&name, &edit, &|event| printer.print(event)).await });
    let editing = printer.runner.with_interrupt_summary(editing);
    let outcome = with_transfers(&batch.runner.bar, &session.cluster, editing).await?;

    if !reporter.is_json && edit.add.is_empty() {
        match keep_location {
            Some(true) => notify("to send the locations that were already removed, add those originals again"),
            Some(false) => notify("recipients keep the copies that they have; to replace those, --remove and add them"),
            None => {}
        }
    }
    finish_edit(printer, outcome, batch.inputs.images.len(), &name, repair, reporter)
}

fn undo_command(album: &str, image: &WithheldImage) -> String {
    format!("client album {} {}{} --restore", quote(album), input_argument(image), recipient_flag(image))
}

/// Returns the images to add. An original appears once per link to its file, so that the album records each name.
fn sources_with_all_names(inputs: &BatchInputs) -> Vec<ImageSource> {
    let mut sources = Vec::new();
    for image in &inputs.images {
        let is_original = image.id.is_none();
        if is_original {
            sources.extend(image.files.iter().map(ImageSource::file));
        } else {
            sources.push(ImageSource::file(inputs.best_path(image)).found_in_folder(!inputs.is_named(image)));
        }
    }
    sources
}

/// Prints the outcome of an edit to the album `name`. An incomplete edit is an error only with `--repair`.
fn finish_edit(
    printer: SharePrinter<'_>,
    outcome: ShareOutcome,
    input_count: usize,
    name: &str,
    is_repair: bool,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let is_unchanged = outcome.images.is_empty() && outcome.links.is_empty() && outcome.removals.is_empty();
    let is_incomplete = is_edit_incomplete(&outcome);
    let is_up_to_date = is_unchanged && !is_incomplete;
    printer.finish(outcome, input_count)?;
    if is_repair && is_incomplete {
        let message =
            format!("album {name} is not fully repaired; hint: resolve the warnings, then repeat this command");
        return Err(CommandError::new(CliExitCode::Failure, message));
    }
    if is_up_to_date && !reporter.is_json {
        notify(format!("album {name} is up to date"));
    }
    Ok(())
}

fn check_image_paths(paths: &ImagePaths) -> Result<(), CommandError> {
    // In `client album Summer trip a.jpg`, "trip" is parsed as a file. Continuing would create an album named "Summer".
    if let Some(first) = paths.paths.first()
        && !first.exists()
        && first.extension().is_none()
    {
        let message = format!(
            "file not found: {}; hint: if this is part of the album name, put the name in quotes",
            first.display()
        );
        return Err(CommandError::new(CliExitCode::NotFound, message));
    }
    if paths.paths.iter().any(|path| is_pipe(path)) {
        let message = "cannot add a pipe to an album; hint: specify regular files";
        return Err(CommandError::new(CliExitCode::Usage, message));
    }
    Ok(())
}

/// Whether an edit has left the cluster different from the album.
fn is_edit_incomplete(outcome: &ShareOutcome) -> bool {
    outcome.warnings.iter().any(|warning| {
        matches!(warning, ShareWarning::AlbumIncomplete { .. } | ShareWarning::LinkListNotUpdated { .. })
    })
}

/// Prints the readable albums, and then fails if any album is unreadable.
fn list_albums(
    session: &UserSession,
    output: OutputFormat,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let albums = session.album_store().readable_albums();
    // If all albums are unreadable, printing "No albums" would be wrong.
    let are_all_unreadable = albums.error.is_some() && albums.readable.is_empty();
    if !are_all_unreadable {
        print_albums(&albums.readable, session, output, target)?;
    }
    match albums.error {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}

/// Prints an album, and where the cluster differs from it. The cluster is checked even if `album` is `None`, because
/// restoring a backup can bring back the permissions of a deleted album.
async fn show_album(
    name: &str,
    album: Option<Album>,
    session: &UserSession,
    output: OutputFormat,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    if let Some(album) = &album {
        print_albums(slice::from_ref(album), session, output, target)?;
    }
    let with_user = |text: &str| with_user_flag(text, target.user.as_deref());
    let status = match session.album_status(name, &target.limits()).await.map_err(CommandError::from) {
        Err(error) if album.is_some() => {
            let reason = error.message.unwrap_or_default();
            warn(with_user(&format!("cannot compare album {name} with the cluster: {reason}")));
            return Ok(());
        }
        Err(error) => return Err(error),
        Ok(status) => status,
    };
    report_withheld(
        &status.withheld,
        &|image| undo_command(name, image),
        Reporter { is_json: false },
        target.user.as_deref(),
    )?;
    for difference in &status.differences {
        warn(difference);
    }
    if !status.differences.is_empty() {
        let quoted = ShellSyntax::NATIVE.quote(name);
        // Without a local record there is nothing to repair, but `--delete` revokes the leftover permissions.
        let flag = if album.is_some() { "--repair" } else { "--delete" };
        warn(with_user(&format!("the cluster differs from album {name}; hint: run `client album {quoted} {flag}`")));
    }
    if album.is_none() {
        return Err(ShareError::NoSuchAlbum { album: name.to_owned() }.into());
    }
    Ok(())
}

fn print_albums(
    albums: &[Album],
    session: &UserSession,
    output: OutputFormat,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    if output == OutputFormat::Json {
        return print_line(&json_line(&albums)?);
    }
    if albums.is_empty() {
        let text = "No albums. Run `client album NAME IMAGE --to USER=VIEWS` to create one.";
        notify(with_user_flag(text, target.user.as_deref()));
        return Ok(());
    }
    let catalog = session.identity.readable_catalog_entries().readable;
    let image_names: BTreeMap<ImageId, String> = catalog.into_iter().map(|entry| (entry.image, entry.name)).collect();
    print_table(|_| albums_table(albums, &image_names), &[])
}

/// Builds one row per album. The images of a single album are listed; those of several albums are only counted.
fn albums_table(albums: &[Album], image_names: &BTreeMap<ImageId, String>) -> Table {
    let mut table = new_table();
    table.set_header(["ALBUM", "IMAGES", "RECIPIENTS", "LINKS"]);
    for album in albums {
        let images = if albums.len() == 1 { list_images(album, image_names) } else { album.images.len().to_string() };
        let mut recipients = Vec::new();
        for (recipient, views) in &album.readers {
            recipients.push(format!("{recipient}: {}", pluralize(*views, "view", "views")));
        }
        if album.keep_location {
            recipients.push("(with locations)".to_owned());
        }
        let links: Vec<String> = album.links.keys().map(ToString::to_string).collect();
        table.add_row([one_line(&album.name), images, recipients.join("\n"), links.join(", ")]);
    }
    table
}

/// Returns one line per image, sorted by name and then by ID.
fn list_images(album: &Album, image_names: &BTreeMap<ImageId, String>) -> String {
    let mut images = Vec::new();
    for image in &album.images {
        let name = image_names.get(image).map_or("?", String::as_str);
        images.push((name, image));
    }
    images.sort();

    let mut lines = Vec::new();
    for (name, image) in images {
        let id_prefix = &image.to_string()[..ID_PREFIX_DIGITS];
        lines.push(format!("{id_prefix}  {}", one_line(name)));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::test_fixtures::table_rows;

    fn album(name: &str) -> Album {
        Album { name: name.to_owned(), ..Album::default() }
    }

    #[test]
    fn images_are_listed_by_name_for_one_album_and_counted_for_several() {
        let images = [1, 2, 3].map(|byte| ImageId([byte; 32]));
        let names = BTreeMap::from([(images[0], "sun.jpg".to_owned()), (images[1], "fog.jpg".to_owned())]);
        let readers = BTreeMap::from([("bob".to_owned(), 5), ("carol".to_owned(), 1)]);
        let albums = [Album { images: images.into(), readers, ..album("Trip") }, album("Home")];
        assert_eq!(
            table_rows(&albums_table(&albums, &names)),
            ["ALBUM|IMAGES|RECIPIENTS|LINKS", "Trip|3|bob: 5 views\ncarol: 1 view|", "Home|0||"]
        );
        assert_eq!(
            table_rows(&albums_table(&albums[..1], &names))[1],
            "Trip|03030303  ?\n02020202  fog.jpg\n01010101  sun.jpg|bob: 5 views\ncarol: 1 view|"
        );
    }
}
