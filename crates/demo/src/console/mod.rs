//! The terminal: output, progress and signals.

pub(crate) mod interrupt;
pub(crate) mod progress;
mod queued_terminal;
pub(crate) mod terminal;
