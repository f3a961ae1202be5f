//! `client view`: unseals an image for a user who has permission to view it.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use image_cloud_base::id::ImageId;
use image_cloud_base::protocol::rights::{MAX_VIEWS, ViewBalance};
use image_cloud_base::units::format::pluralize;
use image_cloud_client::SealedImageFile;
use image_cloud_client::keystore::UserIdentity;
use image_cloud_client::sharing::output_file::{OutputWriteError, OverwritePolicy, ensure_output_directory};
use image_cloud_client::sharing::{self, PreparedImageView, UserSession, ViewOutputTarget, save_cover};
use serde_json::json;

use crate::support::batch::run_each;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_job::{ForceOverwriteArgument, reject_format_as_file_name, single_output_error};
use crate::support::input_files::{InputImagesArgument, extension_warning};
use crate::support::output::format_size;
use crate::support::report::{Report, Reporter};
use crate::support::sealed_files;
use crate::support::user_identity::UserIdentityArguments;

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
    let ViewImageArguments { images: pictures, output, force, user, .. } = arguments;
    output.iter().try_for_each(|output| reject_format_as_file_name(output))?;
    let existing = OverwritePolicy::from(*force);
    let find = |sealed_path: &Path| sealed_files::find_with_contents(sealed_path, &user.keys, target);
    if let Some(sealed_path) = pictures.single() {
        let file = find(sealed_path)?;
        let prepared = ViewOutputTarget::new(output.as_deref(), existing, sealed_path)?.prepare(&file)?;
        let viewer =
            ViewerSession::new(&file, arguments, target).await.map_err(|error| match error.is_unregistered {
                true => error.with_cover(write_cover(&file, output.as_deref())),
                false => error,
            })?;
        return reporter.print(&viewer.view(sealed_path, file.image, prepared).await?);
    }
    let paths = pictures.sealed_paths()?;
    let directory = output.as_deref().unwrap_or(Path::new(""));
    if output.is_some() && !ensure_output_directory(directory)? {
        return Err(single_output_error(directory, paths.len(), "opened/"));
    }
    let first_readable = paths.iter().find_map(|sealed_path| find(sealed_path).ok());
    let viewer = ViewerSession::new(&first_readable.map_or_else(|| find(&paths[0]), Ok)?, arguments, target).await?;
    let seen_images = RefCell::new(BTreeSet::new());
    let view_one = async |sealed_path: &PathBuf| {
        let file = find(sealed_path)?;
        // Two copies of the same image count as one view. The second would also deadlock waiting for the first.
        if !seen_images.borrow_mut().insert(file.image) {
            let input = sealed_path.to_string_lossy();
            let report = Report::new("skipped", json!({ "input": input, "image": file.image, "reason": "duplicate" }));
            return Ok(report.message(format!("skipped {input}: duplicate of another input image")));
        }
        let prepared = ViewOutputTarget::with_original_name(directory, existing, sealed_path).prepare(&file)?;
        viewer.view(sealed_path, file.image, prepared).await
    };
    run_each(&paths, "opened", reporter, async |sealed_path| {
        view_one(sealed_path).await.map_err(|error| error.with_path(sealed_path))
    })
    .await
}

/// Saves the Access Denied image (the sealed file itself) for a user without keys, under the same name as when the
/// cluster denies a view. Never overwrites a file or writes to a pipe. Returns the name of the new file.
fn write_cover(file: &SealedImageFile, output: Option<&Path>) -> Result<Option<String>, OutputWriteError> {
    let requested = match output {
        Some(path) if !path.is_dir() => path.to_owned(),
        directory => directory.unwrap_or(Path::new("")).join("viewable_image.png"),
    };
    save_cover(&requested, &file.bytes)
}

/// The user who opens the images, and how their views are counted.
enum ViewerSession {
    /// The cluster counts the views.
    Online(Box<UserSession>),
    /// Uses leased views without contacting the cluster.
    Offline(Box<UserIdentity>),
}

impl ViewerSession {
    /// `file` is any of the input images; it identifies the cluster.
    async fn new(
        file: &SealedImageFile,
        arguments: &ViewImageArguments,
        target: &ClusterConnectionArguments,
    ) -> Result<ViewerSession, CommandError> {
        let ViewImageArguments { user, offline, .. } = arguments;
        if *offline {
            return Ok(ViewerSession::Offline(Box::new(user.load(file.header.public.cluster_id)?)));
        }
        Ok(ViewerSession::Online(Box::new(user.open(target).await?)))
    }

    /// Unseals an image and saves it.
    async fn view(
        &self,
        sealed_path: &Path,
        image: ImageId,
        prepared: PreparedImageView<'_>,
    ) -> Result<Report, CommandError> {
        let (destination, bytes, left, granted, remaining) = match self {
            ViewerSession::Online(session) => {
                let viewed = session.view(prepared).await.map_err(|error| with_repeat_hint(error.into()))?;
                let (left, granted) = viewed.right.map(|right| (right.left, right.granted)).unzip();
                (viewed.place, viewed.bytes, left, granted, format_views_left(viewed.right))
            }
            ViewerSession::Offline(identity) => {
                let viewed = sharing::view_offline(identity, prepared)?;
                let remaining = format!("{} left", pluralize(viewed.left, "leased view", "leased views"));
                (viewed.place, viewed.bytes, Some(viewed.left), None, remaining)
            }
        };
        let (input, output) = (sealed_path.to_string_lossy(), destination.name());
        let fields = json!({
            "input": input, "output": output, "output_bytes": bytes, "image": image, "views_left": left,
            "views_granted": granted, "offline": matches!(self, ViewerSession::Offline(_))
        });
        let message = format!("opened {input} as {output} ({}): {remaining}", format_size(bytes));
        Ok(Report::new("viewed", fields).message(message).warnings(extension_warning(&destination)))
    }
}

/// Without a response from the cluster, the view may have been spent.
fn with_repeat_hint(mut error: CommandError) -> CommandError {
    if error.exit == CliExitCode::Unavailable
        && let Some(message) = &mut error.message
    {
        *message += "; hint: view this image again; if a view was spent, it is not counted twice";
    }
    error
}

/// Formats the remaining views, e.g. "2 of 3 views left".
pub fn format_views_left(right: Option<ViewBalance>) -> String {
    match right {
        // The total of a link that was once unlimited means nothing.
        Some(ViewBalance { left, granted: MAX_VIEWS.., .. }) => format!("{} left", pluralize(left, "view", "views")),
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
