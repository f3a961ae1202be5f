//! `demo compare RUN_A RUN_B`: compares two results and reports whether each difference is significant.
//!
//! Each of the two *sides* is a single run, or the repeats of one run. The verdicts come from the same judge as those
//! of a sweep. Every pair in this module holds the baseline's value first. `sweep::comparison` reads repeats, and
//! writes the page for `--out`.

pub(crate) mod names;
mod notes;
mod rows;
pub(crate) mod side;

use std::path::{Path, PathBuf};

use image_cloud_base::cli::print_warning;

use self::rows::Row;
use self::side::Side;
use crate::analyze::report::RunReport;
use crate::format::{printable, wrap_text};
use crate::reader;
use crate::record::run_record::RecordedRunError;
use crate::render::page;
use crate::render::table::Table;

const LINE_WIDTH: usize = 80;
/// With these widths, a row with the longest verdict just fits a line.
const LABEL_WIDTH: usize = 20;
const VALUE_WIDTH: usize = 9;

/// Compare two runs
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  demo compare runs/20261121-031446-7f3a runs/latest
  demo compare before/report.json after/report.json
  demo compare runs/standard runs/mine --out runs/comparison

For reliable verdicts, record both with --repeat 3.")]
pub(crate) struct CompareArguments {
    /// Baseline run: its directory or report.json, or the directory of a run with --repeat
    #[arg(value_name = "RUN_A")]
    pub before: PathBuf,
    /// Run to compare with the baseline
    #[arg(value_name = "RUN_B")]
    pub after: PathBuf,
    /// Also write an HTML report and SVG charts to this directory
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
}

/// Reads a report, given its run directory or the file itself. Prints a warning for each damaged file.
///
/// # Errors
/// Fails if the report is missing, corrupt or has a different schema version.
pub(crate) fn read_and_warn(run: &Path) -> Result<RunReport, RecordedRunError> {
    let (report, warnings) = reader::read_report(run)?;
    for warning in &warnings {
        print_warning(warning);
    }
    Ok(report)
}

/// What both the terminal and the page show.
pub(crate) struct Comparison {
    names: [String; 2],
    rows: Vec<Row>,
    notes: Vec<String>,
}

impl Comparison {
    pub fn of(sides: [&Side; 2]) -> Comparison {
        let rows = rows::of(sides);
        let notes = notes::of(sides, &rows).iter().map(|note| printable(note)).collect();
        Comparison { names: sides.map(|side| side.name.clone()), rows, notes }
    }

    pub fn to_text(&self) -> String {
        let mut text = self.text_header();
        for row in &self.rows {
            let [label, before, after, change, verdict] = row.cells();
            let values = format!("{before:>VALUE_WIDTH$} {after:>VALUE_WIDTH$}");
            text += format!("{label:<LABEL_WIDTH$} {values} {change:>10}   {verdict}").trim_end();
            text += "\n";
        }
        if !self.notes.is_empty() {
            text += "\n";
        }
        for note in &self.notes {
            text += &wrap_text("", note, LINE_WIDTH);
            text += "\n";
        }
        text
    }

    /// Long names do not widen the columns: the first extends to the left, and the second to the right.
    fn text_header(&self) -> String {
        let [before_name, after_name] = &self.names;
        let left_width = LABEL_WIDTH + " ".len() + VALUE_WIDTH;
        let width = left_width + " ".len() + VALUE_WIDTH;
        let names = format!("{before_name:>left_width$} {after_name:>VALUE_WIDTH$}");
        if names.chars().count() > width {
            return format!("{names}\n{:width$} {:>10}\n", "", "change");
        }
        format!("{names} {:>10}\n", "change")
    }

    pub fn to_html(&self) -> String {
        let [before_name, after_name] = &self.names;
        let headers = ["Metric", before_name.as_str(), after_name.as_str(), "Change", "Verdict"];
        let mut table = Table::new(headers).left_aligned_columns([0, 4]);
        for row in &self.rows {
            table.add_row(row.cells());
        }
        table.to_html() + &page::list(&self.notes)
    }
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;
    use serde_json::{Value, json};

    use super::*;
    use crate::test_fixtures::{assert_phrases, sample_report};

    fn compare_single(before: RunReport, after: RunReport) -> String {
        let before = Side::single("old".to_owned(), before);
        let after = Side::single("new".to_owned(), after);
        Comparison::of([&before, &after]).to_text()
    }

    #[test]
    fn comparison_leads_with_p95_and_notes_conditions_missing_from_old_reports() {
        let mut old = serde_json::to_value(sample_report()).unwrap();
        let mut new = old.clone();
        old.as_object_mut().unwrap().remove("conditions");
        let parse = |json: &Value| reader::report_file::parse_report(json.clone()).unwrap();
        let compare = |new: &Value| compare_single(parse(&old), parse(new));
        let nodes = |delays: [u64; 2]| delays.map(|delay| json!({"node": 1, "workers": 1, "delay_ms": delay}));
        new["conditions"] = json!({"duration_s": null, "placement": "load", "nodes": nodes([0, 0])});
        let text = compare(&new);
        let rows: Vec<&str> = text.lines().skip(1).take(3).map(|line| line[..20].trim_end()).collect();
        assert_eq!(rows, ["throughput (req/s)", "p95 latency", "success rate"]);
        assert!(!text.contains("Settings differ"), "{text}");

        new["conditions"] = json!({"duration_s": 10.0, "placement": "single", "nodes": nodes([50, 500])});
        let text = compare(&new).replace('\n', " ");
        let expected = "duration none vs. 10 s; placement load vs. single; delay none vs. 50, 500 ms";
        assert!(text.contains(expected), "{text}");
        assert!(text.contains("Not compared: images unknown in both"), "{text}");
    }

    #[test]
    fn verdicts_use_exact_values_and_success_rates_use_points() {
        let (mut before, mut after) = (sample_report(), sample_report());
        for (report, rate, p50) in [(&mut before, 0.10, 1010.0), (&mut after, 0.11, 1049.0)] {
            (report.metrics.success_rate, report.totals.requests) = (rate, 1000);
            report.metrics.latency_ms.as_mut().unwrap().p50 = p50;
        }
        let text = compare_single(before.with_derived_conditions(), after.with_derived_conditions());
        assert!(text.contains("+1.00 pt   inconclusive (±2.75 pt)"), "{text}");
        assert!(text.contains("+3.9%"), "{text}");
    }

    #[test]
    fn run_that_is_compared_with_itself_says_so() {
        let run = sample_report().with_derived_conditions();
        let mut other = run.clone();
        other.run.id = "other".to_owned();
        assert!(compare_single(run.clone(), run.clone()).contains("the same run"));
        assert!(!compare_single(run, other).contains("the same run"));
    }

    #[test]
    fn default_directory_names_fit_the_line() {
        let names = ["20261121-031446-7f3a", "20261121-031502-09bc"];
        let sides = names.map(|name| Side::single(name.to_owned(), sample_report().with_derived_conditions()));
        let text = Comparison::of(sides.each_ref()).to_text();
        assert!(text.lines().all(|line| line.chars().count() <= LINE_WIDTH), "{text}");
    }

    /// Compares three repeats with three others. `change` gets each report, with the index of its side and its repeat.
    fn compare_repeats(change: impl Fn(&mut RunReport, usize, usize)) -> String {
        let sample = sample_report().with_derived_conditions();
        let [before, after] = [0, 1].map(|side| {
            let mut runs = vec![sample.clone(); 3];
            for (repeat, run) in runs.iter_mut().enumerate() {
                change(run, side, repeat);
            }
            Side::repeated(["old", "new"][side].to_owned(), runs, Vec::new())
        });
        let text = Comparison::of([&before, &after]).to_text();
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn repeats_show_median_shares_and_count_a_transfer_once() {
        let text = compare_repeats(|run, side, repeat| {
            run.totals.successful = 100;
            run.nodes[0].responses = [[33, 34, 38], [0, 0, 0]][side][repeat];
            let elections = &mut run.elections;
            elections.truncate(2);
            elections[0].result.coordinator.node = NodeId(1);
            elections[0].result.transferred_to = [None, Some(NodeId(2))][side];
            elections[1].result.coordinator.node = NodeId(2);
            elections[1].result.transferred_to = None;
        });
        for expected in [
            "old new change",
            "node 1 share 34.0% 0.0% -34.0 pt beyond noise",
            "node 1 elected 3 of 6 0 of 3 node 2 elected 3 of 6 3 of 3",
        ] {
            assert!(text.contains(expected), "{expected} is missing in {text}");
        }
    }

    #[test]
    fn one_odd_repeat_is_noise_and_its_changed_condition_is_named() {
        let text = compare_repeats(|run, side, repeat| {
            run.totals.requests = 10_000;
            run.metrics.success_rate = 1.0;
            if side == 1 && repeat == 2 {
                run.metrics.success_rate = 0.7;
                run.effective_conditions.set("workers", 99);
            } else {
                run.effective_conditions.set("workers", 1);
            }
        });
        assert!(text.contains("-10.00 pt inconclusive"), "{text}");
        assert!(text.contains("new: workers changed between the repeats."), "{text}");
    }

    #[test]
    fn each_row_and_caveat_belongs_to_its_own_metric_and_side() {
        let text = compare_repeats(|report, side, repeat| {
            report.metrics.requests_per_sec = [[90.0, 40.0, 50.0], [40.0, 45.0, 10.0]][side][repeat];
            let ms = report.metrics.latency_ms.as_mut().unwrap();
            [ms.mean, ms.p50, ms.p95, ms.p99] = [[100.0, 200.0, 400.0, 500.0], [200.0, 300.0, 500.0, 600.0]][side];
            let mut views = report.all_latencies();
            views.latency_ms.as_mut().unwrap().p50 = [20.0, 12.0][side];
            report.by_operation.insert("view".to_owned(), views);
            report.failures.push(report.failures[0].clone());
            report.failures[1].failover.as_mut().unwrap().took_ms = 420.0;
            if side == 1 {
                report.failures.clear();
                report.run.partial = true;
            }
        });
        let expected = [
            "(req/s) 50.0 40.0 -20.0%",
            "mean latency 100 ms 200 ms +100.0%",
            "p50 latency 200 ms 300 ms +50.0%",
            "p95 latency 400 ms 500 ms +25.0%",
            "p99 latency 500 ms 600 ms +20.0%",
            "view p50 20.0 ms 12.0 ms -40.0%",
            "failover time 300 ms – –",
            "new: interrupted.",
        ];
        assert_phrases(&text, &expected);
    }
}
