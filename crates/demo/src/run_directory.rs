//! The run directory: naming, report files and the `runs/latest` symlink.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use image_cloud_base::protocol::event::NodeEvent;

use crate::report::{LoadTestReport, hdr_histogram, html, json, svg, text};
use crate::request_record::{LoadRequestRecord, RequestSample};
use crate::statistics::RequestStatistics;

/// Default parent of run directories.
const RUNS_DIR: &str = "runs";

/// The files written after the load for every report, complete or partial, in the order the report lists them.
pub const REPORT_FILES: [&str; 7] =
    ["report.html", "report.txt", "report.json", "run.svg", "latency.hgrm", "run.hlog", "events.jsonl"];

/// Returns a run ID: the UTC start time plus four hex digits that distinguish runs started in the same second.
pub fn run_id(unix_ms: u64, pid: u32) -> String {
    let digest = blake3::hash(format!("{unix_ms} {pid}").as_bytes()).to_hex();
    let (year, month, day) = civil_from_days(unix_ms / 86_400_000);
    let seconds = unix_ms / 1000 % 86_400;
    let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    format!("{year:04}{month:02}{day:02}-{hour:02}{minute:02}{second:02}-{}", &digest[..4])
}

/// Converts days since the Unix epoch to a Gregorian date, using the algorithm from Howard Hinnant's "chrono-compatible
/// low-level date algorithms".
fn civil_from_days(days: u64) -> (u64, u64, u64) {
    let shifted = days + 719_468;
    let (era, day_of_era) = (shifted / 146_097, shifted % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let shifted_month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * shifted_month + 2) / 5 + 1;
    let month = if shifted_month < 10 { shifted_month + 3 } else { shifted_month - 9 };
    (year_of_era + era * 400 + u64::from(month <= 2), month, day)
}

/// Creates the run directory: the one the user specified, or a new one under `runs/`.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn create(requested: Option<&Path>, run_id: &str) -> Result<PathBuf> {
    let directory = requested.map_or_else(|| Path::new(RUNS_DIR).join(run_id), Path::to_path_buf);
    fs::create_dir_all(&directory).map_err(|error| {
        anyhow!("cannot create the run directory {}: {error}; hint: choose another with --out DIR", directory.display())
    })?;
    Ok(directory)
}

/// Points `runs/latest` at a run. Call this only after writing the report, so that failed runs, tours and lessons do
/// not move the link.
pub fn update_latest_link(run_id: &str) {
    replace_latest_link(Path::new(RUNS_DIR), run_id);
}

/// Replaces the symlink atomically. Only logs a warning on file systems without symlinks.
fn replace_latest_link(runs: &Path, run_id: &str) {
    let temp_link = runs.join(format!(".latest-{run_id}"));
    let result =
        std::os::unix::fs::symlink(run_id, &temp_link).and_then(|()| fs::rename(&temp_link, runs.join("latest")));
    if let Err(error) = result {
        log::warn!("cannot update {}/latest: {error}", runs.display());
        let _ = fs::remove_file(temp_link);
    }
}

/// Writes all report files.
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
    write_report_files(directory, report, statistics, RequestSample::in_completion_order(records), events)
}

/// Like [`write_report`], for a stream of requests in order of completion.
///
/// # Errors
/// Fails if a file cannot be written.
pub fn write_report_files(
    directory: &Path,
    report: &LoadTestReport,
    statistics: &RequestStatistics,
    samples: impl IntoIterator<Item = RequestSample>,
    events: &[NodeEvent],
) -> Result<()> {
    let [html_file, text_file, json_file, svg_file, hgrm_file, hlog_file, events_file] =
        REPORT_FILES.map(|name| directory.join(name));
    let write_text = |path: &Path, text: String| write_file(path, |out| out.write_all(text.as_bytes()));
    write_text(&html_file, html::render_html(report))?;
    write_text(&text_file, text::render_text(report))?;
    write_text(&json_file, json::render_json(report))?;
    write_text(&svg_file, svg::render_svg_file(report))?;
    write_text(&hgrm_file, hdr_histogram::format_hgrm(&statistics.all))?;
    write_file(&hlog_file, |out| hdr_histogram::write_hlog(out, samples, report.run.started_unix_ms))?;
    write_file(&events_file, |out| {
        events.iter().try_for_each(|event| writeln!(out, "{}", serde_json::to_string(event)?))
    })
}

fn write_file(path: &Path, write: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>) -> Result<()> {
    let result = File::create(path).map(BufWriter::new).and_then(|mut out| write(&mut out).and_then(|()| out.flush()));
    result.map_err(|error| {
        // Remove the partial file so that the run does not appear corrupt.
        let _ = fs::remove_file(path);
        anyhow!(
            "cannot write {}: {error}; hint: save the output above; it is the only record of this run",
            path.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_id_starts_with_utc_timestamp() {
        let time_of = |unix_ms| run_id(unix_ms, 1)[..15].to_owned();
        assert_eq!(time_of(0), "19700101-000000");
        assert_eq!(time_of(951_782_399_000), "20000228-235959");
        assert_eq!(time_of(951_782_400_000), "20000229-000000");
        assert_eq!(time_of(1_795_230_886_000), "20261121-031446");
        assert_ne!(run_id(0, 1), run_id(0, 2));
    }

    #[test]
    fn latest_link_follows_most_recent_run() {
        let runs = tempfile::tempdir().unwrap();
        for id in ["a", "b"] {
            fs::create_dir(runs.path().join(id)).unwrap();
            replace_latest_link(runs.path(), id);
            assert_eq!(fs::read_link(runs.path().join("latest")).unwrap(), Path::new(id));
        }
        assert_eq!(fs::read_dir(runs.path()).unwrap().count(), 3, "no temporary link should remain");
    }
}
