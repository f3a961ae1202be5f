//! Progress output during a run: a progress bar on a terminal, plain lines otherwise. Both go to stderr, leaving stdout
//! for results.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use image_cloud_base::cli::fit_terminal;
use image_cloud_base::diagnostic;
use image_cloud_base::terminal::{StandardStream, accepts_escape_codes};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::queued_terminal::QueuedTerminal;

/// How often the bar is redrawn at most. This is the default of `indicatif`.
const FRAMES_PER_SECOND: u8 = 20;

/// Whether to draw the progress bar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProgressBarVisibility {
    /// Draw it if stderr is a terminal.
    Shown,
    /// Never draw it.
    Hidden,
}

/// The progress bar and the status lines above it.
#[derive(Clone, Debug)]
pub(crate) struct ProgressDisplay {
    bar: ProgressBar,
    /// The bar first appears with [`Self::show`]. Until then, other code can print without leaving a dead bar behind.
    has_appeared: Arc<AtomicBool>,
    /// The duration of a timed run, whose bar shows time instead of requests.
    duration: Option<Duration>,
}

impl ProgressDisplay {
    /// Creates a progress bar for `total` requests.
    pub fn new(total: u64, visibility: ProgressBarVisibility) -> ProgressDisplay {
        Self::with_length(total, None, visibility)
    }

    /// Creates a progress bar for a run that sends requests for `duration`.
    pub fn timed(duration: Duration, visibility: ProgressBarVisibility) -> ProgressDisplay {
        Self::with_length(duration.as_millis() as u64, Some(duration), visibility)
    }

    /// `length` is the position of a full bar: milliseconds in a timed run, and requests otherwise.
    fn with_length(length: u64, duration: Option<Duration>, visibility: ProgressBarVisibility) -> ProgressDisplay {
        let is_drawn = visibility == ProgressBarVisibility::Shown && accepts_escape_codes(StandardStream::Stderr);
        let target = if is_drawn {
            ProgressDrawTarget::term_like_with_hz(Box::new(QueuedTerminal::default()), FRAMES_PER_SECOND)
        } else {
            ProgressDrawTarget::hidden()
        };
        let bar = ProgressBar::with_draw_target(Some(length), target);
        let template =
            if duration.is_some() { "{bar:12} {prefix}  {wide_msg}" } else { "{bar:12} {pos}/{len}  {wide_msg}" };
        bar.set_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()));
        ProgressDisplay { bar, has_appeared: Arc::default(), duration }
    }

    /// Marks the start of the load, from which a timed run's progress is measured.
    pub fn start_clock(&self) {
        self.bar.reset_elapsed();
    }

    /// Prints a line, above the bar if there is one.
    pub fn println(&self, text: &str) {
        let print = || diagnostic!("{}", fit_terminal(text.trim_end()));
        if self.has_appeared.load(Ordering::Relaxed) {
            self.bar.suspend(print);
        } else {
            print();
        }
    }

    /// Updates the bar for `done` completed requests and shows `message` next to it.
    pub fn show(&self, done: u64, message: String) {
        self.has_appeared.store(true, Ordering::Relaxed);
        match self.duration {
            None => self.bar.set_position(done),
            Some(duration) => {
                let elapsed = self.bar.elapsed();
                self.bar.set_position(elapsed.min(duration).as_millis() as u64);
                let prefix = if elapsed < duration {
                    format!("{}/{} s  {done} done", elapsed.as_secs(), duration.as_secs_f64())
                } else {
                    format!("finishing  {done} done")
                };
                self.bar.set_prefix(prefix);
            }
        }
        self.bar.set_message(message);
    }

    /// Estimates how long the remaining requests will take. Returns `None` for a timed run or a short one.
    pub(crate) fn time_left(&self, elapsed: Duration, done: u64) -> Option<Duration> {
        /// An earlier estimate would be wrong: connections on a slow link take a few seconds to reach their speed.
        const MIN_ELAPSED: Duration = Duration::from_secs(10);
        /// Shorter runs, such as the default demo, use the space beside the bar for the nodes' states instead.
        const MIN_TOTAL: Duration = Duration::from_secs(60);

        if self.duration.is_some() || elapsed < MIN_ELAPSED {
            return None;
        }
        let total_requests = self.bar.length()?;
        let total_seconds = elapsed.as_secs_f64() * total_requests as f64 / done as f64;
        // If no request has completed yet, the division above was by zero, and the conversion fails.
        let total_time = Duration::try_from_secs_f64(total_seconds).ok()?;
        if total_time > MIN_TOTAL { Some(total_time.saturating_sub(elapsed)) } else { None }
    }

    pub(crate) fn is_visible(&self) -> bool {
        !self.bar.is_hidden()
    }

    pub fn end(&self) {
        self.bar.finish_and_clear();
    }
}

/// Measures requests per second over a sliding window of one second.
#[derive(Debug, Default)]
pub(crate) struct RequestRateMeter {
    samples: VecDeque<ProgressSample>,
}

#[derive(Debug)]
struct ProgressSample {
    elapsed: Duration,
    done: u64,
}

impl RequestRateMeter {
    const WINDOW: Duration = Duration::from_secs(1);

    /// Records that `done` requests have completed by `elapsed`, and returns the current rate.
    pub fn record(&mut self, elapsed: Duration, done: u64) -> f64 {
        self.samples.push_back(ProgressSample { elapsed, done });
        // Keep one sample that is at least a window old, so that the samples span the full window.
        while let Some(second_oldest) = self.samples.get(1)
            && elapsed.saturating_sub(second_oldest.elapsed) >= Self::WINDOW
        {
            self.samples.pop_front();
        }
        let oldest = &self.samples[0];
        let seconds = elapsed.saturating_sub(oldest.elapsed).as_secs_f64();
        if seconds > 0.0 { done.saturating_sub(oldest.done) as f64 / seconds } else { 0.0 }
    }
}

#[cfg(test)]
mod test_fixtures;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_covers_last_second_and_decays_to_zero() {
        let mut rate = RequestRateMeter::default();
        let rates: Vec<f64> =
            (0..=20u64).map(|tick| rate.record(Duration::from_millis(tick * 100), tick.min(10) * 5)).collect();
        assert_eq!((rates[0], rates[5], rates[10]), (0.0, 50.0, 50.0));
        assert_eq!((rates[15], rates[20]), (25.0, 0.0));
    }

    #[test]
    fn only_a_long_run_shows_the_time_left() {
        let (progress, seconds) = (ProgressDisplay::new(1000, ProgressBarVisibility::Hidden), Duration::from_secs);
        let left =
            [(1, 1), (10, 0), (10, 500), (10, 10)].map(|(elapsed, done)| progress.time_left(seconds(elapsed), done));
        assert_eq!(left, [None, None, None, Some(seconds(990))]);
    }

    #[test]
    fn bar_counts_requests_or_in_a_timed_run_the_time() {
        let counted = ProgressDisplay::new(90, ProgressBarVisibility::Hidden);
        counted.show(7, "status".to_owned());
        assert_eq!((counted.bar.position(), counted.bar.length()), (7, Some(90)));
        assert_eq!(counted.bar.message(), "status");

        let mut timed = ProgressDisplay::timed(Duration::from_secs(900), ProgressBarVisibility::Hidden);
        timed.bar = timed.bar.with_elapsed(Duration::from_secs(3));
        timed.show(7, String::new());
        assert_eq!(timed.bar.length(), Some(900_000));
        assert_eq!(timed.bar.prefix(), format!("{}/900 s  7 done", timed.bar.position() / 1000));
        assert_eq!(timed.time_left(Duration::from_secs(20), 7), None);

        timed.duration = Some(Duration::from_secs(2));
        timed.show(8, String::new());
        assert_eq!(timed.bar.position(), 2000);
        assert_eq!(timed.bar.prefix(), "finishing  8 done");
    }
}
