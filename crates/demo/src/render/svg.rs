//! The timeline of a run: node states, per-node throughput and latency on a shared time axis, and each node's load.
//! Bands mark failures and lines mark elections.
//!
//! Each color has one meaning: orange is a failure, amber is a node catching up, and the others are nodes.
//! Coordinator bars and latency curves use the text color.

use image_cloud_base::id::NodeId;

use crate::analyze::failure::NodeFailureReport;
use crate::analyze::report::LoadTestReport;
use crate::analyze::statistics::TimelineBucket;
use crate::format::format_count;
use crate::render::chart::{self, Canvas, Panel, Point, Scale, Stroke, format_tick, round_up};
pub use crate::render::chart::{STYLE, escape};

const LANES_TOP: f64 = 28.0;
/// Vertical space above each panel, which holds its title.
const PANEL_GAP: f64 = 42.0;
const PANEL_HEIGHT: f64 = 140.0;
const AXIS_HEIGHT: f64 = 40.0;
/// Limits that bound the size of the chart. A longer run combines several seconds in one column.
const MAX_COLUMNS: usize = 240;
const MAX_BARS: usize = 2400;
const MAX_MARKERS: usize = 300;
/// One color per node, mostly from Paul Tol's palettes. Any two are at least 0.12 apart in Oklab, with normal vision and
/// with simulated protanopia, deuteranopia and tritanopia.
const NODE_COLORS: [&str; 7] = ["#648FFF", "#228833", "#AA4499", "#88CCEE", "#882255", "#CC79A7", "#CCBB44"];

/// Returns the color for the node at `position`, consistent across all panels.
pub fn node_color(position: usize) -> &'static str {
    NODE_COLORS[position % NODE_COLORS.len()]
}

/// Renders the `<svg>` element.
pub fn render_chart(report: &LoadTestReport) -> String {
    RunTimeline::new(report).draw().into_element()
}

/// Renders the chart as a standalone file with an embedded stylesheet.
pub fn render_svg_file(report: &LoadTestReport) -> String {
    RunTimeline::new(report).draw().into_file()
}

/// Draws the charts that share the run's time axis.
pub(super) struct RunTimeline<'a> {
    report: &'a LoadTestReport,
    end_s: f64,
    seconds_per_column: usize,
}

impl<'a> RunTimeline<'a> {
    pub(super) fn new(report: &'a LoadTestReport) -> RunTimeline<'a> {
        let last_recovery = report.failures.iter().filter_map(|failure| failure.active_again_s).fold(0.0, f64::max);
        let end_s = (report.timeline.len() as f64).max(last_recovery).max(1.0);
        let columns = (MAX_BARS / report.nodes.len().max(1)).clamp(1, MAX_COLUMNS);
        RunTimeline { report, end_s, seconds_per_column: report.timeline.len().div_ceil(columns).max(1) }
    }

    /// Describes what the chart of a long run leaves out.
    pub(super) fn caveats(&self) -> Vec<String> {
        let seconds = self.seconds_per_column;
        let combined = (seconds > 1).then(|| {
            format!("Each column covers {seconds} s: its mean throughput, and the latency of its worst second.")
        });
        let truncated = (self.report.failures.len().max(self.report.elections.len()) > MAX_MARKERS)
            .then(|| format!("Only the first {MAX_MARKERS} failures and elections are marked."));
        combined.into_iter().chain(truncated).collect()
    }

    fn x(&self, seconds: f64) -> f64 {
        (seconds / self.end_s).clamp(0.0, 1.0)
    }

    /// Returns each column's left and right edge, and its seconds.
    fn columns(&self) -> impl Iterator<Item = (f64, f64, &'a [TimelineBucket])> {
        self.report.timeline.chunks(self.seconds_per_column).map(|seconds| {
            let from = seconds[0].t as f64;
            (self.x(from), self.x(from + seconds.len() as f64), seconds)
        })
    }

    fn failures(&self) -> impl Iterator<Item = &'a NodeFailureReport> {
        self.report.failures.iter().take(MAX_MARKERS)
    }

    /// Draws node states, throughput and latency.
    pub(super) fn draw(&self) -> Canvas {
        let report = self.report;
        let lane_height = if report.nodes.len() > 5 { 18.0 } else { 28.0 };
        let lanes_bottom = LANES_TOP + lane_height * report.nodes.len() as f64;
        let throughput_top = lanes_bottom + PANEL_GAP;
        let latency_top = throughput_top + PANEL_HEIGHT + PANEL_GAP;
        let bottom = latency_top + PANEL_HEIGHT;
        let description = format!(
            "Throughput, latency and node states over {:.0} seconds, with {} and {}",
            self.end_s,
            format_count(report.failures.len() as u64, "failure"),
            format_count(report.elections.len() as u64, "election")
        );
        let mut canvas = Canvas::new(bottom + AXIS_HEIGHT, &description);
        self.draw_lanes(&mut canvas, lane_height);
        self.draw_throughput(&mut canvas, throughput_top);
        self.draw_latency(&mut canvas, latency_top);
        self.draw_elections(&mut canvas, LANES_TOP, lanes_bottom);
        self.draw_time_axis(&mut canvas, bottom);
        canvas
    }

    /// Renders each node's load over time as HTML, or `None` if no load was sampled.
    pub(super) fn load_figure(&self) -> Option<String> {
        let (history, nodes) = (&self.report.node_load, &self.report.nodes);
        let highest = history.by_node.values().flatten().flatten().copied().reduce(f64::max)?;
        let panel = Panel { top: 34.0, bottom: 190.0, scale: Scale::linear(highest.max(1.0)) };
        let mut canvas = Canvas::new(panel.bottom + AXIS_HEIGHT, "Load of each node over time");
        self.draw_failure_bands(&mut canvas, &panel);
        canvas.grid(&panel, "Load");
        let interval_s = history.interval_s as f64;
        for (position, row) in nodes.iter().enumerate() {
            let samples = history.by_node.get(&row.node).into_iter().flatten().enumerate();
            let points = samples
                .take_while(|(index, _)| *index as f64 * interval_s < self.end_s)
                .map(|(index, load)| load.map(|load| (self.x((index as f64 + 0.5) * interval_s), panel.y(load))));
            draw_broken_curve(&mut canvas, points, Stroke::Color(node_color(position)));
        }
        self.draw_elections(&mut canvas, panel.top, panel.bottom);
        self.draw_time_axis(&mut canvas, panel.bottom);
        let entries = nodes.iter().enumerate();
        let legend = entries.map(|(position, row)| (Stroke::Color(node_color(position)), format!("node {}", row.node)));
        Some(chart::legend(legend) + &canvas.into_figure())
    }

    fn draw_failure_bands(&self, canvas: &mut Canvas, panel: &Panel) {
        for failure in self.failures() {
            let (from, until) = (failure.from_s, failure.until_s.unwrap_or(self.end_s));
            let role = if failure.was_coordinator { ", the coordinator," } else { "" };
            let title = format!("node {}{role} {} from {from:.2} s to {until:.2} s", failure.node, failure.verb());
            canvas.rect([self.x(from), panel.top, self.x(until), panel.bottom], "class=\"band\"", &title);
        }
    }

    fn draw_elections(&self, canvas: &mut Canvas, top: f64, bottom: f64) {
        for election in self.report.elections.iter().take(MAX_MARKERS).filter(|election| election.at_s >= 0.0) {
            let x = self.x(election.at_s);
            canvas.line((x, top), (x, bottom), Stroke::Class("election"));
        }
    }

    fn draw_throughput(&self, canvas: &mut Canvas, top: f64) {
        let rates = self.columns().map(|(.., seconds)| mean_rate(seconds, |second| second.completed + second.failed));
        // Leave headroom for the failure labels.
        let panel = Panel { top, bottom: top + PANEL_HEIGHT, scale: Scale::linear(rates.fold(1.0, f64::max) * 1.15) };
        self.draw_failure_bands(canvas, &panel);
        canvas.grid(&panel, "Throughput by node (req/s)");
        let class = if self.columns().count() > 60 { "dense" } else { "bar" };
        for (left, right, seconds) in self.columns() {
            let (at, mut stacked) = (seconds[0].t, 0.0);
            for (position, row) in self.report.nodes.iter().enumerate() {
                let rate = mean_rate(seconds, |second| second.by_node.get(&row.node).copied().unwrap_or(0));
                if rate > 0.0 {
                    let attributes = format!("fill=\"{}\" class=\"{class}\"", node_color(position));
                    let title = format!("{at} s: node {}, {} req/s", row.node, format_tick(rate));
                    canvas.rect([left, panel.y(stacked + rate), right, panel.y(stacked)], &attributes, &title);
                    stacked += rate;
                }
            }
            let rate = mean_rate(seconds, |second| second.failed);
            if rate > 0.0 {
                // Keep a single failed request visible.
                let corners = [left, panel.y(stacked + rate).min(panel.y(stacked) - 3.0), right, panel.y(stacked)];
                canvas.rect(
                    corners,
                    "class=\"failed-requests\"",
                    &format!("{at} s: {} req/s failed", format_tick(rate)),
                );
            }
        }
        if self.report.totals.failed > 0 {
            canvas.legend(top - 14.0, &[(Stroke::Class("key-errors"), "errors")]);
        }
        self.draw_elections(canvas, panel.top, panel.bottom);
        // Label a failure only if the label neither overlaps the previous one nor leaves the chart.
        let mut free_from = 0.0;
        for failure in self.failures().filter(|_| self.report.failures.len() <= 10) {
            let x = self.x(failure.from_s);
            if (free_from..0.88).contains(&x) {
                let class = if x < free_from + 0.2 && free_from > 0.0 || x > 0.7 {
                    "failure-label wide"
                } else {
                    "failure-label"
                };
                canvas.shifted_text((x, top + 13.0), 5.0, class, &format!("node {} failed", failure.node));
                free_from = x + 0.14;
            }
        }
    }

    fn draw_latency(&self, canvas: &mut Canvas, top: f64) {
        let timeline = &self.report.timeline;
        let highest = timeline.iter().filter_map(|second| second.max).fold(10.0, f64::max);
        let lowest = timeline.iter().filter_map(|second| second.p50).fold(highest, f64::min);
        let panel = Panel { top, bottom: top + PANEL_HEIGHT, scale: Scale::log(lowest, highest) };
        self.draw_failure_bands(canvas, &panel);
        canvas.grid(&panel, "Latency (ms, log)");
        type LatencyGetter = fn(&TimelineBucket) -> Option<f64>;
        let curves: [(&str, LatencyGetter); 4] = [
            ("p50", |second| second.p50),
            ("p95", |second| second.p95),
            ("p99", |second| second.p99),
            ("max", |second| second.max),
        ];
        for (name, pick) in curves {
            // Percentiles cannot be averaged, and the worst second keeps a short stall visible.
            let points = self.columns().map(|(left, right, seconds)| {
                seconds.iter().filter_map(pick).reduce(f64::max).map(|ms| ((left + right) / 2.0, panel.y(ms)))
            });
            draw_broken_curve(canvas, points, Stroke::Class(name));
        }
        canvas.legend(top - 14.0, &curves.map(|(name, _)| (Stroke::Class(name), name)));
        self.draw_elections(canvas, panel.top, panel.bottom);
    }

    fn draw_lanes(&self, canvas: &mut Canvas, lane_height: f64) {
        canvas.add(format_args!(
            "<defs><pattern id=\"hatch\" width=\"7\" height=\"7\" patternUnits=\"userSpaceOnUse\" \
             patternTransform=\"rotate(45)\"><rect width=\"7\" height=\"7\" class=\"ground\"/><line x1=\"0\" \
             y1=\"0\" x2=\"0\" y2=\"7\" class=\"failed-line\"/></pattern></defs>"
        ));
        canvas.title(LANES_TOP, "title wide", "Node states");
        let legend = [
            ("key-coordinator", "coordinator"),
            ("key-failed", "failed"),
            ("key-recovering", "recovery"),
            ("election", "election"),
        ];
        canvas.legend(LANES_TOP - 14.0, &legend.map(|(class, name)| (Stroke::Class(class), name)));
        for (position, row) in self.report.nodes.iter().enumerate() {
            let node = row.node;
            let upper = LANES_TOP + lane_height * position as f64;
            let lower = upper + lane_height - 4.0;
            let baseline = (upper + lower) / 2.0 + 4.0;
            canvas.shifted_text((0.0, baseline), -6.0, "end", &format!("node {node}"));
            let attributes = format!("fill=\"{}\" opacity=\"0.45\"", node_color(position));
            let title = format!("node {node}: {}", format_count(row.answers, "response"));
            canvas.rect([0.0, upper, 1.0, lower], &attributes, &title);
            for failure in self.failures().filter(|failure| failure.node == node) {
                let until = failure.until_s.unwrap_or(self.end_s);
                let (left, right) = (self.x(failure.from_s), self.x(until));
                let length = format!("{:.1} s", until - failure.from_s);
                canvas.rect(
                    [left, upper, right, lower],
                    "fill=\"url(#hatch)\"",
                    &format!("node {node} failed for {length}"),
                );
                if let Some(class) = label_class(right - left, 0.05) {
                    canvas.text(((left + right) / 2.0, baseline), &format!("failure-label middle{class}"), &length);
                }
                if failure.until_s.is_some() {
                    let active = failure.active_again_s.unwrap_or(self.end_s);
                    let title = format!("node {node} recovered in {:.0} ms", (active - until) * 1000.0);
                    canvas.rect(
                        [right, upper, self.x(active).max(right + 0.003), lower],
                        "class=\"recovering\"",
                        &title,
                    );
                }
            }
            for (from, until) in self.coordinator_spans(node) {
                let (left, right) = (self.x(from), self.x(until));
                canvas.rect(
                    [left, lower - 4.0, right, lower],
                    "class=\"reign\"",
                    &format!("node {node} is the coordinator"),
                );
                if let Some(class) = label_class(right - left, 0.12).filter(|_| lane_height > 20.0) {
                    canvas.shifted_text((left, baseline - 2.0), 5.0, class, "coordinator");
                }
            }
            for loss in self.report.connection_losses.iter().take(MAX_MARKERS).filter(|loss| loss.node == node) {
                let (left, right) = (self.x(loss.from_s), self.x(loss.until_s.unwrap_or(self.end_s)));
                canvas.rect(
                    [left, upper, right, lower],
                    "class=\"ground\" opacity=\"0.8\"",
                    &format!("no contact with node {node}"),
                );
                if let Some(class) = label_class(right - left, 0.1) {
                    canvas.text(((left + right) / 2.0, baseline), &format!("middle{class}"), "no contact");
                }
            }
        }
    }

    /// Returns the spans in which a node was coordinator: from each election it won until the next election, excluding
    /// its downtime. A coordinator that was not replaced resumes after recovery.
    fn coordinator_spans(&self, node: NodeId) -> Vec<(f64, f64)> {
        let elections = &self.report.elections;
        let won = elections.iter().take(MAX_MARKERS).enumerate().filter(|(_, election)| election.coordinator() == node);
        let mut spans = Vec::new();
        for (position, election) in won {
            let mut from = election.at_s;
            let until = elections.get(position + 1).map_or(self.end_s, |next| next.at_s);
            for failure in self.failures().filter(|failure| failure.node == node) {
                let recovered_at = failure.active_again_s.unwrap_or(self.end_s);
                if recovered_at > from && failure.from_s < until {
                    spans.push((from, failure.from_s));
                    from = recovered_at;
                }
            }
            spans.push((from, until));
        }
        spans.retain(|(from, until)| from < until);
        spans
    }

    fn draw_time_axis(&self, canvas: &mut Canvas, y: f64) {
        let step = round_up(self.end_s / 12.0).max(1.0);
        let times = (0..=(self.end_s / step) as u32).map(|index| f64::from(index) * step);
        canvas.x_axis(y, times.map(|at| (self.x(at), format_tick(at))), "Time since first request (s)");
    }
}

fn mean_rate(seconds: &[TimelineBucket], count: impl Fn(&TimelineBucket) -> u64) -> f64 {
    seconds.iter().map(count).sum::<u64>() as f64 / seconds.len() as f64
}

/// Returns the class suffix of a label that needs `needed` of a wide chart's width, or `None` if it does not fit.
fn label_class(available: f64, needed: f64) -> Option<&'static str> {
    (available > needed).then_some(if available > needed * 2.5 { "" } else { " wide" })
}

/// Draws a curve with a gap at each missing point.
fn draw_broken_curve(canvas: &mut Canvas, points: impl Iterator<Item = Option<Point>>, stroke: Stroke<'_>) {
    for segment in points.collect::<Vec<_>>().split(Option::is_none) {
        canvas.curve(&segment.iter().flatten().copied().collect::<Vec<_>>(), stroke);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_fixtures::sample_report;

    #[test]
    fn chart_marks_failures_and_elections_and_is_well_formed() {
        let svg = render_chart(&sample_report());
        assert_eq!(svg.matches("class=\"band\"").count(), 2, "expected one band per panel");
        // One line in each of the three panels, plus one in the legend. The first election precedes the load and has no
        // line.
        assert_eq!(svg.matches("class=\"election\"").count(), 4);
        assert_eq!(svg.matches("class=\"p95\"").count(), 2, "expected a curve and its legend entry");
        assert!(svg.contains(">node 1 failed</text>") && svg.contains(">coordinator</text>"));
        for element in ["rect", "text", "svg", "pattern"] {
            let opened = svg.matches(&format!("<{element} ")).count();
            let closed = svg.matches(&format!("</{element}>")).count();
            // The rectangle inside the pattern is self-closing.
            let self_closing = usize::from(element == "rect");
            assert_eq!(opened, closed + self_closing, "{element}");
        }
        assert!(!svg.contains("NaN") && !svg.contains("inf"));
        assert!(
            render_svg_file(&sample_report()).lines().nth(1) == Some("<style>"),
            "the standalone file should embed its stylesheet"
        );
    }

    #[test]
    fn empty_run_renders_without_nan() {
        let mut report = sample_report();
        (report.timeline, report.failures, report.elections) = (vec![], vec![], vec![]);
        assert!(!render_chart(&report).contains("NaN"));
    }

    #[test]
    fn unreplaced_coordinator_resumes_after_recovery() {
        let mut report = sample_report();
        report.elections.truncate(1);
        assert_eq!(RunTimeline::new(&report).coordinator_spans(NodeId(1)), [(-0.4, 2.0), (4.14, 6.0)]);
    }
}
