//! `client read-label`: prints an image's label as JSON.

use image_cloud_client::sharing::batch::{PlannedImage, read_any_image};

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::Planner;
use crate::support::output::OutputFormat;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client read-label labelled_image.png")]
pub struct ReadLabelArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
}

pub async fn run(arguments: &ReadLabelArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let batch = Planner::new("read the labels of", target).plan(arguments.images.paths().scan_originals(target))?;
    let limits = target.limits();
    let read_label = async |image: &PlannedImage| {
        let labeled = read_any_image(&image.path, &limits)?;
        Ok(image_cloud_image::read_label(&labeled, &limits)?)
    };
    batch.run_and_print_values(OutputFormat::Json, read_label).await
}
