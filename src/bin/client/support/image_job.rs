//! Shared code for `encrypt` and `label`: submits an image job and writes the result.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::protocol::job::SealForm;
use image_cloud_base::time::now;
use image_cloud_base::units::format::count;
use image_cloud_base::units::parse::duration;
use image_cloud_client::api::fresh_id;
use image_cloud_client::observe::Overview;
use image_cloud_client::sharing::output_file::{Existing, Sink, is_directory};
use image_cloud_client::{Answer, Cluster, Job, Work};

use crate::support::exit::{CommandError, Exit};
use crate::support::files::remark_on_name;
use crate::support::output::size;

/// Delay before a notice explains why the command is still waiting.
const SLOW: Duration = Duration::from_secs(3);

/// Flag shared by all commands that write files.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Force {
    /// Overwrite existing output files
    #[arg(long)]
    pub force: bool,
}

impl From<Force> for Existing {
    fn from(force: Force) -> Self {
        if force.force { Existing::Replace } else { Existing::Refuse }
    }
}

/// Rejects `-o json` and `-o table` where `-o` is an output file. In other commands `-o` selects the format, and mixing
/// them up must not cost a view.
pub fn refuse_format_as_file(output: &Path) -> Result<(), CommandError> {
    let is_format = |form: &&str| output.as_os_str().eq_ignore_ascii_case(form);
    match ["json", "table"].into_iter().find(is_format) {
        None => Ok(()),
        Some(form) => {
            let text = format!(
                "-o names the output file here, and this command has no result in the form \"{form}\"; for a file of that name use \
                 -o ./{form}"
            );
            Err(CommandError::new(Exit::Usage, text))
        }
    }
}

/// Returns the error for a single `-o` file with multiple input images.
pub fn one_file_for_several(file: &Path, pictures: usize, directory: &str) -> CommandError {
    let (file, pictures) = (file.display(), count(pictures as u64, "picture", "pictures"));
    let text = format!("-o names one file, {file}, for {pictures}: name a directory, as in -o {directory}");
    CommandError::new(Exit::Usage, text)
}

/// Flags for commands that write one image.
#[derive(Clone, Debug, clap::Args)]
pub struct OutputArguments {
    /// Output file or directory, or `-` for stdout
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    #[command(flatten)]
    pub force: Force,
}

impl OutputArguments {
    /// Returns the output sink, validated before any work starts.
    pub fn sink(&self, default: &Path) -> Result<Sink, CommandError> {
        let existing = Existing::from(self.force);
        match &self.output {
            None => Ok(Sink::by_default(default.to_owned(), existing)),
            Some(directory) if is_directory(directory)? => Ok(Sink::by_default(directory.join(default), existing)),
            Some(file) => {
                refuse_format_as_file(file)?;
                Ok(Sink::check_picture(file, existing)?)
            }
        }
    }
}

/// Flags for commands that send requests.
#[derive(Clone, Debug, clap::Args)]
pub struct DeadlineArguments {
    /// Total timeout per request, including retries
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub deadline: Duration,
}

/// Encoding of an encrypted image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum FormArgument {
    /// About 1.04 times the original size
    #[default]
    Compact,
    /// Twice the original size, but several times faster
    Stored,
}

impl From<FormArgument> for SealForm {
    fn from(form: FormArgument) -> SealForm {
        match form {
            FormArgument::Compact => SealForm::Compact,
            FormArgument::Stored => SealForm::Stored,
        }
    }
}

/// Runs `work`. If it takes longer than `SLOW`, prints a one-time notice with the cluster's state.
pub async fn with_slow_notice<T>(cluster: &Cluster, work: impl Future<Output = T>) -> T {
    tokio::select! {
        // Poll `work` first: it may have blocked the thread, e.g. on a file read, which must not be reported as an
        // unresponsive cluster.
        biased;
        done = work => done,
        never = print_if_slow(cluster) => match never {},
    }
}

async fn print_if_slow(cluster: &Cluster) -> Infallible {
    tokio::time::sleep(SLOW).await;
    let reports = cluster.status().await;
    let silent = reports.iter().filter(|report| report.result.is_err());
    let silent: Vec<String> = silent
        .map(|report| report.node.map_or_else(|| report.address.clone(), |node| format!("node {node}")))
        .collect();
    let missing = if silent.is_empty() { String::new() } else { format!("; no answer from {}", silent.join(", ")) };
    let says = match reports.iter().any(|report| report.result.is_ok()) {
        true => format!(" ({}{missing})", Overview::of(&reports).heading()),
        false => String::new(),
    };
    eprintln!("no answer yet, waiting until the --deadline{says}");
    std::future::pending().await
}

/// Returns the file name that is stored inside the sealed image.
pub fn file_name(input: &Path) -> String {
    input.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned())
}

/// A sealed or labeled image that has been written to its destination.
pub struct Finished {
    /// Contents of the output file.
    pub image: Bytes,
    pub place: Sink,
    /// Status line for the user.
    pub line: String,
}

/// Submits the image read from `input` as a job and writes the result.
pub async fn send(
    input: &Path,
    image: Bytes,
    work: Work,
    sink: &Sink,
    cluster: &Cluster,
    done: &str,
) -> Result<Finished, CommandError> {
    let start = now();
    let before = size(image.len());
    let job = Job { id: fresh_id(), image, name: file_name(input), work };
    let answer = cluster.run(job).await?;
    finish(done, input, &before, answer, now().since(start), sink)
}

/// Writes a job's output and returns it with a status line.
pub fn finish(
    done: &str,
    input: &Path,
    before: &str,
    answer: Answer,
    took: Duration,
    sink: &Sink,
) -> Result<Finished, CommandError> {
    let place = sink.write(&answer.image)?;
    let line = format!(
        "{done} {} ({before}) on node {} in {} ms: {} ({}){}",
        input.display(),
        answer.node,
        took.as_millis(),
        place.name(),
        size(answer.image.len()),
        remark_on_name(&place)
    );
    Ok(Finished { image: answer.image, place, line })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_format_is_refused_as_a_file_name() {
        let refused = refuse_format_as_file(Path::new("json")).unwrap_err();
        assert_eq!(refused.exit, Exit::Usage);
        assert!(refused.text.unwrap().contains("./json"));
        assert!(refuse_format_as_file(Path::new("./json")).is_ok());
    }
}
