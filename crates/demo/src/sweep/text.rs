//! A sweep's results as text: the findings, the table cells and the terminal table.
//!
//! A sweep runs the load test for every *combination* of the values of some options, which are its *axes*.

use image_cloud_base::exit_code;

use super::axis::Axis;
use super::charts::explain_omitted_charts;
use super::conditions;
use super::findings::findings;
use super::measurements::{P95, THROUGHPUT};
use super::plan::Combination;
use super::results::{CombinationSummary, RunOutcome, SweepResults, format_range};
use super::run_notes::run_notes;
use crate::format::{format_count, format_percent, format_value, printable, wrap_text};
use crate::render::table::Table;

/// Placeholder for a value that was not measured.
pub const MISSING: &str = "-";

const LINE_WIDTH: usize = 80;

/// Renders the tables and the findings for a terminal.
pub fn render_summary(results: &SweepResults) -> String {
    let mut text = render_table(&summary_table(results));
    if let Some(table) = details_table(results) {
        text += &render_table(&table);
    }

    let mut sentences = vec![describe_runs(results)];
    sentences.extend(findings(results));
    sentences.extend(problems(results));
    text += &paragraph(&sentences);
    text += &paragraph(&run_notes(results));
    text + &paragraph(&explain_omitted_charts(results))
}

/// Renders a table after an empty line, without the indent that `to_text` gives each line.
fn render_table(table: &Table) -> String {
    format!("\n{}", table.to_text()).replace("\n  ", "\n")
}

/// Renders the conditions that the runs share, and names those that vary besides the swept options.
pub fn render_conditions(results: &SweepResults) -> String {
    let common: Vec<String> = conditions::common(results).notable().map(ToString::to_string).collect();
    let mut sentences = vec![format!("Conditions of all runs: {}.", common.join("; "))];
    let varying = conditions::describe_varying(results);
    if !varying.is_empty() {
        sentences.push(format!("Also varying between the runs: {}.", varying.join("; ")));
    }
    paragraph(&sentences)
}

/// Starts each sentence on a new line, after an empty one.
fn paragraph(sentences: &[String]) -> String {
    if sentences.is_empty() {
        return String::new();
    }
    let lines: Vec<String> = sentences.iter().map(|text| wrap_text("", &printable(text), LINE_WIDTH)).collect();
    format!("\n{}\n", lines.join("\n"))
}

/// Describes a run's result in a few words.
pub fn describe_outcome(outcome: &RunOutcome) -> String {
    let Some(run) = outcome.finished() else { return outcome.status().to_owned() };
    let mut parts = vec![format!("{} req/s", format_value(run.metrics.requests_per_sec))];
    if let Some(latency) = &run.metrics.latency_ms {
        parts.push(format!("P95 {} ms", format_value(latency.p95)));
    }
    if run.totals.failed > 0 {
        parts.push(format_count(run.totals.failed, "failed request"));
    }
    if run.is_processor_limited {
        parts.push("limited by the processors".to_owned());
    }
    parts.extend(run.disturbances.describe());
    // Failed requests, which are listed above, already explain exit code 1.
    let is_explained = outcome.exit_code == exit_code::FAILURE && run.totals.failed > 0;
    if outcome.exit_code != 0 && !is_explained {
        parts.push(outcome.status().to_owned());
    }
    parts.join(", ")
}

/// Returns a table with one row per combination.
fn summary_table(results: &SweepResults) -> Table {
    let axes = &results.plan.axes;
    let has_range = results.plan.repeats > 1;
    let mut titles: Vec<&str> = axes.iter().map(|(axis, _)| axis.title).collect();
    titles.extend(["Throughput (req/s)", "P95 (ms)"]);
    if has_range {
        titles.extend(["Range (req/s)", "Range (ms)"]);
    }
    titles.push("Success");

    let text_columns = (0..axes.len()).filter(|column| !axes[*column].0.is_numeric());
    let mut table = Table::new(titles).row_header_columns(axes.len()).left_aligned_columns(text_columns);
    for summary in results.summaries() {
        table.add_row(summary_row(&summary, has_range));
    }
    table
}

fn summary_row(summary: &CombinationSummary, has_range: bool) -> Vec<String> {
    let Combination(settings) = &summary.combination;
    let mut cells: Vec<String> = settings.iter().map(|(_, value)| value.clone()).collect();
    let spreads = [summary.spread_of(THROUGHPUT), summary.spread_of(P95)];
    for spread in spreads {
        cells.push(or_missing(spread.map(|spread| format_value(spread.median))));
    }
    if has_range {
        for spread in spreads {
            let range = if summary.runs > 1 { spread.map(format_range) } else { None };
            cells.push(or_missing(range));
        }
    }
    cells.push(or_missing(summary.success_rate.map(format_percent)));
    cells
}

fn or_missing(cell: Option<String>) -> String {
    cell.unwrap_or_else(|| MISSING.to_owned())
}

/// A column of the details table, with one cell per combination.
struct Column {
    title: String,
    cells: Vec<String>,
}

impl Column {
    fn new(title: &str, summaries: &[CombinationSummary], cell: &dyn Fn(&CombinationSummary) -> String) -> Column {
        Column { title: title.to_owned(), cells: summaries.iter().map(cell).collect() }
    }
}

/// Returns a table of the results other than the throughput and P95, or `None` if this sweep has none.
pub fn details_table(results: &SweepResults) -> Option<Table> {
    let summaries = results.summaries();
    let mut columns = detail_columns(results, &summaries);
    if columns.is_empty() {
        return None;
    }
    columns.insert(0, Column::new("Combination", &summaries, &CombinationSummary::name));
    let mut table = Table::new(columns.iter().map(|column| &column.title)).max_rows(summaries.len());
    for row in 0..summaries.len() {
        table.add_row(columns.iter().map(|column| &column.cells[row]));
    }
    Some(table)
}

fn detail_columns(results: &SweepResults, summaries: &[CombinationSummary]) -> Vec<Column> {
    let mut columns = Vec::new();
    if results.plan.varies(Axis::ELECTION) {
        columns.push(Column::new("Winning nodes", summaries, &format_winners));
        let wins = |summary: &CombinationSummary| format!("{} of {}", summary.least_loaded_wins, summary.elections);
        columns.push(Column::new("Least-loaded won", summaries, &wins));
    }
    for group in results.figure_groups() {
        for (key, label) in group.figures.iter().filter(|(key, _)| key != THROUGHPUT && key != P95) {
            let title = format!("{label} ({})", group.unit);
            columns.push(Column::new(&title, summaries, &|summary| {
                or_missing(summary.spread_of(key).map(|spread| group.format(spread.median)))
            }));
        }
    }
    if results.plan.varies(Axis::RATE) || summaries.iter().any(|summary| summary.sustained.is_some()) {
        columns.push(Column::new("Sustained", summaries, &format_sustained));
    }
    if summaries.iter().any(|summary| summary.processor_limited_runs > 0) {
        let limited = |summary: &CombinationSummary| format!("{} of {}", summary.processor_limited_runs, summary.runs);
        columns.push(Column::new("Processor-limited runs", summaries, &limited));
    }
    columns
}

fn format_winners(summary: &CombinationSummary) -> String {
    let nodes: Vec<String> = summary.winners.iter().map(ToString::to_string).collect();
    if nodes.is_empty() { MISSING.to_owned() } else { nodes.join(", ") }
}

fn format_sustained(summary: &CombinationSummary) -> String {
    let verdict = match summary.sustained {
        Some(true) => "yes",
        Some(false) => "no",
        None => "inconclusive",
    };
    verdict.to_owned()
}

/// Says how many runs the results are based on.
pub fn count_runs(results: &SweepResults) -> String {
    let finished = results.finished_runs();
    let planned = results.plan.runs.len();
    let runs = format_count(planned as u64, "run");
    if finished == planned { format!("{runs} finished") } else { format!("{finished} of {runs} finished") }
}

fn describe_runs(results: &SweepResults) -> String {
    let count = count_runs(results) + ".";
    let repeats = results.plan.repeats;
    if repeats == 1 {
        count
    } else if results.finished_runs() < results.plan.runs.len() {
        format!("{count} Values are medians of the finished repeats.")
    } else {
        format!("{count} Values are medians of {repeats} repeats.")
    }
}

/// Describes the first few runs that had failed requests, were disturbed or did not end well.
pub fn problems(results: &SweepResults) -> Vec<String> {
    const MAX_LISTED: usize = 5;
    let mut lines = Vec::new();
    for outcome in results.outcomes.iter().filter(|outcome| has_problem(outcome)) {
        let name = results.plan.describe(&outcome.planned);
        lines.push(format!("Run {} ({name}): {}.", outcome.planned.number, describe_outcome(outcome)));
    }
    if lines.len() > MAX_LISTED {
        let more = format_count((lines.len() - MAX_LISTED) as u64, "more run");
        lines.truncate(MAX_LISTED);
        lines.push(format!("{more} had problems; see runs.csv."));
    }
    lines
}

fn has_problem(outcome: &RunOutcome) -> bool {
    let Some(run) = outcome.finished() else { return true };
    run.totals.failed > 0 || !run.disturbances.describe().is_empty() || outcome.exit_code != 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::results::tests::sample_results;

    #[test]
    fn summary_shows_medians_ranges_and_problems() {
        let expected = "
           Throughput   P95      Range    Range
Placement     (req/s)  (ms)    (req/s)     (ms)  Success
load             70.0   110  60.0–90.0  100–300  100.00%
single           15.0   800  10.0–20.0  700–900   75.00%

5 of 6 runs finished. Values are medians of the finished repeats.
Highest throughput: load placement, 70.0 req/s against 15.0 for single
placement.
The lowest P95 is inconclusive: it omits the failed requests; raise --timeout,
or see the runs' errors.
Run 4 (single placement, repeat 2): 20.0 req/s, P95 700 ms, 50 failed requests.
Run 6 (single placement, repeat 3): interrupted.

Omitted utilization.svg: utilization was not measured, so repeat the runs for a
few seconds each.
";
        assert_eq!(render_summary(&sample_results()), expected);
    }
}
