//! The latency distribution of a report, drawn from the HdrHistogram: a histogram and a percentile curve.

use crate::analyze::statistics::LatencyDistribution;
use crate::format::{format_count, format_significant};
use crate::record::metrics::LatencyPercentilesMs;
use crate::record::run_directory::{HISTOGRAM_CHART_FILE, PERCENTILE_CHART_FILE};
use crate::render::chart::{Canvas, Fill, Panel, Scale, Stroke, format_tick};
use crate::render::page;
use crate::render::svg::node_color;

const BARS: usize = 60;
/// Both charts borrow the first color of the nodes' palette.
const COLOR_INDEX: usize = 0;
/// The edges of the plot, in pixels from the top of the chart.
const TOP: f64 = 34.0;
const BOTTOM: f64 = 190.0;
const X_AXIS_HEIGHT: f64 = 40.0;
const HEIGHT: f64 = BOTTOM + X_AXIS_HEIGHT;
/// The legend is on the same line as the title.
const LEGEND_BASELINE: f64 = TOP - 14.0;
/// The least height of a bar in pixels, which keeps a single outlier visible.
const MIN_BAR_HEIGHT: f64 = 2.5;
/// The count axis reaches at least this value, so that its ticks are whole numbers.
const MIN_AXIS_COUNT: u64 = 5;
/// The ticks of the percentile axis. Each has a tenth as many samples above it as the previous one.
const PERCENTILE_TICKS: [&str; 6] = ["min", "p90", "p99", "p99.9", "p99.99", "p99.999"];
/// Points of the percentile curve between two ticks.
const POINTS_PER_TICK: usize = 30;

/// Renders the section with both charts, or nothing if there are no samples.
pub(crate) fn distribution_section(latencies: &LatencyDistribution) -> String {
    let Some(charts) = draw_charts(latencies) else { return String::new() };
    let figures = charts.map(|(_, canvas)| canvas.into_figure());
    page::section("Latency distribution (successful requests)", &page::columns(&figures))
}

/// Returns both charts with the names of their files, or `None` if there are no samples.
pub(super) fn draw_charts(latencies: &LatencyDistribution) -> Option<[(&'static str, Canvas); 2]> {
    let summary = latencies.summary()?;
    Some([
        (HISTOGRAM_CHART_FILE, histogram(latencies, &summary)),
        (PERCENTILE_CHART_FILE, percentile_curve(latencies, &summary)),
    ])
}

/// Counts the samples in equally wide intervals of `axis`.
fn count_by_bar(latencies: &LatencyDistribution, axis: Scale) -> [u64; BARS] {
    let mut counts = [0; BARS];
    for step in latencies.histogram().iter_recorded() {
        let latency_ms = step.value_iterated_to() as f64 / 1000.0;
        let bar = axis.fraction(latency_ms) * BARS as f64;
        counts[(bar as usize).min(BARS - 1)] += step.count_at_value();
    }
    counts
}

fn histogram(latencies: &LatencyDistribution, summary: &LatencyPercentilesMs) -> Canvas {
    let axis = Scale::log(summary.min, summary.max);
    let counts = count_by_bar(latencies, axis);
    let highest = counts.iter().copied().max().unwrap_or(0).max(MIN_AXIS_COUNT);
    let panel = Panel { top: TOP, bottom: BOTTOM, scale: Scale::linear(highest as f64) };
    let mut canvas = Canvas::new(HEIGHT, "Histogram of request latency");
    canvas.grid(&panel, "Requests");

    let fill = Fill::Color { color: node_color(COLOR_INDEX), class: "bar" };
    for (bar, count) in counts.into_iter().enumerate().filter(|(_, count)| *count > 0) {
        let left = bar as f64 / BARS as f64;
        let right = (bar + 1) as f64 / BARS as f64;
        // y grows downward, so the smaller value gives the taller bar.
        let top = panel.y(count as f64).min(BOTTOM - MIN_BAR_HEIGHT);
        canvas.rect([left, top, right, BOTTOM], fill, &format_count(count, "request"));
    }

    let markers = [("p50", summary.p50), ("p95", summary.p95), ("p99", summary.p99)];
    for (name, ms) in markers {
        canvas.line((axis.fraction(ms), TOP), (axis.fraction(ms), BOTTOM), Stroke::Class(name));
    }
    canvas.legend(LEGEND_BASELINE, &markers.map(|(name, _)| (Stroke::Class(name), name)));
    let ticks = axis.ticks().into_iter().map(|ms| (axis.fraction(ms), format_tick(ms)));
    canvas.x_axis(BOTTOM, ticks, "Latency (ms, log scale)");
    canvas
}

fn percentile_curve(latencies: &LatencyDistribution, summary: &LatencyPercentilesMs) -> Canvas {
    // The x axis is logarithmic: each step, or *decade*, leaves a tenth as many slower samples. So p90 is one decade
    // from the left and p99 is two. With n samples, it takes log10(n) decades to reach the slowest one.
    let decades_to_slowest = (latencies.count() as f64).log10().ceil() as usize;
    let decades_to_p99 = 2;
    let decades_to_last_tick = PERCENTILE_TICKS.len() - 1;
    let decades = decades_to_slowest.clamp(decades_to_p99, decades_to_last_tick);
    let x_of = |quantile: f64| decade_of(quantile) / decades as f64;

    let panel = Panel { top: TOP, bottom: BOTTOM, scale: Scale::linear(summary.max) };
    let mut canvas = Canvas::new(HEIGHT, "Latency by percentile");
    canvas.grid(&panel, "Latency (ms)");

    let mut points = Vec::new();
    for step in 0..=decades * POINTS_PER_TICK {
        let decade = step as f64 / POINTS_PER_TICK as f64;
        let quantile = quantile_at(decade);
        let parts_per_100_000 = (quantile * 100_000.0).round() as u64;
        if let Some(micros) = latencies.percentile_micros(parts_per_100_000) {
            points.push((x_of(quantile), panel.y(micros as f64 / 1000.0)));
        }
    }
    canvas.curve(&points, Stroke::Color(node_color(COLOR_INDEX)));

    for (name, quantile, ms) in [("p50", 0.5, summary.p50), ("p95", 0.95, summary.p95), ("p99", 0.99, summary.p99)] {
        let (x, y) = (x_of(quantile), panel.y(ms));
        canvas.dot((x, y), node_color(COLOR_INDEX), &format!("{name}: {} ms", format_significant(ms)));
        canvas.text((x, y - 9.0), "halo middle", name);
    }
    let ticks = (0..=decades).map(|decade| (decade as f64 / decades as f64, PERCENTILE_TICKS[decade].to_owned()));
    canvas.x_axis(BOTTOM, ticks, "Percentile");
    canvas
}

/// Returns the position of a quantile on the percentile axis: 1 for 0.9, 2 for 0.99, and so on.
fn decade_of(quantile: f64) -> f64 {
    -(1.0 - quantile).log10()
}

/// The inverse of [`decade_of`].
fn quantile_at(decade: f64) -> f64 {
    1.0 - 10f64.powf(-decade)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::test_fixtures::assert_phrases;

    #[test]
    fn histogram_counts_every_sample_once() {
        let mut latencies = LatencyDistribution::default();
        assert_eq!(distribution_section(&latencies), "");
        [10, 10, 100, 1000].into_iter().for_each(|ms| latencies.record(Duration::from_millis(ms)));
        let counts = count_by_bar(&latencies, Scale::log(10.0, 1000.0));
        assert_eq!((counts[0], counts[BARS / 2], counts[BARS - 1], counts.iter().sum()), (2, 1, 1, 4));
        assert!(!distribution_section(&latencies).contains("NaN"));
    }

    #[test]
    fn percentiles_are_drawn_at_their_places_on_both_axes() {
        let mut latencies = LatencyDistribution::default();
        for micros in 1..=100 {
            latencies.record(Duration::from_micros(10 * micros));
        }
        // The histogram spans 0.01 ms to 1 ms. The curve spans two decades, and rises by 156 pixels per millisecond.
        let summary = LatencyPercentilesMs { min: 0.011, ..latencies.summary().unwrap() };
        let lines = [r#"x2="84.95%" y2="190.0" class="p50""#, r#"x2="98.89%" y2="190.0" class="p95""#];
        assert_phrases(&histogram(&latencies, &summary).into_figure(), &lines);
        let points = [r#"cx="15.05%" cy="112.0""#, r#"cx="65.05%" cy="41.8""#, " 500.0,49.6 "];
        assert_phrases(&percentile_curve(&latencies, &summary).into_figure(), &points);
    }
}
