//! Helpers that several commands share: output, exit codes, cluster selection and file handling.

pub mod batch;
pub mod cluster_selection;
pub mod confirm;
pub mod exit_codes;
pub mod formation_wait;
pub mod image_arguments;
pub mod image_batch;
pub mod image_hints;
pub mod image_job;
pub mod keystore;
pub mod output;
mod output_format;
pub mod progress;
pub mod recipients;
pub mod report;
pub mod retries;
pub mod signals;
#[cfg(test)]
pub mod test_fixtures;
pub mod user_identity;
pub mod wildcards;
pub mod withheld;
