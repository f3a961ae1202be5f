//! Runs and displays a batch, which is one command applied to several items, such as images.
//!
//! A progress bar counts the items, and each failure is printed as it happens. A summary follows at the end, even after
//! Ctrl-C. A batch of one item has no summary: that item's error becomes the command's error.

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

/// Runs the items of one batch and tallies their results. Clones share the progress bar and the results.
#[derive(Clone)]
pub struct Batch {
    /// The words of the summary, as in "encrypted all 3 images".
    verb: &'static str,
    noun: &'static str,
    total: usize,
    /// Whether the summary includes the total, e.g. "3 of 5". That requires each item to have exactly one result.
    shows_total: bool,
    is_json: bool,
    /// The command's `--user`, which is added to the commands that hints suggest.
    user: Option<String>,
    pub bar: ProgressBar,
    tally: Arc<Mutex<Tally>>,
}

#[derive(Default)]
struct Tally {
    succeeded: usize,
    failures: Vec<FailedItem>,
    /// The labels of the items that have started but are not reported yet, oldest first.
    in_progress: VecDeque<String>,
    /// An error that stops no item, but fails the command, such as a closed output.
    deferred: Option<CommandError>,
}

struct FailedItem {
    label: String,
    error: CommandError,
}

impl Batch {
    pub fn new(verb: &'static str, noun: &'static str, total: usize, target: &ClusterConnectionArguments) -> Batch {
        Batch {
            verb,
            noun,
            total,
            shows_total: true,
            is_json: target.is_json,
            user: target.user.clone(),
            bar: progress_line(),
            tally: Arc::default(),
        }
    }

    /// Omits the total from the summary, for commands whose results do not match their items one to one. With `share`,
    /// an image can fail for a share link but reach a user. An `album` edit also sends images that were added earlier.
    pub fn without_total(&self) -> Batch {
        Batch { shows_total: false, ..self.clone() }
    }

    /// Calls `work` for each item, and `show` for each result in order.
    ///
    /// Items run concurrently. Each gets a [`Turn`], with which it can wait until all earlier items have been reported.
    ///
    /// If `work` transfers images, pass its client as `transfer_client`, so that the transferred bytes are shown too.
    pub async fn run<'a, T, R>(
        &self,
        items: &'a [T],
        label: impl Fn(&T) -> String,
        transfer_client: Option<&Cluster>,
        work: impl AsyncFn(&'a T, Turn) -> Result<R, CommandError>,
        mut show: impl FnMut(&'a T, R) -> Result<(), CommandError>,
    ) {
        show_count(&self.bar, 0, items.len());
        let all_items = run_in_order(
            items.len(),
            transfer_client,
            // Starts an item.
            |index, turn| {
                self.tally.lock().in_progress.push_back(label(&items[index]));
                Box::pin(work(&items[index], turn))
            },
            // Reports a finished item. A failure does not stop the batch.
            |index, result| {
                match result {
                    Ok(value) => {
                        self.record_success();
                        self.print(|| show(&items[index], value));
                    }
                    Err(error) => self.record_failure(error, transfer_client),
                }
                show_count(&self.bar, index + 1, items.len());
                ControlFlow::<Infallible>::Continue(())
            },
        );

        let running = Box::pin(self.with_interrupt_summary(all_items));
        // The batch never stops early, so `Continue` is the only possible result.
        let ControlFlow::Continue(()) = match transfer_client {
            None => running.await,
            Some(cluster) if items.len() > 1 => with_transfers(&self.bar, cluster, running).await,
            // A single item has no count that shows progress, so a notice explains a long wait.
            Some(cluster) => with_slow_notice(&self.bar, cluster, with_transfers(&self.bar, cluster, running)).await,
        };
    }

    /// Records that the oldest item in progress has succeeded.
    fn record_success(&self) {
        self.tally.lock().in_progress.pop_front();
        self.tally.lock().succeeded += 1;
    }

    /// Removes the oldest item in progress, and passes its label and the error to `fail`.
    fn record_failure(&self, mut error: CommandError, transfer_client: Option<&Cluster>) {
        let label = self.tally.lock().in_progress.pop_front().unwrap_or_default();
        if let Some(cluster) = transfer_client {
            error = explain_timeout(cluster, error);
        }
        self.fail(label, error);
    }

    /// Runs `work`, and prints the summary if a signal cancels it.
    pub async fn with_interrupt_summary<T>(&self, work: impl Future<Output = T>) -> T {
        *RUNNING.lock() = Some(self.clone());
        let _on_cancel = SummarizeOnDrop;
        let output = work.await;
        *RUNNING.lock() = None;
        self.bar.finish_and_clear();
        output
    }

    /// Raises the number of successes to at least `count`. Sharing commands count this way, because one image can be
    /// reported both for users and for links.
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

    /// Makes the command fail once the batch has finished. Only one error is kept, so an earlier one is printed now,
    /// unless it has the same message.
    pub fn defer(&self, error: CommandError) {
        let message = error.message.clone();
        let earlier = self.tally.lock().deferred.replace(error);
        if let Some(earlier) = earlier
            && earlier.message != message
        {
            self.print_error(&earlier);
        }
    }

    /// Reports a failed item. If the batch has only one item, the error is left for [`Self::finish`] to return.
    pub fn fail(&self, label: String, error: CommandError) {
        if !self.is_single() {
            self.print_error(&error);
        }
        self.tally.lock().failures.push(FailedItem { label, error });
    }

    /// Replaces the errors of the latest failures, which were reported before their exit codes were known.
    /// They are paired by position: the last of `errors` belongs to the last failure.
    pub fn refine_failures(&self, errors: Vec<CommandError>) {
        let mut tally = self.tally.lock();
        let newest_first = tally.failures.iter_mut().rev();
        for (failure, error) in newest_first.zip(errors.into_iter().rev()) {
            failure.error = error;
        }
    }

    /// Whether the batch has at most one item. That item can still fail more than once: see [`Self::without_total`].
    fn is_single(&self) -> bool {
        self.total <= 1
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
        let items_result = self.announce_success_or_fail(tally);
        let Some(deferred) = deferred else { return items_result };

        // Only the deferred error is returned, so an error about the items must be printed here.
        if let Err(error) = &items_result {
            self.print_error(error);
        }
        Err(deferred)
    }

    /// Prints the summary if all items succeeded. Otherwise, returns the summary as an error.
    fn announce_success_or_fail(&self, mut tally: Tally) -> Result<(), CommandError> {
        if self.is_single() && tally.failures.len() == 1 {
            return Err(tally.failures.remove(0).error);
        }
        if !tally.failures.is_empty() {
            return Err(self.failure_summary(tally));
        }
        if tally.succeeded > 1 {
            notify(self.describe(&tally));
        }
        Ok(())
    }

    /// Combines the failures into one error. `tally` must have at least one failure.
    fn failure_summary(&self, tally: Tally) -> CommandError {
        let first_exit = tally.failures[0].error.exit;
        let have_same_exit = tally.failures.iter().all(|failure| failure.error.exit == first_exit);
        let exit = if tally.succeeded == 0 && have_same_exit { first_exit } else { CliExitCode::Failure };
        let mut summary = CommandError::new(exit, self.describe(&tally));
        // The summary includes the individual errors in two cases: a program that parses JSON reads only the last line,
        // and in a batch of one item, `fail` has not printed them.
        if self.is_json || self.is_single() {
            summary.causes = tally.failures.into_iter().filter_map(|failure| failure.error.message).collect();
        }
        summary
    }

    fn describe(&self, tally: &Tally) -> String {
        let Batch { verb, noun, total, .. } = *self;
        let succeeded = tally.succeeded;
        let mut text = if !self.shows_total {
            // Only batches of images omit the total, so the singular of `noun` is known.
            format!("{verb} {}", pluralize(succeeded as u64, "image", noun))
        } else if succeeded == total {
            format!("{verb} all {total} {noun}")
        } else {
            format!("{verb} {succeeded} of {total} {noun}")
        };
        if !tally.failures.is_empty() {
            let labels: BTreeSet<String> = tally.failures.iter().map(|failure| failure.label.clone()).collect();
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

/// Prints the summary if [`Batch::with_interrupt_summary`] is cancelled. After a normal end, [`RUNNING`] is empty and
/// nothing is printed.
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
        // A batch without a total does not use `run`, so the items in progress are not known by name.
        // Four is `MAX_UNREPORTED`, the most items that `run_in_order` runs at once.
        let caveat = if batch.shows_total { "" } else { "; up to four more were in progress" };
        notify(format!("interrupted: {summary}{caveat}"));
    }
}

/// Joins the first few names, and counts the others.
pub fn list_names(names: &[String]) -> String {
    let (listed, others) = names.split_at(names.len().min(MAX_LISTED_NAMES));
    let listed = listed.join(", ").replace(char::is_control, "?");
    if others.is_empty() { listed } else { format!("{listed} and {} more", others.len()) }
}
