//! The load generator's own limits: requests in flight, open files, verification and pauses. The report names each
//! limit that a run hit, so that nobody mistakes the generator's limit for the cluster's.
//!
//! A *pause* is a period in which this process did not run. `GeneratorMonitor` finds pauses with a periodic *probe*,
//! which checks how late it woke up and whether it can still open a file.

use std::io::{self, PipeReader, PipeWriter};
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::platform::process::{OPEN_FILE_LIMIT_SETTING, is_out_of_files, open_file_limit};
use image_cloud_base::task::spawn;
use image_cloud_base::time::now;
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sysinfo::System;
use tokio::task::JoinHandle;

/// The name of the [`GeneratorLimitHit`] for a machine whose records did not arrive.
const MACHINE_LOST: &str = "machine_lost";
/// Maximum number of requests in flight in the open-loop model, unless there are more clients. It bounds the memory
/// used against an overloaded cluster.
pub(crate) const MAX_OPEN_LOOP_IN_FLIGHT: u32 = 4096;
/// A request holds two connections while it is retried on a second node.
pub(crate) const CONNECTIONS_PER_REQUEST: u32 = 2;
/// Open files for the runtime, the live page and the output files.
const BASE_FILES: u64 = 48;
/// Open files for each node's log, pipes, announcements and status polls.
const FILES_PER_NODE: u64 = 12;
/// Open files set aside for writing the report.
const REPORT_RESERVE_FILES: usize = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The load generator counts as paused if a probe is this late.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// Bounds the memory of a run on a computer that is overloaded throughout.
const MAX_PAUSES: usize = 10_000;

/// A limit of the load generator that affected the results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeneratorLimitHit {
    /// `in_flight`, `open_files`, `verification`, `paused` or `machine_lost`.
    pub(crate) name: String,
    /// The limit's value: a number of requests, files or threads, or for `paused` the shortest pause that counts, in
    /// milliseconds. Zero for `machine_lost`.
    pub(crate) limit: u64,
    /// Number of requests that the limit delayed, if known.
    pub(crate) requests: Option<u64>,
    /// A sentence that describes the effect and the next step.
    pub(crate) message: String,
}

impl GeneratorLimitHit {
    /// Describes open-loop requests that could not be sent on schedule.
    pub(crate) fn in_flight(limit: u32, delayed: u64) -> GeneratorLimitHit {
        // A limit below the maximum was imposed by the open file limit; see `open_loop_in_flight`.
        let next_step = if limit < MAX_OPEN_LOOP_IN_FLIGHT {
            format!("Raise the open file limit ({OPEN_FILE_LIMIT_SETTING}) or lower --rate.")
        } else {
            "Lower --rate.".to_owned()
        };
        let message = format!(
            "The load generator reached its limit of {limit} requests in flight, and sent {delayed} late or not at \
             all. {next_step}"
        );
        GeneratorLimitHit { name: "in_flight".to_owned(), limit: limit.into(), requests: Some(delayed), message }
    }

    /// Describes clients that waited for the verification queue, for `fraction` of their time.
    pub(crate) fn verification(threads: usize, fraction: f64) -> GeneratorLimitHit {
        let message = format!(
            "Verification fell behind on {threads} threads, so the clients spent {:.0}% of their time waiting for it. \
             Use --verify N or --verify none.",
            fraction * 100.0
        );
        GeneratorLimitHit { name: "verification".to_owned(), limit: threads as u64, requests: None, message }
    }

    /// Describes one of several machines whose records did not arrive.
    pub(crate) fn machine_lost(machine: &str, cause: &str) -> GeneratorLimitHit {
        let message = format!("The requests of machine {machine} are missing from this report: {cause}.");
        GeneratorLimitHit { name: MACHINE_LOST.to_owned(), limit: 0, requests: None, message }
    }

    /// Returns whether this limit slowed the load down. A lost machine only means that records are missing.
    pub(crate) fn limits_load(&self) -> bool {
        self.name != MACHINE_LOST
    }

    fn paused(total: Duration) -> GeneratorLimitHit {
        let message = format!(
            "The load generator did not run for {:.1} s: it was suspended, or its computer slept or was overloaded. \
             The results include the effects. Repeat the run.",
            total.as_secs_f64()
        );
        GeneratorLimitHit { name: "paused".to_owned(), limit: MIN_PAUSE.as_millis() as u64, requests: None, message }
    }

    fn open_files(limit: u64) -> GeneratorLimitHit {
        let message = format!(
            "The load generator reached its limit of {limit} open files, so some connections failed. Raise the limit \
             ({OPEN_FILE_LIMIT_SETTING}) or use fewer clients."
        );
        GeneratorLimitHit { name: "open_files".to_owned(), limit, requests: None, message }
    }
}

/// Returns the number of open files needed for `in_flight` concurrent requests to `nodes` nodes.
pub(crate) fn files_needed(in_flight: u32, nodes: usize) -> u64 {
    u64::from(in_flight) * u64::from(CONNECTIONS_PER_REQUEST) + BASE_FILES + FILES_PER_NODE * nodes as u64
}

/// Returns the open-loop limit on requests in flight, given a limit of `open_files`.
pub(crate) fn open_loop_in_flight(clients: u32, nodes: usize, open_files: u64) -> u32 {
    let files_without_requests = files_needed(0, nodes);
    let files_for_requests = open_files.saturating_sub(files_without_requests);
    let limit_from_files = files_for_requests / u64::from(CONNECTIONS_PER_REQUEST);
    let maximum = MAX_OPEN_LOOP_IN_FLIGHT.max(clients);
    limit_from_files.clamp(1, maximum.into()) as u32
}

/// What the probes of a [`GeneratorMonitor`] have found.
#[derive(Default)]
struct ProbeResults {
    last_probe_at: MonotonicTime,
    /// The system's uptime at the last probe, rounded down to seconds. Zero if it could not be read.
    last_uptime_s: u64,
    /// The start and end of each pause.
    pauses: Vec<(MonotonicTime, MonotonicTime)>,
    total_pause_time: Duration,
    is_out_of_files: bool,
}

impl ProbeResults {
    /// Records a probe, and also a pause if the probe is late.
    fn record(&mut self, at: MonotonicTime, uptime_s: u64) {
        let previous_at = self.last_probe_at;
        let elapsed = self.time_since_last_probe(at, uptime_s);
        self.last_probe_at = at;
        self.last_uptime_s = uptime_s;

        if elapsed >= PROBE_INTERVAL + MIN_PAUSE {
            // The process kept running for some time after the previous probe, on average for half an interval.
            // That time is not part of the pause.
            self.total_pause_time += elapsed - PROBE_INTERVAL / 2;
            if self.pauses.len() < MAX_PAUSES {
                self.pauses.push((previous_at, at));
            }
        }
    }

    /// Measures the time on two clocks, and returns the longer result. The monotonic clock may stand still while the
    /// computer sleeps, and the wall clock can be set, so the uptime serves as the second clock.
    fn time_since_last_probe(&self, at: MonotonicTime, uptime_s: u64) -> Duration {
        /// This much of the difference between two uptimes may be due to rounding.
        const ROUNDING_S: u64 = 1;

        let by_monotonic_clock = at.since(self.last_probe_at);
        let is_uptime_unknown = self.last_uptime_s == 0;
        if is_uptime_unknown {
            return by_monotonic_clock;
        }
        let by_uptime = Duration::from_secs(uptime_s.saturating_sub(self.last_uptime_s + ROUNDING_S));
        by_monotonic_clock.max(by_uptime)
    }
}

/// Detects whether the process is paused or runs out of file descriptors. It holds a few descriptors back, so that the
/// report can be written even then.
pub(crate) struct GeneratorMonitor {
    _reserved_files: Vec<(PipeReader, PipeWriter)>,
    results: Arc<Mutex<ProbeResults>>,
    probe: JoinHandle<()>,
}

impl GeneratorMonitor {
    pub fn start() -> GeneratorMonitor {
        // Each pipe holds two file descriptors.
        let reserved_files = (0..REPORT_RESERVE_FILES / 2).filter_map(|_| io::pipe().ok()).collect();
        let results = Arc::new(Mutex::new(ProbeResults {
            last_probe_at: now(),
            last_uptime_s: System::uptime(),
            ..ProbeResults::default()
        }));
        let task_results = results.clone();
        let probe = spawn(async move {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                let mut results = task_results.lock();
                results.record(now(), System::uptime());
                // Opening a pipe tests whether any file descriptors are left.
                if let Err(error) = io::pipe()
                    && is_out_of_files(&error)
                {
                    results.is_out_of_files = true;
                }
            }
        });
        GeneratorMonitor { _reserved_files: reserved_files, results, probe }
    }

    /// Releases the reserved files. Returns the limits that were reached, and the start and end of each pause.
    pub fn finish(self) -> (Vec<GeneratorLimitHit>, Vec<(MonotonicTime, MonotonicTime)>) {
        self.probe.abort();
        let mut results = self.results.lock();
        results.record(now(), System::uptime());

        let mut limits_hit = Vec::new();
        if results.is_out_of_files {
            limits_hit.push(GeneratorLimitHit::open_files(open_file_limit()));
        }
        if !results.pauses.is_empty() {
            limits_hit.push(GeneratorLimitHit::paused(results.total_pause_time));
        }
        let pauses = std::mem::take(&mut results.pauses);
        (limits_hit, pauses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_probe_is_a_pause_on_either_clock() {
        let mut results = ProbeResults::default();
        for (monotonic_ms, uptime_s) in [(200, 7), (900, 8), (6000, 13), (6200, 0), (6400, 13), (6600, 74)] {
            results.record(MonotonicTime::from_millis(monotonic_ms), uptime_s);
        }
        assert_eq!((results.pauses.len(), results.total_pause_time), (2, Duration::from_millis(64_900)));
    }

    #[test]
    fn open_loop_limit_fits_the_open_file_limit() {
        assert_eq!(open_loop_in_flight(1, 3, u64::MAX), MAX_OPEN_LOOP_IN_FLIGHT);
        assert_eq!(open_loop_in_flight(10_000, 3, 1 << 20), 10_000);
        assert_eq!(open_loop_in_flight(50, 3, files_needed(300, 3)), 300);
        assert_eq!(open_loop_in_flight(50, 3, 0), 1);
    }

    #[test]
    fn each_limit_states_its_figures() {
        use GeneratorLimitHit as Hit;
        for (hit, name, limit, text) in [
            (Hit::in_flight(30, 7), "in_flight", 30, "30 requests in flight, and sent 7 late or not at all. Raise"),
            (Hit::in_flight(4096, 7), "in_flight", 4096, "Lower --rate."),
            (Hit::verification(3, 0.25), "verification", 3, "3 threads, so the clients spent 25%"),
            (Hit::paused(Duration::from_millis(2500)), "paused", 1000, "for 2.5 s"),
            (Hit::open_files(200), "open_files", 200, "200 open files"),
            (Hit::machine_lost("b", "killed"), "machine_lost", 0, "machine b are missing from this report: killed"),
        ] {
            assert_eq!((hit.name.as_str(), hit.limit), (name, limit));
            assert!(hit.message.contains(text), "{hit:?}");
            assert_eq!(hit.requests, (name == "in_flight").then_some(7));
            assert_eq!(hit.limits_load(), name != "machine_lost");
        }
    }
}
