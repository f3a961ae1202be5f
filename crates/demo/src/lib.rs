//! The load generator: starts or attaches to a cluster, sends it image jobs while injecting failures, verifies every
//! response and writes a report. The pipeline from records to statistics to formatted report is pure.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`cli`], [`options`], [`threshold`] | Entry point and command line |
//! | [`request_plan`], [`input_images`] | Requests and test images, derived from the seed |
//! | [`conditions`], [`generator_limits`] | Conditions of an experiment; the generator's own limits |
//! | [`failure_scenario`] | Pure failure schedule, driven by progress and node states |
//! | [`local_cluster`], [`observer`], [`scenario_driver`] | Start local nodes; poll nodes; inject failures |
//! | [`load_clients`], [`verification_workers`], [`response_check`] | Client actors; verification workers; verification rules |
//! | [`dashboard`] | Live page for the demo's cluster |
//! | [`share_workload`] | Users racing for counted views, and a pure proof that none was overspent or lost |
//! | [`tour`] | Step-by-step walkthrough of sealing one photo |
//! | [`lesson`] | Five guided experiments for learners |
//! | [`replica_check`] | Replica consistency check, used by the tour and the lessons |
//! | [`write_probe`] | Write-availability probe for the key-value store |
//! | [`request_csv`], [`node_load`] | One row per request, streamed to disk; each node's load over time |
//! | [`request_record`] → [`statistics`], [`outages`], [`failure_impact`] → [`report`] | Pure pipeline from raw results to the report |
//! | [`compare_runs`], `merge` | Comparison of two runs; sum of concurrent runs |
//! | `sweep` | Every combination of several settings, each as a run in a child process |
//! | [`run`] | The phases of a run: [`setup`], [`load_phase`], report and [`idle_after_report`] |
//! | [`run_directory`], [`progress`], [`terminal`] | Output files, progress bar, stdout |
//! | [`interrupt`], [`host_info`] | Signal handling; host information |

mod bounded_series;
pub mod cli;
pub mod compare_runs;
pub mod conditions;
pub mod dashboard;
mod deprecated;
mod event_log;
pub mod failure_impact;
pub mod failure_scenario;
pub mod generator_limits;
pub mod host_info;
pub mod idle_after_report;
pub mod input_images;
pub mod interrupt;
pub mod lesson;
pub mod load_clients;
pub mod load_phase;
pub mod local_cluster;
mod merge;
pub mod node_load;
pub mod observer;
pub mod options;
pub mod outages;
pub mod progress;
pub mod replica_check;
pub mod report;
pub mod request_csv;
pub mod request_plan;
pub mod request_record;
mod request_recorder;
pub mod response_check;
pub mod run;
pub mod run_directory;
pub mod scenario_driver;
pub mod setup;
pub mod share_workload;
pub mod statistics;
mod sweep;
pub mod terminal;
pub mod threshold;
pub mod tour;
pub mod verification_workers;
pub mod write_probe;

#[cfg(test)]
mod test_fixtures;
