//! A sweep's charts. Each shows a group of figures, which are measured values such as the throughput.
//!
//! The x axis is one of the swept options, and each combination of the other options is a series. A marker or a bar
//! shows the median of the repeats, and its whisker shows their range.
//!
//! Horizontal positions are fractions of the x axis. Vertical positions are pixels from the top.

use std::collections::BTreeMap;

use image_cloud_protocol::units::format::format_list;

use super::axis::Axis;
use super::figures::FigureGroup;
use super::measurements::{LINEAR, OFFERED};
use super::plan::Combination;
use super::results::{CombinationSummary, Spread, SweepResults, format_range, group_along_axis};
use crate::render::chart::{
    self, Canvas, FILE_PLOT_WIDTH, Fill, LINE_HEIGHT, Panel, Scale, Stroke, text_width, wrap_label,
};
use crate::render::svg::node_color;

/// The color and marker of each series. The colors are indices into the node palette, ordered so that the first few
/// differ most. The markers tell the series apart when printed in grayscale.
const STYLES: [(usize, char); 6] = [(0, '●'), (1, '□'), (2, '▲'), (6, '◇'), (3, '▼'), (5, '○')];
/// The space between the outer points and the ends of the x axis, as a fraction of its length.
const X_PADDING: f64 = 0.06;
/// The distance that two labels on the x axis need, as a fraction of its length.
const MIN_LABEL_GAP: f64 = 0.1;
/// Latencies that differ by more than this factor get a logarithmic scale.
const MAX_LINEAR_RATIO: f64 = 20.0;
const PANEL_HEIGHT: f64 = 190.0;
const TITLE_HEIGHT: f64 = 34.0;
const X_AXIS_HEIGHT: f64 = 42.0;

/// The least space between two labels, in pixels.
const LABEL_MARGIN: f64 = 6.0;
const X_CENTER: f64 = 0.5;
/// The width that all bars of a plot may take together.
const TOTAL_BAR_WIDTH: f64 = 0.8;
const MAX_BAR_WIDTH: f64 = 0.12;
const BAR_LABEL_GAP: f64 = 5.0;
/// How far the caps of a whisker extend to each side.
const WHISKER_CAP: f64 = 0.006;
/// Reference lines borrow the dashed style that other charts use for p99.
const DASHED: Stroke = Stroke::Class("p99");

/// Renders each chart of the groups as a card of the HTML report.
pub fn render_cards(results: &SweepResults, groups: &[FigureGroup]) -> Vec<String> {
    let mut cards = Vec::new();
    for plot in build_plots(results, groups) {
        let mut canvas = Canvas::new(plot.height(), plot.group.title);
        let top = 0.0;
        plot.draw(&mut canvas, top);
        cards.push(format!("<section>\n{}{}</section>\n", canvas.into_figure(), chart::legend(plot.legend())));
    }
    cards
}

/// Returns the name and contents of each chart that has data. `sweep.svg` has both the throughput and P95.
pub fn render_files(results: &SweepResults) -> Vec<(String, String)> {
    let groups = results.figure_groups();
    let mut files = Vec::new();
    for group in &groups {
        if let Some(svg) = render_svg(results, std::slice::from_ref(group)) {
            files.push((format!("{}.svg", group.file_stem), svg));
        }
    }
    let throughput_and_p95 = &groups[..2];
    if let Some(svg) = render_svg(results, throughput_and_p95) {
        files.push(("sweep.svg".to_owned(), svg));
    }
    files
}

/// Names the charts without data, in one sentence for each reason.
pub fn explain_omitted_charts(results: &SweepResults) -> Vec<String> {
    let mut files_by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for group in results.figure_groups() {
        if build_plots(results, std::slice::from_ref(&group)).is_empty() {
            let reason = if results.finished_runs() == 0 { "no run has finished" } else { group.reason_for_no_data() };
            files_by_reason.entry(reason).or_default().push(format!("{}.svg", group.file_stem));
        }
    }
    files_by_reason.into_iter().map(|(reason, files)| format!("Omitted {}: {reason}.", format_list(files))).collect()
}

/// Renders the plots of the groups one below the other, each followed by its legend. Returns `None` if there are none.
fn render_svg(results: &SweepResults, groups: &[FigureGroup]) -> Option<String> {
    let plots = build_plots(results, groups);
    let title = plots.first()?.group.title;
    let mut canvas = Canvas::new(0.0, title);
    for plot in plots {
        let top = canvas.extend(plot.height());
        plot.draw(&mut canvas, top);
        canvas.append_legend(&plot.legend());
    }
    Some(canvas.into_file())
}

/// One panel, with at most as many series as there are [`STYLES`].
struct Plot<'a> {
    group: &'a FigureGroup,
    x_axis: XAxis,
    series: Vec<Series>,
    /// The lowest and highest value in all plots of the group, which share a scale.
    value_range: (f64, f64),
}

#[derive(Clone)]
struct Series {
    name: String,
    /// Whether the series is a line to compare with (linear scaling or the offered rate), and not a measurement.
    is_reference: bool,
    stroke: Stroke,
    color: &'static str,
    marker: char,
    /// The position and values of each point, from left to right.
    points: Vec<(f64, Spread)>,
}

/// Returns one plot for each group, or several if the group has too many series for one. Omits empty plots.
fn build_plots<'a>(results: &SweepResults, groups: &'a [FigureGroup]) -> Vec<Plot<'a>> {
    let summaries = results.summaries();
    let x_axis = XAxis::choose(&results.plan.axes);
    let mut plots = Vec::new();
    for group in groups {
        let all_series = build_series(group, &summaries, &x_axis);
        let value_range = value_range(&all_series);
        for series in all_series.chunks(series_per_plot(group, &all_series, &x_axis)) {
            if series.iter().any(|series| !series.points.is_empty()) {
                plots.push(Plot { group, x_axis: x_axis.clone(), series: series.to_vec(), value_range });
            }
        }
    }
    plots
}

/// Returns a series for each figure of the group and each combination of the options that are not on the x axis.
fn build_series(group: &FigureGroup, summaries: &[CombinationSummary], x_axis: &XAxis) -> Vec<Series> {
    let is_reference = |key: &str| key == LINEAR || key == OFFERED;
    let measured_count = group.figures.iter().filter(|(key, _)| !is_reference(key)).count();
    let mut series = Vec::new();
    for (combination, (other_options, members)) in group_along_axis(summaries, x_axis.option).into_iter().enumerate() {
        // References do not count, so that a combination keeps its style in a chart without them. They take the styles
        // that the plot's other combinations leave.
        let stride = if measured_count < group.figures.len() { STYLES.len() / group.figures.len() } else { 1 };
        for (figure, (key, label)) in group.figures.iter().enumerate() {
            let (palette_index, marker) = STYLES[(combination * measured_count + figure * stride) % STYLES.len()];
            let color = node_color(palette_index);
            let stroke = if is_reference(key) { DASHED } else { Stroke::Color(color) };
            let name = series_name(group, label, &other_options);
            let mut points = Vec::new();
            for summary in &members {
                if let Some(spread) = summary.spread_of(key) {
                    points.push((x_axis.position(&summary.combination), spread));
                }
            }
            series.push(Series { name, is_reference: is_reference(key), stroke, color, marker, points });
        }
    }
    series
}

/// Names a series, e.g. `Achieved, 3 nodes`. The figure's label is left out if the group has only one figure.
fn series_name(group: &FigureGroup, figure_label: &str, other_options: &str) -> String {
    let prefix = if group.figures.len() > 1 { figure_label } else { "" };
    // Trimming removes the separator if either part is empty.
    format!("{prefix}, {other_options}").trim_matches([',', ' ']).to_owned()
}

/// Returns how many series go in one plot: one per style, and only as many bars as leave room for their labels. The
/// figures of one combination stay together if they fit.
fn series_per_plot(group: &FigureGroup, all_series: &[Series], x_axis: &XAxis) -> usize {
    let mut limit = STYLES.len();
    if !x_axis.has_lines() {
        let (_, max) = value_range(all_series);
        let label_width = text_width(&format!("● {}", group.format(max))) + LABEL_MARGIN;
        let bars = (TOTAL_BAR_WIDTH * FILE_PLOT_WIDTH / label_width) as usize;
        limit = (bars / x_axis.ticks.len()).clamp(1, limit);
    }
    let series_per_combination = group.figures.len().clamp(1, limit);
    let combinations_per_plot = limit / series_per_combination;
    combinations_per_plot * series_per_combination
}

fn value_range(all_series: &[Series]) -> (f64, f64) {
    let mut min = f64::INFINITY;
    let mut max = 0.0;
    for (_, spread) in all_series.iter().flat_map(|series| &series.points) {
        min = spread.min.min(min);
        max = spread.max.max(max);
    }
    (min, max)
}

impl Plot<'_> {
    /// Draws the plot below `top`. A numeric x axis gets lines, and any other gets bars.
    fn draw(&self, canvas: &mut Canvas, top: f64) {
        let has_lines = self.x_axis.has_lines();
        let (min, max) = self.value_range;
        let is_latency = self.group.file_stem == "p95";
        let is_logarithmic = has_lines && is_latency && max > MAX_LINEAR_RATIO * min;
        let scale = if is_logarithmic { Scale::log(min, max) } else { Scale::linear(max) };
        let scale_name = if is_logarithmic { ", log scale" } else { "" };

        let panel = Panel { top: top + TITLE_HEIGHT, bottom: top + TITLE_HEIGHT + PANEL_HEIGHT, scale };
        // The label of the tallest bar can be above the panel.
        let content_top = if has_lines { panel.top } else { panel.top - BAR_LABEL_GAP };
        canvas.title(content_top, "title", &format!("{} ({}{scale_name})", self.group.title, self.group.unit));
        canvas.y_axis(&panel);
        if has_lines {
            self.draw_lines(canvas, &panel);
        } else {
            self.draw_bars(canvas, &panel);
        }
        canvas.x_axis(panel.bottom, self.x_axis.labels(), &self.x_axis.title);
    }

    fn draw_lines(&self, canvas: &mut Canvas, panel: &Panel) {
        for series in &self.series {
            let medians: Vec<_> = series.points.iter().map(|(x, spread)| (*x, panel.y(spread.median))).collect();
            canvas.curve(&medians, series.stroke);
            let marker_color = if series.is_reference { None } else { Some(series.color) };
            for &(x, spread) in &series.points {
                canvas.marker((x, panel.y(spread.median)), series.marker, marker_color, &self.tooltip(spread));
                draw_whisker(canvas, panel, x, spread);
            }
        }
    }

    /// Draws the bars of the series side by side, centered around each tick.
    fn draw_bars(&self, canvas: &mut Canvas, panel: &Panel) {
        let bar_count = self.x_axis.ticks.len() * self.series.len();
        let width = (TOTAL_BAR_WIDTH / bar_count as f64).min(MAX_BAR_WIDTH);
        let middle_index = (self.series.len() - 1) as f64 / 2.0;
        for (index, series) in self.series.iter().enumerate() {
            let Series { color, marker, .. } = *series;
            let shift = (index as f64 - middle_index) * width;
            for &(tick_x, spread) in &series.points {
                let x = tick_x + shift;
                let y = panel.y(spread.median);
                let edges = [x - width / 2.0, y, x + width / 2.0, panel.bottom];
                canvas.rect(edges, Fill::Color { color, class: "bar" }, &self.tooltip(spread));
                draw_whisker(canvas, panel, x, spread);

                let value = self.group.format(spread.median);
                let label = if self.series.len() > 1 { format!("{marker} {value}") } else { value };
                // The label is above the whisker, which its halo would otherwise hide.
                canvas.text((x, panel.y(spread.max) - BAR_LABEL_GAP), "middle halo", &label);
            }
        }
    }

    fn tooltip(&self, spread: Spread) -> String {
        format!("{} {} ({})", self.group.format(spread.median), self.group.unit, format_range(spread))
    }

    fn legend(&self) -> Vec<(Stroke, String)> {
        let named = self.series.iter().filter(|series| !series.name.is_empty());
        named.map(|series| (series.stroke, format!("{} {}", series.marker, series.name))).collect()
    }

    /// The height of the panel with its title and x axis.
    fn height(&self) -> f64 {
        let label_lines = self.x_axis.labels().iter().map(|(_, label)| label.lines().count()).fold(1, usize::max);
        TITLE_HEIGHT + PANEL_HEIGHT + X_AXIS_HEIGHT + (label_lines - 1) as f64 * LINE_HEIGHT
    }
}

/// Draws a capped line from the lowest to the highest repeat, if they are at least a pixel apart.
fn draw_whisker(canvas: &mut Canvas, panel: &Panel, x: f64, spread: Spread) {
    let bottom = panel.y(spread.min);
    let top = panel.y(spread.max);
    if bottom - top >= 1.0 {
        let stroke = Stroke::Class("whisker");
        canvas.line((x, bottom), (x, top), stroke);
        for y in [bottom, top] {
            canvas.line((x - WHISKER_CAP, y), (x + WHISKER_CAP, y), stroke);
        }
    }
}

#[derive(Clone)]
struct XAxis {
    /// The swept option that the x axis shows. `None` if the sweep only repeats one combination.
    option: Option<Axis>,
    title: String,
    /// One tick for each value of the option, from left to right.
    ticks: Vec<Tick>,
}

#[derive(Clone)]
struct Tick {
    x: f64,
    label: String,
}

impl XAxis {
    /// Chooses the option for the x axis. It prefers numeric options, and then the one with the most values.
    fn choose(swept_options: &[(Axis, Vec<String>)]) -> XAxis {
        let preferred = swept_options.iter().max_by_key(|(option, values)| (option.is_numeric(), values.len()));
        let Some((option, values)) = preferred else {
            let tick = Tick { x: X_CENTER, label: "all repeats".to_owned() };
            return XAxis { option: None, title: String::new(), ticks: vec![tick] };
        };
        let title = option.title.to_owned();
        let numbers: Result<Vec<f64>, _> = values.iter().map(|value| value.parse()).collect();
        // The name of a compared directory can look like a number.
        let Some(numbers) = numbers.ok().filter(|_| option.is_numeric()) else {
            return XAxis { option: Some(*option), title, ticks: evenly_spaced_ticks(values) };
        };

        // Use a logarithmic scale only if the labels collide on a linear one, and it spreads them further apart.
        let linear = proportional_ticks(&numbers, values);
        let labels_collide = min_gap(&linear) < MIN_LABEL_GAP;
        let has_logarithms = numbers.iter().all(|number| *number > 0.0);
        if labels_collide && has_logarithms {
            let logarithms: Vec<f64> = numbers.iter().map(|number| number.ln()).collect();
            let logarithmic = proportional_ticks(&logarithms, values);
            if min_gap(&logarithmic) > min_gap(&linear) {
                return XAxis { option: Some(*option), title: format!("{title}, log scale"), ticks: logarithmic };
            }
        }
        XAxis { option: Some(*option), title, ticks: linear }
    }

    fn has_lines(&self) -> bool {
        self.option.is_some_and(Axis::is_numeric)
    }

    fn position(&self, combination: &Combination) -> f64 {
        let Some(value) = self.option.and_then(|option| combination.value(option)) else { return X_CENTER };
        self.ticks.iter().find(|tick| tick.label == value).map_or(X_CENTER, |tick| tick.x)
    }

    /// Returns the position and wrapped text of each label, leaving out those that are too close to the previous one.
    fn labels(&self) -> Vec<(f64, String)> {
        let mut labels: Vec<(f64, String)> = Vec::new();
        for tick in &self.ticks {
            let collides = labels.last().is_some_and(|(previous_x, _)| tick.x - previous_x < MIN_LABEL_GAP);
            if !collides {
                labels.push((tick.x, tick.label.clone()));
            }
        }
        let slot = if self.has_lines() { MIN_LABEL_GAP } else { min_gap(&self.ticks) };
        for (_, label) in &mut labels {
            *label = wrap_label(label, slot * FILE_PLOT_WIDTH - LABEL_MARGIN).join("\n");
        }
        labels
    }
}

/// Divides the axis into equal slots, and puts a tick in the middle of each.
fn evenly_spaced_ticks(labels: &[String]) -> Vec<Tick> {
    let mut ticks = Vec::new();
    for (index, label) in labels.iter().enumerate() {
        ticks.push(Tick { x: (index as f64 + 0.5) / labels.len() as f64, label: label.clone() });
    }
    ticks
}

/// Places each label according to its number, with the lowest at the left end and the highest at the right end.
fn proportional_ticks(numbers: &[f64], labels: &[String]) -> Vec<Tick> {
    let mut sorted: Vec<(f64, &String)> = numbers.iter().copied().zip(labels).collect();
    sorted.sort_by(|(left, _), (right, _)| left.total_cmp(right));
    let (min, _) = sorted[0];
    let (max, _) = sorted[sorted.len() - 1];
    let usable_width = 1.0 - 2.0 * X_PADDING;
    let mut ticks = Vec::new();
    for (number, label) in sorted {
        let fraction = if max > min { (number - min) / (max - min) } else { X_CENTER };
        ticks.push(Tick { x: X_PADDING + fraction * usable_width, label: label.clone() });
    }
    ticks
}

fn min_gap(ticks: &[Tick]) -> f64 {
    ticks.windows(2).map(|pair| pair[1].x - pair[0].x).fold(1.0, f64::min)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use image_cloud_protocol::id::NodeId;

    use super::*;
    use crate::sweep::figures::choose_groups;
    use crate::sweep::plan::PlannedRun;
    use crate::sweep::plan::tests::plan;
    use crate::sweep::results::RunOutcome;
    use crate::sweep::results::tests::sample_results;
    use crate::test_fixtures::assert_phrases;

    #[test]
    fn each_chart_shows_the_medians_and_ranges_of_its_figure() {
        let files = render_files(&sample_results());
        for (name, tooltip) in [("throughput.svg", "70.0 req/s (60.0–90.0)"), ("p95.svg", "800 ms (700–900)")] {
            let (_, svg) = files.iter().find(|(file, _)| file == name).unwrap();
            assert!(svg.contains(tooltip), "{svg}");
        }
    }

    /// Returns a sweep of nine nodes with failures. Its values are equal, so that labels collide if they can.
    fn crowded_sweep(lists: &[(Axis, &str)]) -> SweepResults {
        let mut results = sample_results();
        results.plan = plan(lists, 1).unwrap();
        let mut outcome = results.outcomes[0].clone();
        let measurements = outcome.measurements.as_mut().unwrap();
        measurements.plans_failures = true;
        measurements.nodes = (1..=9).map(NodeId).collect();
        let groups = choose_groups(&results.plan, &[measurements]);
        for (key, _) in groups.into_iter().flat_map(|group| group.figures) {
            measurements.figures.insert(key, 1234.0);
        }
        let outcome_of = |planned: &PlannedRun| RunOutcome { planned: planned.clone(), ..outcome.clone() };
        results.outcomes = results.plan.runs.iter().map(outcome_of).collect();
        results
    }

    fn crowded_sweeps() -> Vec<SweepResults> {
        let placement = (Axis::PLACEMENT, "load,round-robin,single");
        let election = (Axis::ELECTION, "load,highest-id,raft");
        let failures = (Axis::FAILURES, "none,scenario");
        let directories = format!("{},{}", "experiments/Week 12/".repeat(6), "W".repeat(70));
        let lists: [&[(Axis, &str)]; 5] = [
            &[placement, election, failures],
            &[(Axis::DIRECTORY, &directories)],
            &[(Axis::NODES, "1,3,5,9"), placement, failures],
            &[(Axis::RATE, "0.123456789,0.5,1000000.125"), (Axis::NODES, "3,9"), election],
            &[
                (Axis::DOWN, "0,1,2"),
                (Axis::CLIENTS, "1,1000"),
                (Axis::RATE, "1,100000"),
                (Axis::NODES, "7,9"),
                failures,
            ],
        ];
        lists.map(crowded_sweep).into()
    }

    #[test]
    fn text_in_files_is_readable_in_print() {
        for (_, svg) in crowded_sweeps().iter().flat_map(render_files) {
            chart::assert_readable(&svg);
        }
    }

    #[test]
    fn series_has_one_style_in_a_sweep_and_shares_it_with_no_other_in_a_plot() {
        for results in crowded_sweeps() {
            let mut styles = BTreeMap::new();
            for plot in build_plots(&results, &results.figure_groups()) {
                let markers: BTreeSet<char> = plot.series.iter().map(|series| series.marker).collect();
                assert_eq!(markers.len(), plot.series.len());
                for series in &plot.series {
                    let name = series.name.replace("Achieved, ", "").replace(" busy", "");
                    let style = (series.color, series.marker);
                    assert_eq!(*styles.entry(name).or_insert(style), style, "{}", series.name);
                }
            }
        }
    }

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
        assert_eq!(choose(&[(Axis::PLACEMENT, "2,1,nan")]), "Placement: 2 1 nan");
    }

    #[test]
    fn every_list_of_numbers_has_its_ticks_on_the_axis() {
        let numbers = ["0", "0.001", "1", "2", "10", "1000000"];
        for subset in 1..1 << numbers.len() {
            let chosen = (0..numbers.len()).filter(|index| subset & (1 << index) != 0);
            let values: Vec<String> = chosen.map(|index| numbers[index].to_owned()).collect();
            let x_axis = XAxis::choose(&[(Axis::DOWN, values.clone())]);
            assert!(x_axis.ticks.iter().all(|tick| (0.0..=1.0).contains(&tick.x)), "{values:?}");
        }
    }

    #[test]
    fn bars_reach_the_median_and_whiskers_span_the_repeats() {
        let results = sample_results();
        // The axis runs from 0 at y = 224 to 100 req/s at y = 34.
        let expected = [
            r#"x="19.00%" y="91.0" width="12.00%" height="133.0""#,
            r#"x="69.00%" y="195.5" width="12.00%" height="28.5""#,
            r#"x1="25.00%" y1="110.0" x2="25.00%" y2="53.0""#,
            ">70.0</text>",
        ];
        assert_phrases(&render_cards(&results, &results.figure_groups())[0], &expected);
    }

    #[test]
    fn each_line_connects_the_results_that_its_legend_names() {
        let mut results = sample_results();
        results.plan = plan(&[(Axis::CLIENTS, "1,2,5"), (Axis::PLACEMENT, "load,single")], 1).unwrap();
        for (outcome, planned) in results.outcomes.iter_mut().zip(&results.plan.runs) {
            outcome.planned = planned.clone();
        }
        let expected = [
            r##"L 60.0,110.0 280.0,53.0 940.0,91.0" stroke="#648FFF""##,
            r##"L 60.0,205.0 280.0,186.0" stroke="#228833""##,
            r##"stroke="#228833" class="series"/></svg> □ single placement"##,
        ];
        assert_phrases(&render_cards(&results, &results.figure_groups())[0], &expected);
    }
}
