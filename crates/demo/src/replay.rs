//! Loads a recorded run for `client dashboard RUN`.

use std::path::Path;

use image_cloud_base::cli::format_warning;
use image_cloud_web::dashboard::history::DashboardHistory;
use image_cloud_web::dashboard::replay::{RecordedRunReport, Replay, build_frames};
use image_cloud_web::dashboard::run_totals::RunTotals;
use image_cloud_web::dashboard::{DashboardError, DashboardServer, open_replay, with_report_path};
use serde::Deserialize;
use serde_json::json;

use crate::analyze::columns::chart_columns;
use crate::reader::read_report;
use crate::record::run_record::{RecordedRunError, read_events};
use crate::render::headline::run_totals;

#[derive(Clone, Debug)]
pub struct RecordedRun {
    pub id: String,
    /// The run summary.
    pub story: Vec<String>,
    /// All frames and events of the run.
    pub recent: DashboardHistory,
    /// The report's headline numbers.
    pub totals: Option<RunTotals>,
}

impl RecordedRun {
    /// Loads a run directory. The summary ends with any warnings about its files.
    ///
    /// # Errors
    /// Fails if the directory contains no run, or if a file is corrupt or has an unsupported schema version.
    pub fn read(directory: &Path) -> Result<RecordedRun, RecordedRunError> {
        let (report, warnings) = read_report(directory)?;
        let expected_checksum = None;
        let (events, damage) = read_events(directory, expected_checksum);
        if let Some(error) = damage {
            return Err(error);
        }

        // The dashboard has its own type for the parts of a report that it needs, so convert them through JSON.
        let columns = chart_columns(&report, &report.narrow_columns);
        let parts = json!({"run": report.run, "nodes": report.nodes, "timeline": columns, "failures": report.failures});
        let dashboard_report =
            RecordedRunReport::deserialize(parts).map_err(|error| RecordedRunError::damaged(directory, error))?;

        let mut summary = report.story;
        summary.extend(warnings.iter().map(format_warning));
        let story = with_report_path(summary, directory);
        let recent = build_frames(&dashboard_report, events);
        Ok(RecordedRun { id: report.run.id, story, recent, totals: Some(run_totals(&report.metrics)) })
    }
}

/// Serves the page for a recorded run.
///
/// # Errors
/// Fails if no port is free.
pub fn open_recorded(port: u16, run: RecordedRun) -> Result<DashboardServer, DashboardError> {
    let RecordedRun { id, story, recent, totals } = run;
    open_replay(port, Replay { id, story, recent, totals })
}
