//! `client read-label`: prints an image's label as JSON.

use std::path::Path;

use crate::support::batch::run_per_image;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::input_directories::RecursiveArgument;
use crate::support::input_files::{self, InputImagesArgument};
use crate::support::report::Reporter;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client read-label labelled_image.png")]
pub struct ReadLabelArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    #[command(flatten)]
    pub directories: RecursiveArgument,
}

pub async fn run(arguments: &ReadLabelArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let limits = target.limits();
    let read_one = async |path: &Path| Ok(image_cloud_image::read_label(&input_files::read(path, &limits)?, &limits)?);
    // Stdout has one value per image, so skipped files are reported only on stderr.
    let inputs = arguments.directories.find_images(arguments.images.raw_paths(), Reporter { is_json: false })?;
    run_per_image(&inputs, read_one, |_| ()).await.print_json("read the labels of")
}
