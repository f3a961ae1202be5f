//! Runs a command on several images, and prints the results.
//!
//! A [`Scan`] lists what the command's arguments refer to. The [`Planner`] sorts that list into images to process,
//! skipped files and failed inputs, and reports the last two. The resulting [`ImageBatch`] then runs the command's work
//! on each image.

use std::collections::BTreeMap;
use std::path::Path;

use image_cloud_client::Cluster;
use image_cloud_protocol::units::format::list_names;
use image_cloud_sharing::UserSession;
use image_cloud_sharing::batch::{BatchInputs, PlannedImage, Scan, SkipReason, SkippedFile, Turn, is_pipe};
use serde::Serialize;
use serde_json::{Value, json};

use crate::support::batch::Batch;
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::formation_wait::FormationWait;
use crate::support::image_hints::labeled_image_hint;
use crate::support::output::{OutputFormat, json_line, print_line, print_values};
use crate::support::report::{Report, Reporter, notify, warn};
use crate::support::signals::EXIT_TIMEOUT;

/// The images that a command processes.
pub struct ImageBatch {
    pub inputs: BatchInputs,
    /// Runs the work on each image, shows the progress, and tallies the results for the summary.
    pub runner: Batch,
    skip_reporter: Option<Reporter>,
}

/// Turns a [`Scan`] into an [`ImageBatch`].
#[derive(Clone, Copy)]
pub struct Planner<'a> {
    /// The verb of the summary, e.g. "encrypted".
    verb: &'static str,
    target: &'a ClusterConnectionArguments,
    reporter: Option<Reporter>,
}

impl<'a> Planner<'a> {
    pub fn new(verb: &'static str, target: &'a ClusterConnectionArguments) -> Planner<'a> {
        Planner { verb, target, reporter: None }
    }

    /// Makes the planner print a "skipped" report for each skipped file, in addition to the warning. Commands with
    /// `-o json` do not call this, because each line of their output must describe an image.
    pub fn with_reporter(self, reporter: Reporter) -> Planner<'a> {
        Planner { reporter: Some(reporter), ..self }
    }

    /// Plans a scan, and reports the skipped files and failed inputs.
    ///
    /// # Errors
    /// Fails if only failed inputs are left.
    pub fn plan(self, mut scan: Scan) -> Result<ImageBatch, CommandError> {
        // The catalog is this machine's record of encrypted images. If it is damaged, the images that were found are
        // still processed, and the command fails afterwards.
        let catalog_error = scan.take_catalog_error();
        let (inputs, failed_inputs) = BatchInputs::plan(scan);
        let mut runner = Batch::new(self.verb, "images", inputs.total(), self.target);
        runner.pipes = inputs.pipe_readers();
        if let Some(error) = catalog_error {
            runner.defer_error(error.into());
        }
        let batch = ImageBatch { inputs, runner, skip_reporter: self.reporter };
        batch.report_skipped(&batch.inputs.skipped);
        for input in failed_inputs {
            let error = batch.with_input_path(input.error.into(), &input.path);
            batch.runner.fail(input.path.display().to_string(), error);
        }
        if batch.inputs.images.is_empty() {
            // Nothing is left to run, so finish now. That returns an error if any input has failed.
            batch.runner.finish()?;
        }
        Ok(batch)
    }

    /// Like [`plan`](Self::plan), but first looks up the encrypted copies that `owner` has made of each original.
    pub async fn plan_for_owner(self, mut scan: Scan, owner: &UserSession) -> Result<ImageBatch, CommandError> {
        scan.match_catalog(&owner.identity);
        // Leave out the copies that no recipient can ever open again.
        scan.drop_closed_copies(owner).await;
        self.plan(scan)
    }

    /// Fails if no argument could be an image. Commands that plan after connecting call this first, to fail early.
    pub fn check(self, scan: Scan) -> Result<Scan, CommandError> {
        if scan.has_candidates() {
            return Ok(scan);
        }
        // Planning reports why each argument is unusable.
        let failure = self.plan(scan).err();
        Err(failure.unwrap_or_else(|| CommandError::new(CliExitCode::Usage, "no images found")))
    }
}

impl ImageBatch {
    /// Prints the report that `work` returns for each image.
    ///
    /// Images are processed concurrently. `work` can wait for its [`Turn`], which comes once all earlier images have
    /// been reported. If `work` transfers images, pass its client as `transfer_client`, so that the transferred bytes
    /// are shown.
    pub async fn run_and_print_reports(
        &self,
        reporter: Reporter,
        transfer_client: Option<&Cluster>,
        work: impl AsyncFn(&PlannedImage, Turn) -> Result<Report, CommandError>,
    ) -> Result<(), CommandError> {
        let work = async |image: &PlannedImage, turn| work(image, turn).await.map(Some);
        self.run(transfer_client, work, |_, report| reporter.print(&report)).await;
        self.runner.finish()
    }

    /// Prints either the JSON value or the message that `work` returns for each image.
    pub async fn run_and_print_messages<A: Serialize>(
        &self,
        format: OutputFormat,
        work: impl AsyncFn(&PlannedImage) -> Result<(A, String), CommandError>,
    ) -> Result<(), CommandError> {
        let show = |image: &PlannedImage, (value, message): (A, String)| {
            if format == OutputFormat::Json {
                return self.print_json(image, &value);
            }
            notify(self.with_label(image, &message));
            Ok(())
        };
        self.run_and_show(work, show).await;
        self.runner.finish()
    }

    /// Prints the value that `work` returns for each image, as a table or a line of JSON.
    pub async fn run_and_print_values<A: Serialize>(
        &self,
        format: OutputFormat,
        work: impl AsyncFn(&PlannedImage) -> Result<A, CommandError>,
    ) -> Result<(), CommandError> {
        let show = |image: &PlannedImage, value: A| {
            if format == OutputFormat::Json {
                return self.print_json(image, &value);
            }
            if !self.inputs.is_single() {
                print_line(&image.label())?;
            }
            print_values(&value, format)
        };
        self.run_and_show(work, show).await;
        self.runner.finish()
    }

    /// Returns each image's label and result, as the rows of a table. For JSON output, prints the results instead and
    /// returns no rows. The caller must call [`Batch::finish`] afterwards.
    pub async fn collect_rows_or_print_json<A: Serialize>(
        &self,
        format: OutputFormat,
        work: impl AsyncFn(&PlannedImage) -> Result<A, CommandError>,
    ) -> Vec<(String, A)> {
        let mut rows = Vec::new();
        let show = |image: &PlannedImage, value: A| {
            if format == OutputFormat::Json {
                return self.print_json(image, &value);
            }
            rows.push((image.label(), value));
            Ok(())
        };
        self.run_and_show(work, show).await;
        rows
    }

    /// Passes each result of `work` to `show`. The caller must call [`Batch::finish`] afterwards.
    pub async fn run_and_show<R>(
        &self,
        work: impl AsyncFn(&PlannedImage) -> Result<R, CommandError>,
        show: impl FnMut(&PlannedImage, R) -> Result<(), CommandError>,
    ) {
        let transfer_client = None;
        self.run(transfer_client, async |image, _turn| work(image).await.map(Some), show).await;
    }

    /// Prints a line of JSON. Unless the user named a single image, an object gets a `file` field.
    pub fn print_json(&self, image: &PlannedImage, value: &impl Serialize) -> Result<(), CommandError> {
        match serde_json::to_value(value) {
            Ok(Value::Object(mut fields)) if !self.inputs.is_single() => {
                fields.insert("file".to_owned(), image.path.to_string_lossy().into());
                print_line(&json_line(&fields)?)
            }
            _ => print_line(&json_line(value)?),
        }
    }

    /// Prefixes `message` with the image's label, unless the user named a single image.
    pub fn with_label(&self, image: &PlannedImage, message: &str) -> String {
        if self.inputs.is_single() { message.to_owned() } else { format!("{}: {message}", image.label()) }
    }

    /// Passes each result of `work` to `show`, and leaves an image without one out of the summary. The caller must call
    /// [`Batch::finish`] afterwards.
    pub async fn run<R>(
        &self,
        transfer_client: Option<&Cluster>,
        work: impl AsyncFn(&PlannedImage, Turn) -> Result<Option<R>, CommandError>,
        show: impl FnMut(&PlannedImage, R) -> Result<(), CommandError>,
    ) {
        let formation = FormationWait::default();
        let sends_jobs = transfer_client.is_some();
        let work_with_named_errors = async |image: &PlannedImage, turn| {
            let with_name = |error| self.with_input_path(error, Path::new(&image.label()));
            if sends_jobs {
                formation.check().map_err(with_name)?;
            }
            let result = work(image, turn).await;
            if let Some(duplicate) = self.inputs.as_duplicate(image) {
                self.report_skipped(&[duplicate]);
                return Ok(None);
            }
            let has_waited_for_pipe = image.id.is_none() && is_pipe(&image.path);
            if has_waited_for_pipe && result.is_err() {
                // Ctrl-C also ends the pipe's writer. Let the signal end the command, instead of reporting a failure.
                tokio::time::sleep(EXIT_TIMEOUT).await;
            }
            match &result {
                Ok(_) => formation.record_success(),
                Err(error) => formation.record_failure(error),
            }
            result.map_err(with_name)
        };
        self.runner
            .run_or_skip(&self.inputs.images, PlannedImage::label, transfer_client, work_with_named_errors, show)
            .await;
    }

    /// Prefixes `error` with the input's path, unless the user named a single image.
    pub fn with_input_path(&self, error: CommandError, input: &Path) -> CommandError {
        if self.inputs.is_single() { error } else { error.with_path(input) }
    }

    fn report_skipped(&self, files: &[SkippedFile]) {
        let mut by_reason: BTreeMap<SkipReason, Vec<String>> = BTreeMap::new();
        for skipped in files {
            let input = skipped.path.display().to_string();
            if let Some(reporter) = self.skip_reporter {
                let mut report = Report::new("skipped", json!({ "input": input, "reason": skip_code(skipped.reason) }));
                if let Some(image) = skipped.image {
                    report = report.field("image", image);
                }
                self.runner.print(|| reporter.print(&report));
            }
            by_reason.entry(skipped.reason).or_default().push(input);
        }
        for (reason, inputs) in by_reason {
            let mut message = format!("skipped {}: {}", list_names(&inputs), skip_explanation(reason));
            if reason == SkipReason::Labeled {
                message += &labeled_image_hint(Path::new(&inputs[0]));
            }
            self.runner.bar.suspend(|| warn(message));
        }
    }
}

pub fn notify_resuming() {
    notify("resuming an unfinished run of this command; its results are reused");
}

/// Returns the `reason` field of the JSON output.
const fn skip_code(reason: SkipReason) -> &'static str {
    match reason {
        SkipReason::Subfolder => "directory",
        SkipReason::LinkedFolder | SkipReason::Unsupported | SkipReason::Unreadable => "unsupported",
        SkipReason::Sealed => "encrypted",
        SkipReason::NotSealed | SkipReason::Labeled | SkipReason::Closed | SkipReason::NotInLink => "unencrypted",
        SkipReason::Duplicate => "duplicate",
    }
}

const fn skip_explanation(reason: SkipReason) -> &'static str {
    match reason {
        SkipReason::Subfolder => "subdirectory; hint: pass --recursive to include subdirectories",
        SkipReason::LinkedFolder => "link to a directory; hint: specify it by name",
        SkipReason::Unsupported => "not a readable image (videos are not supported)",
        SkipReason::Unreadable => "cannot be read; hint: check its permissions, or specify it by name for details",
        SkipReason::Sealed => {
            "already encrypted; hint: specify encrypted files by name to share them as they are, or open them with \
             `client view` or `client decrypt`"
        }
        SkipReason::Labeled => "labeled, not encrypted",
        SkipReason::NotSealed => "not encrypted, or changed since it was encrypted",
        SkipReason::Duplicate => "duplicate of another input image, and needed only if that is damaged",
        SkipReason::Closed => "its encrypted copies have expired permanently, or their key was retired",
        SkipReason::NotInLink => {
            "does not identify an image of this share link, which may still include the photo; hint: specify the \
             unchanged original, or an ID from `client images`"
        }
    }
}
