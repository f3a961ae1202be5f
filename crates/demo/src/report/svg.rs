//! SVG chart of a run: node states, per-node throughput and latency on a shared time axis. Bands mark failures and
//! lines mark elections.
//!
//! Each color has one meaning: blue, green and violet are nodes, orange is a failure, and yellow is a node catching up.
//! Coordinator bars and latency curves use the text color. The stylesheet defines light and dark variants.

use std::fmt::Write;

use image_cloud_base::id::NodeId;

use crate::report::LoadTestReport;
use crate::report::number_format::format_count;

const WIDTH: f64 = 960.0;
const LEFT: f64 = 70.0;
const RIGHT: f64 = 852.0;
const LANES_TOP: f64 = 50.0;
const LANE_HEIGHT: f64 = 30.0;
/// Vertical space above each panel, which holds its title.
const PANEL_GAP: f64 = 50.0;
const THROUGHPUT_HEIGHT: f64 = 140.0;
const LATENCY_HEIGHT: f64 = 110.0;
/// Node colors: four from the Okabe-Ito palette (excluding orange and yellow), plus two that are easy to distinguish
/// from them.
const NODE_COLORS: [&str; 6] = ["#0072B2", "#56B4E9", "#009E73", "#CC79A7", "#7D5BA6", "#66C2A5"];
/// The chart's stylesheet.
pub const STYLE: &str = include_str!("chart.css");

struct ChartPanelBounds {
    top: f64,
    bottom: f64,
}

impl ChartPanelBounds {
    /// Maps a value from 0 (bottom of the panel) to 1 (top) to a y coordinate.
    fn y(&self, fraction: f64) -> f64 {
        self.bottom - fraction.clamp(0.0, 1.0) * (self.bottom - self.top)
    }
}

struct SvgTimelineChart<'a> {
    report: &'a LoadTestReport,
    end_s: f64,
    svg: String,
}

/// Returns the color for the node at `position`, consistent across all panels.
pub fn node_color(position: usize) -> &'static str {
    NODE_COLORS[position % NODE_COLORS.len()]
}

/// Renders the `<svg>` element.
pub fn render_chart(report: &LoadTestReport) -> String {
    let last_recovery = report.failures.iter().filter_map(|failure| failure.active_again_s).fold(0.0, f64::max);
    let end_s = (report.timeline.len() as f64).max(last_recovery).max(1.0);
    let mut chart = SvgTimelineChart { report, end_s, svg: String::new() };
    chart.draw();
    chart.svg
}

/// Renders the chart as a standalone file with an embedded stylesheet.
pub fn render_svg_file(report: &LoadTestReport) -> String {
    let chart = render_chart(report);
    match chart.split_once('\n') {
        Some((opening, rest)) => {
            let background = "<rect width=\"100%\" height=\"100%\" class=\"ground\"/>";
            format!("{opening}\n<style>\n{STYLE}</style>\n{background}\n{rest}")
        }
        None => chart,
    }
}

impl SvgTimelineChart<'_> {
    fn x(&self, seconds: f64) -> f64 {
        LEFT + (seconds.clamp(0.0, self.end_s) / self.end_s) * (RIGHT - LEFT)
    }

    /// Appends an element. Writing to a `String` never fails.
    fn add(&mut self, element: std::fmt::Arguments<'_>) {
        let _ = self.svg.write_fmt(element);
        self.svg.push('\n');
    }

    fn text(&mut self, x: f64, y: f64, class: &str, text: &str) {
        self.add(format_args!("<text x=\"{x:.1}\" y=\"{y:.1}\" class=\"{class}\">{}</text>", escape(text)));
    }

    fn line(&mut self, from: (f64, f64), to: (f64, f64), class: &str) {
        let ((x1, y1), (x2, y2)) = (from, to);
        self.add(format_args!("<line x1=\"{x1:.1}\" y1=\"{y1:.1}\" x2=\"{x2:.1}\" y2=\"{y2:.1}\" class=\"{class}\"/>"));
    }

    fn rectangle(&mut self, corners: [f64; 4], attributes: &str, title: &str) {
        let [left, top, right, bottom] = corners;
        let (width, height) = ((right - left).max(0.0), (bottom - top).max(0.0));
        self.add(format_args!(
            "<rect x=\"{left:.1}\" y=\"{top:.1}\" width=\"{width:.1}\" height=\"{height:.1}\" \
             {attributes}><title>{}</title></rect>",
            escape(title)
        ));
    }

    fn lanes_bottom(&self) -> f64 {
        LANES_TOP + LANE_HEIGHT * self.report.nodes.len() as f64
    }

    fn throughput_panel(&self) -> ChartPanelBounds {
        let top = self.lanes_bottom() + PANEL_GAP;
        ChartPanelBounds { top, bottom: top + THROUGHPUT_HEIGHT }
    }

    fn latency_panel(&self) -> ChartPanelBounds {
        let top = self.throughput_panel().bottom + PANEL_GAP;
        ChartPanelBounds { top, bottom: top + LATENCY_HEIGHT }
    }

    fn draw(&mut self) {
        let height = self.latency_panel().bottom + 44.0;
        let failures = self.report.failures.len();
        let elections = self.report.elections.len();
        let end_s = self.end_s;
        self.add(format_args!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" \
             aria-label=\"Throughput, latency and node states over {end_s:.0} seconds, with {failures} failures and \
             {elections} elections\">"
        ));
        self.add(format_args!(
            "<defs><pattern id=\"hatch\" width=\"7\" height=\"7\" patternUnits=\"userSpaceOnUse\" \
             patternTransform=\"rotate(45)\"><rect width=\"7\" height=\"7\" class=\"failed-ground\"/><line x1=\"0\" \
             y1=\"0\" x2=\"0\" y2=\"7\" class=\"failed-line\"/></pattern></defs>"
        ));
        self.draw_lanes();
        self.draw_legend();
        self.draw_failure_bands();
        self.draw_throughput();
        self.draw_latency();
        self.draw_markers();
        self.draw_time_axis();
        self.svg.push_str("</svg>\n");
    }

    /// Draws a band for each failure. Call this before drawing the curves so that they appear on top.
    fn draw_failure_bands(&mut self) {
        for failure in &self.report.failures {
            let (from, until) = (failure.from_s, failure.until_s.unwrap_or(self.end_s));
            let role = if failure.was_coordinator { ", the coordinator," } else { "" };
            let title = format!("node {}{role} {} from {from:.2} s to {until:.2} s", failure.node, failure.loss.verb());
            for panel in [self.throughput_panel(), self.latency_panel()] {
                self.rectangle([self.x(from), panel.top, self.x(until), panel.bottom], "class=\"band\"", &title);
            }
        }
    }

    fn draw_throughput(&mut self) {
        let panel = self.throughput_panel();
        let timeline = self.report.timeline.clone();
        let highest = timeline.iter().map(|second| second.completed).max().unwrap_or(0).max(1);
        // Leave headroom for the failure labels.
        let top = round_up(highest as f64 * 1.15);
        self.text(LEFT, panel.top - 12.0, "title", "Throughput (req/s, colored by node)");
        for step in 0..=4 {
            let fraction = f64::from(step) / 4.0;
            let y = panel.y(fraction);
            self.line((LEFT, y), (RIGHT, y), "grid");
            self.text(LEFT - 6.0, y + 4.0, "tick end", &format_tick(top * fraction));
        }
        let nodes: Vec<NodeId> = self.report.nodes.iter().map(|row| row.node).collect();
        for second in &timeline {
            let (left, right) = (self.x(second.t as f64) + 0.5, self.x(second.t as f64 + 1.0) - 0.5);
            let mut stacked = 0.0;
            for (position, node) in nodes.iter().enumerate() {
                let count = second.by_node.get(node).copied().unwrap_or(0) as f64;
                if count > 0.0 {
                    let (low, high) = (panel.y(stacked / top), panel.y((stacked + count) / top));
                    let title = format!("second {}: node {node} served {count} requests", second.t);
                    self.rectangle([left, high, right, low], &format!("fill=\"{}\"", node_color(position)), &title);
                    stacked += count;
                }
            }
            if second.failed > 0 {
                let title = format!("second {}: {} requests failed", second.t, second.failed);
                self.rectangle([left, panel.bottom, right, panel.bottom + 5.0], "class=\"failed-requests\"", &title);
            }
        }
    }

    fn draw_latency(&mut self) {
        let panel = self.latency_panel();
        let timeline = self.report.timeline.clone();
        let highest = timeline.iter().filter_map(|second| second.max).fold(10.0, f64::max);
        let lowest = timeline.iter().filter_map(|second| second.p50).fold(highest, f64::min);
        let (low, high) = (lowest.max(0.1).log10().floor(), highest.log10().ceil());
        let to_fraction = |ms: f64| (ms.max(0.1).log10() - low) / (high - low).max(1.0);
        self.text(LEFT, panel.top - 12.0, "title", "Latency (ms, log scale)");
        for decade in low as i32..=high as i32 {
            let y = panel.y((f64::from(decade) - low) / (high - low).max(1.0));
            self.line((LEFT, y), (RIGHT, y), "grid");
            self.text(LEFT - 6.0, y + 4.0, "tick end", &format_tick(10f64.powi(decade)));
        }
        type TimelineValueGetter = fn(&crate::statistics::TimelineBucket) -> Option<f64>;
        let curves: [(TimelineValueGetter, &str, &str); 3] = [
            (|second| second.max, "curve longest", "max"),
            (|second| second.p50, "curve median", "p50"),
            (|second| second.p99, "curve p99", "p99"),
        ];
        for (position, (pick, class, name)) in curves.into_iter().enumerate() {
            // Break the curve at seconds with no responses.
            for segment in timeline.split(|second| pick(second).is_none()).filter(|segment| !segment.is_empty()) {
                let points: Vec<String> = segment
                    .iter()
                    .filter_map(|second| {
                        let x = self.x(second.t as f64 + 0.5);
                        pick(second).map(|ms| format!("{x:.1},{:.1}", panel.y(to_fraction(ms))))
                    })
                    .collect();
                self.add(format_args!("<polyline points=\"{}\" class=\"{class}\"/>", points.join(" ")));
                if let [single] = points.as_slice()
                    && let Some((x, y)) = single.split_once(',')
                {
                    self.add(format_args!("<circle cx=\"{x}\" cy=\"{y}\" r=\"2.5\" class=\"{class} dot\"/>"));
                }
            }
            let x = RIGHT - 90.0 * (curves.len() - position) as f64;
            let y = panel.top - 16.0;
            self.add(format_args!("<polyline points=\"{x:.1},{y:.1} {:.1},{y:.1}\" class=\"{class}\"/>", x + 14.0));
            self.text(x + 19.0, y + 4.0, "tick", name);
        }
    }

    fn draw_lanes(&mut self) {
        self.text(LEFT, LANES_TOP - 30.0, "title", "Nodes");
        let report = self.report;
        for (position, row) in report.nodes.iter().enumerate() {
            let node = row.node;
            let top = LANES_TOP + LANE_HEIGHT * position as f64;
            let (upper, lower) = (top + 2.0, top + LANE_HEIGHT - 4.0);
            self.text(LEFT - 8.0, top + 18.0, "name end", &format!("node {node}"));
            self.text(RIGHT + 8.0, top + 18.0, "name", &format_count(row.answers, "response"));
            let attributes = format!("fill=\"{}\" opacity=\"0.45\"", node_color(position));
            self.rectangle([LEFT, upper, RIGHT, lower], &attributes, &format!("node {node} is up"));
            for failure in report.failures.iter().filter(|failure| failure.node == node) {
                let until = failure.until_s.unwrap_or(self.end_s);
                let active = failure.active_again_s.unwrap_or(self.end_s);
                let (left, right) = (self.x(failure.from_s), self.x(until));
                let length = format!("{:.1} s", until - failure.from_s);
                let title = format!("node {node} failed for {length}");
                self.rectangle([left, upper, right, lower], "fill=\"url(#hatch)\"", &title);
                if right - left > 40.0 {
                    self.text((left + right) / 2.0, top + 17.0, "on-hatch middle", &length);
                }
                let title = format!("node {node} caught up in {:.0} ms", (active - until) * 1000.0);
                let recovery_rect = [right, upper, self.x(active).max(right + 3.0), lower];
                self.rectangle(recovery_rect, "class=\"recovering\"", &title);
            }
            for (from, until) in self.coordinator_spans(node) {
                let (left, right) = (self.x(from), self.x(until));
                let title = format!("node {node} is the coordinator");
                self.rectangle([left, lower - 5.0, right, lower], "class=\"reign\"", &title);
                if right - left > 76.0 {
                    self.text(left + 5.0, top + 15.0, "leads", "coordinator");
                }
            }
        }
    }

    /// Draws the legend for the node lanes.
    fn draw_legend(&mut self) {
        let (upper, lower) = (LANES_TOP - 20.0, LANES_TOP - 9.0);
        let entries = [
            ("class=\"reign\"", "coordinator (assigns jobs)", 5.0, 200.0),
            ("fill=\"url(#hatch)\"", "failed", 11.0, 50.0),
            ("class=\"recovering\"", "recovering (catching up on the log)", 11.0, 225.0),
        ];
        let mut x = LEFT;
        for (attributes, label, height, width) in entries {
            self.rectangle([x, lower - height, x + 18.0, lower], attributes, "");
            self.text(x + 24.0, lower - 1.0, "tick", label);
            x += width + 24.0;
        }
        self.line((x + 5.0, upper), (x + 5.0, lower), "election");
        self.text(x + 14.0, lower - 1.0, "tick", "election");
    }

    /// Returns the spans in which a node was coordinator: from each election it won until the next election, excluding
    /// its downtime. A coordinator that was not replaced resumes after recovery.
    fn coordinator_spans(&self, node: NodeId) -> Vec<(f64, f64)> {
        let elections = &self.report.elections;
        let won = elections.iter().enumerate().filter(|(_, election)| election.coordinator() == node);
        let mut spans = Vec::new();
        for (position, election) in won {
            let mut from = election.at_s;
            let until = elections.get(position + 1).map_or(self.end_s, |next| next.at_s);
            for failure in self.report.failures.iter().filter(|failure| failure.node == node) {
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

    /// Draws a label for each failure and a line for each election. Call this after drawing the curves so that the
    /// markers appear on top.
    fn draw_markers(&mut self) {
        let top = self.throughput_panel().top;
        for failure in &self.report.failures {
            self.text(
                self.x(failure.from_s) + 4.0,
                top + 12.0,
                "failure-label",
                &format!("node {} failed", failure.node),
            );
        }
        let lanes = ChartPanelBounds { top: LANES_TOP, bottom: self.lanes_bottom() };
        let panels = [lanes, self.throughput_panel(), self.latency_panel()];
        for election in self.report.elections.iter().filter(|election| election.at_s >= 0.0) {
            let x = self.x(election.at_s);
            for ChartPanelBounds { top, bottom } in &panels {
                self.line((x, *top), (x, *bottom), "election");
            }
        }
    }

    fn draw_time_axis(&mut self) {
        let bottom = self.latency_panel().bottom;
        let step = round_up(self.end_s / 12.0).max(1.0);
        let mut at = 0.0;
        while at <= self.end_s {
            let x = self.x(at);
            self.line((x, bottom), (x, bottom + 5.0), "axis");
            self.text(x, bottom + 19.0, "tick middle", &format_tick(at));
            at += step;
        }
        self.line((LEFT, bottom), (RIGHT, bottom), "axis");
        self.text((LEFT + RIGHT) / 2.0, bottom + 36.0, "tick middle", "Time since first request (s)");
    }
}

/// Rounds up to 1, 2, 4, 5, 8 or 10 times a power of ten.
fn round_up(value: f64) -> f64 {
    if value <= 0.0 {
        return 1.0;
    }
    let power = 10f64.powf(value.log10().floor());
    let steps = [1.0, 2.0, 4.0, 5.0, 8.0, 10.0];
    steps.iter().map(|step| step * power).find(|round| *round >= value * 0.999_999).unwrap_or(power * 10.0)
}

fn format_tick(value: f64) -> String {
    if value.fract().abs() < 1e-9 { format!("{value:.0}") } else { format!("{value:.1}") }
}

/// Escapes text for HTML and SVG, including attribute values.
pub fn escape(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut escaped, character| {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            other => escaped.push(other),
        }
        escaped
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::sample_report;

    #[test]
    fn chart_marks_failures_and_elections_and_is_well_formed() {
        let svg = render_chart(&sample_report());
        assert_eq!(svg.matches("class=\"band\"").count(), 2, "expected one band per panel");
        // One line in each of the three panels, plus one in the legend. The first election precedes the load and has no
        // line.
        assert_eq!(svg.matches("class=\"election\"").count(), 4);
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
        let spans = SvgTimelineChart { report: &report, end_s: 6.0, svg: String::new() }.coordinator_spans(NodeId(1));
        assert_eq!(spans, [(-0.4, 2.0), (4.14, 6.0)]);
    }

    #[test]
    fn axis_steps_are_round_numbers() {
        assert_eq!([0.0, 0.7, 1.0, 1.3, 2.2, 310.0, 999.0].map(round_up), [1.0, 0.8, 1.0, 2.0, 4.0, 400.0, 1000.0]);
    }
}
