//! `client backup`: saves the cluster state, and optionally the stored images, to a file.

use std::path::PathBuf;

use image_cloud_base::protocol::backup::BackupMetadata;
use image_cloud_base::units::format::{format_size, pluralize};
use image_cloud_client::Cluster;
use image_cloud_client::sharing::output_file::OutputDestination;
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
  client backup cluster.icb --with-images        Include the shared images
  client backup cluster.icb                      Save only the ledger
  client backup cluster.icb --force -o json      Overwrite the previous backup
  client backup - | ssh nas \"cat > cluster.icb\"

The backup is a point-in-time snapshot of users, permissions, view counts and the key-value store, taken while the \
cluster keeps running. Shared images are included only with --with-images. Restore it with `cloud-node restore`. It \
does not include the cluster secrets, so also keep a copy of data/cluster or of the files created by \
`cloud-node init`. Requires the admin token.")]
pub struct BackupArguments {
    /// Output file, or - for stdout
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Include the images that the cluster stores for offers and share links
    #[arg(long)]
    pub with_images: bool,
    /// Write the backup even if some images are not available on any node
    #[arg(long, requires = "with_images")]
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
    let download_result = if arguments.with_images {
        download_with_images(&cluster, arguments.allow_missing, &progress, write).await
    } else {
        download_state(&cluster, write).await
    };
    let bytes = progress.position();
    progress.finish_and_clear();

    // Check for errors before `publish` gives the file its final name. An incomplete backup must not replace an earlier
    // one, which may hold the last copy of an image.
    let contents = download_result?;
    let no_more_bytes = [];
    let file = writer.publish(&no_more_bytes, &destination)?.name();
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&BackupSummary { file, bytes, contents })?);
    }
    let images =
        if arguments.with_images { format!(", {}", format_files(contents.image_files)) } else { String::new() };
    notify(format!("wrote {file} ({}): {}{images}", format_size(bytes), contents.metadata.amount.summary()));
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
        Some(count) => Some(format!("this backup omits {}; hint: add --with-images", format_files(count))),
        None => Some("this backup omits shared images; hint: also copy a node's `kept` directory".to_owned()),
    };
    let warnings = warning.into_iter().collect();
    Ok(BackupContents { metadata: download.finish()?, image_files: 0, omitted_image_files: omitted, warnings })
}

async fn download_with_images(
    cluster: &Cluster,
    allow_missing: bool,
    progress: &ProgressBar,
    write: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<BackupContents, CommandError> {
    let download = cluster.backup_with_images().await?;
    progress.set_length(download.blob_bytes());
    progress.set_style(progress_style("{wide_bar} {bytes} of {total_bytes}, {eta} left"));
    let summary = download.write(write).await?;
    let (omitted, warnings) = check_omissions(summary.missing, summary.withdrawn, allow_missing)?;
    let omitted_image_files = Some(omitted);
    Ok(BackupContents { metadata: summary.metadata, image_files: summary.included, omitted_image_files, warnings })
}

/// Returns the number of omitted image files, and the warnings about them.
fn check_omissions(missing: u64, withdrawn: u64, allow_missing: bool) -> Result<(u64, Vec<String>), CommandError> {
    let mut warnings = Vec::new();
    if missing > 0 {
        let problem = format!("no reachable node has {}", format_files(missing));
        if !allow_missing {
            let message = format!(
                "the backup is incomplete: {problem}; hint: start the nodes that `client status` lists as \
                 unreachable, or pass --allow-missing to back up the other images"
            );
            return Err(CommandError::new(CliExitCode::Failure, message));
        }
        warnings.push(format!("the backup is incomplete: {problem}; hint: keep your earlier backups"));
    }
    if withdrawn > 0 {
        warnings.push(format!("this backup omits {} withdrawn while it was running", format_files(withdrawn)));
    }
    Ok((missing + withdrawn, warnings))
}

fn format_files(count: u64) -> String {
    pluralize(count, "image file", "image files")
}

fn progress_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or(ProgressStyle::default_spinner())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn withdrawn_files_count_as_omitted_but_do_not_fail_the_backup() {
        let (omitted, warnings) = check_omissions(2, 3, true).unwrap();
        assert_eq!(omitted, 5);
        assert!(warnings[0].contains("no reachable node has 2 image files"), "{warnings:?}");
        assert!(warnings[1].contains("3 image files withdrawn"), "{warnings:?}");
        assert_eq!(check_omissions(0, 3, false).unwrap(), (3, warnings[1..].to_vec()));
    }
}
