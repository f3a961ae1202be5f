//! Runs and displays a batch, which is one command applied to several items, such as images.
//!
//! A progress bar counts the items, and each failure is printed as it happens. A summary follows at the end, even after
//! Ctrl-C. A batch of one item has no summary: that item's error becomes the command's error.
//!
//! Most commands pass their items to [`Batch::run`], which records one result per item. `share` and `album` run their
//! images themselves, and record the results with [`Batch::raise_success_count_to`] and [`Batch::fail`].
//! Either way, [`Batch::finish`] ends the batch.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;

use image_cloud_base::diagnostic;
use image_cloud_client::Cluster;
use image_cloud_protocol::units::format::{list_names, pluralize};
use image_cloud_sharing::batch::{Turn, run_in_order};
use indicatif::ProgressBar;
use parking_lot::Mutex;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::OutputFormat;
use crate::support::progress::{explain_timeout, progress_line, show_count, with_slow_notice, with_transfers};
use crate::support::report::notify;

/// Lets the signal handler print the summary of the batch that it interrupts.
static RUNNING_BATCH: Mutex<Option<Batch>> = Mutex::new(None);

/// Runs the items of one batch and tallies their results. Clones share the progress bar and the results.
#[derive(Clone)]
pub struct Batch {
    /// The words of the summary, as in "encrypted all 3 images".
    verb: &'static str,
    noun: &'static str,
    total: usize,
    /// The indexes of the items that may wait for a pipe.
    pub pipes: BTreeSet<usize>,
    counting: Counting,
    is_json: bool,
    /// The command's `--user`, which is added to the commands that hints suggest.
    user: Option<String>,
    pub bar: ProgressBar,
    tally: Arc<Mutex<Tally>>,
}

/// How the results of a batch are counted.
#[derive(Clone, Copy)]
enum Counting {
    /// Each item has exactly one result, so the summary can say "3 of 5 images".
    PerItem,
    /// The command counts the images itself. Its count is not comparable to the total, so the summary says "3 images".
    ByCommand,
}

#[derive(Default)]
struct Tally {
    succeeded: usize,
    skipped: usize,
    failures: Vec<FailedItem>,
    /// The labels of the items that have started but are not reported yet, oldest first.
    in_progress: VecDeque<String>,
    /// An error that stops no item, but fails the command, such as a closed output.
    deferred_error: Option<CommandError>,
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
            pipes: BTreeSet::new(),
            counting: Counting::PerItem,
            is_json: target.is_json,
            user: target.user.clone(),
            bar: progress_line(),
            tally: Arc::default(),
        }
    }

    /// Returns a clone whose summary omits the total, for commands that do not have exactly one result per item:
    /// - `share` can send one image both to users and to share links, and can succeed for some and fail for others.
    /// - `album` also sends the images that were added earlier, which are not items of this batch.
    pub fn without_total(&self) -> Batch {
        Batch { counting: Counting::ByCommand, ..self.clone() }
    }

    /// Calls `work` for each item, and reports the results in the order of `items`. `show` prints a successful result,
    /// and `label` names an item in the summary.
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
        show: impl FnMut(&'a T, R) -> Result<(), CommandError>,
    ) {
        let never_skipping = async |item: &'a T, turn| work(item, turn).await.map(Some);
        self.run_or_skip(items, label, transfer_client, never_skipping, show).await;
    }

    /// Like [`run`](Self::run), but `work` may return `None`, which leaves the item out of the summary.
    pub async fn run_or_skip<'a, T, R>(
        &self,
        items: &'a [T],
        label: impl Fn(&T) -> String,
        transfer_client: Option<&Cluster>,
        work: impl AsyncFn(&'a T, Turn) -> Result<Option<R>, CommandError>,
        mut show: impl FnMut(&'a T, R) -> Result<(), CommandError>,
    ) {
        show_count(&self.bar, 0, items.len());
        let all_items = run_in_order(
            items.len(),
            transfer_client,
            |index| self.pipes.contains(&index),
            // Starts an item.
            |index, turn| {
                self.tally.lock().in_progress.push_back(label(&items[index]));
                Box::pin(work(&items[index], turn))
            },
            // Reports the result of the oldest item in progress. A failure does not stop the batch.
            |index, result| {
                match result {
                    Ok(None) => self.record_oldest_as_skipped(),
                    Ok(Some(value)) => {
                        self.record_oldest_as_succeeded();
                        self.print(|| show(&items[index], value));
                    }
                    Err(error) => self.record_oldest_as_failed(error, transfer_client),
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
            Some(cluster) => {
                let showing_transfers = with_transfers(&self.bar, cluster, running);
                with_slow_notice(&self.bar, cluster, showing_transfers).await
            }
        };
    }

    fn record_oldest_as_succeeded(&self) {
        self.tally.lock().in_progress.pop_front();
        self.tally.lock().succeeded += 1;
    }

    fn record_oldest_as_skipped(&self) {
        self.tally.lock().in_progress.pop_front();
        self.tally.lock().skipped += 1;
    }

    fn record_oldest_as_failed(&self, mut error: CommandError, transfer_client: Option<&Cluster>) {
        let label = self.tally.lock().in_progress.pop_front().unwrap_or_default();
        if let Some(cluster) = transfer_client {
            error = explain_timeout(cluster, error);
        }
        self.fail(label, error);
    }

    /// Runs `work`, and prints the summary if a signal cancels it.
    pub async fn with_interrupt_summary<T>(&self, work: impl Future<Output = T>) -> T {
        *RUNNING_BATCH.lock() = Some(self.clone());
        let _summary_guard = SummarizeOnDrop;
        let output = work.await;
        // The work was not cancelled. Remove the batch, so that the guard finds nothing to summarize.
        *RUNNING_BATCH.lock() = None;
        self.bar.finish_and_clear();
        output
    }

    /// Raises the number of successes to at least `count`. `share` has one count for users and one for each share link.
    /// Adding them up would count an image several times, so the highest count is used.
    pub fn raise_success_count_to(&self, count: usize) {
        let mut tally = self.tally.lock();
        tally.succeeded = tally.succeeded.max(count);
    }

    /// Keeps the summary from claiming successes that turned out to achieve nothing.
    pub fn clear_success_count(&self) {
        self.tally.lock().succeeded = 0;
    }

    /// Prints above the progress bar. If printing fails, the batch continues, and the command fails at the end.
    pub fn print(&self, print: impl FnOnce() -> Result<(), CommandError>) {
        if let Err(error) = self.bar.suspend(print) {
            self.defer_error(error);
        }
    }

    /// Makes the command fail once the batch has finished. Only one error is kept, so an earlier one is printed now,
    /// unless it has the same message.
    pub fn defer_error(&self, error: CommandError) {
        let message = error.message.clone();
        let earlier = self.tally.lock().deferred_error.replace(error);
        if let Some(earlier) = earlier
            && earlier.message != message
        {
            self.print_error(&earlier);
        }
    }

    /// Records a failed item and prints its error. In a batch of one item, [`Self::finish`] returns the error instead.
    pub fn fail(&self, label: String, error: CommandError) {
        if !self.has_at_most_one_item() {
            self.print_error(&error);
        }
        self.tally.lock().failures.push(FailedItem { label, error });
    }

    /// Replaces the errors of the last `errors.len()` failures with `errors`, in the same order.
    ///
    /// `share` and `album` learn the exit codes of failed images only at the end. They pass a generic error to
    /// [`Self::fail`] first, and the real errors to this method later.
    pub fn replace_latest_errors(&self, errors: Vec<CommandError>) {
        let mut tally = self.tally.lock();
        let newest_first = tally.failures.iter_mut().rev();
        for (failure, error) in newest_first.zip(errors.into_iter().rev()) {
            failure.error = error;
        }
    }

    fn has_at_most_one_item(&self) -> bool {
        self.total <= 1
    }

    fn print_error(&self, error: &CommandError) {
        let error = error.clone().with_user_flag(self.user.as_deref());
        if let Some(text) = error.render(OutputFormat::Table) {
            self.bar.suspend(|| diagnostic!("{text}"));
        }
    }

    /// Prints the summary, unless there is only one item.
    ///
    /// # Errors
    /// Fails if an item failed or an error was deferred.
    pub fn finish(&self) -> Result<(), CommandError> {
        let mut tally = std::mem::take(&mut *self.tally.lock());
        let deferred_error = tally.deferred_error.take();
        let items_result = self.summarize_items(tally);
        let Some(deferred_error) = deferred_error else { return items_result };

        // Only the deferred error is returned, so an error about the items must be printed here.
        if let Err(error) = &items_result {
            self.print_error(error);
        }
        Err(deferred_error)
    }

    /// Prints the summary if all items succeeded. Otherwise, returns one error that covers all failures.
    fn summarize_items(&self, mut tally: Tally) -> Result<(), CommandError> {
        // A lone error needs no summary. With `Counting::ByCommand`, even one item can have several failures.
        // If skipping has left one item, its error is already printed, but JSON output still needs it.
        let item_count = if self.is_json { self.total - tally.skipped } else { self.total };
        if item_count <= 1 && tally.failures.len() == 1 {
            return Err(tally.failures.remove(0).error);
        }
        if !tally.failures.is_empty() {
            return Err(self.combine_failures(tally));
        }
        if tally.succeeded > 1 {
            notify(self.summary_text(&tally));
        }
        Ok(())
    }

    /// Returns the summary as an error. `tally` must have at least one failure.
    fn combine_failures(&self, tally: Tally) -> CommandError {
        let first_exit = tally.failures[0].error.exit;
        let have_same_exit = tally.failures.iter().all(|failure| failure.error.exit == first_exit);
        let exit = if tally.succeeded == 0 && have_same_exit { first_exit } else { CliExitCode::Failure };
        let mut summary = CommandError::new(exit, self.summary_text(&tally));
        // The summary includes the individual errors in two cases: a program that parses JSON reads only the last line,
        // and in a batch of one item, `fail` has not printed them.
        if self.is_json || self.has_at_most_one_item() {
            summary.causes = tally.failures.into_iter().filter_map(|failure| failure.error.message).collect();
        }
        summary
    }

    fn summary_text(&self, tally: &Tally) -> String {
        let Batch { verb, noun, .. } = *self;
        let total = self.total - tally.skipped;
        let succeeded = tally.succeeded;
        let mut text = match self.counting {
            Counting::PerItem if succeeded == total => format!("{verb} all {total} {noun}"),
            Counting::PerItem => format!("{verb} {succeeded} of {total} {noun}"),
            Counting::ByCommand => format!("{verb} {}", pluralize(succeeded as u64, "image", noun)),
        };
        if !tally.failures.is_empty() {
            let unique_labels: BTreeSet<String> = tally.failures.iter().map(|failure| failure.label.clone()).collect();
            let labels = Vec::from_iter(unique_labels);
            text += &format!("; {} failed ({})", labels.len(), list_names(&labels));
        }
        if !tally.in_progress.is_empty() {
            let labels = Vec::from(tally.in_progress.clone());
            text += &format!("; the outcome is unknown for {}", list_names(&labels));
        }
        text
    }
}

/// Prints the summary of the [`RUNNING_BATCH`], if any. Cancelling a future drops its locals, including this guard.
struct SummarizeOnDrop;

impl Drop for SummarizeOnDrop {
    fn drop(&mut self) {
        summarize_interrupted_batch();
    }
}

/// Prints how far the running batch has come, if there is one.
pub fn summarize_interrupted_batch() {
    let Some(batch) = RUNNING_BATCH.lock().take() else { return };
    batch.bar.finish_and_clear();
    if batch.total != 1 {
        let summary = batch.summary_text(&batch.tally.lock());
        let caveat = match batch.counting {
            Counting::PerItem => "",
            // The command does not record which images it has started, so the summary cannot name them. Only the limit
            // is known: `run_in_order` runs at most four at once.
            Counting::ByCommand => "; up to four more were in progress",
        };
        notify(format!("interrupted: {summary}{caveat}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch_with_failures(exits: &[CliExitCode]) -> Batch {
        let batch = Batch::new("opened", "images", 9, &ClusterConnectionArguments::default());
        for (index, exit) in exits.iter().enumerate() {
            batch.fail(index.to_string(), CommandError::silent(*exit));
        }
        batch
    }

    #[test]
    fn summary_attributes_each_outcome_to_the_oldest_item() {
        let batch = batch_with_failures(&[]);
        batch.tally.lock().in_progress.extend(["a", "b", "c", "d", "e", "f"].map(str::to_owned));
        batch.record_oldest_as_succeeded();
        batch.record_oldest_as_skipped();
        batch.record_oldest_as_failed(CommandError::silent(CliExitCode::Denied), None);
        batch.record_oldest_as_succeeded();
        let summary = batch.finish().unwrap_err().message.unwrap();
        assert_eq!(summary, "opened 2 of 8 images; 1 failed (c); the outcome is unknown for e, f");
    }

    #[test]
    fn different_failures_exit_with_the_general_code() {
        let batch = batch_with_failures(&[CliExitCode::Denied, CliExitCode::Corrupt]);
        assert_eq!(batch.finish().unwrap_err().exit, CliExitCode::Failure);
    }

    #[test]
    fn only_the_latest_errors_are_replaced() {
        let batch = batch_with_failures(&[CliExitCode::Usage; 3]);
        batch.replace_latest_errors([CliExitCode::Denied, CliExitCode::Corrupt].map(CommandError::silent).into());
        let exits: Vec<_> = batch.tally.lock().failures.iter().map(|failure| failure.error.exit).collect();
        assert_eq!(exits, [CliExitCode::Usage, CliExitCode::Denied, CliExitCode::Corrupt]);
    }

    #[test]
    fn names_after_the_fifth_are_counted() {
        let names = ["a", "b", "c", "d", "e", "f", "g"].map(str::to_owned);
        assert_eq!(list_names(&names[..5]), "a, b, c, d, e");
        assert_eq!(list_names(&names), "a, b, c, d, e and 2 more");
    }
}
