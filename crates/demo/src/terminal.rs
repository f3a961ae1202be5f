//! Writes results to stdout, with color if stdout is a terminal.

use std::io::{IsTerminal, Write};

use image_cloud_base::terminal::terminal_width;

/// Whether to emit ANSI color escape sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColorMode {
    /// Colored output, for terminals.
    On,
    /// Plain output, for files and pipes.
    Off,
}

/// A text highlight style.
#[derive(Clone, Copy)]
pub enum TerminalTextStyle {
    /// A heading or emphasis.
    Bold,
    /// Success.
    Good,
    /// Failure.
    Bad,
}

/// Applies `style` to `text` if color is enabled.
pub fn paint(text: &str, style: TerminalTextStyle, color: ColorMode) -> String {
    if color == ColorMode::Off {
        return text.to_owned();
    }
    let code = match style {
        TerminalTextStyle::Bold => "1",
        TerminalTextStyle::Good => "32",
        TerminalTextStyle::Bad => "1;31",
    };
    format!("\u{1b}[{code}m{text}\u{1b}[0m")
}

/// Returns `true` if stdout is a terminal.
pub fn is_terminal() -> bool {
    std::io::stdout().is_terminal()
}

/// Returns the terminal width, or `usize::MAX` if there is no terminal.
pub fn columns() -> usize {
    terminal_width().map_or(usize::MAX, usize::from)
}

/// Enables color if stdout is a terminal, unless `NO_COLOR` is set.
pub fn detect_color_mode() -> ColorMode {
    let is_allowed = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    if is_terminal() && is_allowed { ColorMode::On } else { ColorMode::Off }
}

/// Writes `text` to stdout and flushes. Returns `false` if stdout is closed, which does not fail the run.
pub fn print(text: &str) -> bool {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).is_ok()
}
