//! `client backup`: saves the cluster state to a file.

use std::path::PathBuf;

use image_cloud_base::protocol::backup::BackupMetadata;
use image_cloud_base::units::format::format_size;
use image_cloud_client::sharing::output_file::OutputDestination;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::image_job::ForceOverwriteArgument;
use crate::support::output::{OutputFormat, json_line, print_line};

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client backup cluster.icb
  client backup cluster.icb --force -o json      Overwrite the previous backup
  client backup - | ssh nas 'cat > cluster.icb'

The backup is a point-in-time snapshot of users, permissions, view counts and the key-value store, taken while the \
cluster keeps running. Restore it with `cloud-node restore`. It does not include the cluster secrets, so also keep a \
copy of data/cluster or of the files created by `cloud-node init`. Requires the admin token.")]
pub struct BackupArguments {
    /// Output file, or - for stdout
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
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
    description: BackupMetadata,
}

pub async fn run(arguments: &BackupArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let sink = OutputDestination::check_binary(&arguments.file, arguments.force.into())?;
    if sink == OutputDestination::Stdout && arguments.output == OutputFormat::Json {
        let message = "cannot use -o json when the backup is written to stdout; hint: specify a file, or omit -o json";
        return Err(CommandError::new(CliExitCode::Usage, message));
    }
    let mut download = target.open(None)?.backup().await?;
    let mut output = sink.open_private()?;
    // `indicatif` hides the bar if stderr is not a terminal.
    let style = ProgressStyle::with_template("{bytes}  {elapsed}").unwrap_or(ProgressStyle::default_spinner());
    let progress = ProgressBar::no_length().with_style(style);
    while let Some(chunk) = download.next().await? {
        output.write_chunk(&chunk, &sink)?;
        progress.inc(chunk.len() as u64);
    }
    progress.finish_and_clear();
    let description = download.finish()?;
    let file = output.publish(&[], &sink)?.name();
    let summary = BackupSummary { file, bytes: progress.position(), description };
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(&summary)?);
    }
    eprintln!("wrote {} ({}): {}", summary.file, format_size(summary.bytes), summary.description.amount.summary());
    Ok(())
}
