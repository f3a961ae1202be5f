//! The flags and reports of commands that write images.

use std::path::{Path, PathBuf};
use std::time::Duration;

use image_cloud_image::{ImageFileFormat, ImageSizeLimits};
use image_cloud_protocol::id::{ImageId, NodeId};
use image_cloud_protocol::job::SealedImageEncoding;
use image_cloud_protocol::units::format::pluralize;
use image_cloud_sharing::batch::{BatchInputs, BatchOutputs, read_prefix};
use image_cloud_sharing::output_file::{
    OutputDestination, OverwritePolicy, ensure_output_directory, has_trailing_slash,
};
use serde_json::json;

use crate::support::exit_codes::{CliExitCode, CommandError};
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
    fn from(argument: ForceOverwriteArgument) -> Self {
        if argument.force { OverwritePolicy::Replace } else { OverwritePolicy::Refuse }
    }
}

/// Rejects `-o json` and `-o table` where `-o` is an output file. In other commands `-o` selects the format, and mixing
/// them up must not spend one of the user's limited views of an image.
pub fn reject_format_as_file_name(output: &Path) -> Result<(), CommandError> {
    let Some(format_name) = as_format_name(output) else { return Ok(()) };
    let alternative = if format_name == "json" { "--json for JSON output, or " } else { "" };
    let text = format!(
        "-o specifies this command's output file, not its output format; hint: use {alternative}-o \
         ./{format_name} to write a file with that name"
    );
    Err(CommandError::new(CliExitCode::Usage, text))
}

/// Returns the output format that `output` names, if any.
pub fn as_format_name(output: &Path) -> Option<&'static str> {
    ["json", "table"].into_iter().find(|format_name| output.as_os_str().eq_ignore_ascii_case(format_name))
}

/// Returns the error for a single `-o` file with multiple input images.
pub fn single_output_error(file: &Path, image_count: usize, directory_in_hint: &str) -> CommandError {
    let file = file.display();
    let images = pluralize(image_count as u64, "image", "images");
    let text = format!(
        "cannot write {images} to the single file {file}; hint: specify a directory, e.g. -o {directory_in_hint}"
    );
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
    pub fn names_one_file(&self) -> bool {
        self.output.as_ref().is_some_and(|path| !path.is_dir() && !has_trailing_slash(path))
    }

    /// Returns where the results of `inputs` go, validated before any work starts. If `-o` names one file for several
    /// images, the error suggests `directory_in_hint` instead.
    pub fn resolve(&self, inputs: &BatchInputs, directory_in_hint: &str) -> Result<BatchOutputs, CommandError> {
        let in_directory = |directory: &Path| BatchOutputs::new(directory, self.force.into(), inputs.files());
        let current_directory = Path::new("");
        let Some(path) = &self.output else { return Ok(in_directory(current_directory)) };
        let is_directory = ensure_output_directory(path)?;
        if is_directory {
            return Ok(in_directory(path));
        }
        reject_format_as_file_name(path)?;
        if inputs.total() > 1 {
            return Err(single_output_error(path, inputs.total(), directory_in_hint));
        }
        Ok(in_directory(current_directory).into_file(path)?)
    }
}

/// Encoding of an encrypted image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ImageEncodingArgument {
    /// About 1.04 times the original size
    #[default]
    Compact,
    /// Twice the original size, but faster to write and read
    Stored,
}

impl From<ImageEncodingArgument> for SealedImageEncoding {
    fn from(encoding: ImageEncodingArgument) -> SealedImageEncoding {
        match encoding {
            ImageEncodingArgument::Compact => SealedImageEncoding::Compact,
            ImageEncodingArgument::Stored => SealedImageEncoding::Stored,
        }
    }
}

/// A sealed (encrypted) or labeled image that has been written to its destination.
pub struct WrittenImage<'a> {
    pub input: &'a Path,
    pub input_bytes: usize,
    pub output: &'a OutputDestination,
    pub output_bytes: usize,
    /// The node that produced it, or `None` for this machine.
    pub node: Option<NodeId>,
    pub duration: Duration,
}

impl WrittenImage<'_> {
    /// Describes the result. `verb`, e.g. "encrypted", starts the message and is also the JSON `type`.
    pub fn report(&self, verb: &str) -> Report {
        let input = self.input.to_string_lossy();
        let output = self.output.name();
        let duration_ms = self.duration.as_millis() as u64;
        let fields = json!({
            "input": input, "input_bytes": self.input_bytes, "output": output, "output_bytes": self.output_bytes,
            "node": self.node, "duration_ms": duration_ms
        });
        let location = match self.node {
            Some(node) => format!("on node {node} in {duration_ms} ms"),
            None => "locally".to_owned(),
        };
        let input_size = format_size(self.input_bytes);
        let output_size = format_size(self.output_bytes);
        Report::new(verb, fields)
            .message(format!("{verb} {input} ({input_size}) {location}: {output} ({output_size})"))
            .warnings(extension_warning(self.output))
    }
}

/// Returns a warning if the written file's extension does not match its format.
pub fn extension_warning(output: &OutputDestination) -> Option<String> {
    let path = output.file()?;
    let extension = path.extension()?.to_str()?;
    let format = ImageFileFormat::detect(&read_prefix(path).ok()?)?;
    let is_match = format.extensions().iter().any(|known| known.eq_ignore_ascii_case(extension));
    if is_match {
        return None;
    }
    Some(format!("{}: the format is {format}, but the extension is .{extension}", path.display()))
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

    #[test]
    fn report_tells_the_input_from_the_output() {
        let written = WrittenImage {
            input: Path::new("cat.jpg"),
            input_bytes: 300,
            output: &OutputDestination::New("locked".into()),
            output_bytes: 700,
            node: Some(NodeId(2)),
            duration: Duration::from_millis(1045),
        };
        let report = written.report("encrypted");
        assert_eq!(report.unwrapped_text(), "encrypted cat.jpg (300 B) on node 2 in 1045 ms: locked (700 B)");
        let expected = json!({
            "type": "encrypted", "input": "cat.jpg", "input_bytes": 300, "output": "locked", "output_bytes": 700,
            "node": 2, "duration_ms": 1045,
        });
        assert_eq!(report.json_fields(), expected);
    }
}
