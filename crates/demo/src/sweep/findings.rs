//! The conclusions of a sweep. Results differ, are equal within a margin, or need more evidence.

use super::axis::Axis;
use super::contest::CONTESTS;
use super::measurements::{LINEAR, THROUGHPUT};
use super::results::{CombinationSummary, RunOutcome, SweepResults, along};
use crate::analyze::balance::format_share;
use crate::analyze::comparison::EQUAL_MARGIN;
use crate::format::{format_count, format_value};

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
            for (name, group) in &groups {
                for sentence in contest.judge(group, axis, comparisons) {
                    add(name, Some(sentence));
                }
            }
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
    use image_cloud_base::test_effort::quick_or_thorough;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::sweep::measurements::{P95, RunMeasurements};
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
        let results = SweepResults {
            id: String::new(),
            started_unix_ms: 0,
            command: String::new(),
            notes: Vec::new(),
            outcomes: plan.runs.iter().map(outcome).collect(),
            plan,
        };
        findings(&results).join(" ")
    }

    #[test]
    fn equal_distributions_rarely_get_a_winner_and_unequal_ones_do() {
        let mut rng = SmallRng::seed_from_u64(1);
        // The promised rate is 5%. The small sample allows for chance: that rate exceeds its limit 1 time in 100.
        let (sweeps, max_winners) = quick_or_thorough((60, 7), (300, 15));
        let lists = [(Axis::CLIENTS, "1,2,3"), (Axis::PLACEMENT, "a,b")];
        for (lists, repeats) in [(&lists[1..], 2), (&lists[1..], 3), (&lists[..], 5), (&lists[..1], 3)] {
            let mut normal = |_| (0..12).map(|_| rng.random::<f64>()).sum();
            let claims_a_difference = |text: String| text.contains("Highest") || text.contains("is higher");
            let winners = (0..sweeps).filter(|_| claims_a_difference(conclude(lists, repeats, &mut normal))).count();
            assert!(winners <= max_winners, "{winners} of {sweeps} sweeps with {repeats} repeats");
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
        let sweeps: usize = quick_or_thorough(100, 200);
        let mut count = |gain: f64, noise: f64, repeats, text: &str| {
            let mut value = |index| {
                gain.powi(index as i32) * (noise * (0..12).map(|_| rng.random_range(-0.5..0.5)).sum::<f64>()).exp()
            };
            (0..sweeps).filter(|_| conclude(&[(Axis::PLACEMENT, "a,b")], repeats, &mut value).contains(text)).count()
        };
        const EQUAL: &str = "does not change the throughput";
        assert!(count(1.0, 0.02, 5, EQUAL) >= sweeps * 9 / 10);
        assert!(count(1.3, 0.02, 5, "Highest throughput: b") >= sweeps * 9 / 10);
        for (gain, noise, repeats) in [(1.3, 0.05, 2), (1.3, 0.15, 2), (1.3, 0.2, 3), (1.3, 0.5, 9), (3.0, 0.3, 2)] {
            assert!(count(gain, noise, repeats, EQUAL) <= 2, "{gain}, {noise}, {repeats}");
        }
    }

    /// Concludes from three repeats of the placements a, b and c, each given as its median and the others' distance.
    fn conclude_from(spreads: [(f64, f64); 3]) -> String {
        let mut values = spreads.map(|(median, distance)| [median - distance, median, median + distance].repeat(2));
        conclude(&[(Axis::PLACEMENT, "a,b,c")], 3, |index| values[index].pop().unwrap())
    }

    #[test]
    fn lead_over_the_third_is_stated_when_the_best_two_cannot_be_separated() {
        let text = conclude_from([(62.0, 4.0), (60.0, 4.0), (10.0, 0.1)]);
        assert!(text.starts_with("Highest throughput: a placement or b placement; to tell which"), "{text}");
        let lead =
            "higher with a placement (62.0 req/s) and b placement (60.0 req/s) than with c placement (10.0 req/s).";
        assert!(text.contains(lead), "{text}");
    }

    #[test]
    fn difference_is_stated_whether_the_best_is_clear_noisy_or_missing() {
        let lead = "The throughput is higher with b placement (60.0 req/s) than with c placement (10.0 req/s).";
        for (best, leads) in [((90.0, 0.1), 2), ((90.0, 80.0), 1), ((f64::NAN, 0.0), 1)] {
            let text = conclude_from([best, (60.0, 0.1), (10.0, 0.1)]);
            assert!(text.contains(lead) && text.matches("is higher").count() == leads, "{text}");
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
            let text = findings(&results).join(" ");
            assert!(text.contains(expected) && !text.contains("is lower"), "{text}");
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
