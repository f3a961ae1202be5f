//! A sweep's `report.html`: charts and a table of all combinations, with links to the reports of the runs.
//!
//! A sweep runs the load test for every *combination* of the values of some options, which are its *axes*. A *figure*
//! is one number per run, such as the throughput. Related figures form a group, which is charted together.

use image_cloud_protocol::units::format::format_list;

use super::findings::findings;
use super::measurements::{P95, RunMeasurements, THROUGHPUT};
use super::plan::{Combination, MAX_RUNS};
use super::results::{CombinationSummary, RunOutcome, Spread, SweepResults, format_range};
use super::run_notes::run_notes;
use super::text::{self, MISSING};
use super::{SUMMARY_FILE, charts, child, conditions};
use crate::format::{format_count, format_percent, format_thousands, format_value};
use crate::load::host_info::HostMachineSpecs;
use crate::render::page::{self, Header, columns, facts, link, list, note, render_page, section};
use crate::render::sections::LATENCY_METHOD;
use crate::render::table::{Cell, Table};

/// The first two groups of figures are the throughput and P95.
const MAIN_GROUPS: usize = 2;

pub fn render_html(results: &SweepResults, host: &HostMachineSpecs) -> String {
    // The first chart of each main group goes on the first printed page, with the results.
    let mut main_charts = Vec::new();
    let mut other_charts = Vec::new();
    for (group_index, figures) in results.figure_groups().iter().enumerate() {
        let cards = charts::render_cards(results, std::slice::from_ref(figures));
        for (card_index, card) in cards.into_iter().enumerate() {
            if group_index < MAIN_GROUPS && card_index == 0 {
                main_charts.push(card);
            } else {
                other_charts.push(card);
            }
        }
    }

    let overview = [
        page::group("conclusions", &[optional_section("Conclusions", &list(findings(results)))]),
        columns(&main_charts),
        section("Results", &(results_table(results) + &list(text::problems(results)))),
    ];
    let details = text::details_table(results).map(|table| table.to_html()).unwrap_or_default();
    let notes = [run_notes(results), charts::explain_omitted_charts(results)].concat();
    let html = [
        page::group("sweep", &overview),
        optional_section("Warnings and notes", &list(notes)),
        columns(&other_charts),
        optional_section("Details", &(details + &ranges_table(results))),
        section("Conditions", &render_conditions(results)),
        section("Runs", &runs_table(results)),
    ];
    let cores = format_count(host.cores as u64, "core");
    let header = Header {
        title: &title(results),
        started_unix_ms: results.started_unix_ms,
        command: Some(&results.command),
        subtitle: &format!(
            "{} · {cores} · {}",
            text::count_runs(results),
            conditions::common(results).describe_builds()
        ),
    };
    render_page(&header, &html.concat())
}

fn title(results: &SweepResults) -> String {
    let names: Vec<&str> = results.plan.axes.iter().map(|(axis, _)| axis.name).collect();
    if names.is_empty() {
        format!("Image Cloud sweep of {}", format_count(results.plan.repeats.into(), "repeat"))
    } else {
        format!("Image Cloud sweep over {}", format_list(names))
    }
}

fn optional_section(title: &str, html: &str) -> String {
    if html.is_empty() { String::new() } else { section(title, html) }
}

/// Renders, for each combination, the same headline results as in the report of a single run.
pub fn results_table(results: &SweepResults) -> String {
    let headers = [
        "Combination",
        "Duration (s)",
        "Total requests",
        "Successful",
        "Failed",
        "Success rate",
        "Throughput (req/s)",
        "Mean (ms)",
        "P95 (ms)",
        "Balancing decisions",
    ];
    let mut table = Table::new(headers).max_rows(MAX_RUNS as usize);
    for (index, summary) in results.summaries().iter().enumerate() {
        table.add_row(results_row(summary, &results.runs_of(index)));
    }
    let explanation = match results.plan.repeats {
        1 => "Each combination ran once. Add --repeat 3 to see how much the results vary.",
        _ => {
            "Durations and counts are sums of the finished repeats. Throughput and latencies are their medians, and \
             the whiskers in the charts span the lowest and the highest repeat."
        }
    };
    table.to_html() + &note(&format!("{explanation} {LATENCY_METHOD}"))
}

fn results_row(summary: &CombinationSummary, runs: &[&RunMeasurements]) -> [Cell; 10] {
    // Without finished runs, the duration is shown as missing instead of as zero, so this uses `reduce` and not `sum`.
    let duration_s = runs.iter().map(|run| run.totals.duration_s).reduce(|sum, seconds| sum + seconds);
    let mean_latencies = runs.iter().filter_map(|run| run.metrics.latency_ms.as_ref()).map(|ms| ms.mean);
    let success_rate = match summary.success_rate.map(format_percent) {
        Some(rate) if summary.failed > 0 => Cell::bad(&rate),
        Some(rate) => rate.into(),
        None => MISSING.into(),
    };
    [
        summary.name().into(),
        or_missing(duration_s.map(format_value)),
        total_cell(runs, |run| run.totals.requests),
        total_cell(runs, |run| run.totals.successful),
        total_cell(runs, |run| run.totals.failed),
        success_rate,
        median_cell(summary.spread_of(THROUGHPUT)),
        median_cell(Spread::of(mean_latencies)),
        median_cell(summary.spread_of(P95)),
        total_cell(runs, |run| run.decisions),
    ]
}

fn total_cell(runs: &[&RunMeasurements], count: fn(&RunMeasurements) -> u64) -> Cell {
    let total: u64 = runs.iter().copied().map(count).sum();
    format_thousands(total).into()
}

fn median_cell(spread: Option<Spread>) -> Cell {
    or_missing(spread.map(|spread| format_value(spread.median)))
}

pub fn ranges_table(results: &SweepResults) -> String {
    if results.plan.repeats == 1 {
        return String::new();
    }
    let mut table =
        Table::new(["Combination", "Throughput range (req/s)", "P95 range (ms)"]).max_rows(MAX_RUNS as usize);
    for summary in results.summaries() {
        let range = |key| or_missing(summary.spread_of(key).filter(|spread| spread.has_repeats()).map(format_range));
        table.add_row([summary.name().into(), range(THROUGHPUT), range(P95)]);
    }
    table.to_html()
}

fn or_missing(text: Option<String>) -> Cell {
    text.as_deref().unwrap_or(MISSING).into()
}

fn render_conditions(results: &SweepResults) -> String {
    let common = conditions::common(results);
    let mut labeled_values = vec![("sweep", results.id.clone())];
    labeled_values.extend(common.notable().map(|condition| (condition.name.as_str(), condition.text().to_owned())));
    let mut file_names = vec!["runs.csv".to_owned(), SUMMARY_FILE.to_owned()];
    file_names.extend(charts::render_files(results).into_iter().map(|(name, _)| name));
    [
        facts(&labeled_values),
        conditions::varying_table(results).map(|table| table.to_html()).unwrap_or_default(),
        results.notes.iter().map(|text| note(text)).collect(),
        file_links(&file_names),
    ]
    .concat()
}

pub fn file_links(file_names: &[String]) -> String {
    let files = file_names.iter().map(|name| link(name, name)).collect::<Vec<_>>().join(", ");
    format!("<p class=\"note\">Files: {files}</p>\n")
}

fn runs_table(results: &SweepResults) -> String {
    let mut header = vec!["Report"];
    header.extend(results.plan.axes.iter().map(|(axis, _)| axis.title));
    header.extend(["Repeat", "Status"]);
    let left_aligned_columns = 0..header.len();
    header.extend(["Throughput (req/s)", "P95 (ms)", "Failed"]);

    let mut table = Table::new(header).left_aligned_columns(left_aligned_columns).max_rows(MAX_RUNS as usize);
    for outcome in &results.outcomes {
        table.add_row(run_row(results, outcome));
    }
    table.to_html()
}

fn run_row(results: &SweepResults, outcome: &RunOutcome) -> Vec<Cell> {
    let planned = &outcome.planned;
    let file = if outcome.measurements.is_some() { "report.html" } else { child::LOG_FILE };
    let mut row = vec![Cell::link(&format!("{}/{file}", planned.directory), &format!("Run {}", planned.number))];
    let Combination(settings) = &results.plan.combinations[planned.combination_index];
    row.extend(settings.iter().map(|(_, value)| value.as_str().into()));
    row.push(planned.repeat.to_string().into());

    let run = outcome.finished();
    row.push(status_cell(outcome));
    let values = [
        run.map(|run| format_value(run.metrics.requests_per_sec)),
        run.and_then(|run| run.metrics.latency_ms.as_ref()).map(|ms| format_value(ms.p95)),
        run.map(|run| format_thousands(run.totals.failed)),
    ];
    row.extend(values.map(or_missing));
    row
}

fn status_cell(outcome: &RunOutcome) -> Cell {
    let Some(run) = outcome.finished() else { return Cell::bad(outcome.status()) };
    let mut problems = run.disturbances.describe();
    if outcome.exit_code != 0 {
        problems.insert(0, outcome.status().to_owned());
    }
    let limit = if run.is_processor_limited { ", limited by the processors" } else { "" };
    if problems.is_empty() { format!("ok{limit}").into() } else { Cell::bad(&(problems.join(", ") + limit)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::results::tests::sample_results;
    use crate::test_fixtures::{assert_phrases, sample_report};

    #[test]
    fn results_sum_the_counts_and_take_medians_of_finished_repeats() {
        let table = results_table(&sample_results()).replace("</td><td>", " ");
        assert!(table.contains(">30.0 300 300 0 100.00% 70.0 2.00 110 303<"), "{table}");
        assert!(table.contains(">20.0 200 150 50 <"), "{table}");
    }

    #[test]
    fn page_links_runs_marks_failures_and_escapes_the_command() {
        let mut results = sample_results();
        let page = render_html(&results, &sample_report().host);
        for expected in ["href=\"run-4-placement-single/report.html\"", "class=\"bad\">75.00%", "&lt;b&gt;"] {
            assert!(page.contains(expected), "{expected} is missing in\n{page}");
        }
        let (_, chart) = charts::render_files(&results).remove(0);
        results.outcomes.clear();
        for text in [page, chart, render_html(&results, &sample_report().host)] {
            assert!(!text.contains("<b>") && !text.contains("NaN") && !text.contains("<script"), "{text}");
        }
    }

    #[test]
    fn ranges_and_runs_are_in_the_order_of_their_headers() {
        let page = render_html(&sample_results(), &HostMachineSpecs::default());
        let texts: Vec<&str> = page.split('<').filter_map(|element| Some(element.split_once('>')?.1)).collect();
        assert_phrases(
            &texts.join(" "),
            &["load placement 60.0–90.0 100–300", "Run 4 single 2 failed requests 20.0 700 50"],
        );
    }
}
