//! The conclusions of a sweep. A difference counts only if it exceeds the noise between repeats.

use super::axis::Axis;
use super::results::SweepResults;
use crate::format::format_value;

pub fn findings(results: &SweepResults) -> Vec<String> {
    let summaries = results.summaries();
    let mut measured: Vec<_> =
        summaries.iter().filter_map(|summary| Some((&summary.combination, summary.requests_per_sec?))).collect();
    measured.sort_by(|left, right| right.1.median.total_cmp(&left.1.median));
    let overloaded = summaries.iter().filter(|summary| summary.sustained == Some(false));
    let overloaded = overloaded.filter(|summary| summary.combination.value(Axis::RATE).is_some());
    let mut sentences: Vec<_> =
        overloaded.map(|summary| format!("Not sustained: {}.", summary.combination.describe())).collect();
    if let [(name, best), rivals @ ..] = &measured[..]
        && !rivals.is_empty()
    {
        let is_clear = rivals.iter().all(|(_, rival)| best.exceeds(*rival, measured.len() * rivals.len() / 2));
        sentences.push(match is_clear {
            true => format!("Highest throughput: {} req/s with {}.", format_value(best.median), name.describe()),
            false if best.has_repeats() => "No combination has the highest throughput beyond noise.".to_owned(),
            false => "With one repeat, the noise is unknown; add --repeat 3.".to_owned(),
        });
    }
    sentences
}
