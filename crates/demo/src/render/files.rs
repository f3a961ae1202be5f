//! Writes a report's files.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;

use anyhow::Result;
use image_cloud_base::protocol::event::NodeEvent;

use super::{hdr_histogram, html, json, svg, text};
use crate::analyze::report::{LoadTestReport, RunReport};
use crate::analyze::statistics::RequestStatistics;
use crate::load::request_record::{LoadRequestRecord, in_completion_order};
use crate::record::run_directory::{REPORT_FILES, TAGGED_LOG_FILE};
use crate::record::run_record::{write_events, write_file};

/// Writes all report files, including the events.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn write_report(
    directory: &Path,
    report: &LoadTestReport,
    statistics: &RequestStatistics,
    records: &[LoadRequestRecord],
    events: &[NodeEvent],
) -> Result<()> {
    let report = LoadTestReport { latencies: statistics.all.clone(), ..report.clone() };
    write_report_files(directory, &(&report).into(), in_completion_order(records).into_iter())?;
    write_events(directory, events).map(drop)
}

/// Writes the files that are derived from a run's record. `report.json` comes last, and marks the run as complete.
pub(crate) fn write_report_files(
    directory: &Path,
    report: &RunReport,
    records: impl Iterator<Item = LoadRequestRecord>,
) -> Result<()> {
    let [html_file, text_file, json_file, svg_file, hgrm_file, hlog_file, _] =
        REPORT_FILES.map(|name| directory.join(name));
    let write_text = |path: &Path, text: String| write_file(path, |out| out.write_all(text.as_bytes()));
    write_text(&html_file, html::html_report(report))?;
    write_text(&text_file, text::text_report(report))?;
    write_text(&svg_file, svg::render_svg_file(report))?;
    write_text(&hgrm_file, hdr_histogram::format_hgrm(&report.latencies))?;
    let tagged = directory.join(TAGGED_LOG_FILE);
    write_file(&tagged, |out| hdr_histogram::write_hlog(out, records, report.run.started_unix_ms))?;
    write_file(&hlog_file, |out| {
        let mut lines = BufReader::new(File::open(&tagged)?).lines();
        lines.try_for_each(|line| {
            line.and_then(|line| if line.starts_with("Tag=") { Ok(()) } else { writeln!(out, "{line}") })
        })
    })?;
    write_text(&json_file, json::json_report(report))
}
