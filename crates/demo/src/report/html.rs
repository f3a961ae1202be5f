//! `report.html`: the report as a self-contained page that needs no scripts or network access. It starts with the run
//! summary.

use crate::report::LoadTestReport;
use crate::report::number_format::{format_count, format_thousands};
pub use crate::report::svg::escape;
use crate::report::svg::{self, render_chart};
use crate::report::text::{self, format_threshold_value};
use crate::report::{json, narrative};
use crate::statistics::LatencySummary;

const STYLE: &str = include_str!("report.css");

/// Renders the full page.
pub fn render_html(report: &LoadTestReport) -> String {
    let title = format!("Image Cloud run {}", report.run.id);
    let text = escape(&text::render_text(report));
    // Escape "</", which would close the script element that holds the data.
    let data = json::render_json(report).replace("</", "<\\/");
    let (outcome, rest) = report.story.split_first().map_or(("", &[][..]), |(first, rest)| (first.as_str(), rest));
    let story: String =
        rest.iter().map(|sentence| format!("<li>{}</li>\n", escape(sentence).replace(" ms", "\u{a0}ms"))).collect();
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
         content=\"width=device-width, initial-scale=1\">\n<meta name=\"color-scheme\" content=\"light dark\">\n\
         <title>{title}</title>\n<style>\n{chart_style}{STYLE}</style>\n</head>\n<body>\n<main>\n<h1>{outcome}</h1>\n\
         <p class=\"sub\">{subtitle}</p>\n<div class=\"first\">\n<ul class=\"story\">\n{story}</ul>\n<div \
         class=\"wide\">\n{periods}</div>\n</div>\n{thresholds}<figure>\n{chart}</figure>\n{related_files}<h2>Latency \
         by operation</h2>\n<div class=\"wide\">\n{operations}</div>\n<details open id=\"all\"><summary>Full \
         report</summary><pre>{text}</pre></details>\n</main>\n<script type=\"application/json\" \
         id=\"report\">{data}</script>\n</body>\n</html>\n",
        title = escape(&title),
        chart_style = svg::STYLE,
        outcome = escape(outcome),
        subtitle = escape(&subtitle(report)),
        periods = periods_table(report),
        thresholds = thresholds_section(report),
        chart = render_chart(report),
        related_files = related_files(report),
        operations = operations_table(report),
    )
}

/// Describes the run for readers without context.
fn subtitle(report: &LoadTestReport) -> String {
    let run = &report.run;
    let (clients, nodes) = (format_count(run.clients.into(), "client"), format_count(run.nodes as u64, "node"));
    let activity = match run.operation.as_str() {
        "seal" => "sent images for encryption",
        "label" => "sent images for labeling",
        "mix" => "sent images for encryption or labeling",
        _ => "encrypted images for each other and viewed them",
    };
    let failures = match run.failures.as_str() {
        "none" => "No failures were simulated.",
        _ => "Node failures were simulated during the run.",
    };
    format!("{clients} {activity} on a cluster of {nodes}. One node, the coordinator, assigns the jobs. {failures}")
}

/// Renders a table row with a header cell. `tag` is the tag for the other cells: `td` or `th`.
fn table_row(name: &str, cells: impl IntoIterator<Item = String>, tag: &str) -> String {
    let cells: String = cells.into_iter().map(|text| format!("<{tag}>{}</{tag}>", escape(&text))).collect();
    format!("<tr><th>{}</th>{cells}</tr>\n", escape(name))
}

/// Renders the table comparing normal operation with each failure.
fn periods_table(report: &LoadTestReport) -> String {
    let columns: Vec<_> = report.periods.iter().map(narrative::period_metrics).collect();
    let head = table_row("", report.periods.iter().map(narrative::period_name), "th");
    let line =
        |(number, name): (usize, &&str)| table_row(name, columns.iter().map(|column| column[number].clone()), "td");
    let lines: String = narrative::PERIOD_METRIC_NAMES.iter().enumerate().map(line).collect();
    format!("<table>\n{head}{lines}</table>\n")
}

fn thresholds_section(report: &LoadTestReport) -> String {
    if report.thresholds.is_empty() {
        return String::new();
    }
    let line = |threshold: &super::ThresholdResult| {
        let (class, verdict) = if threshold.ok { ("pass", "PASS") } else { ("fail", "FAIL") };
        let (expression, value) = (escape(&threshold.expression), escape(&format_threshold_value(threshold)));
        format!("<li class=\"{class}\">{verdict} {expression}: {value}</li>\n")
    };
    let lines: String = report.thresholds.iter().map(line).collect();
    format!("<h2>Thresholds</h2>\n<ul class=\"limits\">\n{lines}</ul>\n")
}

/// Renders the latency table, with one row per operation and a total if there are several.
fn operations_table(report: &LoadTestReport) -> String {
    let cells = |latencies: &LatencySummary| {
        let latency = latencies.latency_ms.as_ref();
        let times = latency.map_or_else(Vec::new, |ms| vec![ms.p50, ms.p95, ms.p99, ms.max]);
        std::iter::once(format_thousands(latencies.count))
            .chain(times.into_iter().map(narrative::format_ms))
            .collect::<Vec<_>>()
    };
    let names = ["requests", "p50", "p95", "p99", "max"].map(str::to_owned);
    let mut table = table_row("", names, "th");
    for (name, latencies) in &report.by_operation {
        table += &table_row(name, cells(latencies), "td");
    }
    if report.by_operation.len() > 1 {
        table += &table_row("all", cells(&report.all_latencies()), "td");
    }
    format!("<table>\n{table}</table>\n")
}

/// Renders links to the run's other files.
fn related_files(report: &LoadTestReport) -> String {
    let logs = if report.run.attached.is_empty() {
        " Node logs are in <a href=\"node-1.log\">node-1.log</a> and similarly named files."
    } else {
        ""
    };
    format!(
        "<p>The <a href=\"#all\">full report</a> lists every election with its votes, and per-node metrics. <a \
         href=\"events.jsonl\">events.jsonl</a> contains the timeline of node events.{logs} To replay the run, pass \
         this directory to <code>client dashboard</code>.</p>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::sample_report;

    #[test]
    fn page_is_self_contained_and_escapes_data() {
        let mut report = sample_report();
        report.notes.push("an image named </script><b>x</b>.png".to_owned());
        let page = render_html(&report);
        let without_namespace = page.replace("http://www.w3.org/2000/svg", "");
        assert!(
            !without_namespace.contains("http://") && !without_namespace.contains("https://"),
            "the page should not reference the network"
        );
        assert!(page.contains("<h1>60 of 61 requests succeeded.</h1>"));
        assert!(page.contains("50 clients sent images for encryption on a cluster of 3 nodes"));
        assert!(page.contains("<li class=\"fail\">FAIL success_rate&gt;=1: 0.9836</li>"));
        assert_eq!(page.matches("<script").count(), 1);
        assert_eq!(page.matches("</script>").count(), 1, "untrusted text closed the data element");
        assert!(!page.contains("<b>x</b>.png</pre>") && page.contains("61"));
        let start = page.find("id=\"report\">").unwrap() + "id=\"report\">".len();
        let data = &page[start..start + page[start..].find("</script>").unwrap()];
        let value: serde_json::Value = serde_json::from_str(data).unwrap();
        assert_eq!(value["run"]["seed"], 42);
    }
}
