//! A finished run's files, and the statistics of its rows in `requests.csv`.
//!
//! A request of the warm-up counts toward the throughput if its response arrives after the warm-up, and toward nothing
//! else.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::demo::DemoSandbox;

/// The histograms keep three significant digits.
pub const HISTOGRAM_ERROR: f64 = 0.001;

pub struct Run {
    pub directory: PathBuf,
    pub report: Value,
    pub rows: Vec<Row>,
}

impl Run {
    pub fn read(sandbox: &DemoSandbox) -> Run {
        let mut run = Run { directory: sandbox.output_dir(), report: sandbox.report(), rows: Vec::new() };
        let warm_up = Duration::from_secs_f64(run.report["conditions"]["warm_up_s"].as_f64().unwrap_or(0.0));
        let csv = run.file("requests.csv");
        let mut lines = csv.lines().map(split_cells);
        let header = lines.next().unwrap();
        for cells in lines {
            assert_eq!(cells.len(), header.len(), "{cells:?}");
            run.rows.push(Row { cells: header.iter().cloned().zip(cells).collect(), warm_up });
        }
        run
    }

    pub fn file(&self, name: &str) -> String {
        fs::read_to_string(self.directory.join(name)).unwrap()
    }

    pub fn measured(&self) -> Rows<'_> {
        Rows(self.rows.iter().filter(|row| row.is_measured()).collect())
    }

    pub fn successes(&self) -> Rows<'_> {
        self.measured().filter(Row::is_success)
    }

    /// Returns the measured requests, and those that outlasted the warm-up.
    pub fn after_warm_up(&self) -> Rows<'_> {
        Rows(self.rows.iter().filter(|row| row.is_measured() || !row.end().is_zero()).collect())
    }

    /// Returns the requests that count toward the throughput.
    pub fn responses(&self) -> Rows<'_> {
        self.after_warm_up().filter(Row::is_success)
    }

    pub fn end(&self) -> Duration {
        self.rows.iter().map(Row::end).max().unwrap()
    }
}

fn split_cells(line: &str) -> Vec<String> {
    let mut cells = vec![String::new()];
    let mut is_quoted = false;
    for character in line.chars() {
        match character {
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => cells.push(String::new()),
            _ => cells.last_mut().unwrap().push(character),
        }
    }
    cells
}

/// One request. Its methods count time from the end of the warm-up, and return zero for an earlier time.
#[derive(Debug)]
pub struct Row {
    pub cells: BTreeMap<String, String>,
    warm_up: Duration,
}

impl Row {
    pub fn number(&self, column: &str) -> f64 {
        self.cells[column].parse().expect(column)
    }

    /// Every time in the file is a number of microseconds with a decimal point in it.
    pub fn time(&self, column: &str) -> Duration {
        Duration::from_micros(self.cells[column].replace('.', "").parse().expect(column))
    }

    pub fn is_measured(&self) -> bool {
        self.cells["warm_up"] == "0"
    }

    pub fn is_success(&self) -> bool {
        self.cells["outcome"] == "success"
    }

    pub fn end(&self) -> Duration {
        if self.is_measured() { self.time("end_s") } else { self.time("end_s").saturating_sub(self.warm_up) }
    }

    pub fn due_s(&self) -> f64 {
        let latency = self.time("end_s") - self.time("start_s");
        self.end().saturating_sub(latency).as_secs_f64()
    }

    pub fn sent_s(&self) -> f64 {
        self.end().saturating_sub(self.time("service_time_ms")).as_secs_f64()
    }

    pub fn end_s(&self) -> f64 {
        self.end().as_secs_f64()
    }

    /// The demo subtracts the two times, which can differ from `latency_ms` by its last digit.
    pub fn latency_micros(&self) -> u64 {
        (self.time("end_s") - self.time("start_s")).as_micros() as u64
    }

    pub fn attempts(&self) -> Vec<Attempt<'_>> {
        let mut attempts = Vec::new();
        for entry in self.cells["attempt_log"].split_whitespace() {
            let parts: Vec<&str> = entry.split('/').collect();
            let [node, placed_by, took_ms, result] = parts[..] else { panic!("invalid attempt {entry}") };
            attempts.push(Attempt { node, placed_by, took_ms: took_ms.parse().unwrap(), result });
        }
        attempts
    }
}

pub struct Attempt<'a> {
    pub node: &'a str,
    pub placed_by: &'a str,
    pub took_ms: f64,
    pub result: &'a str,
}

#[derive(Default)]
pub struct Rows<'a>(pub Vec<&'a Row>);

impl<'a> Rows<'a> {
    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn filter(&self, keep: impl Fn(&Row) -> bool) -> Rows<'a> {
        Rows(self.0.iter().copied().filter(|row| keep(row)).collect())
    }

    pub fn with(&self, column: &str, value: &str) -> Rows<'a> {
        self.filter(|row| row.cells[column] == value)
    }

    pub fn sum(&self, column: &str) -> f64 {
        self.0.iter().map(|row| row.number(column)).sum()
    }

    pub fn mean(&self, column: &str) -> f64 {
        self.sum(column) / self.count() as f64
    }

    pub fn group_by(&self, column: &str) -> BTreeMap<String, Rows<'a>> {
        let mut groups: BTreeMap<String, Rows<'a>> = BTreeMap::new();
        for row in &self.0 {
            groups.entry(row.cells[column].clone()).or_default().0.push(row);
        }
        groups
    }

    pub fn count_by(&self, column: &str) -> Value {
        self.group_by(column).into_iter().map(|(name, rows)| (name, rows.count())).collect()
    }

    pub fn latencies(&self) -> Value {
        percentiles(self.0.iter().map(|row| row.latency_micros() as f64 / 1000.0).collect())
    }
}

/// Returns nearest-rank percentiles under their names in `report.json`, or null without samples.
pub fn percentiles(mut samples: Vec<f64>) -> Value {
    if samples.is_empty() {
        return Value::Null;
    }
    samples.sort_by(f64::total_cmp);
    let at = |per_mille: usize| samples[(samples.len() * per_mille).div_ceil(1000) - 1];
    let mean = samples.iter().sum::<f64>() / samples.len() as f64;
    json!({
        "min": samples[0], "mean": mean, "max": at(1000),
        "p50": at(500), "p90": at(900), "p95": at(950), "p99": at(990), "p999": at(999),
    })
}

#[track_caller]
pub fn items(array: &Value) -> &[Value] {
    array.as_array().unwrap()
}

#[track_caller]
pub fn number(value: &Value) -> f64 {
    value.as_f64().unwrap()
}
