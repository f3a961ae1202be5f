//! Helpers that several commands share: output, exit codes, cluster selection and file handling.

pub mod batch;
pub mod cluster_selection;
pub mod confirm;
pub mod exit_codes;
pub mod image_job;
pub mod input_directories;
pub mod input_files;
pub mod keystore;
pub mod output;
mod output_format;
pub mod progress;
pub mod report;
pub mod retries;
pub mod seal;
pub mod sealed_files;
pub mod signals;
pub mod user_identity;
pub mod wildcards;
