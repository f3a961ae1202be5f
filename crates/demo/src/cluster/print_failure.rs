//! Prints the error that ends a command which runs a cluster.

use image_cloud_base::cli::{format_multiline_error, print_error};
use image_cloud_base::diagnostic;

use super::local_cluster::QUOTED_LOG_INTRO;

/// Prints an error with its causes. It keeps its line breaks only if it quotes a node's log; any other line feed comes
/// from a name.
pub(crate) fn print_failure(error: &anyhow::Error) {
    let message = format!("{error:#}");
    if message.contains(QUOTED_LOG_INTRO) {
        diagnostic!("{}", format_multiline_error(message));
    } else {
        print_error(message);
    }
}
