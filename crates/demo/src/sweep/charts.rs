//! A sweep's charts: throughput and P95 against the numeric axis with the most values, with one series for each
//! combination of the other axes. A dot is a median, and its whisker is the range of the repeats.

use super::axis::Axis;
use super::plan::Combination;
use super::results::{CombinationSummary, Spread, SweepResults};
use super::text::format_range;
use crate::format::format_value;
use crate::render::chart::{self, Canvas, Panel, Scale, Stroke};
use crate::render::page::{columns, section};
use crate::render::svg::node_color;

/// Positions in the node palette, ordered so that the first few differ most. Further series get another chart.
const COLORS: [usize; 6] = [0, 3, 2, 4, 1, 5];
/// The space between the outer points and the ends of the x axis, as a fraction of its length.
const X_PADDING: f64 = 0.06;
/// The distance that two labels on the x axis need, as a fraction of its length.
const MIN_LABEL_GAP: f64 = 0.1;
/// Latencies that differ by more than this factor get a logarithmic scale.
const MAX_LINEAR_RATIO: f64 = 20.0;
const PANEL_HEIGHT: f64 = 190.0;
/// A panel with its title and x axis.
const PLOT_HEIGHT: f64 = PANEL_HEIGHT + 76.0;

#[derive(Clone, Copy, PartialEq)]
enum Metric {
    Throughput,
    P95,
}

impl Metric {
    const ALL: [Metric; 2] = [Metric::Throughput, Metric::P95];

    fn of(self, summary: &CombinationSummary) -> Option<Spread> {
        match self {
            Metric::Throughput => summary.requests_per_sec,
            Metric::P95 => summary.p95_ms,
        }
    }

    fn name_and_unit(self) -> (&'static str, &'static str) {
        match self {
            Metric::Throughput => ("Throughput", "req/s"),
            Metric::P95 => ("P95 latency", "ms"),
        }
    }
}

struct XAxis {
    /// `None` if the sweep only repeats one combination.
    axis: Option<Axis>,
    title: String,
    /// Each value with its position, from left to right.
    ticks: Vec<(f64, String)>,
}

impl XAxis {
    fn choose(axes: &[(Axis, Vec<String>)]) -> XAxis {
        let Some((axis, values)) = axes.iter().max_by_key(|(axis, values)| (axis.is_numeric(), values.len())) else {
            return XAxis { axis: None, title: String::new(), ticks: vec![(0.5, "all repeats".to_owned())] };
        };
        let mut title = axis.title.to_owned();
        let Ok(numbers) = values.iter().map(|value| value.parse()).collect::<Result<Vec<f64>, _>>() else {
            let center = |(index, value): (usize, &String)| ((index as f64 + 0.5) / values.len() as f64, value.clone());
            return XAxis { axis: Some(*axis), title, ticks: values.iter().enumerate().map(center).collect() };
        };
        let spread_out = |transform: fn(f64) -> f64| {
            let mut ticks: Vec<_> = numbers.iter().map(|number| transform(*number)).zip(values.clone()).collect();
            ticks.sort_by(|left, right| left.0.total_cmp(&right.0));
            let (min, max) = (ticks[0].0, ticks[ticks.len() - 1].0);
            ticks.iter_mut().for_each(|(x, _)| *x = X_PADDING + (*x - min) / (max - min) * (1.0 - 2.0 * X_PADDING));
            ticks
        };
        let min_gap = |ticks: &[(f64, String)]| ticks.windows(2).map(|pair| pair[1].0 - pair[0].0).fold(1.0, f64::min);
        let (mut ticks, logarithmic) = (spread_out(|number| number), spread_out(f64::ln));
        if min_gap(&ticks) < MIN_LABEL_GAP && min_gap(&logarithmic) > min_gap(&ticks) {
            (ticks, title) = (logarithmic, format!("{title}, log scale"));
        }
        XAxis { axis: Some(*axis), title, ticks }
    }

    fn position(&self, combination: &Combination) -> f64 {
        let value = self.axis.and_then(|axis| combination.value(axis));
        self.ticks.iter().find(|(_, label)| Some(label.as_str()) == value).map_or(0.5, |(x, _)| *x)
    }

    /// Returns the ticks whose labels do not collide.
    fn labels(&self) -> Vec<(f64, String)> {
        let mut labels = self.ticks.clone();
        labels.dedup_by(|next, kept| next.0 - kept.0 < MIN_LABEL_GAP);
        labels
    }
}

struct Series {
    name: String,
    /// From left to right.
    points: Vec<(f64, CombinationSummary)>,
}

fn build_series(results: &SweepResults, x_axis: &XAxis) -> Vec<Series> {
    let mut all: Vec<Series> = Vec::new();
    for summary in results.summaries() {
        let name = x_axis.axis.map(|axis| summary.combination.without(axis).describe()).unwrap_or_default();
        let point = (x_axis.position(&summary.combination), summary);
        match all.iter_mut().find(|series| series.name == name) {
            Some(series) => series.points.push(point),
            None => all.push(Series { name, points: vec![point] }),
        }
    }
    all.iter_mut().for_each(|series| series.points.sort_by(|left, right| left.0.total_cmp(&right.0)));
    all
}

fn legend_entries(series: &[Series]) -> Vec<(Stroke<'static>, &str)> {
    let named = series.iter().zip(COLORS).filter(|(series, _)| !series.name.is_empty());
    named.map(|(series, color)| (Stroke::Color(node_color(color)), series.name.as_str())).collect()
}

/// Draws a metric's panel in the [`PLOT_HEIGHT`] pixels below `top`. `title` receives the unit and scale.
fn draw(
    canvas: &mut Canvas,
    top: f64,
    metric: Metric,
    x_axis: &XAxis,
    series: &[Series],
    title: impl Fn(&str) -> String,
) {
    let spreads = || series.iter().flat_map(|series| &series.points).filter_map(|(_, summary)| metric.of(summary));
    let min = spreads().map(|spread| spread.min).fold(f64::INFINITY, f64::min);
    let max = spreads().map(|spread| spread.max).fold(0.0, f64::max);
    let (_, unit) = metric.name_and_unit();
    let (scale, scale_name) = match metric == Metric::P95 && max > MAX_LINEAR_RATIO * min {
        true => (Scale::log(min, max), format!("{unit}, log scale")),
        false => (Scale::linear(max), unit.to_owned()),
    };
    let panel = Panel { top: top + 34.0, bottom: top + 34.0 + PANEL_HEIGHT, scale };
    canvas.grid(&panel, &title(&scale_name));
    canvas.x_axis(panel.bottom, x_axis.labels(), &x_axis.title);
    for (series, color) in series.iter().zip(COLORS.map(node_color)) {
        let stroke = Stroke::Color(color);
        let points = || series.points.iter().filter_map(|(x, summary)| Some((*x, summary, metric.of(summary)?)));
        if x_axis.axis.is_some_and(Axis::is_numeric) {
            canvas.curve(&points().map(|(x, _, spread)| (x, panel.y(spread.median))).collect::<Vec<_>>(), stroke);
        }
        for (x, summary, spread) in points() {
            let mut tooltip = format!("{} {unit}", format_value(spread.median));
            if summary.runs > 1 {
                tooltip += &format!(" ({})", format_range(spread));
                canvas.line((x, panel.y(spread.min)), (x, panel.y(spread.max)), stroke);
                for y in [panel.y(spread.min), panel.y(spread.max)] {
                    canvas.line((x - 0.006, y), (x + 0.006, y), stroke);
                }
            }
            canvas.dot(
                (x, panel.y(spread.median)),
                color,
                format!("{tooltip}\n{}", summary.combination.describe()).trim(),
            );
        }
    }
}

/// Renders the charts as cards of the HTML report.
pub fn render_sections(results: &SweepResults) -> String {
    let x_axis = XAxis::choose(&results.plan.axes);
    let render_row = |series: &[Series]| {
        let render = |metric: Metric| {
            let (name, _) = metric.name_and_unit();
            let mut canvas = Canvas::new(PLOT_HEIGHT, name);
            draw(&mut canvas, 0.0, metric, &x_axis, series, str::to_owned);
            section(name, &(chart::legend(legend_entries(series)) + &canvas.into_figure()))
        };
        columns(&Metric::ALL.map(render))
    };
    build_series(results, &x_axis).chunks(COLORS.len()).map(render_row).collect()
}

/// Renders the charts as a standalone file.
pub fn render_svg_file(results: &SweepResults) -> String {
    const LEGEND_LINE_HEIGHT: f64 = 18.0;
    const LEGEND_ENTRIES_PER_LINE: usize = 2;
    let x_axis = XAxis::choose(&results.plan.axes);
    let all_series = build_series(results, &x_axis);
    let groups = all_series.chunks(COLORS.len());
    // The last line of the legend is level with the first panel's title.
    let legend_height = |series: &[Series]| ((series.len() - 1) / LEGEND_ENTRIES_PER_LINE) as f64 * LEGEND_LINE_HEIGHT;
    let height = groups.clone().map(|series| legend_height(series) + 2.0 * PLOT_HEIGHT).sum();
    let mut canvas = Canvas::new(height, "Throughput and P95 latency of each combination");
    let mut top = 0.0;
    for series in groups {
        for (line, entries) in legend_entries(series).chunks(LEGEND_ENTRIES_PER_LINE).enumerate() {
            canvas.legend(top + 20.0 + line as f64 * LEGEND_LINE_HEIGHT, entries);
        }
        top += legend_height(series);
        for metric in Metric::ALL {
            draw(&mut canvas, top, metric, &x_axis, series, |scale| format!("{} ({scale})", metric.name_and_unit().0));
            top += PLOT_HEIGHT;
        }
    }
    canvas.into_file()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::plan::tests::plan;

    #[test]
    fn x_axis_is_the_longest_numeric_list_in_ascending_order() {
        let choose = |lists: &[(Axis, &str)]| {
            let x_axis = XAxis::choose(&plan(lists, 1).unwrap().axes);
            let labels: Vec<_> = x_axis.labels().into_iter().map(|(_, label)| label).collect();
            format!("{}: {}", x_axis.title, labels.join(" "))
        };
        assert_eq!(choose(&[(Axis::CLIENTS, "50,1"), (Axis::PLACEMENT, "a,b,c")]), "Clients: 1 50");
        assert_eq!(choose(&[(Axis::NODES, "1,3,5"), (Axis::RATE, "10,20")]), "Nodes: 1 3 5");
        assert_eq!(choose(&[(Axis::CLIENTS, "1,10,100,1000")]), "Clients, log scale: 1 10 100 1000");
        assert_eq!(choose(&[(Axis::PLACEMENT, "single,load")]), "Placement: single load");
    }
}
