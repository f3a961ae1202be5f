//! `client inspect`: shows a sealed image's public metadata.

use std::path::Path;

use image_cloud_base::id::ImageId;
use image_cloud_image::Inspection;
use serde::Serialize;

use crate::support::batch::show_values;
use crate::support::exit::CommandError;
use crate::support::files::PicturesArgument;
use crate::support::keystore::StoreArguments;
use crate::support::output::Format;
use crate::support::sealed_files;
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client inspect locked.png
  client inspect 3f9a1c -o json    a picture that was locked here, by its id")]
pub struct Arguments {
    #[command(flatten)]
    pub pictures: PicturesArgument,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
    #[command(flatten)]
    pub store: StoreArguments,
}

#[derive(Serialize)]
struct InspectResult {
    /// The image ID used by commands and the cluster.
    image: ImageId,
    #[serde(flatten)]
    seen: Inspection,
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let limits = target.limits();
    let inspect = async |picture: &Path| {
        let file = sealed_files::file(picture, &arguments.store, target)?;
        let image = image_cloud_image::header_of(&file, &limits)?.image_id();
        Ok(InspectResult { image, seen: image_cloud_image::inspect(&file, &limits)? })
    };
    show_values(&arguments.pictures.locked()?, "inspected", arguments.output, inspect).await
}
