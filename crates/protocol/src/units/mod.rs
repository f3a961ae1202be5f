//! Parsing and formatting of counts, sizes and durations.

pub mod format;
pub mod parse;
