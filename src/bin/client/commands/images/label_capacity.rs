//! `client capacity`: shows the maximum label size for an image.

use image_cloud_sharing::batch::{PlannedImage, is_sealed_input, read_original};

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::Planner;
use crate::support::image_hints::{encrypted_image_hints, input_name};
use crate::support::output::OutputFormat;
use crate::support::report::warn;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client capacity cat.jpg

Supported formats: PNG, JPEG and WebP.")]
pub struct LabelCapacityArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn run(arguments: &LabelCapacityArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let batch = Planner::new("measured", target).plan(arguments.images.paths().scan_originals(target))?;
    let limits = target.limits();
    let measure = async |image: &PlannedImage| {
        let original = read_original(&image.path, &limits)?;
        if is_sealed_input(image, &original, &limits) {
            let hints = encrypted_image_hints(&image.path, target.local_cluster_key());
            let warning = format!("{} is encrypted, so a label would destroy it{hints}", input_name(&image.path));
            batch.runner.bar.suspend(|| warn(warning));
        }
        Ok(image_cloud_image::capacity(&original, &limits)?)
    };
    batch.run_and_print_values(arguments.output, measure).await
}
