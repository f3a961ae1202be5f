//! `client decrypt`: unseals images locally with the cluster key.

use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{self, ClusterKeyRing};
use image_cloud_client::sharing::output_file::ensure_output_directory;
use image_cloud_image::{ClusterKey, KeyRing, UnsealedImage};
use serde_json::json;

use crate::support::batch::run_each;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::image_job::{ImageOutputArguments, image_id, single_output_error};
use crate::support::input_files::InputImagesArgument;
use crate::support::keystore::KeyStorePathArguments;
use crate::support::output::format_size;
use crate::support::report::{Report, Reporter};
use crate::support::sealed_files;

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client decrypt encrypted_lsb_image.png --cluster-key data/cluster/cluster.key
  client decrypt locked.png --cluster-key data/cluster/cluster.key -o cat.jpg
  client decrypt 3f9a1c --cluster-key data/cluster/cluster.key
    selects an image by ID, if it was encrypted on this machine

Without -o, the output is decrypted_NAME in the current directory, where NAME is the original file name. A number is \
appended if that file exists.")]
pub struct DecryptArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    /// Cluster key file (old keys in the same directory are also used, but retired keys are not)
    #[arg(long, value_name = "PATH")]
    pub cluster_key: PathBuf,
    #[command(flatten)]
    pub output: ImageOutputArguments,
    #[command(flatten)]
    pub store: KeyStorePathArguments,
}

pub async fn run(
    arguments: &DecryptArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    // Also loads the old and retired keys stored next to the current one.
    let ClusterKeyRing { current, old, retired } = secrets::read_cluster_keys(&arguments.cluster_key)?;
    let old = old.into_iter().map(|key| ClusterKey::new(key.0));
    let keys = KeyRing::new(ClusterKey::new(current.0), old, retired);
    let limits = target.limits();
    let inputs = arguments.images.sealed_paths()?;
    if let (Some(output_path), [_, _, ..]) = (&arguments.output.output, &inputs[..])
        && !ensure_output_directory(output_path)?
    {
        return Err(single_output_error(output_path, inputs.len(), "decrypted/"));
    }
    let decrypt = async |path: &Path| {
        let file = sealed_files::read_bytes(path, &arguments.store, target)?;
        let unsealed = image_cloud_image::unseal_with_key_ring(&file, &keys, &limits)?;
        let destination = arguments.output.sink(&default_name(&unsealed))?.write(&unsealed.original)?;
        let (input, output, bytes) = (path.to_string_lossy(), destination.name(), unsealed.original.len());
        let image = image_id(&file, &limits);
        let fields = json!({ "input": input, "output": output, "output_bytes": bytes, "image": image });
        let message = format!("decrypted {input}: {output} ({})", format_size(bytes));
        Ok::<_, CommandError>(Report::new("decrypted", fields).message(message))
    };
    run_each(&inputs, "decrypted", reporter, async |path| {
        decrypt(path).await.map_err(|error| if inputs.len() > 1 { error.with_path(path) } else { error })
    })
    .await
}

/// Returns the default output name. The embedded name is untrusted, so it is sanitized.
fn default_name(unsealed: &UnsealedImage) -> PathBuf {
    format!("decrypted_{}", image_cloud_image::safe_file_name(&unsealed.name, &unsealed.original)).into()
}

#[cfg(test)]
mod tests {
    use image_cloud_image::ImageAccessTerms;

    use super::*;

    #[test]
    fn default_name_always_has_image_extension() {
        for (original_name, expected) in [
            ("cat.jpg", "decrypted_cat.jpg"),
            ("DSC1.JPEG", "decrypted_DSC1.JPEG"),
            ("image", "decrypted_image.jpg"),
            ("cat.html", "decrypted_cat.html.jpg"),
        ] {
            let (name, media_type) = (original_name.to_owned(), "image/jpeg".to_owned());
            let unsealed = UnsealedImage {
                original: b"\xff\xd8\xff".to_vec(),
                name,
                media_type,
                terms: ImageAccessTerms::default(),
            };
            assert_eq!(default_name(&unsealed), PathBuf::from(expected));
        }
    }
}
