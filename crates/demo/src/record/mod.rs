//! The run directory, which is the only source of a report.

pub(crate) mod checksum;
pub(crate) mod command;
pub(crate) mod condition_list;
pub(crate) mod earlier_run;
pub mod manifest;
pub mod metrics;
pub(crate) mod output_lock;
pub(crate) mod request_csv;
mod request_row;
pub mod run_directory;
pub mod run_record;
pub mod settings;
