//! Shared code for `encrypt` and `label`: submits an image job and writes the result.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::id::{ImageId, NodeId};
use image_cloud_base::protocol::job::SealedImageEncoding;
use image_cloud_base::time::now;
use image_cloud_base::units::format::pluralize;
use image_cloud_client::api::new_request_id;
use image_cloud_client::sharing::output_file::{OutputDestination, OverwritePolicy, ensure_output_directory};
use image_cloud_client::{Cluster, Job, JobOutput, JobSpec};
use image_cloud_image::ImageSizeLimits;
use serde_json::json;

use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::input_files::extension_warning;
use crate::support::output::format_size;
use crate::support::report::Report;

/// Flag shared by all commands that write files.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct ForceOverwriteArgument {
    /// Overwrite existing output files
    #[arg(long)]
    pub force: bool,
}

impl From<ForceOverwriteArgument> for OverwritePolicy {
    fn from(force: ForceOverwriteArgument) -> Self {
        if force.force { OverwritePolicy::Replace } else { OverwritePolicy::Refuse }
    }
}

/// Rejects `-o json` and `-o table` where `-o` is an output file. In other commands `-o` selects the format, and mixing
/// them up must not cost a view.
pub fn reject_format_as_file_name(output: &Path) -> Result<(), CommandError> {
    match as_format_name(output) {
        None => Ok(()),
        Some(format_name) => {
            let alternative = if format_name == "json" { "--json for JSON output, or " } else { "" };
            let text = format!(
                "-o specifies this command's output file, not its output format; hint: use {alternative}-o \
                 ./{format_name} to write a file with that name"
            );
            Err(CommandError::new(CliExitCode::Usage, text))
        }
    }
}

/// Returns the output format that `output` names, if any.
pub fn as_format_name(output: &Path) -> Option<&'static str> {
    ["json", "table"].into_iter().find(|format_name| output.as_os_str().eq_ignore_ascii_case(format_name))
}

/// Returns the error for a single `-o` file with multiple input images.
pub fn single_output_error(file: &Path, image_count: usize, directory: &str) -> CommandError {
    let (file, image_count) = (file.display(), pluralize(image_count as u64, "image", "images"));
    let text =
        format!("cannot write {image_count} to the single file {file}; hint: specify a directory, e.g. -o {directory}");
    CommandError::new(CliExitCode::Usage, text)
}

/// Flags for commands that write one image.
#[derive(Clone, Debug, clap::Args)]
pub struct ImageOutputArguments {
    /// Output file or directory, or `-` for stdout
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    #[command(flatten)]
    pub force: ForceOverwriteArgument,
}

impl ImageOutputArguments {
    /// Returns the output sink, validated before any work starts.
    pub fn sink(&self, default: &Path) -> Result<OutputDestination, CommandError> {
        let existing = OverwritePolicy::from(self.force);
        match &self.output {
            None => Ok(OutputDestination::for_default_name(default.to_owned(), existing)),
            Some(directory) if ensure_output_directory(directory)? => {
                Ok(OutputDestination::for_default_name(directory.join(default), existing))
            }
            Some(file) => {
                reject_format_as_file_name(file)?;
                Ok(OutputDestination::check_binary(file, existing)?)
            }
        }
    }
}

/// Encoding of an encrypted image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ImageEncodingArgument {
    /// About 1.04 times the original size
    #[default]
    Compact,
    /// Twice the original size, but several times faster
    Stored,
}

impl From<ImageEncodingArgument> for SealedImageEncoding {
    fn from(form: ImageEncodingArgument) -> SealedImageEncoding {
        match form {
            ImageEncodingArgument::Compact => SealedImageEncoding::Compact,
            ImageEncodingArgument::Stored => SealedImageEncoding::Stored,
        }
    }
}

/// Returns the file name that is stored inside the sealed image.
pub fn file_name(input: &Path) -> String {
    input.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned())
}

/// A sealed or labeled image that has been written to its destination.
pub struct WrittenOutputImage {
    /// Contents of the output file.
    pub image: Bytes,
    pub output: OutputDestination,
    pub report: Report,
}

/// Submits the image read from `input` as a job and writes the result.
pub async fn run_job(
    input: &Path,
    image: Bytes,
    work: JobSpec,
    sink: &OutputDestination,
    cluster: &Cluster,
    verb: &str,
) -> Result<WrittenOutputImage, CommandError> {
    let start = now();
    let input_bytes = image.len();
    let job = Job { id: new_request_id(), image, name: file_name(input), work };
    let JobOutput { image, node, .. } = cluster.run(job).await?;
    write_result(verb, (input, input_bytes), image, Some(node), now().since(start), sink)
}

/// Writes the image that `node`, or this machine if `None`, produced from `input`. `verb` is also the report's type.
pub fn write_result(
    verb: &str,
    (input, input_bytes): (&Path, usize),
    image: Bytes,
    node: Option<NodeId>,
    elapsed: Duration,
    sink: &OutputDestination,
) -> Result<WrittenOutputImage, CommandError> {
    let output = sink.write(&image)?;
    let (input, name, duration_ms) = (input.to_string_lossy(), output.name(), elapsed.as_millis() as u64);
    let location = node.map_or_else(|| "locally".to_owned(), |node| format!("on node {node} in {duration_ms} ms"));
    let (input_size, output_size) = (format_size(input_bytes), format_size(image.len()));
    let fields = json!({
        "input": input, "input_bytes": input_bytes, "output": name, "output_bytes": image.len(), "node": node,
        "duration_ms": duration_ms
    });
    let report = Report::new(verb, fields)
        .message(format!("{verb} {input} ({input_size}) {location}: {name} ({output_size})"))
        .warnings(extension_warning(&output));
    Ok(WrittenOutputImage { image, output, report })
}

/// Returns the ID of a sealed image, or `None` if its header cannot be read.
pub fn image_id(sealed: &[u8], limits: &ImageSizeLimits) -> Option<ImageId> {
    image_cloud_image::read_header(sealed, limits).ok().map(|header| header.image_id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_name_is_rejected_as_output_file() {
        let error = reject_format_as_file_name(Path::new("json")).unwrap_err();
        assert_eq!(error.exit, CliExitCode::Usage);
        assert!(error.message.unwrap().contains("./json"));
        assert!(reject_format_as_file_name(Path::new("./json")).is_ok());
    }
}
