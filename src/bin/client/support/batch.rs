//! Batch execution: runs a command on multiple images with bounded concurrency and a progress bar, then reports all
//! failures.

use std::path::{Path, PathBuf};

use futures::{StreamExt, stream};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::Value;

use crate::support::exit::{CommandError, Exit};
use crate::support::output::{Format, json_line, print_line, print_values};

/// Enough to keep a cluster busy while bounding memory use.
const PICTURES_AT_ONCE: usize = 4;

/// Calls `work` for each item and prints the line it returns. `done` is the verb for the summary, e.g. "encrypted".
///
/// # Errors
/// See [`Outcome::summary`].
pub async fn each<'a, T, F>(all: &'a [T], done: &str, work: impl Fn(&'a T) -> F) -> Result<(), CommandError>
where
    F: Future<Output = Result<String, CommandError>>,
{
    collect(all, work, |line| eprintln!("{line}")).await.summary(done, "pictures")
}

/// The results and failures of a batch.
pub struct Outcome<R> {
    /// Successful results, in input order.
    pub results: Vec<R>,
    failures: Vec<CommandError>,
}

/// Calls `work` for each item, and `show` for each result as it completes.
pub async fn collect<'a, T, R, F>(all: &'a [T], work: impl Fn(&'a T) -> F, show: impl Fn(&R)) -> Outcome<R>
where
    F: Future<Output = Result<R, CommandError>>,
{
    // `indicatif` hides the bar when there is no terminal.
    let style =
        ProgressStyle::with_template("{bar:30} {pos} of {len}  {elapsed}").unwrap_or(ProgressStyle::default_bar());
    let bar = if all.len() == 1 { ProgressBar::hidden() } else { ProgressBar::new(all.len() as u64) }.with_style(style);
    let work = &work;
    let started = all.iter().enumerate().map(async |(place, one)| (place, work(one).await));
    let mut finished = stream::iter(started).buffer_unordered(PICTURES_AT_ONCE);
    let (mut results, mut failures) = (Vec::new(), Vec::new());
    while let Some((place, result)) = finished.next().await {
        match result {
            Ok(result) => {
                bar.suspend(|| show(&result));
                results.push((place, result));
            }
            Err(error) => failures.push((place, error)),
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    Outcome { results: in_order(results), failures: in_order(failures) }
}

fn in_order<T>(mut found: Vec<(usize, T)>) -> Vec<T> {
    found.sort_by_key(|(place, _)| *place);
    found.into_iter().map(|(_, one)| one).collect()
}

impl<R> Outcome<R> {
    /// Returns all results, or the first failure.
    pub fn all(self) -> Result<Vec<R>, CommandError> {
        self.failures.into_iter().next().map_or(Ok(self.results), Err)
    }

    /// Prints a summary, e.g. "encrypted all 3 images". Prints nothing for a single item.
    ///
    /// # Errors
    /// Lists the failed items with their errors. If all items failed with the same exit code, that code is used.
    pub fn summary(mut self, done: &str, items: &str) -> Result<(), CommandError> {
        let (succeeded, all) = (self.results.len(), self.results.len() + self.failures.len());
        if all == 1 {
            return self.failures.pop().map_or(Ok(()), Err);
        }
        let Some(first) = self.failures.first() else {
            eprintln!("{done} all {succeeded} {items}");
            return Ok(());
        };
        let is_one_reason = succeeded == 0 && self.failures.iter().all(|error| error.exit == first.exit);
        let exit = if is_one_reason { first.exit } else { Exit::Failed };
        let why: Vec<&str> = self.failures.iter().filter_map(|error| error.text.as_deref()).collect();
        let text = format!("{done} {succeeded} of {all} {items}; not these:\n  {}", why.join("\n  "));
        Err(CommandError::new(exit, text))
    }
}

/// Calls `work` for each image. With multiple images, errors are prefixed with the path.
pub async fn ask<'a, A>(
    pictures: &'a [PathBuf],
    work: impl AsyncFn(&'a Path) -> Result<A, CommandError>,
    show: impl Fn(&(&'a Path, A)),
) -> Outcome<(&'a Path, A)> {
    let ask = async |picture: &'a PathBuf| match work(picture).await {
        Ok(answer) => Ok((picture.as_path(), answer)),
        Err(error) if pictures.len() == 1 => Err(error),
        Err(error) => Err(error.about(picture)),
    };
    collect(pictures, ask, show).await
}

impl<'a, A> Outcome<(&'a Path, A)> {
    /// Applies `change` to each successful result.
    pub fn map<B>(self, change: impl Fn(A) -> B) -> Outcome<(&'a Path, B)> {
        let results = self.results.into_iter().map(|(picture, answer)| (picture, change(answer))).collect();
        Outcome { results, failures: self.failures }
    }
}

impl<A: Serialize> Outcome<(&Path, A)> {
    /// Prints each result as a line of JSON. With multiple images, each line includes the file name.
    ///
    /// # Errors
    /// See [`summary`](Self::summary).
    pub fn print_json(self, done: &str) -> Result<(), CommandError> {
        let is_one = self.results.len() + self.failures.len() == 1;
        for (picture, answer) in &self.results {
            let line = match serde_json::to_value(answer) {
                Ok(Value::Object(mut fields)) if !is_one => {
                    fields.insert("file".to_owned(), picture.to_string_lossy().into());
                    json_line(&fields)?
                }
                _ => json_line(answer)?,
            };
            print_line(&line)?;
        }
        self.summary(done, "pictures")
    }
}

/// Calls `work` for each image and prints either the JSON value or the human-readable line it returns. `done` is the
/// verb for the summary.
///
/// # Errors
/// See [`Outcome::summary`].
pub async fn answer<'a, A: Serialize>(
    pictures: &'a [PathBuf],
    done: &str,
    format: Format,
    work: impl AsyncFn(&'a Path) -> Result<(A, String), CommandError>,
) -> Result<(), CommandError> {
    let show = |(picture, (_, line)): &(&Path, (A, String))| match pictures {
        _ if format == Format::Json => {}
        [_] => eprintln!("{line}"),
        _ => eprintln!("{}: {line}", picture.display()),
    };
    let outcome = ask(pictures, work, show).await.map(|(answer, _)| answer);
    if format == Format::Json { outcome.print_json(done) } else { outcome.summary(done, "pictures") }
}

/// Calls `work` for each image and prints each result as a table or a line of JSON.
///
/// # Errors
/// See [`Outcome::summary`].
pub async fn show_values<'a, A: Serialize>(
    pictures: &'a [PathBuf],
    done: &str,
    format: Format,
    work: impl AsyncFn(&'a Path) -> Result<A, CommandError>,
) -> Result<(), CommandError> {
    let outcome = ask(pictures, work, |_| ()).await;
    if format == Format::Json {
        return outcome.print_json(done);
    }
    for (picture, values) in &outcome.results {
        if pictures.len() > 1 {
            print_line(&picture.to_string_lossy())?;
        }
        print_values(values, format)?;
    }
    outcome.summary(done, "pictures")
}
