//! `client decrypt`: unseals images locally with the cluster key.

use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{self, ClusterKeys};
use image_cloud_client::sharing::output_file::is_directory;
use image_cloud_image::{ClusterKey, KeyRing, Unsealed};

use crate::support::batch::ask;
use crate::support::exit::CommandError;
use crate::support::files::PicturesArgument;
use crate::support::image_job::{OutputArguments, one_file_for_several};
use crate::support::keystore::StoreArguments;
use crate::support::output::size;
use crate::support::sealed_files;
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client decrypt encrypted_lsb_image.png --cluster-key data/cluster/cluster.key
  client decrypt locked.png --cluster-key data/cluster/cluster.key -o cat.jpg
  client decrypt 3f9a1c --cluster-key data/cluster/cluster.key
                                  a picture that was locked here, by its id

Without -o the result is decrypted_NAME in this directory, with the name that the original had; if there is such a file, it gets the \
next number.")]
pub struct Arguments {
    #[command(flatten)]
    pub pictures: PicturesArgument,
    /// Cluster key file (old keys in the same directory are also used, but retired keys are not)
    #[arg(long, value_name = "PATH")]
    pub cluster_key: PathBuf,
    #[command(flatten)]
    pub output: OutputArguments,
    #[command(flatten)]
    pub store: StoreArguments,
}

pub async fn run(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    // Also loads the old and retired keys stored next to the current one.
    let ClusterKeys { current, old, retired } = secrets::read_cluster_keys(&arguments.cluster_key)?;
    let old = old.into_iter().map(|key| ClusterKey::new(key.0));
    let keys = KeyRing::new(ClusterKey::new(current.0), old, retired);
    let limits = target.limits();
    let pictures = arguments.pictures.locked()?;
    if let (Some(place), [_, _, ..]) = (&arguments.output.output, &pictures[..])
        && !is_directory(place)?
    {
        return Err(one_file_for_several(place, pictures.len(), "opened/"));
    }
    let open = async |picture: &Path| {
        let file = sealed_files::file(picture, &arguments.store, target)?;
        let opened = image_cloud_image::unseal_under(&file, &keys, &limits)?;
        let place = arguments.output.sink(&default_name(&opened))?.write(&opened.original)?;
        Ok(format!("opened {}: {} ({})", picture.display(), place.name(), size(opened.original.len())))
    };
    ask(&pictures, open, |(_, line)| eprintln!("{line}")).await.summary("opened", "pictures")
}

/// Returns the default output name. The embedded name is untrusted, so it is sanitized.
fn default_name(opened: &Unsealed) -> PathBuf {
    format!("decrypted_{}", image_cloud_image::safe_file_name(&opened.name, &opened.original)).into()
}

#[cfg(test)]
mod tests {
    use image_cloud_image::Terms;

    use super::*;

    #[test]
    fn an_opened_picture_keeps_its_name_and_is_never_taken_for_a_page() {
        for (sealed, expected) in [
            ("cat.jpg", "decrypted_cat.jpg"),
            ("DSC1.JPEG", "decrypted_DSC1.JPEG"),
            ("image", "decrypted_image.jpg"),
            ("cat.html", "decrypted_cat.html.jpg"),
        ] {
            let (name, media_type) = (sealed.to_owned(), "image/jpeg".to_owned());
            let opened = Unsealed { original: b"\xff\xd8\xff".to_vec(), name, media_type, terms: Terms::default() };
            assert_eq!(default_name(&opened), PathBuf::from(expected));
        }
    }
}
