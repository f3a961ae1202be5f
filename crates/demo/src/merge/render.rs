//! The output formats of a merged run: the terminal summary, `report.html` and `report.json`.

use serde_json::json;

use super::combine::MergedRun;
use super::source::MergeableReport;
use crate::report::chart::{Canvas, Panel, Scale, Stroke, format_tick};
use crate::report::distribution::distribution_section;
use crate::report::headline::{format_headline, headline_tiles};
use crate::report::page::{Cell, Table, list, note, render_page, section, tiles};
use crate::report::svg::node_color;
use crate::report::text::{format_count, format_thousands, wrap_text};
use crate::report::{SCHEMA_VERSION, ToolVersion};
use crate::statistics::LoadTestMetrics;
use crate::statistics::TimelineBucket;

fn describe(report: &MergeableReport) -> String {
    format!(
        "Merged {} with {}: {} of {} succeeded in {:.1} s.",
        format_count(report.merged_from.len() as u64, "run"),
        format_count(report.run.clients.into(), "client"),
        format_thousands(report.totals.count("successful")),
        format_count(report.totals.count("requests"), "request"),
        report.totals.duration_s
    )
}

pub fn render_summary(merged: &MergedRun) -> String {
    format!("{}\n\n{}\n", wrap_text("", &describe(&merged.report), 80), format_headline(&merged.report.metrics))
}

/// Renders the fields of a single run's report that can be merged, plus `merged_from`.
pub fn render_json(merged: &MergedRun) -> String {
    let report = &merged.report;
    let mut document = json!({
        "schema_version": SCHEMA_VERSION,
        "tool": ToolVersion::current(),
        "story": [describe(report)],
        "notes": merged.warnings,
        "nodes": report.by_node.keys().map(|node| json!({"node": node})).collect::<Vec<_>>(),
    });
    for (name, value) in json!(report).as_object().into_iter().flatten() {
        document[name] = value.clone();
    }
    format!("{document:#}\n")
}

pub fn render_html(merged: &MergedRun) -> String {
    let report = &merged.report;
    let mut html = tiles(&headline_tiles(&report.metrics));
    if !merged.warnings.is_empty() {
        html += &section("Warnings", &list(merged.warnings.iter().map(|warning| warning.replace("; hint: ", "; "))));
    }
    html += &section("Timeline", &timeline_chart(report));
    html += &distribution_section(&merged.latencies);
    html += &section("Runs", &runs_table(report));
    if !report.errors.is_empty() {
        let mut table = Table::new(["Reason", "Requests"]);
        report.errors.iter().for_each(|(reason, count)| table.row([reason.clone(), format_thousands(*count)]));
        html += &section("Failed requests", &table.render());
    }
    render_page(&format!("Merged run {}", report.run.id), &describe(report), &html)
}

fn timeline_chart(report: &MergeableReport) -> String {
    let mut canvas = Canvas::new(400.0, "Throughput and P95 latency over time");
    // The last second is incomplete, and would look like a drop in throughput.
    let seconds = &report.timeline[..report.timeline.len() - usize::from(report.timeline.len() > 1)];
    let end_s = seconds.last().map_or(1.0, |second| second.t as f64 + 1.0);
    let mut draw = |top: f64, title: &str, value: fn(&TimelineBucket) -> Option<f64>| {
        let max = seconds.iter().filter_map(value).fold(0.0, f64::max);
        let panel = Panel { top, bottom: top + 135.0, scale: Scale::linear(max) };
        canvas.grid(&panel, title);
        let point = |second: &TimelineBucket| Some(((second.t as f64 + 0.5) / end_s, panel.y(value(second)?)));
        canvas.curve(&seconds.iter().filter_map(point).collect::<Vec<_>>(), Stroke::Color(node_color(0)));
    };
    draw(34.0, "Throughput (req/s)", |second| Some(second.completed as f64));
    draw(225.0, "P95 latency (ms)", |second| second.p95);
    let ticks = Scale::linear(end_s).ticks().into_iter().filter(|tick| *tick <= end_s);
    canvas.x_axis(360.0, ticks.map(|tick| (tick / end_s, format_tick(tick))), "Seconds since the first run started");
    canvas.into_figure()
}

fn runs_table(report: &MergeableReport) -> String {
    let labels = headline_tiles(&report.metrics).map(|tile| tile.label);
    let mut table = Table::new(["Run", "Start", "Duration", "Clients", "Requests"].into_iter().chain(labels));
    let cells = |metrics: &LoadTestMetrics| headline_tiles(metrics).map(|tile| tile.value + tile.unit);
    for run in &report.merged_from {
        let start_s = run.started_unix_ms.saturating_sub(report.run.started_unix_ms) as f64 / 1000.0;
        let settings = [
            run.path.clone(),
            format!("+{start_s:.1} s"),
            format!("{:.1} s", run.duration_s),
            format_thousands(run.clients.into()),
            format_thousands(run.requests),
        ];
        table.row(settings.into_iter().chain(cells(&run.metrics)).map(Cell::from));
    }
    let explanation = "The merged percentiles come from the sum of the runs' histograms. The merged throughput covers \
                       the time from the first start to the last end.";
    table.render() + &note(explanation)
}
