//! `client album`: manages named sets of images and their recipients.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::slice;
use std::time::Duration;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::id::ImageId;
use image_cloud_base::units::format::pluralize;
use image_cloud_base::units::parse::parse_duration;
use image_cloud_client::sharing::albums::{Album, AlbumEdit};
use image_cloud_client::sharing::batch::is_pipe;
use image_cloud_client::sharing::names::fold_name;
use image_cloud_client::sharing::{LinkRecipient, ShareError, ShareWarning, UserSession, parse_display_name};
use image_cloud_image::PreviewKind;

use crate::commands::sharing::share::{PreviewSharpnessArgument, image_sources};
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
    /// Create a share link to the album or reset its views, e.g. Grandma=3
    #[arg(long, value_name = "NAME[=VIEWS]", requires = "name")]
    pub link: Vec<LinkRecipient>,
    /// Lifetime of the share link, from now, e.g. 7d [default: 30d for a new link]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "link")]
    pub expires: Option<Duration>,
    /// User, share link or image (name, path or ID) to remove from the album
    #[arg(long, value_name = "NAME", requires = "name")]
    pub remove: Vec<String>,
    /// Revoke all access and delete the album, but not its image files
    #[arg(long, requires = "name", conflicts_with_all = ["images", "to", "link", "remove", "preview"])]
    pub delete: bool,
    /// Make the cluster match the album, e.g. after a restore; every other edit also does this
    #[arg(long, requires = "name")]
    pub repair: bool,
    /// Show a small preview in share links, and to users for images added from now on: blurred, or unblurred with =sharp
    #[arg(long, value_name = "KIND", value_enum, num_args = 0..=1, require_equals = true, default_missing_value = "blurred", requires = "name")]
    pub preview: Option<PreviewSharpnessArgument>,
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
    let AlbumArguments { name, images, directories, to, link, expires, remove, delete, repair, preview, user, output } =
        arguments;
    let paths = ImagePaths::new(&images, directories);
    // In `client album Summer trip a.jpg`, going on would create the wrong album.
    if let Some(missing) = paths.paths.first().filter(|path| !path.exists() && path.extension().is_none()) {
        let message = format!(
            "file not found: {}; hint: if this is part of the album name, put the name in quotes",
            missing.display()
        );
        return Err(CommandError::new(CliExitCode::NotFound, message));
    }
    if paths.paths.iter().any(|path| is_pipe(path)) {
        let message = "cannot add a pipe to an album; hint: specify regular files";
        return Err(CommandError::new(CliExitCode::Usage, message));
    }
    let is_edit = delete || repair || preview.is_some() || images.len() + to.len() + link.len() + remove.len() > 0;

    let mut edit = AlbumEdit::default();
    edit.to = merge_recipients(&to)?;
    edit.links = link;
    edit.links_expire_in = expires;
    edit.remove = remove;
    edit.delete = delete;
    edit.preview = preview.map(PreviewKind::from);
    edit.limits = target.limits();

    let session = user.open(target).await?;
    let albums = session.identity.readable_albums();
    let Some(name) = name else {
        if albums.error.is_none() || !albums.readable.is_empty() {
            print_albums(&albums.readable, &session, output, target)?;
        }
        return albums.all().map(drop).map_err(CommandError::from);
    };
    let namesakes = albums.readable.into_iter().filter(|album| fold_name(&album.name) == fold_name(&name));
    let existing = namesakes.min_by_key(|album| album.name != name);
    if !is_edit {
        return show_album(&name, existing, &session, output, target).await;
    }
    let name = existing.map_or(name, |album| album.name);
    let planner = Planner::new("shared", target).with_reporter(reporter);
    let batch = planner.plan_for_owner(paths.scan_originals(target), &session).await?;
    edit.add = image_sources(&batch.inputs, None)?;
    let printer = SharePrinter::new(reporter, &session, Some(&name), &batch.display);
    show_count(&batch.display.bar, 0, edit.add.len());
    let edit_album = Box::pin(async { session.edit_album(&name, &edit, &|event| printer.print(event)).await });
    let outcome = with_transfers(&batch.display.bar, &session.cluster, printer.display.watch(edit_album)).await?;
    let is_silent = outcome.images.is_empty() && outcome.links.is_empty() && outcome.removals.is_empty();
    let is_incomplete = outcome.warnings.iter().any(|warning| {
        matches!(warning, ShareWarning::AlbumIncomplete { .. } | ShareWarning::LinkListNotUpdated { .. })
    });
    printer.finish(outcome, edit.add.len())?;
    if repair && is_incomplete {
        let message =
            format!("album {name} is not fully repaired; hint: resolve the warnings, then repeat this command");
        return Err(CommandError::new(CliExitCode::Failure, message));
    }
    if is_silent && !is_incomplete && !reporter.is_json {
        notify(format!("album {name} is up to date"));
    }
    Ok(())
}

/// Prints an album, and where the cluster differs from it. A restore can also reopen an album that was deleted.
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
        status => status?,
    };
    status.revocations.iter().for_each(|revocation| notify(with_user(revocation)));
    status.differences.iter().for_each(|difference| warn(difference.clone()));
    if !status.differences.is_empty() {
        let (quoted, edit) = (ShellSyntax::NATIVE.quote(name), if album.is_some() { "--repair" } else { "--delete" });
        warn(with_user(&format!("the cluster differs from album {name}; hint: run `client album {quoted} {edit}`")));
    }
    album.map(drop).ok_or_else(|| ShareError::NoSuchAlbum { album: name.to_owned() }.into())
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
    let names: BTreeMap<ImageId, String> = session
        .identity
        .readable_catalog_entries()
        .readable
        .into_iter()
        .map(|entry| (entry.image, entry.name))
        .collect();
    let is_single = albums.len() == 1;
    let table = |_| {
        let mut table = new_table();
        table.set_header(["ALBUM", "IMAGES", "RECIPIENTS", "LINKS"]);
        for album in albums {
            let recipients = album
                .readers
                .iter()
                .map(|(recipient, views)| format!("{recipient}: {}", pluralize(*views, "view", "views")));
            let mut images: Vec<_> =
                album.pictures.iter().map(|image| (names.get(image).map_or("?", String::as_str), image)).collect();
            images.sort();
            let describe = |(name, image): (&str, &ImageId)| {
                format!("{}  {}", &image.to_string()[..ID_PREFIX_DIGITS], name.replace(char::is_control, "?"))
            };
            let image_names: Vec<String> = images.into_iter().map(describe).collect();
            table.add_row([
                album.name.clone(),
                if is_single { image_names.join("\n") } else { album.pictures.len().to_string() },
                recipients.collect::<Vec<_>>().join("\n"),
                album.links.keys().map(ToString::to_string).collect::<Vec<_>>().join(", "),
            ]);
        }
        table
    };
    print_table(table, &[])
}
