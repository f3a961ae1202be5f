//! Compares the charts' bars, curves and labels with `requests.csv`.

use std::ops::RangeInclusive;

use super::run::{Row, Run, items, number};
use super::shown::{assert_shows, between, numbers_at, shows};

/// The chart chooses among these column widths by the speed of the run.
const WIDTHS_MS: [u128; 4] = [1000, 500, 200, 100];
/// A tick's label is this many pixels below its grid line.
const LABEL_OFFSET: f64 = 4.0;

/// One or two intervals of the chart's width. A last interval of less than half that width joins the one before it.
struct Column {
    width_ms: u128,
    intervals: RangeInclusive<u128>,
    length_ms: f64,
}

impl Column {
    fn interval_of(&self, row: &Row) -> u128 {
        row.end().as_millis() / self.width_ms
    }
}

pub fn check(run: &Run, svg: &str) {
    for node in items(&run.report["nodes"]) {
        let tooltip = between(svg, &format!("<title>node {}:", node["node"]), "<")[0];
        assert_shows(tooltip, &numbers_at(node, "answers"), "a node's lane");
    }
    let bands = between(svg, "class=\"band\"><title>", "<");
    for (index, failure) in items(&run.report["failures"]).iter().enumerate() {
        if !failure["until_s"].is_null() {
            assert_shows(bands[index], &numbers_at(failure, "node from_s until_s"), "a failure's band");
        }
    }
    let mut layouts = Vec::from(WIDTHS_MS.map(|width_ms| columns(run, width_ms)));
    layouts.retain(|columns| do_bars_match(run, columns, svg));
    assert!(!layouts.is_empty(), "the bars do not match the requests:\n{svg}");
    for name in ["p50", "p95", "p99", "max"] {
        layouts.retain(|columns| does_curve_match(run, columns, svg, name));
        assert!(!layouts.is_empty(), "the {name} curve does not match the requests:\n{svg}");
    }
}

pub fn check_load(run: &Run, svg: &str) {
    for node in items(&run.report["nodes"]) {
        assert!(svg.contains(&format!(">node {}</text>", node["node"])), "the legend lacks a node:\n{svg}");
    }
}

pub fn check_histogram(run: &Run, svg: &str) {
    let counts = between(svg, "<title>", " request").into_iter().map(|count| count.replace(',', ""));
    let total: usize = counts.map(|count| count.parse::<usize>().unwrap()).sum();
    assert_eq!(total, run.successes().count(), "{svg}");
}

pub fn check_percentiles(run: &Run, svg: &str) {
    for name in ["p50", "p95", "p99"] {
        let tooltip = between(svg, &format!("<title>{name}:"), "<")[0];
        assert_shows(tooltip, &numbers_at(&run.report["metrics"]["latency_ms"], name), name);
    }
}

fn columns(run: &Run, width_ms: u128) -> Vec<Column> {
    let width = width_ms as f64;
    let last = run.end().as_millis() / width_ms;
    let rest_ms = (number(&run.report["totals"]["duration_s"]) * 1000.0 - last as f64 * width).clamp(0.0, width);
    let last_column = if last > 0 && rest_ms < width / 2.0 {
        Column { width_ms, intervals: last - 1..=last, length_ms: width + rest_ms }
    } else {
        Column { width_ms, intervals: last..=last, length_ms: rest_ms }
    };
    let earlier = 0..*last_column.intervals.start();
    earlier.map(|index| Column { width_ms, intervals: index..=index, length_ms: width }).chain([last_column]).collect()
}

fn do_bars_match(run: &Run, columns: &[Column], svg: &str) -> bool {
    let responses = run.responses();
    let failed = run.measured().filter(|row| !row.is_success());
    let mut expected = Vec::new();
    for column in columns {
        let from_ms = (column.intervals.start() * column.width_ms) as f64;
        let rate = |count: usize| count as f64 * 1000.0 / column.length_ms;
        let is_inside = |row: &Row| column.intervals.contains(&column.interval_of(row));
        for (node, rows) in responses.filter(is_inside).group_by("node") {
            expected.push(vec![from_ms, node.parse().unwrap(), rate(rows.count())]);
        }
        let failed_count = failed.filter(is_inside).count();
        if failed_count > 0 {
            expected.push(vec![from_ms, rate(failed_count)]);
        }
    }
    let mut tooltips = between(svg, "<title>", "<");
    tooltips.retain(|tooltip| tooltip.contains("req/s"));
    tooltips.len() == expected.len() && tooltips.iter().zip(expected).all(|(text, numbers)| shows(text, &numbers))
}

/// Whether each point is within a pixel of the latency of its column's worst interval.
fn does_curve_match(run: &Run, columns: &[Column], svg: &str, name: &str) -> bool {
    let (_, panel) = svg.split_once("Latency (ms, log)").unwrap();
    let successes = run.successes();
    let mut expected = Vec::new();
    for column in columns {
        let latency_in =
            |interval| successes.filter(|row| column.interval_of(row) == interval).latencies()[name].as_f64();
        let worst_ms = column.intervals.clone().filter_map(latency_in).reduce(f64::max);
        expected.extend(worst_ms.map(|ms| y_on_log_axis(panel, ms)));
    }
    let paths = panel.lines().filter(|line| line.contains(&format!("class=\"{name}\"")));
    let points = paths.flat_map(|path| between(path, "L ", "\"")).flat_map(str::split_whitespace);
    let drawn: Vec<f64> = points.map(|point| point.split_once(',').unwrap().1.parse().unwrap()).collect();
    drawn.len() == expected.len() && drawn.iter().zip(expected).all(|(y, expected_y)| (y - expected_y).abs() < 1.0)
}

fn y_on_log_axis(panel: &str, ms: f64) -> f64 {
    let read_tick = |label: &str| {
        let y: f64 = between(label, " y=\"", "\"")[0].parse().unwrap();
        let ms: f64 = between(label, "\">", "<")[0].replace(',', "").parse().unwrap();
        (y - LABEL_OFFSET, ms)
    };
    let mut ticks = panel.lines().filter(|line| line.contains("tick end")).map(read_tick);
    let (low_y, low_ms) = ticks.next().unwrap();
    let (high_y, high_ms) = ticks.next_back().unwrap();
    low_y + (high_y - low_y) * (ms / low_ms).log(high_ms / low_ms)
}
