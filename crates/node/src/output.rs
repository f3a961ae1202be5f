//! The parts of [`image_cloud_base::output`] that a node uses.

pub use image_cloud_base::output::{NonBlockingOutput, QueuedStderr, log_to_stdout as print_line};

/// Prints a line to stderr, after all earlier log lines.
pub fn print_error_line(text: &str) {
    image_cloud_base::diagnostic!("{text}");
}
