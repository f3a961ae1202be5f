//! `client inspect`: shows a sealed image's public metadata.

use std::path::Path;

use image_cloud_base::id::ImageId;
use image_cloud_image::SealedImageInfo;
use serde::Serialize;

use crate::support::batch::run_and_print_values;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::input_files::InputImagesArgument;
use crate::support::keystore::KeyStorePathArguments;
use crate::support::output::OutputFormat;
use crate::support::sealed_files;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client inspect locked.png
  client inspect 3f9a1c -o json    by ID, if encrypted on this machine")]
pub struct InspectImageArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
    #[command(flatten)]
    pub store: KeyStorePathArguments,
}

#[derive(Serialize)]
struct InspectImageResult {
    /// The image ID used by commands and the cluster.
    image: ImageId,
    #[serde(flatten)]
    info: SealedImageInfo,
}

pub async fn run(arguments: &InspectImageArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let limits = target.limits();
    let inspect = async |path: &Path| {
        let file = sealed_files::read_bytes(path, &arguments.store, target)?;
        let image = image_cloud_image::read_header(&file, &limits)?.image_id();
        Ok(InspectImageResult { image, info: image_cloud_image::inspect(&file, &limits)? })
    };
    run_and_print_values(&arguments.images.sealed_paths()?, "inspected", arguments.output, inspect).await
}
