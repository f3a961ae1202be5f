//! Writes a report's files.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;

use anyhow::Result;

use super::{hdr_histogram, html, json, svg, text};
use crate::analyze::report::RunReport;
use crate::load::request_record::LoadRequestRecord;
use crate::record::run_directory::{REPORT_FILES, TAGGED_LOG_FILE};
use crate::record::run_record::write_file;

/// Writes the files that are derived from a run's record. `report.json` comes last, and marks the run as complete.
pub(crate) fn write_report_files(
    directory: &Path,
    report: &RunReport,
    records: impl Iterator<Item = LoadRequestRecord>,
) -> Result<()> {
    let [html_file, text_file, json_file, svg_file, hgrm_file, hlog_file, _events_file] = REPORT_FILES;
    write_text(&directory.join(html_file), &html::render_run_report(report))?;
    write_text(&directory.join(text_file), &text::render_run_report(report))?;
    write_text(&directory.join(svg_file), &svg::RunTimeline::new(report).draw().into_file())?;
    write_text(&directory.join(hgrm_file), &hdr_histogram::format_hgrm(&report.latencies))?;

    let tagged_log = directory.join(TAGGED_LOG_FILE);
    write_file(&tagged_log, |out| hdr_histogram::write_hlog(out, records, report.run.started_unix_ms))?;
    copy_untagged_lines(&tagged_log, &directory.join(hlog_file))?;

    write_text(&directory.join(json_file), &json::render_run_report(report))
}

fn write_text(path: &Path, text: &str) -> Result<()> {
    write_file(path, |out| out.write_all(text.as_bytes()))
}

/// Copies a histogram log without its tagged histograms per operation and node. Some tools ignore the tags, and would
/// count each request several times.
fn copy_untagged_lines(source: &Path, destination: &Path) -> Result<()> {
    write_file(destination, |out| {
        for line in BufReader::new(File::open(source)?).lines() {
            let line = line?;
            if !line.starts_with("Tag=") {
                writeln!(out, "{line}")?;
            }
        }
        Ok(())
    })
}
