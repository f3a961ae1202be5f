//! The conclusions of a sweep. Results differ, are equal within a margin, or need more evidence.

use super::axis::Axis;
use super::measurements::{FAILOVER, LINEAR, P95, THROUGHPUT};
use super::results::{CombinationSummary, RunOutcome, Spread, SweepResults, along};
use crate::analyze::balance::format_share;
use crate::analyze::comparison::{EQUAL_MARGIN, Verdict};
use crate::format::{format_count, format_value};

/// A figure in which combinations compete: its key, name and unit. Only the throughput should be high.
type Contest = (&'static str, &'static str, &'static str);

const CONTESTS: [Contest; 3] =
    [(THROUGHPUT, "throughput", " req/s"), (P95, "P95", " ms"), (FAILOVER, "failover time", " ms")];

/// Latencies omit failed requests, which are often the slowest. Above this rate, that moves P95 by less than one percentile.
const MIN_SUCCESS_RATE_FOR_P95: f64 = 0.99;

/// Describes the combinations along one axis, which are in ascending order.
type Trend = fn(&[&CombinationSummary]) -> Option<String>;

pub fn findings(results: &SweepResults) -> Vec<String> {
    let (summaries, plan, mut sentences) = (results.summaries(), &results.plan, Vec::new());
    let mut add = |group: &str, text: Option<String>| {
        sentences.extend(text.map(|text| if group.is_empty() { text + "." } else { format!("{text} ({group}).") }));
    };
    let runs = || results.outcomes.iter().filter_map(RunOutcome::finished);
    let paused = runs().filter(|run| run.was_paused).count();
    add(
        "",
        (paused > 0).then(|| {
            format!("The demo was suspended or stalled in {paused} of the runs, which distorts the results; repeat the sweep")
        }),
    );
    let trends: [(Axis, Trend); 4] = [
        (Axis::ELECTION, least_loaded_wins),
        (Axis::RATE, capacity),
        (Axis::NODES, scaling),
        (Axis::DOWN, failure_cost),
    ];
    for (axis, describe) in trends.into_iter().filter(|(axis, _)| plan.varies(*axis)) {
        along(&summaries, Some(axis)).iter().for_each(|(name, group)| add(name, describe(group)));
    }

    // Values compete under otherwise equal conditions, in this many contests.
    let axes = [(Axis::ELECTION, 3), (Axis::PLACEMENT, 2), (Axis::CLIENTS, 1)];
    let axes = axes
        .into_iter()
        .filter(|(axis, _)| plan.varies(*axis))
        .map(|(axis, count)| (axis, count, along(&summaries, Some(axis))));
    let comparisons =
        axes.clone().map(|(_, contests, groups)| contests * summaries.len() * (groups[0].1.len() - 1) / 2).sum();
    for (axis, contests, groups) in axes {
        for contest in &CONTESTS[..contests] {
            groups.iter().for_each(|(name, group)| add(name, judge(group, axis, *contest, comparisons)));
        }
    }
    let paced = runs().filter(|run| run.follows_rate() && summaries.len() > 1 && !plan.varies(Axis::RATE)).count();
    add("", (paced > 0).then(|| format!("In {paced} of the runs, the throughput shows --rate and not the capacity; omit it to compare capacities")));
    let unelected: usize = summaries.iter().map(|summary| summary.runs.saturating_sub(summary.elections)).sum();
    let needs = "the coordinator must fail for long enough, while a majority remains";
    add(
        "",
        (unelected > 0 && plan.varies(Axis::ELECTION))
            .then(|| format!("No failover was measured in {unelected} of the runs: {needs}")),
    );
    let is_unrepeated = summaries.iter().any(|summary| summary.runs == 1);
    add(
        "",
        is_unrepeated
            .then(|| "With one repeat, the noise is unknown, so there is no winner; use --repeat 3".to_owned()),
    );
    let limited: usize = summaries.iter().map(|summary| summary.processor_limited_runs).sum();
    let delay = match runs().next() {
        Some(run) if !run.run.attached.is_empty() => "a separate computer",
        Some(run) if run.has_delay => "a longer --delay",
        _ => "--delay",
    };
    let advice = format!("use {delay} or less load to measure the cluster instead");
    add("", (limited > 0).then(|| format!("This computer's processors limited {limited} of the runs; {advice}")));
    sentences
}

fn judge(group: &[&CombinationSummary], axis: Axis, (key, name, unit): Contest, comparisons: usize) -> Option<String> {
    let entries = group.iter().map(|summary| Some((summary.get(key).filter(|spread| spread.has_repeats())?, summary)));
    let (sign, best) = if key == THROUGHPUT { (-1.0, "Highest") } else { (1.0, "Lowest") };
    let mut ranked: Vec<_> = entries.flatten().collect();
    let inconclusive = |reason: &str| format!("The {} {name} is inconclusive: {reason}", best.to_lowercase());
    let omitted = "it omits the failed requests; raise --timeout, or see the runs' errors";
    let omits_failures = |summary: &CombinationSummary| {
        key == P95 && summary.success_rate.is_some_and(|rate| rate < MIN_SUCCESS_RATE_FOR_P95)
    };
    if (1..group.len()).contains(&ranked.len()) {
        let unrepeated = "not every combination measured it twice; use a higher --repeat";
        return Some(inconclusive(if group.iter().copied().any(omits_failures) { omitted } else { unrepeated }));
    }
    ranked.sort_by(|left, right| (sign * left.0.median).total_cmp(&(sign * right.0.median)));
    let verdict = |a: Spread, b: Spread, comparisons| {
        let (change, noise) = if sign < 0.0 { a.change_from(b, comparisons) } else { b.change_from(a, comparisons) };
        (Verdict::of(change, noise), change > 0.0)
    };
    let (first, last) = (ranked.first()?.0, ranked.last()?.0);
    let (beaten, leaders): (Vec<_>, Vec<_>) =
        ranked.into_iter().partition(|(other, _)| verdict(first, *other, comparisons) == (Verdict::Different, true));
    if leaders.iter().any(|(_, summary)| omits_failures(summary)) {
        return Some(inconclusive(omitted));
    }
    // Equality needs no correction, because every pair must pass.
    let mut pairs =
        leaders.iter().enumerate().flat_map(|(index, (a, _))| leaders[index + 1..].iter().map(|(b, _)| (*a, *b)));
    let are_equal = pairs.all(|(a, b)| verdict(a, b, 1).0 == Verdict::Equal);
    let names = leaders.iter().filter_map(|(_, summary)| Some(axis.describe(summary.combination.value(axis)?)));
    let (names, margin) = (names.collect::<Vec<_>>(), format_share(EQUAL_MARGIN));
    let ([own, worst], remedy) =
        ([first.median, last.median].map(format_value), "use a higher --repeat or a longer --duration");
    let subject = if axis.is_numeric() { format!("number of {}", axis.name) } else { format!("{} rule", axis.name) };
    Some(match (beaten.first().map(|(next, _)| format_value(next.median)), are_equal) {
        (None, true) if key == THROUGHPUT && first.max == 0.0 => {
            inconclusive("no request succeeded; see the runs' errors")
        }
        (None, true) if key == THROUGHPUT && group.iter().any(|summary| summary.follows_rate) => {
            inconclusive("it follows --rate; raise or omit that to compare capacities")
        }
        (None, true) => format!("The {subject} does not change the {name} by more than {margin}"),
        (None, false) => {
            inconclusive(&format!("medians run from {own} to {worst}{unit}, but the repeats vary too much; {remedy}"))
        }
        (Some(next), true) => {
            let tie = if names.len() > 1 { format!(" (equal within {margin})") } else { String::new() };
            format!("{best} {name}: {}{tie}, {own}{unit} against {next} for the next", names.join(" and "))
        }
        (Some(_), false) => format!("{best} {name}: {}; to tell which, {remedy}", names.join(" or ")),
    })
}

/// Formats a share that results from dividing two throughputs, with its error if there are repeats.
fn format_ratio(share: f64, summaries: [&CombinationSummary; 2]) -> Option<String> {
    let error = summaries[0].get(THROUGHPUT)?.ratio_error(summaries[1].get(THROUGHPUT)?).map(|error| error * share);
    Some(match error {
        None => format_share(share),
        Some(error) => {
            let remedy = if error > EQUAL_MARGIN { "; inconclusive without a higher --repeat" } else { "" };
            format!("{} (±{:.0} points{remedy})", format_share(share), (error * 100.0).ceil())
        }
    })
}

fn least_loaded_wins(group: &[&CombinationSummary]) -> Option<String> {
    let counts = group.iter().filter(|summary| summary.elections > 0).filter_map(|summary| {
        Some(format!(
            "{} of {} with {}",
            summary.least_loaded_wins,
            summary.elections,
            summary.combination.value(Axis::ELECTION)?
        ))
    });
    Some(format!("Elections that the least-loaded node won: {}", counts.reduce(|list, count| list + ", " + &count)?))
}

fn capacity(group: &[&CombinationSummary]) -> Option<String> {
    let peak = group.iter().filter_map(|summary| Some(summary.get(THROUGHPUT)?.median)).reduce(f64::max)?;
    let overloaded = group.iter().position(|summary| summary.sustained == Some(false));
    let sustained =
        match group[..overloaded.unwrap_or(group.len())].iter().rfind(|summary| summary.sustained == Some(true)) {
            Some(summary) => format!("Highest sustained rate: {} req/s", summary.number(Axis::RATE)?),
            None => "No rate was clearly sustained".to_owned(),
        };
    let below = overloaded.and_then(|index| group[..index].last()).filter(|summary| summary.sustained.is_none());
    let unclear = below
        .and_then(|summary| summary.number(Axis::RATE))
        .map(|rate| format!("; {rate} is inconclusive, so try a longer --duration, or see its runs' reports"));
    let sustained = sustained + &unclear.unwrap_or_default();
    Some(match overloaded.and_then(|index| group[index].number(Axis::RATE)) {
        Some(rate) => {
            format!("{sustained}; {rate} was too much, and the throughput peaked at {} req/s", format_value(peak))
        }
        None if group.last()?.sustained.is_none() => {
            format!(
                "{sustained}; higher rates are inconclusive, so try a longer --duration, or see their runs' reports"
            )
        }
        None => format!("{sustained}; add a higher rate to find the limit"),
    })
}

fn scaling(group: &[&CombinationSummary]) -> Option<String> {
    let largest = group[1..].iter().rfind(|summary| summary.runs > 0)?;
    let share = largest.get(THROUGHPUT)?.median / largest.get(LINEAR).filter(|linear| linear.median > 0.0)?.median;
    let [from, to] = [group[0].number(Axis::NODES)?, largest.number(Axis::NODES)?];
    Some(match largest.has_spare_capacity {
        true => format!("The load did not saturate {to} nodes, so the scaling is unknown; raise --clients or --rate"),
        false => format!(
            "From {from} to {to} nodes, the throughput reaches {} of linear scaling",
            format_ratio(share, [largest, group[0]])?
        ),
    })
}

fn failure_cost(group: &[&CombinationSummary]) -> Option<String> {
    let name =
        |summary: &CombinationSummary| summary.combination.value(Axis::DOWN).map(|count| Axis::DOWN.describe(count));
    let baseline = group[0].get(THROUGHPUT).filter(|rate| rate.median > 0.0)?.median;
    let shares = group[1..].iter().filter_map(|summary| {
        Some(format!(
            "{} with {}",
            format_ratio(summary.get(THROUGHPUT)?.median / baseline, [summary, group[0]])?,
            name(summary)?
        ))
    });
    let (shares, failed) =
        (shares.reduce(|list, share| list + ", " + &share)?, group.iter().map(|summary| summary.failed).sum());
    Some(format!(
        "Compared with {}, the throughput is {shares}; {} failed",
        name(group[0])?,
        format_count(failed, "request")
    ))
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::sweep::measurements::RunMeasurements;
    use crate::sweep::plan::PlannedRun;
    use crate::sweep::plan::tests::plan;
    use crate::sweep::results::RunOutcome;
    use crate::sweep::results::tests::sample_results;

    /// `value` returns a throughput or a P95 for the combination with this index, or NaN if the run measured none.
    fn conclude(lists: &[(Axis, &str)], repeats: u32, mut value: impl FnMut(usize) -> f64) -> String {
        let plan = plan(lists, repeats).unwrap();
        let outcome = |planned: &PlannedRun| {
            let figures = [THROUGHPUT, P95].map(|key| (key.to_owned(), value(planned.combination)));
            let figures = figures.into_iter().filter(|(_, value)| !value.is_nan()).collect();
            let run = RunMeasurements { figures, sustained: Some(planned.combination > 0), ..Default::default() };
            RunOutcome { planned: planned.clone(), exit_code: 0, measurements: Some(run), was_stopped: false }
        };
        findings(&SweepResults { outcomes: plan.runs.iter().map(outcome).collect(), plan, ..sample_results() })
            .join(" ")
    }

    #[test]
    fn equal_distributions_rarely_get_a_winner_and_unequal_ones_do() {
        let mut rng = SmallRng::seed_from_u64(1);
        let lists = [(Axis::CLIENTS, "1,2,3"), (Axis::PLACEMENT, "a,b")];
        for (lists, repeats) in [(&lists[1..], 2), (&lists[1..], 3), (&lists[..], 5), (&lists[..1], 3)] {
            let mut normal = |_| (0..12).map(|_| rng.random::<f64>()).sum();
            let winners = (0..300).filter(|_| conclude(lists, repeats, &mut normal).contains("Highest")).count();
            assert!(winners <= 15, "{winners} of 300 sweeps with {repeats} repeats");
        }
        let mut with_gain =
            |repeats, gain| conclude(&lists[1..], repeats, |index| 100.0 + gain * index as f64 + rng.random::<f64>());
        assert!(with_gain(3, 10.0).starts_with("Highest throughput: b placement"));
        assert!(with_gain(9, 4.0).starts_with("The placement rule does not change the throughput"));
        assert!(with_gain(1, 900.0).starts_with("With one repeat, the noise is unknown"));
    }

    #[test]
    fn equality_needs_evidence_and_gets_it_from_five_quiet_repeats() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut count = |gain: f64, noise: f64, repeats, text: &str| {
            let mut value = |index| {
                gain.powi(index as i32) * (noise * (0..12).map(|_| rng.random_range(-0.5..0.5)).sum::<f64>()).exp()
            };
            (0..200).filter(|_| conclude(&[(Axis::PLACEMENT, "a,b")], repeats, &mut value).contains(text)).count()
        };
        const EQUAL: &str = "does not change the throughput";
        assert!(count(1.0, 0.02, 5, EQUAL) >= 180 && count(1.3, 0.02, 5, "Highest throughput: b") >= 180);
        for (gain, noise, repeats) in [(1.3, 0.05, 2), (1.3, 0.15, 2), (1.3, 0.2, 3), (1.3, 0.5, 9), (3.0, 0.3, 2)] {
            assert!(count(gain, noise, repeats, EQUAL) <= 2, "{gain}, {noise}, {repeats}");
        }
    }

    #[test]
    fn missing_figure_is_inconclusive() {
        let text = conclude(&[(Axis::PLACEMENT, "a,b,c")], 3, |index| [1.0, 9.0, f64::NAN][index]);
        assert!(text.starts_with("The highest throughput is inconclusive"), "{text}");
    }

    #[test]
    fn throughput_that_is_zero_or_paced_is_not_equal() {
        assert!(conclude(&[(Axis::PLACEMENT, "a,b")], 3, |_| 0.0).contains("no request succeeded"));
        let mut results = sample_results();
        for run in results.outcomes.iter_mut().flat_map(|outcome| &mut outcome.measurements) {
            (run.run.rate, run.sustained) = (Some(4.0), Some(true));
            run.figures.insert(THROUGHPUT.to_owned(), 4.0);
        }
        assert!(findings(&results).join(" ").contains("it follows --rate"));
    }

    #[test]
    fn failed_requests_never_win_the_lowest_p95() {
        for (p95s, expected) in [([500.0, 200.0], "it omits the failed requests"), ([200.0, 500.0], "Lowest P95: load")]
        {
            // A quarter of the second combination's requests fail.
            let mut results = sample_results();
            for RunOutcome { planned, measurements, .. } in &mut results.outcomes {
                measurements.as_mut().unwrap().figures.insert(P95.to_owned(), p95s[planned.combination]);
            }
            assert!(findings(&results).join(" ").contains(expected), "{p95s:?}");
        }
    }

    #[test]
    fn trends_do_not_depend_on_the_order_of_the_list() {
        for (axis, expected) in [
            (Axis::RATE, "Highest sustained rate: 2 req/s; 4 was too much, and the throughput peaked at 3.00 req/s."),
            (Axis::NODES, "From 1 to 4 nodes, the throughput reaches 75% (±0 points) of linear scaling."),
            (Axis::DOWN, "Compared with 1 node down, the throughput is 200% (±0 points) with 2 nodes down, 300%"),
        ] {
            let text = conclude(&[(axis, "4,1,2")], 2, |index| [3.0, 1.0, 2.0][index]);
            assert!(text.starts_with(expected), "{text}");
        }
    }
}
