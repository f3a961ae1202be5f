//! The terminal: output, progress and signals.

pub mod interrupt;
pub mod progress;
mod queued_terminal;
pub mod terminal;
