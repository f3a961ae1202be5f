//! The timeline of a run: node states, per-node throughput and latency on a shared time axis, and each node's load.
//! Bands mark failures and lines mark elections.
//!
//! Each color has one meaning: orange is a failure, amber is a node catching up, and the others are nodes.
//! Coordinator bars and latency curves use the text color.
//!
//! An x coordinate or a width is a fraction of the plot's width, and a y coordinate or a height is in pixels. Text with
//! the CSS class `wide` is hidden on narrow screens. Each `LABEL_WIDTH` is what that label needs in a file.

use image_cloud_protocol::id::NodeId;

use crate::analyze::chart_column::Column;
use crate::analyze::columns::chart_columns;
use crate::analyze::failure::NodeFailureReport;
use crate::analyze::report::RunReport;
use crate::format::format_count;
use crate::render::chart::{self, Canvas, Fill, Panel, Point, Scale, Stroke, format_tick, round_up};

/// The chart starts with one lane per node: a horizontal strip that shows the node's state.
const LANES_TOP: f64 = 28.0;
const LANE_HEIGHT: f64 = 28.0;
const COMPACT_LANE_HEIGHT: f64 = 18.0;
/// A cluster with more nodes gets compact lanes.
const MAX_FULL_HEIGHT_LANES: usize = 5;
const LANE_GAP: f64 = 4.0;
/// Pixels between a node's name and the left end of its lane.
const LANE_NAME_GAP: f64 = 6.0;
/// How far the baseline of a text is below its vertical center.
const BASELINE_OFFSET: f64 = 4.0;
/// How far a legend's baseline is above its panel.
const LEGEND_OFFSET: f64 = 14.0;
/// Pixels between the start of a period and its label.
const LABEL_INDENT: f64 = 5.0;
/// Vertical space above each panel, which holds its title.
const PANEL_GAP: f64 = 42.0;
const PANEL_HEIGHT: f64 = 140.0;
const AXIS_HEIGHT: f64 = 40.0;
/// Limits that bound the size of the chart. A longer run combines several seconds in one column.
const MAX_COLUMNS: usize = 240;
const MAX_BARS: usize = 2400;
const MAX_MARKERS: usize = 300;
const MAX_LABELED_FAILURES: usize = 10;
const MAX_TIME_STEPS: f64 = 12.0;
/// A chart with more columns than this draws its bars without an outline between them.
const MAX_SPACED_COLUMNS: usize = 60;
/// The throughput axis exceeds the highest bar by this factor, which leaves space for the failure labels.
const HEADROOM: f64 = 1.15;
/// The latency axis reaches at least this value.
const MIN_LATENCY_AXIS_MS: f64 = 10.0;
/// One color per node, mostly from Paul Tol's palettes. Any two are at least 0.12 apart in Oklab, with normal vision and
/// with simulated protanopia, deuteranopia and tritanopia.
const NODE_COLORS: [&str; 9] =
    ["#648FFF", "#228833", "#AA4499", "#88CCEE", "#882255", "#CC79A7", "#CCBB44", "#551199", "#7722EE"];

/// Returns the color for the node at `position`, consistent across all panels.
pub(crate) fn node_color(position: usize) -> &'static str {
    NODE_COLORS[position % NODE_COLORS.len()]
}

/// Draws the charts that share the run's time axis.
pub(crate) struct RunTimeline<'a> {
    report: &'a RunReport,
    /// The end of the time axis, in seconds since the start of the load.
    end_s: f64,
    /// Each column is drawn as one bar, and as one point of each latency curve.
    columns: Vec<Column>,
    /// The number of seconds that a long run joins in one column, and otherwise 1.
    joined_count: usize,
}

/// The position of one node's lane.
struct Lane {
    node: NodeId,
    top: f64,
    bottom: f64,
    /// The baseline of vertically centered text.
    baseline: f64,
}

impl<'a> RunTimeline<'a> {
    pub(crate) fn new(report: &'a RunReport) -> RunTimeline<'a> {
        let parts = chart_columns(report, &report.narrow_columns);
        // Each column stacks one bar per node.
        let max_columns = (MAX_BARS / report.nodes.len().max(1)).clamp(1, MAX_COLUMNS);
        let joined_count = parts.len().div_ceil(max_columns).max(1);
        let columns: Vec<Column> = parts.chunks(joined_count).map(Column::join).collect();

        let load_end_s = columns.last().map_or(1.0, |column| column.until_s);
        let end_s = report.failures.iter().filter_map(|failure| failure.active_again_s).fold(load_end_s, f64::max);
        RunTimeline { report, end_s, columns, joined_count }
    }

    /// Describes what the chart of a long run leaves out.
    pub(super) fn caveats(&self) -> Vec<String> {
        let seconds = self.joined_count;
        let mut caveats = Vec::new();
        if seconds > 1 {
            caveats.push(format!(
                "Each column covers {seconds} s: its mean throughput, and the latency of its worst second."
            ));
        }
        if self.report.failures.len() > MAX_MARKERS || self.report.elections.len() > MAX_MARKERS {
            caveats.push(format!("Only the first {MAX_MARKERS} failures and elections are marked."));
        }
        caveats
    }

    fn has_compact_lanes(&self) -> bool {
        self.report.nodes.len() > MAX_FULL_HEIGHT_LANES
    }

    fn x(&self, seconds: f64) -> f64 {
        (seconds / self.end_s).clamp(0.0, 1.0)
    }

    fn failures(&self) -> impl Iterator<Item = &'a NodeFailureReport> {
        self.report.failures.iter().take(MAX_MARKERS)
    }

    /// Draws node states, throughput and latency.
    pub(crate) fn draw(&self) -> Canvas {
        let report = self.report;
        let lane_height = if self.has_compact_lanes() { COMPACT_LANE_HEIGHT } else { LANE_HEIGHT };
        let lanes_bottom = LANES_TOP + lane_height * report.nodes.len() as f64;
        let throughput_top = lanes_bottom + PANEL_GAP;
        let latency_top = throughput_top + PANEL_HEIGHT + PANEL_GAP;
        let bottom = latency_top + PANEL_HEIGHT;
        let description = format!(
            "Throughput, latency and node states over {:.1} seconds, with {} and {}",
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
        let canvas = self.draw_load()?;
        Some(chart::legend(self.node_legend()) + &canvas.into_figure())
    }

    /// Like [`load_figure`](Self::load_figure), as an SVG file.
    pub(super) fn load_file(&self) -> Option<String> {
        let mut canvas = self.draw_load()?;
        canvas.append_legend(&self.node_legend());
        Some(canvas.into_file())
    }

    fn node_legend(&self) -> Vec<(Stroke, String)> {
        let rows = self.report.nodes.iter().enumerate();
        rows.map(|(position, row)| (Stroke::Color(node_color(position)), format!("node {}", row.node))).collect()
    }

    fn draw_load(&self) -> Option<Canvas> {
        let highest = self.report.node_load.highest()?;
        let panel = Panel { top: 34.0, bottom: 190.0, scale: Scale::linear(highest.max(1.0)) };
        let mut canvas = Canvas::new(panel.bottom + AXIS_HEIGHT, "Load of each node over time");
        self.draw_failure_bands(&mut canvas, &panel);
        canvas.grid(&panel, "Load");

        for (position, row) in self.report.nodes.iter().enumerate() {
            let stroke = Stroke::Color(node_color(position));
            draw_curve_with_gaps(&mut canvas, &self.load_points(row.node, &panel), stroke);
        }
        self.draw_elections(&mut canvas, panel.top, panel.bottom);
        self.draw_time_axis(&mut canvas, panel.bottom);
        Some(canvas)
    }

    /// Returns a point in the middle of each sampling interval, or `None` where the node's load is unknown.
    fn load_points(&self, node: NodeId, panel: &Panel) -> Vec<Option<Point>> {
        let history = &self.report.node_load;
        let Some(samples) = history.by_node.get(&node) else { return Vec::new() };
        let interval_s = history.interval_s as f64;
        let mut points = Vec::new();
        for (index, load) in samples.iter().enumerate() {
            let from_s = index as f64 * interval_s;
            if from_s >= self.end_s {
                break;
            }
            let x = self.x(from_s).midpoint(self.x(from_s + interval_s));
            points.push(load.map(|load| (x, panel.y(load))));
        }
        points
    }

    fn draw_failure_bands(&self, canvas: &mut Canvas, panel: &Panel) {
        for failure in self.failures() {
            let from = failure.from_s;
            let until = failure.until_s.unwrap_or(self.end_s);
            let role = if failure.was_coordinator { ", the coordinator," } else { "" };
            let tooltip = format!("node {}{role} {} from {from:.2} s to {until:.2} s", failure.node, failure.verb());
            canvas.rect([self.x(from), panel.top, self.x(until), panel.bottom], Fill::Class("band"), &tooltip);
        }
    }

    /// Draws a line for each election, except those before the load, which have a negative time.
    fn draw_elections(&self, canvas: &mut Canvas, top: f64, bottom: f64) {
        for election in self.report.elections.iter().take(MAX_MARKERS).filter(|election| election.at_s >= 0.0) {
            let x = self.x(election.at_s);
            canvas.line((x, top), (x, bottom), Stroke::Class("election"));
        }
    }

    fn draw_throughput(&self, canvas: &mut Canvas, top: f64) {
        let rates = self.columns.iter().map(|column| column.rate(column.completed + column.failed));
        let highest = rates.fold(1.0, f64::max);
        let panel = Panel { top, bottom: top + PANEL_HEIGHT, scale: Scale::linear(highest * HEADROOM) };
        self.draw_failure_bands(canvas, &panel);
        canvas.grid(&panel, "Throughput by node (req/s)");

        let class = if self.columns.len() > MAX_SPACED_COLUMNS { "dense" } else { "bar" };
        for column in &self.columns {
            self.draw_stacked_bar(canvas, &panel, column, class);
        }
        self.draw_load_end(canvas, &panel);
        if self.report.totals.failed > 0 {
            canvas.legend(top - LEGEND_OFFSET, &[(Stroke::Class("key-errors"), "errors")]);
        }
        self.draw_elections(canvas, panel.top, panel.bottom);
        if self.report.failures.len() <= MAX_LABELED_FAILURES {
            self.draw_failure_labels(canvas, top);
        }
    }

    /// Marks the time between the end of the load and the last recovery, which would otherwise look like an outage.
    fn draw_load_end(&self, canvas: &mut Canvas, panel: &Panel) {
        const LABEL_WIDTH: f64 = 0.11;

        let Some(last) = self.columns.last().filter(|last| last.until_s < self.end_s) else { return };
        let left = self.x(last.until_s);
        let tooltip = format!("the load ended at {:.2} s", last.until_s);
        canvas.rect([left, panel.top, 1.0, panel.bottom], Fill::Class("faded"), &tooltip);
        if let Some(fit) = label_fit(1.0 - left, LABEL_WIDTH) {
            let center = (left.midpoint(1.0), panel.top.midpoint(panel.bottom));
            canvas.text(center, &fit.css_classes("tick middle"), "load ended");
        }
    }

    /// Stacks the throughput of each node, with the failed requests on top.
    fn draw_stacked_bar(&self, canvas: &mut Canvas, panel: &Panel, column: &Column, class: &'static str) {
        /// Keeps a single failed request visible.
        const MIN_FAILED_HEIGHT: f64 = 3.0;

        let left = self.x(column.from_s);
        let right = self.x(column.until_s);
        let start_s = column.from_s;
        let mut stacked = 0.0;
        for (position, row) in self.report.nodes.iter().enumerate() {
            let rate = column.rate(column.by_node.get(&row.node).copied().unwrap_or(0));
            if rate > 0.0 {
                let fill = Fill::Color { color: node_color(position), class };
                let tooltip = format!("{start_s} s: node {}, {} req/s", row.node, format_tick(rate));
                canvas.rect([left, panel.y(stacked + rate), right, panel.y(stacked)], fill, &tooltip);
                stacked += rate;
            }
        }

        let failed_rate = column.rate(column.failed);
        if failed_rate > 0.0 {
            let bottom = panel.y(stacked);
            // y grows downward, so the smaller value gives the taller bar.
            let top = panel.y(stacked + failed_rate).min(bottom - MIN_FAILED_HEIGHT);
            let tooltip = format!("{start_s} s: {} req/s failed", format_tick(failed_rate));
            canvas.rect([left, top, right, bottom], Fill::Class("failed-requests"), &tooltip);
        }
    }

    /// Labels each failure whose label neither overlaps the previous one nor leaves the chart.
    fn draw_failure_labels(&self, canvas: &mut Canvas, top: f64) {
        const LABEL_WIDTH: f64 = 0.15;
        const MAX_X: f64 = 0.88;
        // On a narrow screen, a label covers more of the chart.
        const NARROW_EXTRA_WIDTH: f64 = 0.2;
        const NARROW_MAX_X: f64 = 0.7;
        const LABEL_HEIGHT: f64 = 13.0;

        let baseline = top + LABEL_HEIGHT;
        let mut previous_label_end: Option<f64> = None;
        for failure in self.failures() {
            let x = self.x(failure.from_s);
            let overlaps_previous = previous_label_end.is_some_and(|end| x < end);
            if x < MAX_X && !overlaps_previous {
                let is_near_previous = previous_label_end.is_some_and(|end| x < end + NARROW_EXTRA_WIDTH);
                let needs_wide_screen = is_near_previous || x > NARROW_MAX_X;
                let class = if needs_wide_screen { "halo failure-label wide" } else { "halo failure-label" };
                canvas.shifted_text((x, baseline), LABEL_INDENT, class, &format!("node {} failed", failure.node));
                previous_label_end = Some(x + LABEL_WIDTH);
            }
        }
    }

    fn draw_latency(&self, canvas: &mut Canvas, top: f64) {
        let highest = self.columns.iter().filter_map(|column| column.max).fold(MIN_LATENCY_AXIS_MS, f64::max);
        let lowest = self.columns.iter().filter_map(|column| column.p50).fold(highest, f64::min);
        let panel = Panel { top, bottom: top + PANEL_HEIGHT, scale: Scale::log(lowest, highest) };
        self.draw_failure_bands(canvas, &panel);
        canvas.grid(&panel, "Latency (ms, log)");

        type LatencyGetter = fn(&Column) -> Option<f64>;
        let curves: [(&str, LatencyGetter); 4] = [
            ("p50", |column| column.p50),
            ("p95", |column| column.p95),
            ("p99", |column| column.p99),
            ("max", |column| column.max),
        ];
        for (name, latency_of) in curves {
            let mut points = Vec::new();
            for column in &self.columns {
                let center = self.x(column.from_s.midpoint(column.until_s));
                points.push(latency_of(column).map(|ms| (center, panel.y(ms))));
            }
            draw_curve_with_gaps(canvas, &points, Stroke::Class(name));
        }
        canvas.legend(top - LEGEND_OFFSET, &curves.map(|(name, _)| (Stroke::Class(name), name)));
        self.draw_elections(canvas, panel.top, panel.bottom);
    }

    fn draw_lanes(&self, canvas: &mut Canvas, lane_height: f64) {
        canvas.define_hatch();
        canvas.title(LANES_TOP, "title wide", "Node states");
        let legend = [
            ("key-coordinator", "coordinator"),
            ("key-failed", "failed"),
            ("key-recovering", "recovery"),
            ("election", "election"),
        ];
        canvas.legend(LANES_TOP - LEGEND_OFFSET, &legend.map(|(class, name)| (Stroke::Class(class), name)));
        for (position, row) in self.report.nodes.iter().enumerate() {
            let node = row.node;
            let top = LANES_TOP + lane_height * position as f64;
            let bottom = top + lane_height - LANE_GAP;
            let baseline = (top + bottom) / 2.0 + BASELINE_OFFSET;
            canvas.shifted_text((0.0, baseline), -LANE_NAME_GAP, "end", &format!("node {node}"));
            let fill = Fill::Color { color: node_color(position), class: "lane" };
            let tooltip = format!("node {node}: {}", format_count(row.responses, "response"));
            canvas.rect([0.0, top, 1.0, bottom], fill, &tooltip);

            let lane = Lane { node, top, bottom, baseline };
            self.draw_lane_failures(canvas, &lane);
            self.draw_coordinator_bars(canvas, &lane);
            self.draw_connection_losses(canvas, &lane);
        }
    }

    fn draw_lane_failures(&self, canvas: &mut Canvas, lane: &Lane) {
        const LABEL_WIDTH: f64 = 0.08;
        /// Keeps a fast recovery visible.
        const MIN_RECOVERY_WIDTH: f64 = 0.003;

        let Lane { node, top, bottom, baseline } = *lane;
        for failure in self.failures().filter(|failure| failure.node == node) {
            let until = failure.until_s.unwrap_or(self.end_s);
            let left = self.x(failure.from_s);
            let right = self.x(until);
            let length = format!("{:.1} s", until - failure.from_s);
            canvas.rect(
                [left, top, right, bottom],
                Fill::Class("hatched"),
                &format!("node {node} failed for {length}"),
            );
            if let Some(fit) = label_fit(right - left, LABEL_WIDTH) {
                canvas.text(((left + right) / 2.0, baseline), &fit.css_classes("halo failure-label middle"), &length);
            }

            // After its failure has ended, the node catches up before it is active again.
            if failure.until_s.is_some() {
                let active_again_s = failure.active_again_s.unwrap_or(self.end_s);
                let tooltip = format!("node {node} recovered in {:.0} ms", (active_again_s - until) * 1000.0);
                let recovery_right = self.x(active_again_s).max(right + MIN_RECOVERY_WIDTH);
                canvas.rect([right, top, recovery_right, bottom], Fill::Class("recovering"), &tooltip);
            }
        }
    }

    fn draw_coordinator_bars(&self, canvas: &mut Canvas, lane: &Lane) {
        const LABEL_WIDTH: f64 = 0.12;
        const BAR_HEIGHT: f64 = 4.0;

        let Lane { node, bottom, baseline, .. } = *lane;
        for (from, until) in self.coordinator_spans(node) {
            let left = self.x(from);
            let right = self.x(until);
            let tooltip = format!("node {node} is the coordinator");
            canvas.rect([left, bottom - BAR_HEIGHT, right, bottom], Fill::Class("reign"), &tooltip);
            if !self.has_compact_lanes()
                && let Some(fit) = label_fit(right - left, LABEL_WIDTH)
            {
                let base_classes = "";
                let classes = fit.css_classes(base_classes);
                canvas.shifted_text((left, baseline - BAR_HEIGHT / 2.0), LABEL_INDENT, &classes, "coordinator");
            }
        }
    }

    fn draw_connection_losses(&self, canvas: &mut Canvas, lane: &Lane) {
        const LABEL_WIDTH: f64 = 0.1;

        let Lane { node, top, bottom, baseline } = *lane;
        for loss in self.report.connection_losses.iter().take(MAX_MARKERS).filter(|loss| loss.node == node) {
            let left = self.x(loss.from_s);
            let right = self.x(loss.until_s.unwrap_or(self.end_s));
            let tooltip = format!("no contact with node {node}");
            canvas.rect([left, top, right, bottom], Fill::Class("faded"), &tooltip);
            if let Some(fit) = label_fit(right - left, LABEL_WIDTH) {
                canvas.text(((left + right) / 2.0, baseline), &fit.css_classes("middle"), "no contact");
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
            let term_end_s = elections.get(position + 1).map_or(self.end_s, |next| next.at_s);
            spans.extend(self.uptime_spans(node, election.at_s, term_end_s));
        }
        spans
    }

    /// Returns the parts of the period from `from_s` to `until_s` in which a node was neither failed nor recovering.
    fn uptime_spans(&self, node: NodeId, from_s: f64, until_s: f64) -> Vec<(f64, f64)> {
        let mut spans = Vec::new();
        let mut up_since = from_s;
        for failure in self.failures().filter(|failure| failure.node == node) {
            let failed_at = failure.from_s;
            let recovered_at = failure.active_again_s.unwrap_or(self.end_s);
            let interrupts_uptime = recovered_at > up_since && failed_at < until_s;
            if !interrupts_uptime {
                continue;
            }
            if up_since < failed_at {
                spans.push((up_since, failed_at));
            }
            up_since = recovered_at;
        }
        if up_since < until_s {
            spans.push((up_since, until_s));
        }
        spans
    }

    fn draw_time_axis(&self, canvas: &mut Canvas, y: f64) {
        let step = round_up(self.end_s / MAX_TIME_STEPS);
        let times = (0..=(self.end_s / step) as u32).map(|index| f64::from(index) * step);
        canvas.x_axis(y, times.map(|at| (self.x(at), format_tick(at))), "Time since first request (s)");
    }
}

/// The screens on which a label has enough space.
#[derive(Clone, Copy)]
enum LabelFit {
    AnyScreen,
    WideScreenOnly,
}

impl LabelFit {
    fn css_classes(self, base_classes: &str) -> String {
        match self {
            LabelFit::AnyScreen => base_classes.to_owned(),
            LabelFit::WideScreenOnly => format!("{base_classes} wide"),
        }
    }
}

/// Returns `None` if the label does not fit on any screen. `label_width` is its width on a wide screen.
fn label_fit(available_width: f64, label_width: f64) -> Option<LabelFit> {
    const NARROW_SCREEN_FACTOR: f64 = 2.5;
    if available_width > label_width * NARROW_SCREEN_FACTOR {
        Some(LabelFit::AnyScreen)
    } else if available_width > label_width {
        Some(LabelFit::WideScreenOnly)
    } else {
        None
    }
}

/// Draws a curve with a gap at each missing point.
fn draw_curve_with_gaps(canvas: &mut Canvas, points: &[Option<Point>], stroke: Stroke) {
    for segment in points.split(Option::is_none) {
        canvas.curve(&segment.iter().flatten().copied().collect::<Vec<_>>(), stroke);
    }
}

#[cfg(test)]
mod position_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::analyze::columns::narrow_columns;
    use crate::load::request_record::LoadRequestRecord;
    use crate::test_fixtures::{build_report, sample_report, success_record};

    fn render_chart(report: &RunReport) -> String {
        RunTimeline::new(&report.clone().with_derived_conditions()).draw().into_file()
    }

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
            // The background and the rectangle inside the pattern are self-closing.
            let self_closing = if element == "rect" { 2 } else { 0 };
            assert_eq!(opened, closed + self_closing, "{element}");
        }
        assert!(!svg.contains("NaN") && !svg.contains("inf"));
    }

    #[test]
    fn nine_nodes_have_their_own_colors_and_readable_labels() {
        assert_eq!((0..9).map(node_color).collect::<std::collections::BTreeSet<_>>().len(), 9);
        let mut report = sample_report();
        report.nodes = vec![report.nodes[0].clone(); 9];
        for position in 0..9 {
            report.nodes[position].node = NodeId(position as u16 + 1);
            let from_s = 0.45 * position as f64;
            let node = report.nodes[position].node;
            report.failures.push(NodeFailureReport { node, from_s, ..report.failures[0].clone() });
        }
        report.failures.remove(0);
        report.node_load.by_node.insert(NodeId(1), vec![Some(1.0)]);
        let report = report.clone().with_derived_conditions();
        let timeline = RunTimeline::new(&report);
        chart::assert_readable(&timeline.draw().into_file());
        let load_file = timeline.load_file().unwrap();
        chart::assert_readable(&load_file);
        assert!((1..=9).all(|node| load_file.contains(&format!(">node {node}</text>"))), "{load_file}");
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
        let spans = RunTimeline::new(&report.clone().with_derived_conditions()).coordinator_spans(NodeId(1));
        assert_eq!(spans, [(-0.4, 2.0), (4.14, report.totals.duration_s)]);
    }

    /// Returns the rates in the tooltips of a run in which `clients` requests complete together every `job_ms`.
    fn drawn_rates(duration_ms: u64, clients: u64, job_ms: u64) -> Vec<f64> {
        let record = |index| {
            let sent_ms = index / clients * job_ms;
            success_record(index, 1, sent_ms, sent_ms + job_ms)
        };
        let records: Vec<LoadRequestRecord> = (0..duration_ms / job_ms * clients).map(record).collect();
        let mut report = build_report(&[], &[], &records, None).with_derived_conditions();
        report.narrow_columns = narrow_columns(&report, &records);
        let timeline = RunTimeline::new(&report);
        assert_eq!(timeline.columns.iter().map(|column| column.completed).sum::<u64>(), records.len() as u64);

        let svg = timeline.draw().into_file();
        let tooltips = svg.split(" s: node 1, ").skip(1);
        tooltips.map(|text| text.split_once(' ').unwrap().0.parse().unwrap()).collect()
    }

    #[test]
    fn steady_load_is_drawn_as_steady_wherever_it_ends() {
        for duration_ms in (700..13_000).step_by(730).chain([1000, 3000, 3010]) {
            for (clients, job_ms) in [(1, 10), (1, 70), (20, 150)] {
                let expected = (clients * 1000) as f64 / job_ms as f64;
                let rates = drawn_rates(duration_ms, clients, job_ms);
                let is_steady = rates.iter().all(|rate| (rate / expected - 1.0).abs() < 0.35);
                assert!(is_steady && !rates.is_empty(), "{duration_ms} ms at {expected} req/s: {rates:?}");
            }
        }
    }

    #[test]
    fn short_run_has_narrower_columns() {
        assert_eq!([1000, 3000, 7000, 30_000].map(|ms| drawn_rates(ms, 1, 10).len()), [10, 15, 14, 30]);
    }
}
