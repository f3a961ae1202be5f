//! The page and the charts of a comparison. They show its two sides as a sweep over [`Axis::DIRECTORY`].

use crate::compare_runs::Comparison;
use crate::compare_runs::side::Side;
use crate::render::page::{Header, columns, facts, link, note, render_page, section};
use crate::sweep::axis::Axis;
use crate::sweep::figures::{CHART_NAMES, SHARES_CHART};
use crate::sweep::plan::{Combination, PlannedRun, SweepPlan};
use crate::sweep::results::{RunOutcome, SweepResults};
use crate::sweep::{charts, conditions, html};

pub const PAGE_FILE: &str = "report.html";
const TITLE: &str = "Image Cloud comparison";

/// Returns the name and contents of each file.
pub fn render_files(
    comparison: &Comparison,
    sides: [Side; 2],
    command: String,
    now_unix_ms: u64,
) -> Vec<(String, String)> {
    let subtitle = format!("{} compared with {}", sides[1].name, sides[0].name);
    let results = as_sweep(sides, command, now_unix_ms);
    let mut files = charts::render_files(&results);
    let file_names: Vec<String> = files.iter().map(|(name, _)| name.clone()).collect();

    let common = conditions::common(&results);
    let labeled_values: Vec<_> =
        common.notable().map(|condition| (condition.name.as_str(), condition.text().to_owned())).collect();
    let body = [
        section("Comparison", &comparison.to_html()),
        columns(&charts::render_cards(&results, &results.figure_groups())),
        charts::explain_omitted_charts(&results).iter().map(|text| note(text)).collect(),
        section("Results", &(html::results_table(&results) + &html::ranges_table(&results))),
        section("Common conditions", &(facts(&labeled_values) + &html::file_links(&file_names))),
    ];
    let header =
        Header { title: TITLE, started_unix_ms: now_unix_ms, command: Some(&results.command), subtitle: &subtitle };
    // The page is written first, because it identifies the charts as a comparison's.
    files.insert(0, (PAGE_FILE.to_owned(), render_page(&header, &body.concat())));
    files
}

/// Returns the names of the files that belong to a comparison's page. Any other text has none.
pub fn files_of(page: &str) -> Vec<String> {
    if !page.contains(&format!("<title>{TITLE}")) {
        return Vec::new();
    }
    let charts = CHART_NAMES.into_iter().chain([SHARES_CHART]).map(|stem| format!("{stem}.svg"));
    let mut names: Vec<String> = charts.filter(|name| page.contains(&link(name, name))).collect();
    names.push(PAGE_FILE.to_owned());
    names
}

fn as_sweep(sides: [Side; 2], command: String, started_unix_ms: u64) -> SweepResults {
    let names: Vec<String> = sides.iter().map(|side| side.name.clone()).collect();
    let repeats = sides[0].runs.len().max(sides[1].runs.len()) as u32;
    let mut outcomes = Vec::new();
    for (combination_index, side) in sides.into_iter().enumerate() {
        for (repeat, mut report) in (1..).zip(side.runs) {
            // A sweep omits interrupted runs. The user chose this run, so the charts show it, as the table does.
            report.run.partial = false;
            let number = outcomes.len() + 1;
            let planned =
                PlannedRun { number, combination_index, repeat, seed: report.run.seed, directory: String::new() };
            outcomes.push(RunOutcome { planned, exit_code: 0, measurements: Some(report.into()), was_stopped: false });
        }
    }
    let plan = SweepPlan {
        combinations: names.iter().map(|name| Combination(vec![(Axis::DIRECTORY, name.clone())])).collect(),
        axes: vec![(Axis::DIRECTORY, names)],
        repeats,
        seed: outcomes[0].planned.seed,
        runs: outcomes.iter().map(|outcome| outcome.planned.clone()).collect(),
    };
    SweepResults { id: String::new(), started_unix_ms, command, notes: Vec::new(), plan, outcomes }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::sample_report;

    #[test]
    fn any_names_stay_text_and_the_page_lists_its_files() {
        let report = sample_report();
        for names in [["<b>", "a&b"], ["nan", "inf"], ["2", "1"]] {
            let sides = names.map(|name| Side::single(name.to_owned(), report.clone().with_derived_conditions()));
            let files = render_files(&Comparison::of(sides.each_ref()), sides, names.concat(), 0);
            let listed = files_of(&files[0].1);
            for (name, text) in &files {
                assert!(listed.contains(name), "{name}");
                assert!(!["<b>", "a&b", "NaN"].iter().any(|raw| text.contains(raw)), "{names:?} in {name}");
            }
        }
    }

    #[test]
    fn each_side_keeps_its_own_results_even_if_it_was_interrupted() {
        let sides = [("old", 30.0), ("new", 70.0)].map(|(name, rate)| {
            let mut report = sample_report();
            report.metrics.requests_per_sec = rate;
            report.run.partial = true;
            Side::single(name.to_owned(), report.with_derived_conditions())
        });
        let (_, page) = render_files(&Comparison::of(sides.each_ref()), sides, String::new(), 0).remove(0);
        assert!(page.contains("new compared with old"), "{page}");
        for (x, rate) in [("19.00%", "30.0 req/s"), ("69.00%", "70.0 req/s")] {
            assert!(page.lines().any(|bar| bar.contains(x) && bar.contains(rate)), "{page}");
        }
    }
}
