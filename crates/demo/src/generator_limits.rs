//! The load generator's own limits: requests in flight and open files. A run either fits them or says that it did not,
//! so that nobody mistakes the generator's limit for the cluster's.

use std::io::{self, PipeReader, PipeWriter};
use std::time::Duration;

use image_cloud_base::platform::process::{OPEN_FILE_LIMIT_SETTING, is_out_of_files, open_file_limit};
use image_cloud_base::task::spawn;
use serde::Serialize;
use tokio::task::JoinHandle;

/// Maximum number of requests in flight in the open-loop model, unless there are more clients. It bounds the memory
/// used against an overloaded cluster.
pub const MAX_OPEN_LOOP_IN_FLIGHT: u32 = 4096;
/// A request holds two connections while it is retried on a second node.
pub(crate) const CONNECTIONS_PER_REQUEST: u32 = 2;
/// Open files for the runtime, the live page and the output files.
const BASE_FILES: u64 = 48;
/// Open files for each node's log, pipes, announcements and status polls.
const FILES_PER_NODE: u64 = 12;
/// Open files set aside for writing the report.
const REPORT_RESERVE_FILES: usize = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// A limit of the load generator that affected the results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GeneratorLimitHit {
    /// `in_flight` or `open_files`.
    pub name: &'static str,
    pub limit: u64,
    /// Number of requests that the limit delayed, if known.
    pub requests: Option<u64>,
    /// A sentence that describes the effect and the next step.
    pub message: String,
}

impl GeneratorLimitHit {
    /// Describes open-loop requests that could not be sent on schedule.
    pub fn in_flight(limit: u32, delayed: u64) -> GeneratorLimitHit {
        let next_step = match limit < MAX_OPEN_LOOP_IN_FLIGHT {
            true => format!("Raise the open file limit ({OPEN_FILE_LIMIT_SETTING}) or lower --rate."),
            false => "Lower --rate.".to_owned(),
        };
        let message = format!(
            "The load generator reached its limit of {limit} requests in flight, and sent {delayed} late or not at \
             all. {next_step}"
        );
        GeneratorLimitHit { name: "in_flight", limit: limit.into(), requests: Some(delayed), message }
    }

    fn open_files(limit: u64) -> GeneratorLimitHit {
        let message = format!(
            "The load generator reached its limit of {limit} open files, so some connections failed. Raise the limit \
             ({OPEN_FILE_LIMIT_SETTING}) or use fewer clients."
        );
        GeneratorLimitHit { name: "open_files", limit, requests: None, message }
    }
}

/// Returns the number of open files needed for `in_flight` concurrent requests to `nodes` nodes.
pub fn files_needed(in_flight: u32, nodes: usize) -> u64 {
    u64::from(in_flight) * u64::from(CONNECTIONS_PER_REQUEST) + BASE_FILES + FILES_PER_NODE * nodes as u64
}

/// Returns the open-loop limit on requests in flight, given a limit of `open_files`.
pub fn open_loop_in_flight(clients: u32, nodes: usize, open_files: u64) -> u32 {
    let affordable = open_files.saturating_sub(files_needed(0, nodes)) / u64::from(CONNECTIONS_PER_REQUEST);
    affordable.clamp(1, MAX_OPEN_LOOP_IN_FLIGHT.max(clients).into()) as u32
}

/// Detects whether the process runs out of file descriptors, and holds a few back so that the report can be written
/// even then.
pub(crate) struct OpenFileGuard {
    _reserve: Vec<(PipeReader, PipeWriter)>,
    /// Ends when no file can be opened.
    probe: JoinHandle<()>,
}

impl OpenFileGuard {
    pub fn start() -> OpenFileGuard {
        let reserve = (0..REPORT_RESERVE_FILES / 2).filter_map(|_| io::pipe().ok()).collect();
        let probe = spawn(async {
            while !io::pipe().is_err_and(|error| is_out_of_files(&error)) {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
        });
        OpenFileGuard { _reserve: reserve, probe }
    }

    /// Releases the reserve. Returns the limit if it was reached.
    pub fn finish(self) -> Option<GeneratorLimitHit> {
        let was_exhausted = self.probe.is_finished();
        self.probe.abort();
        was_exhausted.then(|| GeneratorLimitHit::open_files(open_file_limit()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_loop_limit_fits_the_open_file_limit() {
        assert_eq!(open_loop_in_flight(1, 3, u64::MAX), MAX_OPEN_LOOP_IN_FLIGHT);
        assert_eq!(open_loop_in_flight(10_000, 3, 1 << 20), 10_000);
        assert_eq!(open_loop_in_flight(50, 3, files_needed(300, 3)), 300);
        assert_eq!(open_loop_in_flight(50, 3, 0), 1);
    }
}
