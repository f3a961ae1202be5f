//! Writes results to standard output, in colour if it is a terminal.

use std::io::{IsTerminal, Write};

use image_cloud_base::terminal::terminal_width;

/// Whether to write escape sequences for colours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Colour {
    /// Yes, for a terminal.
    On,
    /// No, for files and pipes.
    Off,
}

/// The reason for highlighting a word.
#[derive(Clone, Copy)]
pub enum Style {
    /// A heading, or something important.
    Bold,
    /// A good result.
    Good,
    /// A bad result.
    Bad,
}

/// Highlights a text, if colours are on.
pub fn paint(text: &str, style: Style, colour: Colour) -> String {
    if colour == Colour::Off {
        return text.to_owned();
    }
    let code = match style {
        Style::Bold => "1",
        Style::Good => "32",
        Style::Bad => "1;31",
    };
    format!("\u{1b}[{code}m{text}\u{1b}[0m")
}

/// Whether standard output is a terminal, so that a person probably reads it.
pub fn is_watched() -> bool {
    std::io::stdout().is_terminal()
}

/// The width of the terminal. Without a terminal, lines may have any length.
pub fn columns() -> usize {
    terminal_width().map_or(usize::MAX, usize::from)
}

/// Colours are on for a terminal, unless the user has set `NO_COLOR`.
pub fn colour() -> Colour {
    let is_wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    if is_watched() && is_wanted { Colour::On } else { Colour::Off }
}

/// Prints and flushes a text. A closed output is no error for the run, but the function returns `false`.
pub fn print(text: &str) -> bool {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).is_ok()
}
