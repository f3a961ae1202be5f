//! `client read-label`: prints an image's label as JSON.

use image_cloud_image::ImageError;
use image_cloud_sharing::batch::{PlannedImage, is_sealed_input, read_any_image};

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::Planner;
use crate::support::image_hints::{encrypted_image_hints, input_name};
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
        let contents = read_any_image(&image.path, &limits)?;
        match image_cloud_image::read_label(&contents, &limits) {
            Err(ImageError::NoLabel) if is_sealed_input(image, &contents, &limits) => {
                let hints = encrypted_image_hints(&image.path, target.local_cluster_key());
                let message = format!("{} is encrypted, not labeled{hints}", input_name(&image.path));
                Err(CommandError::new(CliExitCode::NotFound, message))
            }
            result => Ok(result?),
        }
    };
    batch.run_and_print_values(OutputFormat::Json, read_label).await
}
