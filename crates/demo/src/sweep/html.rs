//! A sweep's `report.html`: charts and a table of all combinations, with links to the reports of the runs.

use super::axis::Axis;
use super::findings::findings;
use super::plan::MAX_RUNS;
use super::results::SweepResults;
use super::text::{self, MISSING};
use super::{SUMMARY_FILE, charts, child};
use crate::format::{format_count, format_thousands, format_value};
use crate::load::host_info::HostMachineSpecs;
use crate::record::settings::ToolVersion;
use crate::render::page::{command, facts, link, list, note, render_page, section};
use crate::render::table::{Cell, Table};

pub fn render_html(results: &SweepResults, host: &HostMachineSpecs) -> String {
    let names: Vec<&str> = results.plan.axes.iter().map(|(axis, _)| axis.name).collect();
    let title = match names.is_empty() {
        true => format!("Sweep of {}", format_count(results.plan.repeats.into(), "repeat")),
        false => format!("Sweep over {}", image_cloud_base::units::format::format_list(names)),
    };
    let findings = list(findings(results));
    let mut html = if findings.is_empty() { findings } else { section("Conclusions", &findings) };
    html += &charts::render_sections(results);
    html += &section("Results", &(summary_table(results) + &list(text::problems(results))));
    html += &section("Conditions", &conditions(results, host));
    html += &section("Runs", &runs_table(results));
    render_page(&title, &text::describe_runs(results), &html)
}

fn summary_table(results: &SweepResults) -> String {
    let (header, rows) = text::summary_table(results);
    let axes = results.plan.axes.len();
    let mut table = Table::new(header).text_columns(0..axes).max_rows(MAX_RUNS as usize);
    for (mut row, summary) in rows.into_iter().zip(results.summaries()) {
        let success = row.pop().map(|rate| if summary.failed > 0 { Cell::bad(&rate) } else { rate.into() });
        table.row(row.into_iter().map(Cell::from).chain(success));
    }
    let explanation = match results.plan.repeats {
        1 => "Each combination ran once. Add --repeat 3 to see how much the results vary.",
        _ => "The ranges, and the whiskers in the charts, span the lowest and the highest repeat.",
    };
    table.to_html()
        + &text::details_table(results).map(|table| table.to_html()).unwrap_or_default()
        + &note(explanation)
}

fn conditions(results: &SweepResults, host: &HostMachineSpecs) -> String {
    let tool = ToolVersion::current();
    let machine = format!("{}, {} GiB, {}", format_count(host.cores as u64, "core"), host.memory_bytes >> 30, host.os);
    let charts = results.groups().into_iter().map(|group| format!("{}.svg", group.file));
    let files = ["runs.csv", SUMMARY_FILE, "sweep.svg"].map(String::from).into_iter().chain(charts);
    let files = files.map(|name| link(&name, &name)).collect::<Vec<_>>().join(", ");
    let build = format!("{}, {}", tool.version, tool.profile);
    [
        command(&results.command),
        facts(&[("Sweep", results.id.clone()), ("Version", build), ("Machine", machine)]),
        results.notes.iter().map(|text| note(text)).collect(),
        format!("<p class=\"note\">Files: {files}</p>\n"),
    ]
    .concat()
}

fn runs_table(results: &SweepResults) -> String {
    let axes: Vec<Axis> = results.plan.axes.iter().map(|(axis, _)| *axis).collect();
    let titles = axes.iter().map(|axis| axis.title);
    let header =
        ["Report"].into_iter().chain(titles).chain(["Repeat", "Status", "Throughput (req/s)", "P95 (ms)", "Failed"]);
    let mut table = Table::new(header).text_columns(0..axes.len() + 3).max_rows(MAX_RUNS as usize);
    for outcome in &results.outcomes {
        let (planned, run) = (&outcome.planned, outcome.finished());
        let file = if outcome.measurements.is_some() { "report.html" } else { child::LOG_FILE };
        let mut row = vec![Cell::link(&format!("{}/{file}", planned.directory), &format!("Run {}", planned.number))];
        row.extend(results.plan.combinations[planned.combination].0.iter().map(|(_, value)| value.as_str().into()));
        row.push(planned.repeat.to_string().into());
        let limit = if run.is_some_and(|run| run.is_processor_limited) { ", limited by the processors" } else { "" };
        let status = format!("{}{limit}", outcome.status());
        row.push(if outcome.status() == "ok" { status.into() } else { Cell::bad(&status) });
        let values = [
            run.map(|run| format_value(run.metrics.requests_per_sec)),
            run.and_then(|run| run.metrics.latency_ms.as_ref()).map(|ms| format_value(ms.p95)),
            run.map(|run| format_thousands(run.totals.failed)),
        ];
        row.extend(values.map(|value| Cell::from(value.as_deref().unwrap_or(MISSING))));
        table.row(row);
    }
    table.to_html()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::results::tests::sample_results;
    use crate::test_fixtures::sample_report;

    #[test]
    fn page_links_runs_marks_failures_and_escapes_the_command() {
        let mut results = sample_results();
        let page = render_html(&results, &sample_report().host);
        for expected in ["href=\"run-4-placement-single/report.html\"", "class=\"bad\">75.00%", "&lt;b&gt;"] {
            assert!(page.contains(expected), "{expected} is missing in\n{page}");
        }
        results.outcomes.clear();
        for text in [page, render_html(&results, &sample_report().host), charts::render_files(&results).remove(0).1] {
            assert!(!text.contains("<b>") && !text.contains("NaN") && !text.contains("<script"), "{text}");
        }
    }
}
