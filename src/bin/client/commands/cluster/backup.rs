//! `client backup`: saves the cluster state and the stored images to a file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use image_cloud_client::Cluster;
use image_cloud_client::api::keep_earlier_backup;
use image_cloud_protocol::backup::BackupMetadata;
use image_cloud_protocol::blobs::BlobRef;
use image_cloud_protocol::units::format::{format_size, pluralize};
use image_cloud_sharing::output_file::OutputDestination;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_job::ForceOverwriteArgument;
use crate::support::output::{OutputFormat, json_line, print_line};
use crate::support::report::{notify, warn};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client backup cluster.icb                      Save the ledger and the images
  client backup cluster.icb --ledger-only        Omit the images
  client backup cluster.icb --force -o json      Overwrite the previous backup
  client backup - | ssh nas \"cat > cluster.icb\"

The backup is a point-in-time snapshot of users, permissions, view counts, the key-value store and the shared images, \
taken while the cluster keeps running. Restore it with `cloud-node restore`. It does not include the cluster secrets, \
so also keep a copy of data/cluster or of the files created by `cloud-node init`. Requires the admin token.

If no reachable node has an image, the backup is written without it, and the exit code is 1. An earlier backup that has \
the image is renamed instead of overwritten.")]
pub struct BackupArguments {
    /// Output file, or - for stdout
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Omit the images that the cluster stores for offers and share links
    #[arg(long, conflicts_with_all = ["with_images", "allow_missing"])]
    pub ledger_only: bool,
    /// Write the backup only if it includes every image
    #[arg(long)]
    pub with_images: bool,
    /// Write the backup and exit with code 0 even if some images are not available on any node
    #[arg(long)]
    pub allow_missing: bool,
    #[command(flatten)]
    pub force: ForceOverwriteArgument,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

/// The summary of a finished backup.
#[derive(Serialize)]
struct BackupSummary {
    file: String,
    bytes: u64,
    #[serde(flatten)]
    contents: BackupContents,
}

#[derive(Serialize)]
struct BackupContents {
    #[serde(flatten)]
    metadata: BackupMetadata,
    image_files: u64,
    /// The number of referenced image files that are not included.
    omitted_image_files: Option<u64>,
    warnings: Vec<String>,
    /// The referenced image files that no node could supply.
    #[serde(skip)]
    missing: BTreeSet<BlobRef>,
}

pub async fn run(arguments: &BackupArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let destination = OutputDestination::check_binary(&arguments.file, arguments.force.into())?;
    if destination == OutputDestination::Stdout && arguments.output == OutputFormat::Json {
        let message = "cannot use -o json when the backup is written to stdout; hint: specify a file, or omit -o json";
        return Err(CommandError::new(CliExitCode::Usage, message));
    }
    let cluster = target.open()?;
    let mut writer = destination.open_private()?;
    // `indicatif` hides the bar if stderr is not a terminal.
    let progress = ProgressBar::no_length().with_style(progress_style("{bytes}  {elapsed}"));
    let write = |chunk: &[u8]| -> Result<(), CommandError> {
        writer.write_chunk(chunk, &destination)?;
        progress.inc(chunk.len() as u64);
        Ok(())
    };
    let download_result = if arguments.ledger_only {
        download_state(&cluster, write).await
    } else {
        download_with_images(&cluster, &progress, write).await
    };
    let bytes = progress.position();
    progress.finish_and_clear();

    // Check for errors before `publish` gives the file its final name. An incomplete backup must not replace an earlier
    // one, which may hold the last copy of an image.
    let mut contents = download_result?;
    let missing = contents.missing.len() as u64;
    let is_failure = missing > 0 && !arguments.allow_missing;
    if is_failure && arguments.with_images {
        return Err(incomplete_error("the backup was not written", missing));
    }
    if missing > 0 && !is_failure {
        let problem = describe_missing(missing);
        contents.warnings.push(format!("the backup is incomplete: {problem}; hint: keep your earlier backups"));
    }
    if let OutputDestination::Replace(path) = &destination {
        keep_last_copies(path, &contents.missing)?;
    }

    let no_more_bytes = [];
    let file = writer.publish(&no_more_bytes, &destination)?.name();
    print_summary(&BackupSummary { file, bytes, contents }, arguments)?;
    if is_failure {
        return Err(incomplete_error("the backup was written without some images", missing));
    }
    Ok(())
}

/// Renames the earlier backup at `path` if it holds one of the `missing` image files.
fn keep_last_copies(path: &Path, missing: &BTreeSet<BlobRef>) -> Result<(), CommandError> {
    let new_name = keep_earlier_backup(path, missing).map_err(|error| {
        let message = format!(
            "cannot keep {}, which may hold images that the new backup lacks: {error}; hint: choose another file",
            path.display()
        );
        CommandError::new(CliExitCode::Failure, message)
    })?;
    if let Some(new_name) = new_name {
        warn(format!(
            "the earlier backup has images that the new one lacks, and was renamed to {}; hint: keep it, or recover \
             the images from it with `cloud-node restore --images-only`",
            new_name.display()
        ));
    }
    Ok(())
}

fn print_summary(summary: &BackupSummary, arguments: &BackupArguments) -> Result<(), CommandError> {
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(summary)?);
    }
    let BackupSummary { file, bytes, contents } = summary;
    let images =
        if arguments.ledger_only { String::new() } else { format!(", {}", format_files(contents.image_files)) };
    notify(format!("wrote {file} ({}): {}{images}", format_size(*bytes), contents.metadata.amount.summary()));
    for warning in &contents.warnings {
        warn(warning);
    }
    Ok(())
}

async fn download_state(
    cluster: &Cluster,
    mut write: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<BackupContents, CommandError> {
    let mut download = cluster.backup().await?;
    while let Some(chunk) = download.next().await? {
        write(&chunk)?;
    }
    // A blob is a stored image file. This backup omits all of them.
    let omitted = download.blob_count();
    let warning = match omitted {
        Some(0) => None,
        Some(count) => Some(format!(
            "this backup omits {}; hint: omit --ledger-only, unless they are backed up separately",
            format_files(count)
        )),
        None => Some("this backup omits shared images; hint: also copy a node's `kept` directory".to_owned()),
    };
    let warnings = warning.into_iter().collect();
    let metadata = download.finish()?;
    Ok(BackupContents { metadata, image_files: 0, omitted_image_files: omitted, warnings, missing: BTreeSet::new() })
}

async fn download_with_images(
    cluster: &Cluster,
    progress: &ProgressBar,
    write: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<BackupContents, CommandError> {
    let download = cluster.backup_with_images().await?;
    progress.set_length(download.blob_bytes());
    progress.set_style(progress_style("{wide_bar} {bytes} of {total_bytes}, {eta} left"));
    let summary = download.write(write).await?;
    let mut warnings = Vec::new();
    if summary.withdrawn > 0 {
        warnings.push(format!("this backup omits {} withdrawn while it was running", format_files(summary.withdrawn)));
    }
    Ok(BackupContents {
        metadata: summary.metadata,
        image_files: summary.included,
        omitted_image_files: Some(summary.missing + summary.withdrawn),
        warnings,
        missing: summary.missing_blobs,
    })
}

fn incomplete_error(outcome: &str, missing: u64) -> CommandError {
    let message = format!(
        "{outcome}: {}; hint: start the nodes that `client status` lists as unreachable, or pass --allow-missing to \
         accept a backup of the other images",
        describe_missing(missing)
    );
    CommandError::new(CliExitCode::Failure, message)
}

fn describe_missing(missing: u64) -> String {
    format!("no reachable node has {}", format_files(missing))
}

fn format_files(count: u64) -> String {
    pluralize(count, "image file", "image files")
}

fn progress_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or(ProgressStyle::default_spinner())
}
