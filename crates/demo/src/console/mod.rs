//! The terminal: output, progress and signals.

pub mod interrupt;
pub mod progress;
pub mod terminal;
