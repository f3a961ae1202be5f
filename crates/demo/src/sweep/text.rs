//! A sweep's results as text: the findings, the table cells and the terminal table.

use super::axis::Axis;
use super::findings::findings;
use super::measurements::{P95, THROUGHPUT};
use super::results::{CombinationSummary, RunOutcome, Spread, SweepResults};
use crate::format::{format_count, format_percent, format_value, wrap_text};
use crate::render::table::Table;

/// Placeholder for a value that was not measured.
pub const MISSING: &str = "-";

/// Describes a run's result in a few words.
pub fn describe_outcome(outcome: &RunOutcome) -> String {
    let Some(run) = outcome.finished() else { return outcome.status().to_owned() };
    let mut parts = vec![format!("{} req/s", format_value(run.metrics.requests_per_sec))];
    parts.extend(run.metrics.latency_ms.as_ref().map(|ms| format!("P95 {} ms", format_value(ms.p95))));
    if run.totals.failed > 0 {
        parts.push(format_count(run.totals.failed, "failed request"));
    }
    parts.extend(run.is_processor_limited.then(|| "limited by the processors".to_owned()));
    parts.extend(run.was_paused.then(|| "suspended".to_owned()));
    if outcome.exit_code > u8::from(run.totals.failed > 0) {
        parts.push(outcome.status().to_owned());
    }
    parts.join(", ")
}

/// Returns the header and one row per combination.
fn summary_table(results: &SweepResults) -> (Vec<&'static str>, Vec<Vec<String>>) {
    let has_range = results.plan.repeats > 1;
    let mut header: Vec<&str> = results.plan.axes.iter().map(|(axis, _)| axis.title).collect();
    header.extend(["Throughput (req/s)", "P95 (ms)"]);
    if has_range {
        header.extend(["Range (req/s)", "Range (ms)"]);
    }
    header.push("Success");
    let row = |summary: &CombinationSummary| {
        let mut cells: Vec<Option<String>> =
            summary.combination.0.iter().map(|(_, value)| Some(value.clone())).collect();
        let spreads = [THROUGHPUT, P95].map(|key| summary.get(key));
        cells.extend(spreads.map(|spread| spread.map(|spread| format_value(spread.median))));
        if has_range {
            cells.extend(spreads.map(|spread| spread.filter(|_| summary.runs > 1).map(format_range)));
        }
        cells.push(summary.success_rate.map(format_percent));
        cells.into_iter().map(|cell| cell.unwrap_or_else(|| MISSING.to_owned())).collect()
    };
    (header, results.summaries().iter().map(row).collect())
}

/// Returns the further figures that belong to what the sweep varies, if there are any.
pub fn details_table(results: &SweepResults) -> Option<Table> {
    let (summaries, mut columns) = (results.summaries(), Vec::<(String, Vec<String>)>::new());
    let mut add = |title: &str, cell: &dyn Fn(&CombinationSummary) -> Option<String>| {
        columns.push((
            title.to_owned(),
            summaries.iter().map(|summary| cell(summary).unwrap_or(MISSING.to_owned())).collect(),
        ));
    };
    add("Combination", &|summary| Some(summary.name()));
    if results.plan.varies(Axis::ELECTION) {
        add("Winning nodes", &|summary| {
            summary.winners.iter().map(ToString::to_string).reduce(|list, node| list + ", " + &node)
        });
        add("Least-loaded won", &|summary| Some(format!("{} of {}", summary.least_loaded_wins, summary.elections)));
    }
    for group in results.groups() {
        for (key, label) in group.figures.iter().filter(|(key, _)| key != THROUGHPUT && key != P95) {
            add(&format!("{label} ({})", group.unit), &|summary| Some(group.format(summary.get(key)?.median)));
        }
    }
    if results.plan.varies(Axis::RATE) || summaries.iter().any(|summary| summary.sustained.is_some()) {
        add("Sustained", &|summary| {
            Some(
                summary
                    .sustained
                    .map_or("inconclusive", |is_sustained| if is_sustained { "yes" } else { "no" })
                    .to_owned(),
            )
        });
    }
    if summaries.iter().any(|summary| summary.processor_limited_runs > 0) {
        add("Processor-limited runs", &|summary| {
            Some(format!("{} of {}", summary.processor_limited_runs, summary.runs))
        });
    }
    let mut table = Table::new(columns.iter().map(|(title, _)| title)).max_rows(summaries.len());
    (0..summaries.len()).for_each(|row| table.row(columns.iter().map(|(_, cells)| &cells[row])));
    (columns.len() > 1).then_some(table)
}

pub fn format_range(spread: Spread) -> String {
    format!("{}–{}", format_value(spread.min), format_value(spread.max))
}

/// Says how many runs the results are based on.
pub fn count_runs(results: &SweepResults) -> String {
    let (finished, planned) = (results.finished_runs(), results.plan.runs.len());
    let runs = format_count(planned as u64, "run");
    if finished == planned { format!("{runs} finished") } else { format!("{finished} of {runs} finished") }
}

fn describe_runs(results: &SweepResults) -> String {
    let count = count_runs(results) + ".";
    match results.plan.repeats {
        1 => count,
        _ if results.finished_runs() < results.plan.runs.len() => {
            format!("{count} Values are medians of the finished repeats.")
        }
        repeats => format!("{count} Values are medians of {repeats} repeats."),
    }
}

/// Describes the first few runs that had failed requests or did not end well.
pub fn problems(results: &SweepResults) -> Vec<String> {
    const MAX_LISTED: usize = 5;
    let has_problem = |outcome: &&RunOutcome| {
        outcome.finished().is_none_or(|run| run.totals.failed > 0 || run.was_paused) || outcome.exit_code != 0
    };
    let describe = |outcome: &RunOutcome| {
        let planned = &outcome.planned;
        format!("Run {} ({}): {}.", planned.number, results.plan.describe(planned), describe_outcome(outcome))
    };
    let mut lines: Vec<String> = results.outcomes.iter().filter(has_problem).map(describe).collect();
    if lines.len() > MAX_LISTED {
        let more = format_count((lines.len() - MAX_LISTED) as u64, "more run");
        lines.truncate(MAX_LISTED);
        lines.push(format!("{more} had problems; see runs.csv."));
    }
    lines
}

/// Renders the table and the findings for a terminal.
pub fn render_summary(results: &SweepResults) -> String {
    let (header, mut rows) = summary_table(results);
    // Units go on a second line, so that two swept axes fit in 80 columns.
    let titles = header.iter().map(|title| title.split_at(title.find(" (").unwrap_or(title.len())));
    let (names, units) = titles.map(|(name, unit)| (name.to_owned(), unit.trim().to_owned())).unzip();
    rows.splice(0..0, [names, units]);
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..header.len()).map(width).collect();
    let mut text = String::from("\n");
    for row in &rows {
        let align = |((cell, &width), &title): ((&String, &usize), &&str)| match Axis::ALL
            .iter()
            .any(|axis| axis.title == title && !axis.is_numeric())
        {
            true => format!("{cell:<width$}"),
            false => format!("{cell:>width$}"),
        };
        text += row.iter().zip(&widths).zip(&header).map(align).collect::<Vec<_>>().join("  ").trim_end();
        text += "\n";
    }
    for table in details_table(results).iter().map(Table::to_text) {
        text += &format!("\n{table}").replace("\n  ", "\n");
    }
    for sentence in [describe_runs(results)].into_iter().chain(findings(results)).chain(problems(results)) {
        text += &format!("\n{}", wrap_text("", &sentence, 80));
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::results::tests::sample_results;

    #[test]
    fn summary_shows_medians_ranges_and_problems() {
        let expected = "
Placement  Throughput   P95      Range    Range  Success
              (req/s)  (ms)    (req/s)     (ms)
load             70.0   110  60.0–90.0  100–300  100.00%
single           15.0   800  10.0–20.0  700–900   75.00%

5 of 6 runs finished. Values are medians of the finished repeats.
Highest throughput: load placement, 70.0 req/s against 15.0 for single
placement.
The lowest P95 is inconclusive: it omits the failed requests; raise --timeout,
or see the runs' errors.
Run 4 (single placement, repeat 2): 20.0 req/s, P95 700 ms, 50 failed requests.
Run 6 (single placement, repeat 3): interrupted.
";
        assert_eq!(render_summary(&sample_results()), expected);
    }
}
