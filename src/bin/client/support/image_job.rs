//! What `encrypt` and `label` share: they read a picture, send it and write the result.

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

/// After this time the user learns why the command still waits.
const SLOW: Duration = Duration::from_secs(3);

/// The flag of all commands that write files.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Force {
    /// Replace an output file that exists; without this none is ever overwritten
    #[arg(long)]
    pub force: bool,
}

impl From<Force> for Existing {
    fn from(force: Force) -> Self {
        if force.force { Existing::Replace } else { Existing::Refuse }
    }
}

/// Refuses `-o json` and `-o table` where `-o` names an output file. With other commands they are formats, and a mistaken one must not cost
/// a view.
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

/// The error for `-o` with one file for several pictures.
pub fn one_file_for_several(file: &Path, pictures: usize, directory: &str) -> CommandError {
    let (file, pictures) = (file.display(), count(pictures as u64, "picture", "pictures"));
    let text = format!("-o names one file, {file}, for {pictures}: name a directory, as in -o {directory}");
    CommandError::new(Exit::Usage, text)
}

/// The flags of commands that write one image.
#[derive(Clone, Debug, clap::Args)]
pub struct OutputArguments {
    /// Where the result goes: a file, a directory, or `-` for stdout
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    #[command(flatten)]
    pub force: Force,
}

impl OutputArguments {
    /// Returns the output, which is checked before any work is done.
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

/// The flags of commands that send requests.
#[derive(Clone, Debug, clap::Args)]
pub struct DeadlineArguments {
    /// Give up after this time, all attempts of a request included
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub deadline: Duration,
}

/// How a sealed image is written, on the command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum FormArgument {
    /// About 1.04 times the original
    #[default]
    Compact,
    /// Twice the original, several times as fast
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

/// Runs `work`. If it takes longer than `SLOW`, prints once that there is no answer yet, with the state of the cluster as a possible
/// reason.
pub async fn with_slow_notice<T>(cluster: &Cluster, work: impl Future<Output = T>) -> T {
    tokio::select! {
        // Poll `work` first. It may have blocked the thread, as reading a file does, and that must not look like a silent cluster.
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

/// The picture's file name, which is kept inside the seal.
pub fn file_name(input: &Path) -> String {
    input.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned())
}

/// A picture that was locked or labelled.
pub struct Finished {
    /// The locked or labelled file.
    pub image: Bytes,
    /// Where the file was written.
    pub place: Sink,
    /// The line that tells the user about it.
    pub line: String,
}

/// Sends the picture that was read from `input`, and writes the result.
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

/// Writes the result, and returns it with the line that tells the user about it.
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
