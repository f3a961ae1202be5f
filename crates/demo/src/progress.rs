//! What the user sees while the run goes on: a progress bar on a terminal, otherwise lines. Both go to standard error, because they are not
//! results.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Whether to draw a progress bar. Without a terminal there is none in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bar {
    /// Draw it if there is a terminal.
    Shown,
    /// Never draw it.
    Hidden,
}

/// The progress bar and the lines above it.
#[derive(Clone, Debug)]
pub struct Progress {
    bar: ProgressBar,
}

impl Progress {
    /// Makes a bar for `total` requests.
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

    /// Moves the bar to `done` requests and shows `message` beside it.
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

    /// Adds a sample, `done` requests at the time `at`, and returns the rate.
    pub fn look(&mut self, at: Duration, done: u64) -> f64 {
        self.samples.push_back((at, done));
        // Keep one sample that is at least a window old, so that the samples cover the whole window.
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
