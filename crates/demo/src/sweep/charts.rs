//! A sweep's charts: each group of figures against the numeric axis with the most values, with one series for each
//! combination of the other axes. A marker or a bar is a median, and its whisker is the range of the repeats.

use super::axis::Axis;
use super::figures::FigureGroup;
use super::measurements::{LINEAR, OFFERED};
use super::plan::Combination;
use super::results::{Spread, SweepResults, along};
use super::text::format_range;
use crate::render::chart::{self, Canvas, Panel, Scale, Stroke};
use crate::render::svg::node_color;

/// Positions in the node palette, ordered so that the first few differ most, and markers for print in grayscale.
const STYLES: [(usize, char); 6] = [(0, '●'), (1, '□'), (2, '▲'), (6, '◇'), (3, '▼'), (5, '○')];
/// The space between the outer points and the ends of the x axis, as a fraction of its length.
const X_PADDING: f64 = 0.06;
/// The distance that two labels on the x axis need, as a fraction of its length.
const MIN_LABEL_GAP: f64 = 0.1;
/// Latencies that differ by more than this factor get a logarithmic scale.
const MAX_LINEAR_RATIO: f64 = 20.0;
const PANEL_HEIGHT: f64 = 190.0;
/// A panel with its title and x axis.
const PLOT_HEIGHT: f64 = PANEL_HEIGHT + 76.0;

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
    /// Whether it is a line to compare with, and not a measurement.
    is_reference: bool,
    /// From left to right.
    points: Vec<(f64, Spread)>,
}

/// One panel, with at most as many series as there are [`STYLES`].
struct Plot<'a> {
    group: &'a FigureGroup,
    x_axis: &'a XAxis,
    series: &'a [Series],
    /// The series of all panels of the group, which share a scale.
    all_series: &'a [Series],
}

/// Converts each plot of the groups.
fn map_plots<T>(results: &SweepResults, groups: &[FigureGroup], mut convert: impl FnMut(Plot<'_>) -> T) -> Vec<T> {
    let (summaries, x_axis, mut plots) = (results.summaries(), &XAxis::choose(&results.plan.axes), Vec::new());
    for group in groups {
        let mut series = Vec::new();
        for (name, members) in along(&summaries, x_axis.axis) {
            for (key, label) in &group.figures {
                let label = if group.figures.len() > 1 { label } else { "" };
                let name = format!("{label}, {name}").trim_matches([',', ' ']).to_owned();
                let points = members
                    .iter()
                    .filter_map(|summary| Some((x_axis.position(&summary.combination), summary.get(key)?)));
                series.push(Series { name, is_reference: key == LINEAR || key == OFFERED, points: points.collect() });
            }
        }
        let per_plot =
            (STYLES.len() - STYLES.len() % group.figures.len().max(1)).max(group.figures.len().min(STYLES.len()));
        let all_series = &series[..];
        plots.extend(series.chunks(per_plot).map(|series| convert(Plot { group, x_axis, series, all_series })));
    }
    plots
}

impl Plot<'_> {
    fn styled(&self) -> impl Iterator<Item = (&Series, Stroke<'static>, &'static str, char)> {
        self.series.iter().zip(STYLES).map(|(series, (color, marker))| {
            let color = node_color(color);
            (series, if series.is_reference { Stroke::Class("p99") } else { Stroke::Color(color) }, color, marker)
        })
    }

    fn legend(&self) -> Vec<(Stroke<'static>, String)> {
        let named = self.styled().filter(|(series, ..)| !series.name.is_empty());
        // The padding makes up for the width of the marker.
        named.map(|(series, stroke, _, marker)| (stroke, format!("{marker} {}    ", series.name))).collect()
    }

    /// Draws the plot in the [`PLOT_HEIGHT`] pixels below `top`: lines over numbers, or else bars.
    fn draw(&self, canvas: &mut Canvas, top: f64) {
        let Plot { group, x_axis, series: all, all_series } = *self;
        let (has_lines, spreads) =
            (x_axis.axis.is_some_and(Axis::is_numeric), all_series.iter().flat_map(|series| &series.points));
        let (min, max) =
            spreads.fold((f64::INFINITY, 0.0), |(min, max), (_, spread)| (spread.min.min(min), spread.max.max(max)));
        let (scale, scale_name) = match has_lines && group.file == "p95" && max > MAX_LINEAR_RATIO * min {
            true => (Scale::log(min, max), ", log scale"),
            false => (Scale::linear(max), ""),
        };
        let panel = Panel { top: top + 34.0, bottom: top + 34.0 + PANEL_HEIGHT, scale };
        canvas.grid(&panel, &format!("{} ({}{scale_name})", group.title, group.unit));
        let width = (0.8 / (x_axis.ticks.len() * all.len()) as f64).min(0.12);
        for (index, (series, stroke, color, marker)) in self.styled().enumerate() {
            let shift = if has_lines { 0.0 } else { (index as f64 - (all.len() - 1) as f64 / 2.0) * width };
            let points = series.points.iter().map(|(x, spread)| ((x + shift, panel.y(spread.median)), *spread));
            if has_lines {
                canvas.curve(&points.clone().map(|(point, _)| point).collect::<Vec<_>>(), stroke);
            }
            for ((x, y), spread) in points {
                let (value, [low, high]) =
                    (group.format(spread.median), [spread.min, spread.max].map(|value| panel.y(value)));
                let tooltip = format!("{value} {} ({})", group.unit, format_range(spread));
                if has_lines {
                    canvas.marker((x, y), marker, if series.is_reference { "var(--ink)" } else { color }, &tooltip);
                } else {
                    canvas.rect(
                        [x - width / 2.0, y, x + width / 2.0, panel.bottom],
                        &format!("fill=\"{color}\" class=\"bar\""),
                        &tooltip,
                    );
                }
                if low - high >= 1.0 {
                    canvas.line((x, low), (x, high), Stroke::Class("whisker"));
                    [low, high]
                        .into_iter()
                        .for_each(|y| canvas.line((x - 0.006, y), (x + 0.006, y), Stroke::Class("whisker")));
                }
                if !has_lines {
                    canvas.text(
                        (x, y - 5.0),
                        "middle halo",
                        &if all.len() > 1 { format!("{marker} {value}") } else { value },
                    );
                }
            }
        }
        canvas.x_axis(panel.bottom, x_axis.labels(), &x_axis.title);
    }
}

/// Renders each chart of the groups as a card of the HTML report.
pub fn render_cards(results: &SweepResults, groups: &[FigureGroup]) -> Vec<String> {
    map_plots(results, groups, |plot| {
        let mut canvas = Canvas::new(PLOT_HEIGHT, plot.group.title);
        plot.draw(&mut canvas, 0.0);
        format!("<section>\n{}{}</section>\n", canvas.into_figure(), chart::legend(plot.legend()))
    })
}

/// Returns the name and contents of each chart's file. `sweep.svg` has both the throughput and P95.
pub fn render_files(results: &SweepResults) -> Vec<(String, String)> {
    const LEGEND_LINE_HEIGHT: f64 = 18.0;
    const LEGEND_ENTRIES_PER_LINE: usize = 3;
    let height = |plot: Plot<'_>| {
        PLOT_HEIGHT + plot.legend().len().div_ceil(LEGEND_ENTRIES_PER_LINE) as f64 * LEGEND_LINE_HEIGHT
    };
    let render = |name: &str, groups: &[FigureGroup]| {
        let (mut canvas, mut top) =
            (Canvas::new(map_plots(results, groups, height).iter().sum(), groups[0].title), 0.0);
        map_plots(results, groups, |plot| {
            plot.draw(&mut canvas, top);
            top += PLOT_HEIGHT;
            for entries in plot.legend().chunks(LEGEND_ENTRIES_PER_LINE) {
                canvas
                    .legend(top + 12.0, &Vec::from_iter(entries.iter().map(|(stroke, name)| (*stroke, name.as_str()))));
                top += LEGEND_LINE_HEIGHT;
            }
        });
        (format!("{name}.svg"), canvas.into_file())
    };
    let groups = results.groups();
    groups.chunks(1).map(|group| render(group[0].file, group)).chain([render("sweep", &groups[..2])]).collect()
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
