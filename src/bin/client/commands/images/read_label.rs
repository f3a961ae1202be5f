//! `client read-label`: prints an image's label as JSON.

use std::path::Path;

use crate::support::batch::run_per_image;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::input_files::{self, InputImagesArgument};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client read-label labelled_image.png")]
pub struct ReadLabelArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
}

pub async fn run(arguments: &ReadLabelArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let limits = target.limits();
    let read_one = async |path: &Path| Ok(image_cloud_image::read_label(&input_files::read(path, &limits)?, &limits)?);
    run_per_image(arguments.images.paths(), read_one, |_| ()).await.print_json("read the labels of")
}
