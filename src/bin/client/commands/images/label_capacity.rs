//! `client capacity`: shows the maximum label size for an image.

use std::path::Path;

use crate::support::batch::run_and_print_values;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::input_directories::RecursiveArgument;
use crate::support::input_files::{self, InputImagesArgument};
use crate::support::output::OutputFormat;
use crate::support::report::Reporter;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client capacity cat.jpg

Supported formats: PNG, JPEG and WebP.")]
pub struct LabelCapacityArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    #[command(flatten)]
    pub directories: RecursiveArgument,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn run(arguments: &LabelCapacityArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let limits = target.limits();
    let measure =
        async |path: &Path| Ok(image_cloud_image::capacity(&input_files::read_original(path, &limits)?, &limits)?);
    // Stdout has one value per image, so skipped files are reported only on stderr.
    let inputs = arguments.directories.find_images(arguments.images.raw_paths(), Reporter { is_json: false })?;
    run_and_print_values(&inputs, "measured", arguments.output, measure).await
}
