//! The load generator: it starts a cluster (or attaches to one), sends image jobs to it while nodes fail, checks every answer and writes a
//! report. Records become statistics, and statistics become a report, which printers write. All of these steps are pure.
//!
//! | file | what it is |
//! |---|---|
//! | [`options`], [`threshold`] | the command line |
//! | [`plan`], [`pictures`] | the requests and their pictures, which follow from the seed alone |
//! | [`scenario`] | **pure**: progress and node states in, failures out |
//! | [`cluster`], [`observer`], [`driver`] | start the demo's own nodes; observe nodes; make them fail |
//! | [`clients`], [`verify`], [`checker`] | actors that send requests; workers that check the answers; what makes an answer right |
//! | [`page`] | the live page of the demo's cluster |
//! | [`share`] | users who race for counted views, and the **pure** proof that none was overspent or lost |
//! | [`tour`] | the story of one sealed photograph, step by step |
//! | [`lesson`] | five experiments for people who learn how a cluster works |
//! | [`replicas`] | whether all nodes have the same data; the tour and the lessons ask this |
//! | [`writes`] | whether the key-value store accepts writes during the load |
//! | [`record`] → [`statistics`], [`outages`], [`periods`] → [`report`] | **pure**: turn what happened into what is printed |
//! | [`compare`] | what changed between two runs |
//! | [`run`] | the steps of a run in order: [`preparation`], [`load`], report, and the cluster that goes on [`afterwards`] |
//! | [`run_directory`], [`progress`], [`terminal`] | the run's files, the progress bar, standard output |
//! | [`interrupt`], [`machine`] | Ctrl-C; cores and memory |

pub mod clients;
pub mod cluster;
pub mod compare;
pub mod dashboard;
pub mod driver;
pub mod failure_impact;
pub mod failure_scenario;
pub mod host_info;
pub mod images;
pub mod interrupt;
pub mod keep_running;
pub mod lesson;
pub mod load;
pub mod observer;
pub mod options;
pub mod outages;
pub mod progress;
pub mod record;
pub mod replica_check;
pub mod report;
pub mod request_plan;
pub mod response_check;
pub mod run;
pub mod run_directory;
pub mod setup;
pub mod share;
pub mod statistics;
pub mod terminal;
pub mod threshold;
pub mod tour;
pub mod verifier;
pub mod write_probe;

#[cfg(test)]
mod fixture;
