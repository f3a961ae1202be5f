//! One load test from several machines. The *lead* runs `demo --machines N`, and each *assistant* runs `demo --assist`.
//! Every machine sends a share of the load.
//!
//! The machines never connect to each other. Instead, they leave messages in mailboxes on the cluster's nodes. Each
//! machine publishes its state as a [`post`] on this shared [`board`], and acts on the posts of the others:
//!
//! 1. The lead posts a [`plan`]. Assistants offer themselves, and the lead lists those that it accepts.
//! 2. When all are ready, the lead posts the time until the start, so the clocks need not agree.
//! 3. Each machine records an ordinary run. The lead fetches the records ([`transfer`]) and merges them.

mod assist;
mod board;
mod lead;
pub(crate) mod plan;
mod post;
mod transfer;

use crate::console::progress::{ProgressBarVisibility, ProgressDisplay};
use crate::format::printable;

pub use assist::assist;
pub use lead::lead;

/// Prints a status line while there is no progress bar.
fn print_status(line: &str) {
    let bar_length = 0;
    ProgressDisplay::new(bar_length, ProgressBarVisibility::Hidden).println(&printable(line));
}

/// Removes the hints from another machine's error, because they apply only on that machine.
fn without_hint(error: &str) -> String {
    printable(error.split("; hint: ").next().unwrap_or_default())
}
