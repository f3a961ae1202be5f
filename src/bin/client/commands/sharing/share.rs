//! `client share`: encrypts images, grants views and offers the files to recipients.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::time::unix_millis;
use image_cloud_image::PreviewKind;
use image_cloud_protocol::inbox::INBOX_ITEM_TTL_MS;
use image_cloud_protocol::units::parse::parse_duration;
use image_cloud_sharing::batch::{BatchInputs, is_pipe};
use image_cloud_sharing::output_file::{OutputDestination, default_sealed_name};
use image_cloud_sharing::photos::WithheldImage;
use image_cloud_sharing::{
    ClusterStorage, ImageSource, LinkRecipient, ShareEvent, ShareRequest, SharedImage, parse_display_name,
};

use crate::commands::sharing::share_output::SharePrinter;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError, with_user_flag};
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::Planner;
use crate::support::image_job::{ForceOverwriteArgument, ImageEncodingArgument, ImageOutputArguments};
use crate::support::progress::{show_count, with_slow_notice, with_transfers};
use crate::support::recipients::{RecipientQuotas, merge_recipients, parse_recipients};
use crate::support::report::{Reporter, notify};
use crate::support::user_identity::UserIdentityArguments;
use crate::support::withheld::{RestoreArgument, expires_flag, input_argument, recipient_flag};

/// How much of an unopened image recipients can see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PreviewSharpnessArgument {
    /// Only brightness and colors
    Blurred,
    /// A recognizable thumbnail
    Sharp,
}

impl From<PreviewSharpnessArgument> for PreviewKind {
    fn from(argument: PreviewSharpnessArgument) -> Self {
        match argument {
            PreviewSharpnessArgument::Blurred => PreviewKind::Blurred,
            PreviewSharpnessArgument::Sharp => PreviewKind::Sharp,
        }
    }
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client share photo.jpg --to bob=3 --user alice
  client share *.jpg --to bob=3,carol=1 --user alice
  client share holiday.jpg --link Grandma=3 --expires 5d

Removes each original's location, encrypts it on this machine, saves it next to the original as locked_NAME.png, and offers it for 30 days. \
The cluster stores a copy that only the recipients can open, so this machine can be offline when they fetch it. A \
repeat adds no views, and after an edit, the remaining views move to the new version. A photo that you took away from \
a recipient is withheld.")]
pub struct ShareArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    /// Recipients and their view quotas, e.g. bob=3,carol=1
    #[arg(long, value_name = "USER=VIEWS,…", required_unless_present = "link", value_parser = parse_recipients)]
    pub to: Vec<RecipientQuotas>,
    /// Create a share link that opens in any browser without an account, e.g. Grandma=3
    #[arg(long, value_name = "NAME[=VIEWS]")]
    pub link: Vec<LinkRecipient>,
    /// Heading of the share link's page
    #[arg(long, value_name = "TEXT", requires = "link", value_parser = parse_display_name)]
    pub title: Option<String>,
    /// Serve the original files through the link (by default, images are resized and stripped of location data)
    #[arg(long, requires = "link")]
    pub original: bool,
    /// Let the users in --to see where the photos were taken (by default, the location is removed)
    #[arg(long, requires = "to")]
    pub keep_location: bool,
    /// Show recipients a small preview of unopened images: blurred, or unblurred with =sharp
    #[arg(long, value_name = "KIND", value_enum, num_args = 0..=1, require_equals = true, default_missing_value = "blurred", conflicts_with = "no_keep")]
    pub preview: Option<PreviewSharpnessArgument>,
    /// Time until the permissions and any share link expire, e.g. 7d; cannot be extended once it has passed
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub expires: Option<Duration>,
    /// Has no effect: shared images are always encrypted on this machine
    #[arg(long)]
    pub local: bool,
    /// Output directory, or output file for a single image [default: next to the originals]
    #[arg(short, long, value_name = "DIR")]
    pub output: Option<PathBuf>,
    /// Encoding of the encrypted images
    #[arg(long = "form", value_name = "FORM", value_enum, default_value_t)]
    pub encoding: ImageEncodingArgument,
    /// Do not store a copy in the cluster; recipients fetch from this machine while `client serve` is running
    #[arg(long)]
    pub no_keep: bool,
    #[command(flatten)]
    pub restore: RestoreArgument,
    #[command(flatten)]
    pub user: UserIdentityArguments,
}

pub async fn run(
    arguments: ShareArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let paths = arguments.images.paths();
    if paths.paths.iter().chain(&arguments.output).any(|path| is_pipe(path)) {
        let text = "cannot share through a pipe: shared images are served from their files; hint: specify file paths";
        return Err(CommandError::new(CliExitCode::Usage, text));
    }
    let planner = Planner::new("shared", target).with_reporter(reporter);
    let scan = planner.check(paths.scan_originals(target))?;

    let mut request = ShareRequest::default();
    request.to = merge_recipients(&arguments.to)?;
    request.links = arguments.link;
    request.title = arguments.title;
    request.expires_in = arguments.expires;
    request.preview = arguments.preview.map(PreviewKind::from);
    request.send_originals = arguments.original;
    request.keep_location = arguments.keep_location;
    request.storage = if arguments.no_keep { ClusterStorage::Off } else { ClusterStorage::Required };
    request.encoding = arguments.encoding.into();
    request.restore = arguments.restore.restore;
    request.limits = target.limits();

    let session = arguments.user.open(target).await?;
    let batch = planner.plan_for_owner(scan, &session).await?;
    let images = image_sources(&batch.inputs, arguments.output)?;
    let album = None;
    let undo = |image: &WithheldImage| {
        let storage = if arguments.no_keep { " --no-keep" } else { "" };
        let expires = expires_flag(arguments.expires);
        let location = if arguments.keep_location && !image.is_link { " --keep-location" } else { "" };
        format!("client share {}{}{expires}{storage}{location} --restore", input_argument(image), recipient_flag(image))
    };
    let printer = SharePrinter::new(reporter, &session, album, &batch.runner, &undo);
    let bar = &batch.runner.bar;
    show_count(bar, 0, images.len());

    // The share runs with two wrappers: one prints a summary if it is interrupted, and one shows the transferred bytes.
    let print = |event: ShareEvent<'_>| printer.print(event);
    let share = Box::pin(printer.runner.with_interrupt_summary(session.share_with_events(&images, &request, &print)));
    let share = with_transfers(bar, &session.cluster, share);
    // If a single image takes long, a notice says that the cluster is slow. With a link, that could be wrong, because
    // preparing a large photo can take seconds on this machine.
    let should_be_quick = images.len() == 1 && request.links.is_empty();
    let outcome = if should_be_quick { with_slow_notice(bar, &session.cluster, share).await? } else { share.await? };

    let availability = describe_availability(&outcome.images);
    printer.finish(outcome, images.len())?;
    if let Some(text) = availability {
        notify(with_user_flag(&text, target.user.as_deref()));
    }
    Ok(())
}

/// Explains when recipients can fetch the images, which depends on whether the cluster stores them.
fn describe_availability(images: &[SharedImage]) -> Option<String> {
    if !images.last()?.is_stored {
        return Some("recipients can fetch the images while `client serve` is running".to_owned());
    }
    let offer_end = unix_millis() + INBOX_ITEM_TTL_MS;
    let expires_sooner = images.iter().filter_map(|image| image.expires).any(|expires| expires.0 < offer_end);
    let period = if expires_sooner { "" } else { " for 30 days" };
    Some(format!("stored in the cluster{period}; recipients can fetch the images while this machine is offline"))
}

/// Returns the images to share. Without `output`, each is encrypted next to its original.
fn image_sources(inputs: &BatchInputs, output: Option<PathBuf>) -> Result<Vec<ImageSource>, CommandError> {
    let source = |image| ImageSource::file(inputs.best_path(image)).found_in_folder(!inputs.is_named(image));
    if output.is_none() {
        return Ok(inputs.images.iter().map(source).collect());
    }
    let output_arguments = ImageOutputArguments { output, force: ForceOverwriteArgument { force: false } };
    let directory_in_hint = "locked/";
    let outputs = output_arguments.resolve(inputs, directory_in_hint)?;
    let mut sources = Vec::new();
    for image in &inputs.images {
        let path = inputs.best_path(image);
        // `-o` names either one file, or a directory in which a name that is taken gets a number.
        let destination = match outputs.named() {
            Some(file) => file.clone(),
            None => OutputDestination::Numbered(outputs.directory().join(default_sealed_name(path))),
        };
        sources.push(source(image).with_destination(destination));
    }
    Ok(sources)
}
