//! The figures of one measurement, which are computed alike for every system.

use std::ops::Range;
use std::time::Duration;

use crate::support::{Call, quantile};

pub struct Summary {
    /// Successful requests per second that ended within the measured period.
    pub throughput: f64,
    pub mean_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
    /// Includes the warm-up.
    pub failed: usize,
}

impl Summary {
    /// Each call's result says whether it succeeded. The latencies cover every request that ends after the warm-up,
    /// even if it fails. Selecting by the start would omit a request that waits throughout the `measured` period.
    pub fn new(calls: &[Call<bool>], measured: Range<Duration>) -> Summary {
        let successes = calls.iter().filter(|call| call.result && measured.contains(&call.finished)).count();
        let after_warm_up = calls.iter().filter(|call| call.finished >= measured.start);
        let latencies: Vec<f64> = after_warm_up.map(|call| call.latency().as_secs_f64() * 1000.0).collect();
        Summary {
            throughput: successes as f64 / (measured.end - measured.start).as_secs_f64(),
            mean_ms: latencies.iter().sum::<f64>() / latencies.len() as f64,
            p99_ms: quantile(&latencies, 0.99),
            max_ms: quantile(&latencies, 1.0),
            failed: calls.iter().filter(|call| !call.result).count(),
        }
    }

    /// Combines rounds: their median figures, but the slowest request and the failures of all.
    pub fn of_rounds(rounds: &[&Summary]) -> Summary {
        let values = |figure: fn(&Summary) -> f64| rounds.iter().map(|round| figure(round)).collect::<Vec<_>>();
        Summary {
            throughput: quantile(&values(|round| round.throughput), 0.5),
            mean_ms: quantile(&values(|round| round.mean_ms), 0.5),
            p99_ms: quantile(&values(|round| round.p99_ms), 0.5),
            max_ms: quantile(&values(|round| round.max_ms), 1.0),
            failed: rounds.iter().map(|round| round.failed).sum(),
        }
    }

    pub fn header() -> String {
        format!("  {:12}{:>8}{:>9}{:>8}{:>8}{:>8}", "", "req/s", "mean ms", "p99 ms", "max ms", "failed")
    }

    pub fn row(&self, name: &str) -> String {
        let Summary { throughput, mean_ms, p99_ms, max_ms, failed } = self;
        format!("  {name:12}{throughput:8.2}{mean_ms:9.1}{p99_ms:8.0}{max_ms:8.0}{failed:8}")
    }
}
