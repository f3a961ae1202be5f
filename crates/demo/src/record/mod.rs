//! The run directory, which is the only source of a report.

pub(crate) mod checksum;
pub(crate) mod command;
pub(crate) mod condition_list;
pub(crate) mod earlier_run;
pub(crate) mod manifest;
pub(crate) mod metrics;
pub(crate) mod output_lock;
pub(crate) mod request_csv;
mod request_row;
pub(crate) mod run_directory;
pub mod run_record;
pub(crate) mod settings;
