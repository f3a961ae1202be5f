//! `client inspect`: shows a sealed image's public metadata.

use std::path::Path;

use image_cloud_client::SealedImageFile;
use image_cloud_image::SealedImageInfo;
use image_cloud_protocol::id::ImageId;
use image_cloud_sharing::batch::{BatchError, PlannedImage};
use serde::Serialize;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::Planner;
use crate::support::keystore::KeyStorePathArguments;
use crate::support::output::OutputFormat;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client inspect locked.png
  client inspect 3f9a1c -o json    by ID, if its owner encrypted it here")]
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
    let scan = arguments.images.paths().scan_sealed(&arguments.store, target)?;
    let batch = Planner::new("inspected", target).plan(scan)?;
    let inspect = async |image: &PlannedImage| Ok(batch.inputs.try_files(image, inspect_file).await?.value);
    batch.run_and_print_values(arguments.output, inspect).await
}

async fn inspect_file(_: &Path, file: SealedImageFile) -> Result<InspectImageResult, BatchError> {
    let info = image_cloud_image::inspect(&file.bytes, &file.limits)?;
    Ok(InspectImageResult { image: file.image, info })
}
