//! `client share`: seals images, grants views and offers the files to recipients.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::units::parse::parse_duration;
use image_cloud_client::sharing::ShareOptions;
use image_cloud_image::PreviewKind;

use crate::commands::sharing::rights::timestamp_after;
use crate::commands::sharing::seal_and_offer::{ExtraShareOptions, ImageSharer};
use crate::commands::sharing::share_links::{self, LinkRecipientArgument};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_job::{ForceOverwriteArgument, ImageEncodingArgument, ImageOutputArguments};
use crate::support::input_files::{InputImagesArgument, is_pipe};
use crate::support::report::Reporter;
use crate::support::seal::{
    EncryptionLocation, OwnerImageSealer, RecipientQuotas, merge_recipients, parse_recipients, resolve_outputs,
};
use crate::support::user_identity::UserIdentityArguments;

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

Encrypts each image on this machine, saves it next to the original as locked_NAME.png, and offers it for 30 days. \
The cluster stores a copy that only the recipients can open, so this machine can be offline when they fetch it. An \
image that you have already encrypted is offered as is, even if you specify its original.")]
pub struct ShareArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    /// Recipients and their view quotas, e.g. bob=3,carol=1
    #[arg(long, value_name = "USER=VIEWS,…", required_unless_present = "link", value_parser = parse_recipients)]
    pub to: Vec<RecipientQuotas>,
    /// Create a share link that opens in any browser without an account, e.g. Grandma=3
    #[arg(long, value_name = "NAME[=VIEWS]")]
    pub link: Vec<LinkRecipientArgument>,
    /// Serve the original files through the link (by default, images are resized and stripped of location data)
    #[arg(long, requires = "link")]
    pub original: bool,
    /// Show recipients a small preview of unopened images: blurred, or unblurred with =sharp
    #[arg(long, value_name = "KIND", value_enum, num_args = 0..=1, require_equals = true, default_missing_value = "blurred", conflicts_with = "no_keep")]
    pub preview: Option<PreviewSharpnessArgument>,
    /// Time until the permissions expire, e.g. 7d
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
    pub user: UserIdentityArguments,
}

pub async fn run(
    arguments: ShareArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let ShareArguments {
        images: pictures,
        to,
        link,
        original,
        preview,
        expires,
        local: _,
        output,
        encoding: form,
        no_keep,
        user,
    } = arguments;
    if pictures.paths().iter().chain(&output).any(|path| is_pipe(path)) {
        let text = "cannot share through a pipe: shared images are served from their files; hint: specify file paths";
        return Err(CommandError::new(CliExitCode::Usage, text));
    }
    let output = ImageOutputArguments { output, force: ForceOverwriteArgument { force: false } };
    let targets = resolve_outputs(pictures.paths(), &output, |input| input.parent().unwrap_or(Path::new("")))?;
    pictures.check()?;
    let limits = target.limits();
    let session = user.open(target).await?;
    if !link.is_empty() {
        share_links::create_links(pictures.paths(), &link, (expires, original), &session, &limits, reporter).await?;
        if to.is_empty() {
            return Ok(());
        }
    }
    let options = ShareOptions {
        to: merge_recipients(&to)?,
        expires: expires.map(timestamp_after),
        leases_returnable: false,
        form: form.into(),
    };
    let sealer = OwnerImageSealer::new(Arc::new(session), options, EncryptionLocation::Local, limits.clone()).await?;
    let extras =
        ExtraShareOptions { stores_in_cluster: !no_keep, preview: preview.map(PreviewKind::from), album: None };
    let sharer = ImageSharer::new(sealer, extras, limits).await?;
    sharer.share(&targets, reporter).await?;
    let user_flag = user.user.map_or_else(String::new, |user_flag| format!(" --user {user_flag}"));
    match sharer.stores_in_cluster() {
        true => eprintln!(
            "stored in the cluster for 30 days; recipients can fetch the images while this machine is offline"
        ),
        false => eprintln!("recipients can fetch the images while `client serve{user_flag}` is running"),
    }
    Ok(())
}
