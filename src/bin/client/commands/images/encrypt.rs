//! `client encrypt`: seals images for specific recipients.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::units::parse::parse_duration;
use image_cloud_client::JobSpec;
use image_cloud_client::sharing::ShareOptions;
use image_cloud_client::sharing::output_file::{OutputDestination, default_sealed_name};

use crate::commands::sharing::rights::timestamp_after;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_job::{ImageEncodingArgument, ImageOutputArguments, image_id, run_job};
use crate::support::input_directories::RecursiveArgument;
use crate::support::input_files::{self, InputImagesArgument};
use crate::support::report::Reporter;
use crate::support::seal::{
    EncryptionLocation, OwnerImageSealer, RecipientQuotas, for_each_image, merge_recipients, parse_recipients,
    resolve_outputs,
};
use crate::support::user_identity::KeyUnlockArguments;

const DEFAULT_OUTPUT: &str = "encrypted_lsb_image.png";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client encrypt --input cat.jpg --owner alice --to bob=3,carol=1
                                  3 views for bob, 1 for carol, any for alice
  client encrypt --input cat.jpg --owner alice --to bob=3 --expires 7d --local
                                  Encrypt without uploading the image
  client encrypt --input cat.jpg  Encrypt with the cluster key only
  client encrypt *.jpg --owner alice --to bob=3 -o locked/
                                  Write each image to locked/locked_NAME.png
  client encrypt --input - -o - < cat.jpg > locked.png

Supported formats: PNG, JPEG, WebP, HEIC, AVIF, GIF, TIFF, BMP, JPEG XL and most camera raw formats. Without -o, the \
output is encrypted_lsb_image.png for one image and locked_NAME.png for several. A number is appended if the file \
exists. --input is optional: `client encrypt cat.jpg` also works.")]
pub struct EncryptArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    #[command(flatten)]
    pub directories: RecursiveArgument,
    /// Owner of the image, who has unlimited views and controls access
    #[arg(long, visible_alias = "user", value_name = "NAME")]
    pub owner: Option<String>,
    /// Recipients (name or ID) and their view quotas, e.g. bob=3,carol=1 [default: owner only]
    #[arg(long, value_name = "USER=VIEWS,…", requires = "owner", value_parser = parse_recipients)]
    pub to: Vec<RecipientQuotas>,
    /// Lifetime of the permissions, e.g. 7d. On expiry, access is permanently restricted to the owner and the image's
    /// history is deleted
    #[arg(long, value_name = "TIME", requires = "owner", value_parser = parse_duration)]
    pub expires: Option<Duration>,
    /// Let recipients return unused leased views (change this later with `client returns`)
    #[arg(long, requires = "owner")]
    pub leases_returnable: bool,
    /// Encrypt on this machine. Without this flag, a node receives the unencrypted image
    #[arg(long, requires = "owner")]
    pub local: bool,
    #[command(flatten)]
    pub output: ImageOutputArguments,
    /// Encoding of the encrypted image
    #[arg(long = "form", value_name = "FORM", value_enum, default_value_t)]
    pub encoding: ImageEncodingArgument,
    #[command(flatten)]
    pub keys: KeyUnlockArguments,
}

pub async fn run(
    arguments: EncryptArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let EncryptArguments {
        images: pictures,
        directories,
        owner,
        to,
        expires,
        leases_returnable,
        local,
        output,
        encoding: form,
        keys,
    } = arguments;
    let inputs = directories.find_images(pictures.raw_paths(), reporter)?;
    let destinations = match (pictures.single(), &output.output) {
        (Some(input), None) => vec![(input.to_owned(), output.sink(Path::new(DEFAULT_OUTPUT))?)],
        _ => resolve_outputs(&inputs, &output, |input| default_sealed_name(input).into())?,
    };
    input_files::check_single_input(&inputs)?;
    let limits = target.limits();
    let read = |input: &Path| {
        let original = input_files::read_original(input, &limits)?;
        if image_cloud_image::has_sealed_prefix(&original) {
            let message =
                format!("{} is already encrypted; hint: use `client share` to offer it to others", input.display());
            return Err(CommandError::new(CliExitCode::Failure, message));
        }
        Ok(original)
    };
    let Some(name) = owner else {
        let cluster = target.open(None)?;
        cluster.wait_for_any_node().await?;
        let encrypt = async |input: &Path, original: Bytes, sink: &OutputDestination| {
            let sealed = run_job(input, original, JobSpec::Seal(form.into()), sink, &cluster, "encrypted").await?;
            Ok(sealed.report.field("image", image_id(&sealed.image, &limits)))
        };
        return for_each_image(&destinations, read, &cluster, reporter, encrypt).await;
    };
    let session = keys.open(Some(&name), target).await?;
    let options = ShareOptions {
        to: merge_recipients(&to)?,
        expires: expires.map(timestamp_after),
        leases_returnable,
        form: form.into(),
    };
    let encryption = if local { EncryptionLocation::Local } else { EncryptionLocation::Cluster };
    let owner = OwnerImageSealer::new(Arc::new(session), options, encryption, limits.clone()).await?;
    let encrypt = async |input: &Path, original: Bytes, sink: &OutputDestination| {
        let sealed = owner.seal(input, original.clone(), sink).await?;
        // The image is already sealed, so failing to save its catalog entry is only a warning.
        let warning = owner.add_to_catalog(input, &original, &sealed).err().map(|error| {
            format!(
                "cannot record the ID of {}, so you will need the file to change its permissions: {}",
                input.display(),
                error.message.unwrap_or_default()
            )
        });
        Ok(owner.add_permissions(sealed.report.field("image", image_id(&sealed.image, &limits))).warnings(warning))
    };
    for_each_image(&destinations, read, &owner.session.cluster, reporter, encrypt).await
}
