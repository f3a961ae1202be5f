//! Prints a warning once, and then one line per second that counts its repeats.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_protocol::units::format::pluralize;
use log::{Level, Log, Metadata, Record};
use parking_lot::Mutex;

/// The time between two lines about the same warning, long enough for a person to follow them.
const REPEAT_WINDOW: Duration = Duration::from_secs(1);

/// Bounds the memory use, while allowing for eight different warnings about each peer in a cluster of 31. Warnings
/// beyond this limit are printed every time.
const MAX_TRACKED_WARNINGS: usize = 256;

static LOGGER: OnceLock<SummarizingLogger> = OnceLock::new();

/// Sets the process's logger, which writes to `output`.
pub fn install(output: env_logger::Logger) {
    log::set_max_level(output.filter());
    let logger = LOGGER.get_or_init(|| SummarizingLogger { output, repeats: Mutex::default() });
    log::set_logger(logger).expect("logging is initialized only once");
}

/// Prints the counts that are due. Call it several times per second.
pub fn print_summaries() {
    let Some(logger) = LOGGER.get() else { return };
    let summaries = logger.repeats.lock().take_summaries(now());
    for Warning { target, text } in summaries {
        logger.output.log(&Record::builder().level(Level::Warn).target(&target).args(format_args!("{text}")).build());
    }
}

struct SummarizingLogger {
    output: env_logger::Logger,
    repeats: Mutex<RepeatCounter>,
}

impl Log for SummarizingLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.output.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        if record.level() == Level::Warn && self.output.matches(record) {
            let warning = Warning { target: record.target().to_owned(), text: record.args().to_string() };
            let is_new = self.repeats.lock().record(now(), warning);
            if !is_new {
                return;
            }
        }
        self.output.log(record);
    }

    fn flush(&self) {
        self.output.flush();
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Warning {
    target: String,
    text: String,
}

/// How often a warning has recurred since it was last printed.
struct Repeats {
    printed_at: MonotonicTime,
    count: u64,
}

impl Repeats {
    fn is_window_over(&self, now: MonotonicTime) -> bool {
        now.since(self.printed_at) >= REPEAT_WINDOW
    }

    /// Whether a whole window has passed without a repeat.
    fn has_ended(&self, now: MonotonicTime) -> bool {
        self.count == 0 && self.is_window_over(now)
    }
}

#[derive(Default)]
struct RepeatCounter {
    warnings: BTreeMap<Warning, Repeats>,
}

impl RepeatCounter {
    /// Returns `true` if the warning must be printed, and `false` if it was counted as a repeat.
    fn record(&mut self, now: MonotonicTime, warning: Warning) -> bool {
        self.warnings.retain(|_, repeats| !repeats.has_ended(now));
        if let Some(repeats) = self.warnings.get_mut(&warning) {
            repeats.count += 1;
            return false;
        }
        if self.warnings.len() < MAX_TRACKED_WARNINGS {
            self.warnings.insert(warning, Repeats { printed_at: now, count: 0 });
        }
        true
    }

    fn take_summaries(&mut self, now: MonotonicTime) -> Vec<Warning> {
        let mut summaries = Vec::new();
        for (warning, repeats) in &mut self.warnings {
            if repeats.count > 0 && repeats.is_window_over(now) {
                let without_hint = warning.text.split("; hint: ").next().unwrap_or_default();
                let text = format!("{without_hint} (repeated {})", pluralize(repeats.count, "time", "times"));
                summaries.push(Warning { target: warning.target.clone(), text });
                *repeats = Repeats { printed_at: now, count: 0 };
            }
        }
        summaries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(text: &str) -> Warning {
        Warning { target: "node".to_owned(), text: text.to_owned() }
    }

    #[test]
    fn flood_prints_one_line_per_second_and_counts_every_repeat() {
        let mut counter = RepeatCounter::default();
        let mut lines = Vec::new();
        for millis in 0..6_000 {
            let now = MonotonicTime::from_millis(millis);
            let text = match millis {
                0..1_500 | 5_000 => Some("flood; hint: wait"),
                1_500 => Some("other"),
                _ => None,
            };
            if let Some(text) = text
                && counter.record(now, warning(text))
            {
                lines.push(warning(text));
            }
            lines.extend(counter.take_summaries(now));
        }
        let expected = [
            "flood; hint: wait",
            "flood (repeated 1000 times)",
            "other",
            "flood (repeated 499 times)",
            "flood; hint: wait",
        ];
        assert_eq!(lines, expected.map(warning));
    }

    #[test]
    fn counter_has_its_full_capacity_after_the_warnings_have_ended() {
        let mut counter = RepeatCounter::default();
        for round in 0..2 {
            let now = MonotonicTime(0) + REPEAT_WINDOW * 2 * round;
            for number in 0..=MAX_TRACKED_WARNINGS {
                let text = format!("{round}/{number}");
                assert!(counter.record(now, warning(&text)));
                let is_repeat_printed = counter.record(now, warning(&text));
                assert_eq!(is_repeat_printed, number == MAX_TRACKED_WARNINGS, "{text}");
            }
            assert_eq!(counter.take_summaries(now + REPEAT_WINDOW).len(), MAX_TRACKED_WARNINGS);
        }
    }
}
