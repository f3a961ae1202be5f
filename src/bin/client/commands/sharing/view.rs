//! `client view`: decrypts an image for a user who has permission to view it.

use std::path::{Path, PathBuf};

use image_cloud_client::SealedImageFile;
use image_cloud_protocol::id::ImageId;
use image_cloud_protocol::rights::{MAX_VIEWS, ViewBalance};
use image_cloud_protocol::units::format::pluralize;
use image_cloud_sharing::batch::{BatchInputs, BatchOutputs, PlannedImage};
use image_cloud_sharing::output_file::{OutputWriteError, ensure_output_directory};
use image_cloud_sharing::view_batch::{ViewBatch, ViewedImage, Viewer, ViewsLeft};
use image_cloud_sharing::{ViewOutputTarget, save_cover};
use serde_json::{Value, json};

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::{Planner, notify_resuming};
use crate::support::image_job::{
    ForceOverwriteArgument, extension_warning, reject_format_as_file_name, single_output_error,
};
use crate::support::output::format_size;
use crate::support::report::{Report, Reporter};
use crate::support::user_identity::UserIdentityArguments;

/// The cover is the Access Denied image that an encrypted file shows in an ordinary image viewer.
const DEFAULT_COVER_NAME: &str = "viewable_image.png";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client view --input locked.png --user bob             use one view
  client view --input locked.png --user bob -o cat.jpg
  client view --input locked.png --user bob --offline   use a leased view
  client view received/ --user bob -o holiday/          keep the original names

Only the file's header is sent to the cluster; with --offline, no node is contacted (see `client lease`). If you do \
not have permission, the Access Denied image is saved as a .png and the exit code is 5 (3 if you are not \
registered). If a response is lost, run the command again: the view is not counted twice. `client view locked.png` \
is equivalent to using --input.")]
pub struct ViewImageArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    /// Output file, directory (keeps the original name), or `-` for stdout [default: viewable_image with the original's extension, numbered if
    /// it already exists]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    #[command(flatten)]
    pub force: ForceOverwriteArgument,
    /// Use a leased view without contacting the cluster
    #[arg(long)]
    pub offline: bool,
    #[command(flatten)]
    pub user: UserIdentityArguments,
}

pub async fn run(
    arguments: &ViewImageArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    if let Some(output) = &arguments.output {
        reject_format_as_file_name(output)?;
    }
    let scan = arguments.images.paths().scan_sealed(&arguments.user.keys.store, target)?;
    let batch = Planner::new("opened", target).with_reporter(reporter).plan(scan)?;
    let inputs = &batch.inputs;
    let Some(first) = inputs.images.first() else { return Ok(()) };
    if inputs.is_single() {
        let report = view_single(arguments, inputs, first, target).await?;
        return reporter.print(&report);
    }

    let directory = prepare_output_directory(arguments.output.as_deref(), inputs.total())?;
    let outputs = BatchOutputs::new(directory, arguments.force.into(), inputs.files());
    // The viewer needs the cluster ID, which is in every image's header. If no header is readable, reading the first
    // one again returns its error.
    let readable_image = inputs.images.iter().find(|image| inputs.header(image).is_ok());
    let sample_image = readable_image.unwrap_or(first);
    let viewer = open_viewer(&inputs.header(sample_image)?, arguments, target).await?;

    let resumable_batch = ViewBatch::open(&viewer, inputs, &outputs)?;
    if resumable_batch.is_resumed() {
        notify_resuming();
    }
    let view_one = async |image: &PlannedImage, turn| {
        // Images are opened concurrently. Each waits for its `turn`, so that they are saved in input order.
        let viewed = resumable_batch.view(image, turn).await.map_err(|error| with_repeat_hint(error.into()))?;
        Ok(build_report(&viewed.input, inputs.id(image), &viewed.value).warnings(viewed.warnings))
    };
    // Only headers are sent to the cluster, so there are no transfers to show.
    let transfer_client = None;
    let mut result = batch.run_and_print_reports(reporter, transfer_client, view_one).await;
    if resumable_batch.has_pending_images()
        && let Err(CommandError { message: Some(message), .. }) = &mut result
    {
        *message += "; hint: to resume, repeat this command unchanged; with other inputs or options, the saved images \
                     cost another view";
    }
    result
}

/// Returns the directory for a batch of images. Fails if `-o` names a file.
fn prepare_output_directory(output: Option<&Path>, image_count: usize) -> Result<&Path, CommandError> {
    let current_directory = Path::new("");
    let Some(path) = output else { return Ok(current_directory) };
    let is_directory = ensure_output_directory(path)?;
    if !is_directory {
        let directory_in_hint = "opened/";
        return Err(single_output_error(path, image_count, directory_in_hint));
    }
    Ok(path)
}

/// Views a single image. Unlike in a batch, the output has a default name, and a denial saves the Access Denied image.
async fn view_single(
    arguments: &ViewImageArguments,
    inputs: &BatchInputs,
    image: &PlannedImage,
    target: &ClusterConnectionArguments,
) -> Result<Report, CommandError> {
    let output = arguments.output.as_deref();
    // The inputs may include several files of one image. Take the first that is readable.
    let found = inputs.try_files(image, async |path, file| Ok((path.to_owned(), file))).await?;
    let (path, file) = found.value;
    let prepared = ViewOutputTarget::new(output, arguments.force.into(), &path)?.prepare(&file)?;
    let viewer = match open_viewer(&file, arguments, target).await {
        Ok(viewer) => viewer,
        Err(error) if error.is_unregistered => {
            let cover = write_cover(&file, output);
            return Err(error.with_cover(cover));
        }
        Err(error) => return Err(error),
    };
    let viewed = viewer.view(prepared).await.map_err(|error| with_repeat_hint(error.into()))?;
    Ok(build_report(&found.input, image.id, &viewed))
}

/// Saves the cover for a user without keys, and returns the name of the new file. The encrypted file already looks like
/// its cover, so it is simply copied.
///
/// The name is the same as when the cluster denies a view. Never overwrites a file or writes to a pipe.
fn write_cover(file: &SealedImageFile, output: Option<&Path>) -> Result<Option<String>, OutputWriteError> {
    let requested = match output {
        Some(directory) if directory.is_dir() => directory.join(DEFAULT_COVER_NAME),
        Some(path) => path.to_owned(),
        None => PathBuf::from(DEFAULT_COVER_NAME),
    };
    save_cover(&requested, &file.bytes)
}

/// Loads the user's keys and, without `--offline`, connects. `file` is any input image, and identifies the cluster.
async fn open_viewer(
    file: &SealedImageFile,
    arguments: &ViewImageArguments,
    target: &ClusterConnectionArguments,
) -> Result<Viewer, CommandError> {
    if arguments.offline {
        let identity = arguments.user.load(file.header.public.cluster_id)?;
        return Ok(Viewer::Offline(Box::new(identity)));
    }
    let session = arguments.user.open(target).await?;
    Ok(Viewer::Online(Box::new(session)))
}

fn build_report(input: &str, image: Option<ImageId>, viewed: &ViewedImage) -> Report {
    let output = viewed.output.name();
    let fields = json!({ "input": input, "output": output, "output_bytes": viewed.bytes, "image": image });
    let report = Report::new("viewed", fields);
    let report = report.message(format!("opened {input} as {output} ({}): ", format_size(viewed.bytes)));
    let report = match viewed.left {
        ViewsLeft::InCluster(balance) => report
            .field("views_left", balance.map(|balance| balance.left))
            .field("views_granted", balance.map(|balance| balance.granted))
            .field("offline", false)
            .append(&format_views_left(balance)),
        ViewsLeft::Leased(left) => report
            .field("views_left", left)
            .field("views_granted", Value::Null)
            .field("offline", true)
            .append(&format!("{} left", pluralize(left, "leased view", "leased views"))),
    };
    report.warnings(extension_warning(&viewed.output))
}

/// Adds a hint to retry if the cluster did not respond. The view may have been spent, but is not counted twice.
fn with_repeat_hint(mut error: CommandError) -> CommandError {
    if error.exit == CliExitCode::Unavailable
        && let Some(message) = &mut error.message
    {
        *message += "; hint: view this image again; if a view was spent, it is not counted twice";
    }
    error
}

/// Formats the remaining views, e.g. "2 of 3 views left". The owner has no balance.
pub fn format_views_left(balance: Option<ViewBalance>) -> String {
    match balance {
        // An unlimited share link is granted `MAX_VIEWS`. That total is not a real quota, so it is not shown.
        Some(ViewBalance { left, granted, .. }) if granted >= MAX_VIEWS => {
            format!("{} left", pluralize(left, "view", "views"))
        }
        Some(ViewBalance { left, granted, .. }) => format!("{left} of {} left", pluralize(granted, "view", "views")),
        None => "the owner's views are not counted".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_views_are_pluralized() {
        let right = ViewBalance { granted: 3, left: 2, spent: 1, ..ViewBalance::default() };
        assert_eq!(format_views_left(Some(right)), "2 of 3 views left");
        assert_eq!(format_views_left(Some(ViewBalance::with_views(1))), "1 of 1 view left");
    }
}
