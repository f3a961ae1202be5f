//! Writes a report's files.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;

use anyhow::Result;

use super::{distribution, hdr_histogram, html, json, svg, text};
use crate::analyze::report::RunReport;
use crate::load::request_record::LoadRequestRecord;
use crate::record::run_directory::{LOAD_CHART_FILE, REPORT_FILES, TAGGED_LOG_FILE};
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
    let timeline = svg::RunTimeline::new(report);
    write_text(&directory.join(svg_file), &timeline.draw().into_file())?;
    if let Some(chart) = timeline.load_file() {
        write_text(&directory.join(LOAD_CHART_FILE), &chart)?;
    }
    for (name, canvas) in distribution::draw_charts(&report.latencies).into_iter().flatten() {
        write_text(&directory.join(name), &canvas.into_file())?;
    }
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use image_cloud_protocol::id::NodeId;

    use crate::render::chart::assert_readable;
    use crate::test_fixtures::{events, manifest, sample_records, write_run};

    #[test]
    fn each_chart_of_the_page_is_a_listed_file() {
        for (has_loads, request_count) in [(true, 61), (true, 1), (true, 0), (false, 61), (false, 0)] {
            let directory = tempfile::tempdir().unwrap();
            let mut manifest = manifest();
            if has_loads {
                manifest.cluster.node_load.by_node.insert(NodeId(1), vec![Some(0.5), Some(2.0)]);
            }
            let report = write_run(directory.path(), manifest, events(), &sample_records()[..request_count]);
            let paths = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().path());
            let written: BTreeSet<String> = paths.map(|path| path.display().to_string()).collect();
            assert_eq!(written, BTreeSet::from_iter(report.files));

            let mut saved_charts = BTreeSet::new();
            for path in written.iter().filter(|path| path.ends_with(".svg")) {
                let svg = fs::read_to_string(path).unwrap();
                assert_readable(&svg);
                saved_charts.extend(chart_descriptions(&svg));
            }
            let page = fs::read_to_string(directory.path().join("report.html")).unwrap();
            assert_eq!(saved_charts, chart_descriptions(&page));
        }
    }

    fn chart_descriptions(markup: &str) -> BTreeSet<String> {
        let after_labels = markup.split("role=\"img\" aria-label=\"").skip(1);
        after_labels.map(|rest| rest.split_once('"').unwrap().0.to_owned()).collect()
    }
}
