//! `client encrypt`: seals images for specific recipients.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::units::parse::duration;
use image_cloud_client::Work;
use image_cloud_client::sharing::Sharing;
use image_cloud_client::sharing::output_file::Sink;

use crate::commands::sharing::rights::from_now;
use crate::support::exit::{CommandError, Exit};
use crate::support::files::{self, PicturesArgument};
use crate::support::identity::KeyArguments;
use crate::support::image_job::{DeadlineArguments, FormArgument, OutputArguments, send};
use crate::support::seal::{Encryption, Owner, Readers, all_of, each_picture, places, readers};
use crate::support::target::TargetArguments;

const DEFAULT_OUTPUT: &str = "encrypted_lsb_image.png";

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client encrypt --input cat.jpg --owner alice --to bob=3,carol=1
                                  bob 3 times, carol once, alice always
  client encrypt --input cat.jpg --owner alice --to bob=3 --expires 7d --local
                                  the picture does not leave this machine
  client encrypt --input cat.jpg  for whoever has the cluster's key
  client encrypt *.jpg --owner alice --to bob=3 -o locked/
                                  each as locked_NAME.png in that directory
  client encrypt --input - -o - < cat.jpg > locked.png

A picture is a PNG, JPEG, WebP, HEIC, AVIF, GIF, TIFF, BMP or JPEG XL, or the raw file of most cameras. Without -o the result is \
encrypted_lsb_image.png, and that of several pictures locked_NAME.png; if there is such a file, it gets the next number. `client encrypt \
cat.jpg` is the same as with --input.")]
pub struct Arguments {
    #[command(flatten)]
    pub pictures: PicturesArgument,
    /// Owner of the image, who has unlimited views and controls access
    #[arg(long, visible_alias = "user", value_name = "NAME")]
    pub owner: Option<String>,
    /// Recipients (name or ID) and their views, e.g. bob=3,carol=1 [default: owner only]
    #[arg(long, value_name = "USER=VIEWS,…", requires = "owner", value_parser = readers)]
    pub to: Vec<Readers>,
    /// Lifetime of the permissions, e.g. 7d. After that, only the owner can ever open the image, and its history is
    /// deleted
    #[arg(long, value_name = "TIME", requires = "owner", value_parser = duration)]
    pub expires: Option<Duration>,
    /// Let recipients return unused leased views (change this later with `client returns`)
    #[arg(long, requires = "owner")]
    pub leases_returnable: bool,
    /// Encrypt on this machine. Without this flag, a node receives the unencrypted image
    #[arg(long, requires = "owner")]
    pub local: bool,
    #[command(flatten)]
    pub output: OutputArguments,
    /// Encoding of the encrypted image
    #[arg(long, value_enum, default_value_t)]
    pub form: FormArgument,
    #[command(flatten)]
    pub deadline: DeadlineArguments,
    #[command(flatten)]
    pub keys: KeyArguments,
}

pub async fn run(arguments: Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let Arguments { pictures, owner, to, expires, leases_returnable, local, output, form, deadline, keys } = arguments;
    let places = match (pictures.single(), &output.output) {
        (Some(input), None) => vec![(input.to_owned(), output.sink(Path::new(DEFAULT_OUTPUT))?)],
        _ => places(pictures.paths(), &output, |_| Path::new(""))?,
    };
    pictures.check()?;
    let (limits, deadline) = (target.limits(), Some(deadline.deadline));
    let read = |input: &Path| {
        let picture = files::read_original(input, &limits)?;
        if image_cloud_image::begins_locked(&picture) {
            let text = format!("{} is locked already: `client share` offers it to others", input.display());
            return Err(CommandError::new(Exit::Failed, text));
        }
        Ok(picture)
    };
    let Some(name) = owner else {
        let cluster = target.open(deadline)?;
        cluster.anyone_answers().await?;
        let lock = async |input: &Path, picture: Bytes, sink: &Sink| {
            Ok(send(input, picture, Work::Seal(form.into()), sink, &cluster, "locked").await?.line)
        };
        return each_picture(&places, read, &cluster, lock).await;
    };
    let person = keys.open(Some(&name), target, deadline).await?;
    let sharing = Sharing { to: all_of(&to)?, expires: expires.map(from_now), leases_returnable, form: form.into() };
    let encryption = if local { Encryption::Local } else { Encryption::Cluster };
    let owner = Owner::new(Arc::new(person), sharing, encryption, limits.clone()).await?;
    let lock = async |input: &Path, picture: Bytes, sink: &Sink| {
        let locked = owner.lock(input, picture.clone(), sink).await?;
        // The image is already sealed, so failing to save its catalog entry is only a warning.
        if let Err(error) = owner.keep(input, &picture, &locked) {
            eprintln!(
                "warning: the id of {} is not kept here, so changing its rights needs the file: {}",
                input.display(),
                error.text.unwrap_or_default()
            );
        }
        Ok(locked.line)
    };
    each_picture(&places, read, &owner.person.cluster, lock).await
}
