//! Progress output during a run: a progress bar on a terminal, plain lines otherwise. Both go to stderr, leaving stdout
//! for results.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Whether to draw the progress bar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bar {
    /// Draw it if stderr is a terminal.
    Shown,
    /// Never draw it.
    Hidden,
}

/// The progress bar and the status lines above it.
#[derive(Clone, Debug)]
pub struct Progress {
    bar: ProgressBar,
}

impl Progress {
    /// Creates a progress bar for `total` requests.
    pub fn new(total: u64, wanted: Bar) -> Progress {
        let target = match wanted {
            Bar::Shown => ProgressDrawTarget::stderr(),
            Bar::Hidden => ProgressDrawTarget::hidden(),
        };
        let bar = ProgressBar::with_draw_target(Some(total), target);
        let template = "{bar:20} {pos}/{len}  {wide_msg}";
        bar.set_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()));
        Progress { bar }
    }

    /// Prints a line, above the bar if there is one.
    pub fn say(&self, text: &str) {
        self.bar.suspend(|| eprintln!("{}", text.trim_end()));
    }

    /// Sets the bar's position to `done` and shows `message` next to it.
    pub fn show(&self, done: u64, message: String) {
        self.bar.set_position(done);
        self.bar.set_message(message);
    }

    pub fn end(&self) {
        self.bar.finish_and_clear();
    }
}

/// Measures requests per second over a sliding window of one second.
#[derive(Debug, Default)]
pub struct MovingRate {
    samples: std::collections::VecDeque<(Duration, u64)>,
}

impl MovingRate {
    const WINDOW: Duration = Duration::from_secs(1);

    /// Records that `done` requests have completed by `at`, and returns the current rate.
    pub fn look(&mut self, at: Duration, done: u64) -> f64 {
        self.samples.push_back((at, done));
        // Keep one sample that is at least a window old, so that the samples span the full window.
        while self.samples.get(1).is_some_and(|(second, _)| at.saturating_sub(*second) >= Self::WINDOW) {
            self.samples.pop_front();
        }
        let (first_at, first_done) = self.samples[0];
        let seconds = at.saturating_sub(first_at).as_secs_f64();
        if seconds > 0.0 { done.saturating_sub(first_done) as f64 / seconds } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_covers_the_last_second_and_falls_to_zero_without_progress() {
        let mut rate = MovingRate::default();
        let rates: Vec<f64> =
            (0..=20u64).map(|tick| rate.look(Duration::from_millis(tick * 100), tick.min(10) * 5)).collect();
        assert_eq!((rates[0], rates[5], rates[10]), (0.0, 50.0, 50.0));
        assert_eq!((rates[15], rates[20]), (25.0, 0.0));
    }
}
