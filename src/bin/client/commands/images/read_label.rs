//! `client read-label`: prints an image's label as JSON.

use std::path::Path;

use crate::support::batch::ask;
use crate::support::exit::CommandError;
use crate::support::files::{self, PicturesArgument};
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client read-label labelled_image.png")]
pub struct Arguments {
    #[command(flatten)]
    pub pictures: PicturesArgument,
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let limits = target.limits();
    let read = async |picture: &Path| Ok(image_cloud_image::read_label(&files::read(picture, &limits)?, &limits)?);
    ask(arguments.pictures.paths(), read, |_| ()).await.print_json("read the labels of")
}
