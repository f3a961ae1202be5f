//! `cloud-node migrate-images`: copies the stored images to an S3-compatible bucket.

use std::path::PathBuf;
use std::time::Duration;

use image_cloud_base::config::BucketUrl;
use image_cloud_base::diagnostic;
use image_cloud_base::time::now;
use image_cloud_node::offline::NodeError;
use image_cloud_node::offline::migrate_images::migrate_images;
use image_cloud_protocol::units::format::format_size;
use indicatif::{ProgressBar, ProgressStyle};

use crate::local_cluster::ClusterPathArguments;

/// Interval between progress lines if stderr is not a terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  cloud-node migrate-images s3://photos/home
  cloud-node migrate-images s3://photos/home --from /mnt/photos/kept

The endpoint and credentials come from AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. The \
nodes may be running. Run the command again to resume.

Afterwards, set `kept` to the bucket's URL and restart the nodes. Delete the directory only once `cloud-node ready` \
succeeds, and only if no other cluster uses it: its cluster-ID subdirectories are not copied.")]
pub struct MigrateImagesArguments {
    /// Destination, as s3://BUCKET/PREFIX
    #[arg(value_name = "URL")]
    target: BucketUrl,
    /// Directory of stored images, which is never changed [default: the configured one, or data/kept]
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    #[command(flatten)]
    paths: ClusterPathArguments,
}

/// Copies the images while showing the progress. Returns the text to print.
pub fn migrate(arguments: &MigrateImagesArguments) -> Result<String, NodeError> {
    let source = source_directory(arguments)?;
    let style = ProgressStyle::with_template("{wide_bar} {bytes} of {total_bytes}, {eta} left");
    let bar = ProgressBar::no_length().with_style(style.unwrap_or(ProgressStyle::default_bar()));

    let mut next_line_at = now();
    let result = migrate_images(&source, &arguments.target, &mut |done, total| {
        bar.set_length(total);
        bar.set_position(done);
        if bar.is_hidden() && now() >= next_line_at {
            diagnostic!("migrating images: {} of {}", format_size(done), format_size(total));
            next_line_at = now() + PROGRESS_INTERVAL;
        }
    });
    bar.finish_and_clear();
    Ok(format!("{}.\n", result?))
}

fn source_directory(arguments: &MigrateImagesArguments) -> Result<PathBuf, NodeError> {
    let config = arguments.paths.select_cluster_for_admin()?.config;
    Ok(arguments.from.clone().unwrap_or_else(|| config.blob_directory()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parse;

    #[test]
    fn source_is_the_given_directory_or_that_of_the_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cluster.toml");
        std::fs::write(&file, "").unwrap();
        let mut words =
            vec!["s3://photos/home", "--config", file.to_str().unwrap(), "--data", directory.path().to_str().unwrap()];
        let (arguments, _) = parse::<MigrateImagesArguments>(&words);
        assert_eq!(source_directory(&arguments).unwrap(), directory.path().join("kept"));

        words.extend(["--from", "disk"]);
        let (arguments, _) = parse::<MigrateImagesArguments>(&words);
        assert_eq!(source_directory(&arguments).unwrap().to_str(), Some("disk"));
    }
}
