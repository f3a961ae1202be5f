//! The conclusions of a sweep, as sentences. There are three kinds:
//!
//! - A *trend* describes how the results change along one axis (a swept option), e.g. with the number of nodes.
//! - A *contest* finds the value of an axis that is best in one respect, e.g. the placement with the lowest P95.
//! - A *caveat* says why the results may mislead.
//!
//! Trends and contests look at one *group* at a time: the combinations that differ only along the axis.

use std::collections::BTreeMap;

use image_cloud_protocol::units::format::format_list;

use super::axis::Axis;
use super::conditions;
use super::contest::CONTESTS;
use super::measurements::{LINEAR, RunMeasurements, THROUGHPUT};
use super::plan::SweepPlan;
use super::results::{CombinationSummary, RunOutcome, Spread, SweepResults, group_along_axis};
use crate::analyze::balance::format_share;
use crate::analyze::judge::EQUAL_MARGIN;
use crate::format::{format_count, format_value};
use crate::record::condition_list::NONE;

/// Describes a group, which is in ascending order along its axis. Returns `None` if too few runs have finished.
type Trend = fn(&[&CombinationSummary]) -> Option<String>;

pub fn findings(results: &SweepResults) -> Vec<String> {
    let summaries = results.summaries();
    let runs: Vec<&RunMeasurements> = results.outcomes.iter().filter_map(RunOutcome::finished).collect();
    let mut sentences = describe_disturbances(&runs);
    let changed = conditions::changed_between_repeats(results);
    if !changed.is_empty() {
        sentences.push(format!("The conditions changed between repeats: {}", format_list(changed)));
    }
    sentences.extend(describe_trends(&results.plan, &summaries));
    sentences.extend(judge_contests(&results.plan, &summaries));
    sentences.extend(caveats(&results.plan, &summaries, &runs));
    sentences.into_iter().map(|sentence| sentence + ".").collect()
}

fn describe_disturbances(runs: &[&RunMeasurements]) -> Vec<String> {
    let mut run_counts: BTreeMap<String, u64> = BTreeMap::new();
    for disturbance in runs.iter().flat_map(|run| run.disturbances.describe()) {
        *run_counts.entry(disturbance).or_default() += 1;
    }
    let mut sentences = Vec::new();
    for (disturbance, count) in run_counts {
        let runs = format_count(count, "disturbed run");
        sentences.push(format!("The results include {runs} ({disturbance}); remove the cause, and repeat the sweep"));
    }
    sentences
}

fn describe_trends(plan: &SweepPlan, summaries: &[CombinationSummary]) -> Vec<String> {
    let trends: [(Axis, Trend); 5] = [
        (Axis::ELECTION, describe_least_loaded_wins),
        (Axis::RATE, describe_capacity),
        (Axis::NODES, describe_scaling),
        (Axis::DOWN, |group| describe_failure_cost(group, Axis::DOWN)),
        (Axis::FAILURES, describe_failure_modes),
    ];
    let mut sentences = Vec::new();
    for (axis, describe) in trends {
        if !plan.varies(axis) {
            continue;
        }
        for (name, group) in group_along_axis(summaries, Some(axis)) {
            if let Some(sentence) = describe(&group) {
                sentences.push(with_group_name(sentence, &name));
            }
        }
    }
    sentences
}

fn judge_contests(plan: &SweepPlan, summaries: &[CombinationSummary]) -> Vec<String> {
    let [throughput, p95, failover] = &CONTESTS;
    let mut contests_by_axis = vec![
        (Axis::ELECTION, vec![throughput, p95, failover]),
        (Axis::PLACEMENT, vec![throughput, p95]),
        (Axis::FAILURES, vec![throughput, p95]),
        (Axis::CLIENTS, vec![throughput]),
    ];
    contests_by_axis.retain(|(axis, _)| plan.varies(*axis));

    // The more pairs are compared, the likelier it is that one differs by chance. To correct for that, each contest
    // needs the number of comparisons in all contests together.
    let mut comparisons = 0;
    for (axis, contests) in &contests_by_axis {
        for (_, group) in group_along_axis(summaries, Some(*axis)) {
            let pairs = group.len() * (group.len() - 1) / 2;
            comparisons += contests.len() * pairs;
        }
    }

    let mut sentences = Vec::new();
    for (axis, contests) in contests_by_axis {
        let groups = group_along_axis(summaries, Some(axis));
        for contest in contests {
            for (name, group) in &groups {
                for sentence in contest.judge(group, axis, comparisons) {
                    sentences.push(with_group_name(sentence, name));
                }
            }
        }
    }
    sentences
}

/// Appends the name of the group that a sentence is about. The name is empty if the sweep has only one axis.
fn with_group_name(sentence: String, name: &str) -> String {
    if name.is_empty() { sentence } else { format!("{sentence} ({name})") }
}

fn caveats(plan: &SweepPlan, summaries: &[CombinationSummary], runs: &[&RunMeasurements]) -> Vec<String> {
    let mut sentences = Vec::new();
    let rate_limited_runs = runs.iter().filter(|run| run.load.follows_rate).count();
    let compares_capacities = summaries.len() > 1 && !plan.varies(Axis::RATE);
    if rate_limited_runs > 0 && compares_capacities {
        sentences.push(format!(
            "In {rate_limited_runs} of the runs, the throughput shows --rate and not the capacity; omit it to compare \
             capacities"
        ));
    }

    let runs_without_election: usize =
        summaries.iter().map(|summary| summary.runs.saturating_sub(summary.elections)).sum();
    if runs_without_election > 0 && plan.varies(Axis::ELECTION) {
        let requirement = "the coordinator must fail for long enough, while a majority remains";
        sentences.push(format!("No failover was measured in {runs_without_election} of the runs: {requirement}"));
    }

    let spared_runs = runs.iter().filter(|run| run.plans_failures && !run.has_failures).count();
    if spared_runs > 0 && plan.varies(Axis::FAILURES) {
        sentences.push(format!(
            "No node failed in {spared_runs} of the runs that asked for failures; use a longer --duration, or see \
             their reports"
        ));
    }

    if summaries.iter().any(|summary| summary.runs == 1) {
        sentences.push("With one repeat, the noise is unknown, so there is no winner; use --repeat 3".to_owned());
    }

    let processor_limited: usize = summaries.iter().map(|summary| summary.processor_limited_runs).sum();
    if processor_limited > 0 {
        // `--delay` relieves the processors, because jobs then spend time waiting. It applies only to nodes that the
        // demo starts itself, so an attached cluster needs another remedy. These settings are the same in all runs.
        let remedy = match runs.first() {
            Some(first) if first.conditions.text("cluster") == "attached" => "a separate computer",
            Some(first) if first.conditions.text("delay") != NONE => "a longer --delay",
            _ => "--delay",
        };
        let advice = format!("use {remedy} or less load to measure the cluster instead");
        sentences.push(format!("This computer's processors limited {processor_limited} of the runs; {advice}"));
    }
    sentences
}

/// Says how often the least-loaded node won under each election rule.
fn describe_least_loaded_wins(group: &[&CombinationSummary]) -> Option<String> {
    let mut counts = Vec::new();
    for summary in group {
        if summary.elections > 0
            && let Some(rule) = summary.combination.value(Axis::ELECTION)
        {
            counts.push(format!("{} of {} with {rule}", summary.least_loaded_wins, summary.elections));
        }
    }
    if counts.is_empty() {
        return None;
    }
    Some(format!("Elections that the least-loaded node won: {}", counts.join(", ")))
}

/// Whether the cluster kept up with a `--rate`.
#[derive(PartialEq)]
enum RateVerdict {
    Sustained,
    Overloaded,
    Inconclusive,
}

fn rate_verdict(summary: &CombinationSummary) -> RateVerdict {
    match summary.sustained {
        Some(true) => RateVerdict::Sustained,
        Some(false) => RateVerdict::Overloaded,
        None => RateVerdict::Inconclusive,
    }
}

/// Names the highest rate that the cluster sustained, and the first rate that overloaded it.
fn describe_capacity(group: &[&CombinationSummary]) -> Option<String> {
    let throughputs = group.iter().filter_map(|summary| summary.spread_of(THROUGHPUT));
    let peak = throughputs.map(|spread| spread.median).reduce(f64::max)?;
    let first_overloaded = group.iter().position(|summary| rate_verdict(summary) == RateVerdict::Overloaded);
    let below_overload = &group[..first_overloaded.unwrap_or(group.len())];
    let highest_sustained = below_overload.iter().rfind(|summary| rate_verdict(summary) == RateVerdict::Sustained);
    let mut text = match highest_sustained {
        Some(summary) => format!("Highest sustained rate: {} req/s", summary.number(Axis::RATE)?),
        None => "No rate was clearly sustained".to_owned(),
    };

    if let Some(index) = first_overloaded {
        if let Some(previous) = below_overload.last()
            && rate_verdict(previous) == RateVerdict::Inconclusive
        {
            let rate = previous.number(Axis::RATE)?;
            text += &format!("; {rate} is inconclusive, so try a longer --duration, or see its runs' reports");
        }
        let rate = group[index].number(Axis::RATE)?;
        text += &format!("; {rate} was too much, and the throughput peaked at {} req/s", format_value(peak));
    } else if rate_verdict(group.last()?) == RateVerdict::Inconclusive {
        text += "; higher rates are inconclusive, so try a longer --duration, or see their runs' reports";
    } else {
        text += "; add a higher rate to find the limit";
    }
    Some(text)
}

/// Compares the throughput of the largest cluster with linear scaling from the smallest one.
fn describe_scaling(group: &[&CombinationSummary]) -> Option<String> {
    let (smallest, larger) = group.split_first()?;
    let largest = larger.iter().rfind(|summary| summary.runs > 0)?;
    let achieved = largest.spread_of(THROUGHPUT)?;
    let linear = largest.spread_of(LINEAR).filter(|linear| linear.median > 0.0)?;
    let from = smallest.number(Axis::NODES)?;
    let to = largest.number(Axis::NODES)?;
    if largest.has_spare_capacity {
        return Some(format!(
            "The load did not saturate {to} nodes, so the scaling is unknown; raise --clients or --rate"
        ));
    }
    // `linear` is computed, so it has no noise of its own. It is a multiple of the smallest cluster's throughput, so
    // the margin of error uses the noise of that throughput instead.
    let baseline = smallest.spread_of(THROUGHPUT)?;
    let share = format_share_with_margin(achieved.median / linear.median, achieved, baseline);
    Some(format!("From {from} to {to} nodes, the throughput reaches {share} of linear scaling"))
}

/// Compares the failure modes with `none`, or else with the first in the list.
fn describe_failure_modes(group: &[&CombinationSummary]) -> Option<String> {
    let mut baseline_first = group.to_vec();
    baseline_first.sort_by_key(|summary| summary.combination.value(Axis::FAILURES) != Some(NONE));
    describe_failure_cost(&baseline_first, Axis::FAILURES)
}

/// Says how much of the first combination's throughput remains in the others.
fn describe_failure_cost(group: &[&CombinationSummary], axis: Axis) -> Option<String> {
    let describe = |summary: &CombinationSummary| summary.combination.value(axis).map(|value| axis.describe(value));
    let (first, others) = group.split_first()?;
    let baseline = first.spread_of(THROUGHPUT).filter(|throughput| throughput.median > 0.0)?;
    let mut shares = Vec::new();
    for summary in others {
        let Some(throughput) = summary.spread_of(THROUGHPUT) else { continue };
        let share = format_share_with_margin(throughput.median / baseline.median, throughput, baseline);
        shares.push(format!("{share} with {}", describe(summary)?));
    }
    if shares.is_empty() {
        return None;
    }
    let failed = group.iter().map(|summary| summary.failed).sum();
    Some(format!(
        "Compared with {}, the throughput is {}; {} failed",
        describe(first)?,
        shares.join(", "),
        format_count(failed, "request")
    ))
}

/// Formats `share` as a percentage. `throughput` and `baseline` are the two measurements behind it. If both have
/// repeats, their noise gives a margin of error, which is shown in percentage points.
fn format_share_with_margin(share: f64, throughput: Spread, baseline: Spread) -> String {
    let Some(relative_error) = throughput.mean.ratio_noise(baseline.mean) else { return format_share(share) };
    let margin = relative_error * share;
    let margin_points = (margin * 100.0).ceil();
    // Results that differ by at most `EQUAL_MARGIN` count as equal, so a wider margin could hide a real difference.
    let remedy = if margin > EQUAL_MARGIN { "; inconclusive without a higher --repeat" } else { "" };
    format!("{} (±{margin_points:.0} points{remedy})", format_share(share))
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
            let figures = [THROUGHPUT, P95].map(|key| (key.to_owned(), value(planned.combination_index)));
            let figures = figures.into_iter().filter(|(_, value)| !value.is_nan()).collect();
            let run = RunMeasurements { figures, sustained: Some(planned.combination_index > 0), ..Default::default() };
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
            run.load.follows_rate = true;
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
                measurements.as_mut().unwrap().figures.insert(P95.to_owned(), p95s[planned.combination_index]);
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

    #[test]
    fn failure_modes_are_compared_with_none_in_either_order() {
        for (list, values) in [("none,scenario", [4.0, 3.0]), ("scenario,none", [3.0, 4.0])] {
            let text = conclude(&[(Axis::FAILURES, list)], 3, |index| values[index]);
            let cost = "Compared with no failures, the throughput is 75% (±0 points) with scenario failures";
            assert!(text.starts_with(cost) && text.contains("Highest throughput: no failures"), "{text}");
        }
    }
}
