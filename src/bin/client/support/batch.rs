//! Displays a batch: its progress, each failure as it happens, and a summary, also after Ctrl-C.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;

use image_cloud_base::diagnostic;
use image_cloud_base::units::format::pluralize;
use image_cloud_client::Cluster;
use image_cloud_client::sharing::batch::{Turn, run_in_order};
use indicatif::ProgressBar;
use parking_lot::Mutex;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::OutputFormat;
use crate::support::progress::{explain_timeout, progress_line, show_count, with_slow_notice, with_transfers};
use crate::support::report::notify;

/// The number of names in a warning or a summary: about two lines of a terminal.
const MAX_LISTED_NAMES: usize = 5;

/// The batch that is running, for the signal handler.
static RUNNING: Mutex<Option<Batch>> = Mutex::new(None);

#[derive(Clone)]
pub struct Batch {
    /// The words of the summary, as in "encrypted all 3 images".
    verb: &'static str,
    noun: &'static str,
    total: usize,
    /// Whether each item has exactly one result, so that "3 of 5" is true.
    states_total: bool,
    is_json: bool,
    user: Option<String>,
    pub bar: ProgressBar,
    tally: Arc<Mutex<Tally>>,
}

#[derive(Default)]
struct Tally {
    succeeded: usize,
    failures: Vec<(String, CommandError)>,
    in_progress: VecDeque<String>,
    /// An error that stops no item, but fails the command, such as a closed output.
    deferred: Option<CommandError>,
}

impl Batch {
    pub fn new(verb: &'static str, noun: &'static str, total: usize, target: &ClusterConnectionArguments) -> Batch {
        Batch {
            verb,
            noun,
            total,
            states_total: true,
            is_json: target.is_json,
            user: target.user.clone(),
            bar: progress_line(),
            tally: Arc::default(),
        }
    }

    /// For `share` and `album`. There, an image can fail for a link but reach a user, and an edit also sends the images
    /// that were added earlier.
    pub fn without_total(&self) -> Batch {
        Batch { states_total: false, ..self.clone() }
    }

    /// Calls `work` for each item, and `show` for each result in order. With a `link`, also shows the transferred bytes.
    pub async fn run<'a, T, R>(
        &self,
        items: &'a [T],
        label: impl Fn(&T) -> String,
        link: Option<&Cluster>,
        work: impl AsyncFn(&'a T, Turn) -> Result<R, CommandError>,
        mut show: impl FnMut(&'a T, R) -> Result<(), CommandError>,
    ) {
        let start = |index: usize, turn| {
            self.tally.lock().in_progress.push_back(label(&items[index]));
            Box::pin(work(&items[index], turn))
        };
        let report = |index: usize, result| {
            let label = self.tally.lock().in_progress.pop_front().unwrap_or_default();
            match (result, link) {
                (Ok(value), _) => {
                    self.tally.lock().succeeded += 1;
                    self.print(|| show(&items[index], value));
                }
                (Err(error), Some(cluster)) => self.fail(label, explain_timeout(cluster, error)),
                (Err(error), None) => self.fail(label, error),
            }
            show_count(&self.bar, index + 1, items.len());
            ControlFlow::<Infallible>::Continue(())
        };
        show_count(&self.bar, 0, items.len());
        let running = Box::pin(self.watch(run_in_order(items.len(), link, start, report)));
        let ControlFlow::Continue(()) = match link {
            None => running.await,
            Some(cluster) if items.len() > 1 => with_transfers(&self.bar, cluster, running).await,
            Some(cluster) => with_slow_notice(&self.bar, cluster, with_transfers(&self.bar, cluster, running)).await,
        };
    }

    /// Runs `work`, and prints the summary if a signal cancels it.
    pub async fn watch<T>(&self, work: impl Future<Output = T>) -> T {
        *RUNNING.lock() = Some(self.clone());
        let _on_cancel = SummarizeOnDrop;
        let output = work.await;
        *RUNNING.lock() = None;
        self.bar.finish_and_clear();
        output
    }

    /// Notes that at least `count` items have succeeded.
    pub fn raise_successes(&self, count: usize) {
        let mut tally = self.tally.lock();
        tally.succeeded = tally.succeeded.max(count);
    }

    /// Prints above the progress bar. If that fails, the batch continues.
    pub fn print(&self, print: impl FnOnce() -> Result<(), CommandError>) {
        if let Err(error) = self.bar.suspend(print) {
            self.defer(error);
        }
    }

    /// Makes the command fail once the batch has finished. A different error that was deferred before is printed.
    pub fn defer(&self, error: CommandError) {
        let message = error.message.clone();
        let earlier = self.tally.lock().deferred.replace(error);
        if let Some(earlier) = earlier
            && earlier.message != message
        {
            self.print_error(&earlier);
        }
    }

    /// Reports a failed item. The error of the only item becomes the command's error instead.
    pub fn fail(&self, label: String, error: CommandError) {
        if self.total > 1 {
            self.print_error(&error);
        }
        self.tally.lock().failures.push((label, error));
    }

    /// Replaces the errors of the latest failures, which were reported before their exit codes were known.
    pub fn refine_failures(&self, errors: Vec<CommandError>) {
        let mut tally = self.tally.lock();
        for ((_, reported), error) in tally.failures.iter_mut().rev().zip(errors.into_iter().rev()) {
            *reported = error;
        }
    }

    fn print_error(&self, error: &CommandError) {
        if let Some(text) = error.clone().with_user_flag(self.user.as_deref()).render(OutputFormat::Table) {
            self.bar.suspend(|| diagnostic!("{text}"));
        }
    }

    /// Prints the summary, unless there is only one item.
    ///
    /// # Errors
    /// Fails if an item failed. If all failed with the same exit code, that code is used.
    pub fn finish(&self) -> Result<(), CommandError> {
        let mut tally = std::mem::take(&mut *self.tally.lock());
        let deferred = tally.deferred.take();
        let summary = self.summarize(tally);
        let Some(deferred) = deferred else { return summary };
        if let Err(error) = &summary {
            self.print_error(error);
        }
        Err(deferred)
    }

    fn summarize(&self, mut tally: Tally) -> Result<(), CommandError> {
        if self.total <= 1 && tally.failures.len() == 1 {
            return Err(tally.failures.remove(0).1);
        }
        let Some((_, first)) = tally.failures.first() else {
            if tally.succeeded > 1 {
                notify(self.describe(&tally));
            }
            return Ok(());
        };
        let is_uniform = tally.succeeded == 0 && tally.failures.iter().all(|(_, error)| error.exit == first.exit);
        let exit = if is_uniform { first.exit } else { CliExitCode::Failure };
        let mut summary = CommandError::new(exit, self.describe(&tally));
        // A program reads only the last line, and the errors of an only item have not been printed yet.
        if self.is_json || self.total <= 1 {
            summary.causes = tally.failures.into_iter().filter_map(|(_, error)| error.message).collect();
        }
        Err(summary)
    }

    fn describe(&self, tally: &Tally) -> String {
        let Batch { verb, noun, total, .. } = *self;
        let succeeded = tally.succeeded;
        let mut text = if !self.states_total {
            format!("{verb} {}", pluralize(succeeded as u64, "image", noun))
        } else if succeeded == total {
            format!("{verb} all {total} {noun}")
        } else {
            format!("{verb} {succeeded} of {total} {noun}")
        };
        if !tally.failures.is_empty() {
            let labels: BTreeSet<String> = tally.failures.iter().map(|(label, _)| label.clone()).collect();
            let labels = Vec::from_iter(labels);
            text += &format!("; {} failed ({})", labels.len(), list_names(&labels));
        }
        if !tally.in_progress.is_empty() {
            let labels = Vec::from(tally.in_progress.clone());
            text += &format!("; the outcome is unknown for {}", list_names(&labels));
        }
        text
    }
}

struct SummarizeOnDrop;

impl Drop for SummarizeOnDrop {
    fn drop(&mut self) {
        summarize_interrupted_batch();
    }
}

/// Prints how far the running batch has come, if there is one.
pub fn summarize_interrupted_batch() {
    let Some(batch) = RUNNING.lock().take() else { return };
    batch.bar.finish_and_clear();
    if batch.total != 1 {
        let summary = batch.describe(&batch.tally.lock());
        let caveat = if batch.states_total { "" } else { "; up to four more were in progress" };
        notify(format!("interrupted: {summary}{caveat}"));
    }
}

/// Joins the first few names, and counts the others.
pub fn list_names(names: &[String]) -> String {
    let (listed, others) = names.split_at(names.len().min(MAX_LISTED_NAMES));
    let listed = listed.join(", ").replace(char::is_control, "?");
    if others.is_empty() { listed } else { format!("{listed} and {} more", others.len()) }
}
