//! Batch execution: runs a command on multiple images with bounded concurrency and a progress bar, then reports all
//! failures.

use std::cell::OnceCell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use image_cloud_client::Cluster;
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::Value;
use tokio::time::timeout;

use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, json_line, print_line, print_values};
use crate::support::progress::{explain_timeout, progress_line, show_count, with_slow_notice, with_transfers};
use crate::support::report::{Report, Reporter, notify};

/// For work without transfers: enough to keep the processors busy while bounding memory use.
const MAX_CONCURRENT_IMAGES: usize = 4;

/// How often a batch checks whether the link has room for another image.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `work` for each item and prints its report as it completes. `verb` is the verb for the summary, e.g.
/// "encrypted".
///
/// # Errors
/// See [`BatchOutcome::summarize`].
pub async fn run_each<'a, T, F>(
    items: &'a [T],
    verb: &str,
    reporter: Reporter,
    work: impl Fn(&'a T) -> F,
) -> Result<(), CommandError>
where
    F: Future<Output = Result<Report, CommandError>>,
{
    print_each(items, verb, reporter, (&progress_line(), None), work).await
}

/// Like [`run_each`], for work that transfers images. It shows the transferred bytes, and starts an item only when the
/// link has room, so that its wait does not count against `--timeout`.
pub async fn transfer_each<'a, T>(
    items: &'a [T],
    verb: &str,
    reporter: Reporter,
    cluster: &Cluster,
    work: impl AsyncFn(&'a T) -> Result<Report, CommandError>,
) -> Result<(), CommandError> {
    let bar = progress_line();
    let work = async |item| work(item).await.map_err(|error| explain_timeout(cluster, error));
    let batch = with_transfers(&bar, cluster, Box::pin(print_each(items, verb, reporter, (&bar, Some(cluster)), work)));
    if items.len() == 1 { with_slow_notice(&bar, cluster, batch).await } else { batch.await }
}

/// A batch's progress line, and the client whose link sets its pace.
type BatchContext<'a> = (&'a ProgressBar, Option<&'a Cluster>);

async fn print_each<'a, T, F>(
    items: &'a [T],
    verb: &str,
    reporter: Reporter,
    context: BatchContext<'_>,
    work: impl Fn(&'a T) -> F,
) -> Result<(), CommandError>
where
    F: Future<Output = Result<Report, CommandError>>,
{
    let print_error = OnceCell::new();
    let print = |report: &Report| {
        if let Err(error) = reporter.print(report) {
            print_error.get_or_init(|| error);
        }
    };
    let mut outcome = run_paced(items, context, work, print).await;
    outcome.results.retain(|report| !report.is_skipped());
    print_error.into_inner().map_or_else(|| outcome.summarize(verb, "images"), Err)
}

/// The results and failures of a batch.
pub struct BatchOutcome<R> {
    /// Successful results, in input order.
    pub results: Vec<R>,
    failures: Vec<CommandError>,
}

/// Calls `work` for each item, and `on_result` for each result as it completes.
pub async fn run_batch<'a, T, R, F>(
    items: &'a [T],
    work: impl Fn(&'a T) -> F,
    on_result: impl Fn(&R),
) -> BatchOutcome<R>
where
    F: Future<Output = Result<R, CommandError>>,
{
    run_paced(items, (&progress_line(), None), work, on_result).await
}

async fn run_paced<'a, T, R, F>(
    items: &'a [T],
    (bar, cluster): BatchContext<'_>,
    work: impl Fn(&'a T) -> F,
    on_result: impl Fn(&R),
) -> BatchOutcome<R>
where
    F: Future<Output = Result<R, CommandError>>,
{
    let work = &work;
    let mut tasks = items.iter().enumerate().map(async |(index, item)| (index, work(item).await));
    let (mut running, mut results, mut failures) = (FuturesUnordered::new(), Vec::new(), Vec::new());
    show_count(bar, 0, items.len());
    while results.len() + failures.len() < items.len() {
        let limit = cluster.map_or(MAX_CONCURRENT_IMAGES, Cluster::batch_size);
        let has_room = running.is_empty() || cluster.is_none_or(|cluster| cluster.link_status().has_room);
        let finished = if has_room
            && running.len() < limit
            && let Some(task) = tasks.next()
        {
            // The first poll lets the item claim its room.
            running.push(task);
            running.next().now_or_never()
        } else {
            timeout(ROOM_CHECK_INTERVAL, running.next()).await.ok()
        };
        let Some((index, result)) = finished.flatten() else { continue };
        match result {
            Ok(result) => {
                bar.suspend(|| on_result(&result));
                results.push((index, result));
            }
            Err(error) => failures.push((index, error)),
        }
        show_count(bar, results.len() + failures.len(), items.len());
    }
    bar.finish_and_clear();
    BatchOutcome { results: sort_by_index(results), failures: sort_by_index(failures) }
}

fn sort_by_index<T>(mut indexed: Vec<(usize, T)>) -> Vec<T> {
    indexed.sort_by_key(|(index, _)| *index);
    indexed.into_iter().map(|(_, item)| item).collect()
}

impl<R> BatchOutcome<R> {
    /// Prints a summary, e.g. "encrypted all 3 images". Prints nothing for a single item.
    ///
    /// # Errors
    /// Lists the failed items with their errors. If all items failed with the same exit code, that code is used.
    pub fn summarize(mut self, verb: &str, noun: &str) -> Result<(), CommandError> {
        let (succeeded, total) = (self.results.len(), self.results.len() + self.failures.len());
        if total == 1 {
            return self.failures.pop().map_or(Ok(()), Err);
        }
        let Some(first) = self.failures.first() else {
            eprintln!("{verb} all {succeeded} {noun}");
            return Ok(());
        };
        let has_common_exit_code = succeeded == 0 && self.failures.iter().all(|error| error.exit == first.exit);
        let exit = if has_common_exit_code { first.exit } else { CliExitCode::Failure };
        let text = format!("{verb} {succeeded} of {total} {noun}; {} failed", self.failures.len());
        let causes = self.failures.into_iter().filter_map(|error| error.message).collect();
        Err(CommandError { causes, ..CommandError::new(exit, text) })
    }
}

/// Calls `work` for each image. With multiple images, errors are prefixed with the path.
pub async fn run_per_image<'a, A>(
    paths: &'a [PathBuf],
    work: impl AsyncFn(&'a Path) -> Result<A, CommandError>,
    on_result: impl Fn(&(&'a Path, A)),
) -> BatchOutcome<(&'a Path, A)> {
    let run_one = async |path: &'a PathBuf| match work(path).await {
        Ok(value) => Ok((path.as_path(), value)),
        Err(error) if paths.len() == 1 => Err(error),
        Err(error) => Err(error.with_path(path)),
    };
    run_batch(paths, run_one, on_result).await
}

impl<'a, A> BatchOutcome<(&'a Path, A)> {
    /// Applies `transform` to each successful result.
    pub fn map<B>(self, transform: impl Fn(A) -> B) -> BatchOutcome<(&'a Path, B)> {
        let results = self.results.into_iter().map(|(path, value)| (path, transform(value))).collect();
        BatchOutcome { results, failures: self.failures }
    }
}

impl<A: Serialize> BatchOutcome<(&Path, A)> {
    /// Prints each result as a line of JSON. With multiple images, each line includes the file name.
    ///
    /// # Errors
    /// See [`summarize`](Self::summarize).
    pub fn print_json(self, verb: &str) -> Result<(), CommandError> {
        let is_single = self.results.len() + self.failures.len() == 1;
        for (path, value) in &self.results {
            let line = match serde_json::to_value(value) {
                Ok(Value::Object(mut fields)) if !is_single => {
                    fields.insert("file".to_owned(), path.to_string_lossy().into());
                    json_line(&fields)?
                }
                _ => json_line(value)?,
            };
            print_line(&line)?;
        }
        self.summarize(verb, "images")
    }
}

/// Calls `work` for each image and prints either the JSON value or the human-readable line it returns. `verb` is the
/// verb for the summary.
///
/// # Errors
/// See [`BatchOutcome::summarize`].
pub async fn run_and_print<'a, A: Serialize>(
    paths: &'a [PathBuf],
    verb: &str,
    format: OutputFormat,
    work: impl AsyncFn(&'a Path) -> Result<(A, String), CommandError>,
) -> Result<(), CommandError> {
    let on_result = |(path, (_, line)): &(&Path, (A, String))| match paths {
        _ if format == OutputFormat::Json => {}
        [_] => notify(line),
        _ => notify(format!("{}: {line}", path.display())),
    };
    let outcome = run_per_image(paths, work, on_result).await.map(|(value, _)| value);
    if format == OutputFormat::Json { outcome.print_json(verb) } else { outcome.summarize(verb, "images") }
}

/// Calls `work` for each image and prints each result as a table or a line of JSON.
///
/// # Errors
/// See [`BatchOutcome::summarize`].
pub async fn run_and_print_values<'a, A: Serialize>(
    paths: &'a [PathBuf],
    verb: &str,
    format: OutputFormat,
    work: impl AsyncFn(&'a Path) -> Result<A, CommandError>,
) -> Result<(), CommandError> {
    let outcome = run_per_image(paths, work, |_| ()).await;
    if format == OutputFormat::Json {
        return outcome.print_json(verb);
    }
    for (path, values) in &outcome.results {
        if paths.len() > 1 {
            print_line(&path.to_string_lossy())?;
        }
        print_values(values, format)?;
    }
    outcome.summarize(verb, "images")
}
