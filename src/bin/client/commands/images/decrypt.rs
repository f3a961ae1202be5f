//! `client decrypt`: decrypts ("unseals") images locally with the cluster key.

use std::path::{Path, PathBuf};

use image_cloud_base::config::secrets::{self, ClusterKeyRing};
use image_cloud_client::SealedImageFile;
use image_cloud_image::{ClusterKey, ImageAccessTerms, KeyRing, UnsealedImage};
use image_cloud_protocol::units::format::pluralize;
use image_cloud_sharing::batch::{FromFile, PlannedImage};
use serde_json::json;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::Planner;
use crate::support::image_job::ImageOutputArguments;
use crate::support::keystore::KeyStorePathArguments;
use crate::support::output::format_size;
use crate::support::report::{Report, Reporter};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client decrypt encrypted_lsb_image.png --cluster-key data/cluster/cluster.key
  client decrypt locked.png --cluster-key data/cluster/cluster.key -o cat.jpg
  client decrypt 3f9a1c --cluster-key data/cluster/cluster.key
    selects an image by ID, if its owner encrypted it on this machine

Without -o, the output is decrypted_NAME in the current directory, where NAME is the original file name. A number is \
appended if that file exists. The embedded user IDs and initial quotas are printed on stderr, except with --json.")]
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
    let keys = read_key_ring(&arguments.cluster_key)?;
    let mut scan = arguments.images.paths().scan_sealed(&arguments.store, target)?;
    if arguments.output.names_one_file() {
        // That is valid only if all inputs hold the same image.
        scan.read_pipes();
    }
    let batch = Planner::new("decrypted", target).with_reporter(reporter).plan(scan)?;
    let directory_in_hint = "decrypted/";
    let outputs = arguments.output.resolve(&batch.inputs, directory_in_hint)?;

    let unseal = async |_: &Path, file: SealedImageFile| {
        Ok(image_cloud_image::unseal_with_key_ring(&file.bytes, &keys, &file.limits)?)
    };
    let decrypt = async |image: &PlannedImage, _turn| {
        // The inputs may include several files of one image. If one is damaged, the next is tried.
        let FromFile { value: unsealed, input, warnings } = batch.inputs.try_files(image, &unseal).await?;
        let output = outputs.save(&default_name(&unsealed), &unsealed.original)?.name();
        let bytes = unsealed.original.len();
        let id = batch.inputs.id(image);
        let fields = json!({ "input": input, "output": output, "output_bytes": bytes, "image": id });
        let message = format!("decrypted {input}: {output} ({})", format_size(bytes));
        let mut report = Report::new("decrypted", fields).message(message);
        for line in describe_terms(&unsealed.terms) {
            report = report.message(line);
        }
        Ok(report.warnings(warnings))
    };
    // Decryption is local, so there are no transfers to show.
    let transfer_client = None;
    batch.run_and_print_reports(reporter, transfer_client, decrypt).await
}

/// Lists the users that the image was encrypted for. Their names and remaining views are known only to the cluster.
fn describe_terms(terms: &ImageAccessTerms) -> Vec<String> {
    if terms.owner.is_none() && terms.rights.is_empty() {
        return vec!["embedded user IDs and initial quotas: none (the image has no owner)".to_owned()];
    }
    let mut lines = vec!["embedded user IDs and initial quotas (`client users` shows the names):".to_owned()];
    if let Some(owner) = terms.owner {
        lines.push(format!("  {owner} owner"));
    }
    for (user, views) in &terms.rights {
        lines.push(format!("  {user} {}", pluralize(*views, "view", "views")));
    }
    lines
}

/// Reads the cluster key at `path`, and the old and retired keys that are stored next to it.
fn read_key_ring(path: &Path) -> Result<KeyRing, CommandError> {
    let ClusterKeyRing { current, old, retired } = secrets::read_cluster_keys(path)?;
    let old = old.into_iter().map(|key| ClusterKey::new(key.0));
    Ok(KeyRing::new(ClusterKey::new(current.0), old, retired))
}

/// Returns the default output name. The embedded name is untrusted, so it is sanitized.
fn default_name(unsealed: &UnsealedImage) -> PathBuf {
    format!("decrypted_{}", image_cloud_image::safe_file_name(&unsealed.name, &unsealed.original)).into()
}

#[cfg(test)]
mod tests {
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
