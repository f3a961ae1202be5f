//! `report.html`: the report as one self-contained page. The first screen and the first printed page have the
//! headline numbers, the timeline and the summary; charts and tables with the details follow.

use crate::analyze::majority::explain_client_decisions;
use crate::analyze::narrative::HEADLINE_SENTENCES;
use crate::analyze::report::RunReport;
use crate::format::format_thousands;
use crate::record::condition_list::catalog::Topic;
pub(crate) use crate::render::chart::escape;
use crate::render::distribution::distribution_section;
use crate::render::elections::elections;
use crate::render::headline::headline_tiles;
use crate::render::run_conditions::{describe_not_reproduced, describe_topic};
use crate::render::summary::describe_replicas;
use crate::render::svg::RunTimeline;
use crate::render::utilization::utilization;
use crate::render::{page, sections};

/// The page embeds a copy of `report.json` unless the copy would be larger than this.
const MAX_EMBEDDED_BYTES: usize = 700_000;

/// Renders the full page.
pub fn render_run_report(report: &RunReport) -> String {
    let timeline = RunTimeline::new(report);
    let nodes = sections::nodes(report);
    let load_chart = timeline.load_figure().unwrap_or_default();
    let nodes_html = load_chart + &page::disclosure("Details per node", &nodes.content_html());
    let notes_html = sections::notes(report).content_html() + &related_files(report);
    let mut details_html = String::new();
    for section in [sections::latencies(report), sections::images(report)] {
        details_html += &page::disclosure(section.title, &section.content_html());
    }

    let html = [
        page::tiles(&headline_tiles(&report.metrics)),
        overview(report, &timeline),
        elections(report).to_html(),
        sections::failures(report).to_html(),
        utilization(report).to_html(),
        sections::merged_runs(report).to_html(),
        sections::permissions(report).to_html(),
        distribution_section(&report.latencies),
        page::section(nodes.title, &nodes_html),
        page::section("Details", &details_html),
        page::columns(&[sections::results(report).to_html(), sections::job_time(report).to_html()]),
        sections::errors(report).to_html(),
        page::section("Conditions", &conditions_html(report)),
        page::section("Notes and files", &notes_html),
        embedded_json(report),
    ];
    let header = page::Header {
        title: "Image Cloud stress test",
        started_unix_ms: report.run.started_unix_ms,
        command: report.command.as_deref(),
        subtitle: &subtitle(report),
    };
    page::render_page(&header, &html.concat())
}

/// Lists the conditions that matter most when comparing runs.
fn subtitle(report: &RunReport) -> String {
    let list = &report.effective_conditions;
    let mut parts = [Topic::Load, Topic::Cluster, Topic::Failures].map(|topic| describe_topic(list, topic)).concat();
    parts.push(list.describe_builds());
    parts.join(" · ")
}

/// Renders the totals, the timeline, and the summary with the thresholds.
fn overview(report: &RunReport, timeline: &RunTimeline<'_>) -> String {
    let caveats: String = timeline.caveats().iter().map(|caveat| page::note(caveat)).collect();
    // `story` is the report in sentences. Its headline is two sentences: the outcome, and then the throughput.
    let mut headline = report.story.iter().take(HEADLINE_SENTENCES);
    let outcome_title = headline.next().map_or("Requests", String::as_str);
    let throughput = headline.next();
    let details = report.story.iter().skip(HEADLINE_SENTENCES);

    let mut summary_sentences = Vec::new();
    // A tile already shows the throughput, so its sentence is needed only to describe a target rate or a ramp.
    let has_rate_or_ramp = report.run.rate.is_some() || report.conditions.ramp_s.is_some();
    if has_rate_or_ramp && let Some(throughput) = throughput {
        summary_sentences.push(throughput);
    }
    summary_sentences.extend(details);
    let replicas = describe_replicas(report).map(|text| format!("Replicas: {text}"));
    summary_sentences.extend(&replicas);
    summary_sentences.extend(&report.warnings);
    let without_hint_labels = summary_sentences.iter().map(|text| text.replace("; hint: ", "; "));
    // A no-break space keeps each number on the same line as its unit.
    let sentences = without_hint_labels.map(|text| text.replace(" ms", "\u{a0}ms"));
    let summary = sections::thresholds(report).content_html() + &page::list(sentences);

    let cards = [
        page::section(outcome_title, &totals_html(report)),
        page::section("Timeline", &(timeline.draw().into_figure() + &caveats)),
        page::section("Summary", &summary),
    ];
    page::group("overview", &cards)
}

/// Renders the counts that the text report states in its summary.
fn totals_html(report: &RunReport) -> String {
    let RunReport { totals, load_balancing, .. } = report;
    let decisions = &load_balancing.decisions;
    let facts = page::facts(&[
        ("Duration", format!("{:.2} s", totals.duration_s)),
        ("Total requests", format_thousands(totals.requests)),
        ("Successful requests", format_thousands(totals.successful)),
        ("Failed requests", format_thousands(totals.failed)),
        ("Load-balancing decisions", format_thousands(decisions.total)),
    ]);
    let note = format!(
        "Decisions, including retries: {} by the coordinator, {} by clients{}. {}",
        format_thousands(decisions.by_coordinator),
        format_thousands(decisions.by_clients),
        explain_client_decisions(report),
        sections::LATENCY_METHOD
    );
    facts + &page::note(&note)
}

fn conditions_html(report: &RunReport) -> String {
    let mut facts = vec![("run", report.run.id.clone())];
    for condition in report.effective_conditions.notable() {
        facts.push((&condition.name, condition.text().to_owned()));
    }
    let caveat = describe_not_reproduced(report).map(|text| page::note(&text));
    page::facts(&facts) + &caveat.unwrap_or_default()
}

/// Renders links to the run's other files.
fn related_files(report: &RunReport) -> String {
    let names = report.files.iter().filter_map(|path| path.rsplit(std::path::is_separator).next());
    let mut links: Vec<String> =
        names.filter(|name| *name != "report.html").map(|name| page::link(name, name)).collect();
    if report.has_node_logs() {
        for row in &report.nodes {
            let log = format!("node-{}.log", row.node);
            links.push(page::link(&log, &log));
        }
    }
    format!(
        "<p class=\"note\">In this report's directory: {}. To replay the run, pass the directory to <code>client \
         dashboard</code>.</p>\n",
        links.join(", ")
    )
}

fn embedded_json(report: &RunReport) -> String {
    // Escape "<", so that no text in the data can close the element.
    let data = serde_json::to_string(report).unwrap_or_default().replace('<', "\\u003c");
    if data.len() > MAX_EMBEDDED_BYTES {
        return page::note("The raw data is too large to embed in this page. See report.json.");
    }
    format!("<script type=\"application/json\" id=\"report\">{data}</script>\n")
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;

    use super::*;
    use crate::analyze::failure::NodeFailureReport;
    use crate::analyze::leadership::Election;
    use crate::analyze::statistics::TimelineBucket;
    use crate::cluster::node_stats::NodeReportRow;
    use crate::test_fixtures::{build_report, sample_report};

    #[test]
    fn page_is_self_contained_and_escapes_data() {
        let mut report = sample_report();
        let hostile = "</script><b>x</b>";
        for text in [
            &mut report.images[0].name,
            &mut report.nodes[0].address,
            &mut report.error_examples[0],
            &mut report.notes[0],
            &mut report.story[2],
        ] {
            *text = hostile.to_owned();
        }
        report.errors.insert(hostile.to_owned(), 1);
        let page = render_run_report(&report.clone().with_derived_conditions());
        assert!(!page.contains("http://") && !page.contains("https://"), "the page should not reference the network");
        assert!(!page.contains("<b>"), "untrusted text became markup");
        assert_eq!((page.matches("<script").count(), page.matches("</script>").count()), (1, 1));
        let data = page.split_once("id=\"report\">").unwrap().1.split_once("</script>").unwrap().0;
        let value: serde_json::Value = serde_json::from_str(data).unwrap();
        assert_eq!(value["notes"][0], hostile);
    }

    #[test]
    fn page_leads_with_headline_numbers_then_timeline() {
        let page = render_run_report(&sample_report().with_derived_conditions());
        let mut rest = page.split_once("<body>").unwrap().1;
        for expected in [
            "2026-11-21 03:00:00 UTC",
            "Image encryption · 50 clients × 2 requests = 100 · closed loop",
            "3 nodes (local) · placement: load",
            "<dt>Throughput</dt><dd>10.1<small> req/s",
            "<dt>Success rate</dt><dd class=\"bad\">98.36%",
            "<dt>P95 latency</dt><dd>46.0<small> ms",
            "<h2>60 of 61 requests succeeded.</h2>",
            "<dt>Duration</dt><dd>5.94 s<",
            "<dt>Total requests</dt><dd>61<",
            "<dt>Successful requests</dt><dd>60<",
            "<dt>Failed requests</dt><dd>1<",
            "<dt>Load-balancing decisions</dt><dd>62<",
            "HdrHistogram",
            "<h2>Timeline</h2>",
            ">FAIL<",
            "<h2>Elections</h2>",
            "node\u{a0}2:\u{a0}0.25",
            "<h2>Latency distribution",
        ] {
            rest = rest
                .split_once(expected)
                .unwrap_or_else(|| panic!("{expected:?} is missing or misplaced in\n{page}"))
                .1;
        }
    }

    #[test]
    fn retries_without_an_error_are_explained() {
        let mut report = sample_report();
        report.attempts.failed_by_reason.insert("cancelled".to_owned(), 105);
        let page = render_run_report(&report.clone().with_derived_conditions());
        for expected in ["Failed attempts</dt><dd>2<", "Cancelled attempts</dt><dd>105<", "is not an error"] {
            assert!(page.contains(expected), "{expected:?} is missing in\n{page}");
        }
    }

    #[test]
    fn run_without_requests_renders() {
        assert!(!render_run_report(&build_report(&[], &[], &[], None).with_derived_conditions()).contains("NaN"));
    }

    #[test]
    fn long_run_with_many_nodes_and_failures_stays_under_2_mb() {
        let mut report = sample_report();
        let ids = || (1..=9).map(NodeId);
        report.nodes = ids().map(|node| NodeReportRow { node, ..report.nodes[0].clone() }).collect();
        let second = TimelineBucket {
            by_node: ids().map(|node| (node, 111)).collect(),
            failed: 1,
            ..report.timeline[0].clone()
        };
        report.timeline = (0..1800).map(|t| TimelineBucket { t, ..second.clone() }).collect();
        report.node_load.interval_s = 4;
        report.node_load.by_node = ids().map(|node| (node, vec![Some(1.25); 450])).collect();
        for count in [100, 900] {
            let times = || (0..count).map(|index| f64::from(index) * 2.0);
            let failure = |from_s| NodeFailureReport {
                from_s,
                until_s: Some(from_s + 1.0),
                active_again_s: Some(from_s + 1.1),
                ..report.failures[0].clone()
            };
            report.failures = times().map(failure).collect();
            report.elections = times().map(|at_s| Election { at_s, ..report.elections[0].clone() }).collect();
            let page = render_run_report(&report.clone().with_derived_conditions());
            assert!(page.len() < 2_000_000, "{} bytes", page.len());
            assert!(page.contains("Each column covers 8 s"));
            assert_eq!(page.contains("Showing the first 100 of 900 rows."), count == 900);
        }
    }

    #[test]
    fn summary_shows_a_hint_without_its_label() {
        let mut report = sample_report().with_derived_conditions();
        report.warnings.push("too short; hint: send more".to_owned());
        assert!(render_run_report(&report).contains("too short; send more"));
    }
}
