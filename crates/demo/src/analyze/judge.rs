//! Decides whether two results differ, for `demo compare` and for sweeps.
//!
//! The numbers are judged first: 12% ± 4% is different, 3% ± 4% is equal, and 3% ± 20% is inconclusive. The verdict is
//! then withheld if the way in which the results were measured could have produced it:
//!
//! | Verdict | Withheld if |
//! |---|---|
//! | A latency is lower, or equal | It omits failed requests, which are often the slowest |
//! | The throughput is equal | `--rate` may have set it, or no request succeeded |

use super::noise::Estimate;
use super::report::RunReport;
use super::target_rate::is_rate_sustained;

/// The variation between runs of one binary on an idle machine. A smaller change never counts.
const MIN_CHANGE: f64 = 0.05;
/// Two results are equal if the whole confidence interval of their relative difference is within this margin. It is
/// wide enough that a few repeated runs can show equality.
pub(crate) const EQUAL_MARGIN: f64 = 2.0 * MIN_CHANGE;
/// Omitting up to this fraction of the requests moves a latency by at most one percentile. Success rates that differ
/// by no more than this are equal.
pub(crate) const NEGLIGIBLE_FAILURE_RATE: f64 = 0.01;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Metric {
    Throughput,
    Latency,
    FailoverTime,
    /// A node's share of the responses.
    Share,
}

/// One of the two results to compare.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Evidence {
    pub estimate: Estimate,
    pub load: MeasuredLoad,
}

/// How the second result compares with the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Higher,
    Lower,
    Equal,
    /// Noise could explain the difference, and could also hide a larger one.
    TooNoisy,
    /// The noise is unknown.
    TooFewSamples,
    Withheld(Bias),
}

/// A reason for withholding a verdict that more samples would not remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bias {
    OmitsFailures,
    FollowsRate,
    NothingSucceeded,
}

impl Bias {
    /// Completes a sentence such as "The throughput is inconclusive: ".
    pub fn explanation(self) -> &'static str {
        match self {
            Bias::OmitsFailures => "it omits the failed requests; raise --timeout, or see the runs' errors",
            Bias::FollowsRate => "it follows --rate; raise or omit that to compare capacities",
            Bias::NothingSucceeded => "no request succeeded; see the runs' errors",
        }
    }
}

/// Judges one of `comparisons` pairs of results, whose verdicts must hold together.
pub(crate) fn judge(metric: Metric, [first, second]: [Evidence; 2], comparisons: usize) -> Verdict {
    let verdict = judge_numbers(first.estimate, second.estimate, comparisons);
    let bias = match (metric, verdict) {
        // The omitted requests would only raise the higher latency further.
        (Metric::Latency, Verdict::Higher) => first.load.bias(metric),
        (Metric::Latency, Verdict::Lower) => second.load.bias(metric),
        (Metric::Throughput, Verdict::Higher | Verdict::Lower) => None,
        (Metric::Throughput, _) if first.estimate.value == 0.0 && second.estimate.value == 0.0 => {
            Some(Bias::NothingSucceeded)
        }
        _ => first.load.bias(metric).or(second.load.bias(metric)),
    };
    bias.map_or(verdict, Verdict::Withheld)
}

fn judge_numbers(first: Estimate, second: Estimate, comparisons: usize) -> Verdict {
    let difference = (second.value - first.value).abs();
    // The margins are fractions of the lower value, so that the order of the two results does not matter.
    let lower = first.value.min(second.value);
    let is_beyond = |noise: f64| difference > noise.max(MIN_CHANGE * lower);

    // Equality needs no correction for the other comparisons, because a claim of it requires every pair to pass.
    let Some(noise) = first.difference_noise(second, 1) else { return Verdict::TooFewSamples };
    if !is_beyond(noise) {
        let is_equal = difference + noise <= EQUAL_MARGIN * lower;
        return if is_equal { Verdict::Equal } else { Verdict::TooNoisy };
    }
    if !first.difference_noise(second, comparisons).is_some_and(is_beyond) {
        return Verdict::TooNoisy;
    }
    if second.value > first.value { Verdict::Higher } else { Verdict::Lower }
}

/// Judges two success rates, given the absolute difference that noise can explain.
pub(crate) fn judge_success_rates([first, second]: [f64; 2], noise: f64) -> Verdict {
    let change = second - first;
    if change > noise {
        Verdict::Higher
    } else if change < -noise {
        Verdict::Lower
    } else if change.abs() + noise <= NEGLIGIBLE_FAILURE_RATE {
        Verdict::Equal
    } else {
        Verdict::TooNoisy
    }
}

/// The requests behind a result: those of one run, or of all its repeats.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MeasuredLoad {
    requests: u64,
    failed: u64,
    /// Whether `--rate` may have set the throughput, which then does not show the cluster's capacity.
    pub follows_rate: bool,
}

impl MeasuredLoad {
    pub fn of(report: &RunReport) -> MeasuredLoad {
        let was_overloaded = is_rate_sustained(report) == Some(false);
        MeasuredLoad {
            requests: report.totals.requests,
            failed: report.totals.failed,
            follows_rate: report.run.rate.is_some() && !was_overloaded,
        }
    }

    pub fn combine(self, other: MeasuredLoad) -> MeasuredLoad {
        MeasuredLoad {
            requests: self.requests + other.requests,
            failed: self.failed + other.failed,
            follows_rate: self.follows_rate || other.follows_rate,
        }
    }

    /// Returns why this load may make a metric too low.
    pub fn bias(self, metric: Metric) -> Option<Bias> {
        let has_many_failures = self.failed as f64 > NEGLIGIBLE_FAILURE_RATE * self.requests as f64;
        match metric {
            Metric::Latency if has_many_failures => Some(Bias::OmitsFailures),
            Metric::Throughput if self.follows_rate => Some(Bias::FollowsRate),
            _ => None,
        }
    }
}
