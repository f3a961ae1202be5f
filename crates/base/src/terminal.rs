//! Terminal size detection.

pub use crate::platform::console::terminal_width;
