//! Styles text for stdout, with color if that is a terminal.

use std::fmt::Display;

use image_cloud_base::cli::split_hints;
use image_cloud_base::output::write_result;
use image_cloud_base::terminal::{StandardStream, accepts_color, terminal_width};

/// Whether to emit ANSI color escape sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ColorMode {
    /// Colored output, for terminals.
    On,
    /// Plain output, for files and pipes.
    Off,
}

/// A text highlight style.
#[derive(Clone, Copy)]
pub(crate) enum TerminalTextStyle {
    /// A heading or emphasis.
    Bold,
    /// Success.
    Good,
    /// Failure.
    Bad,
}

/// Applies `style` to `text` if color is enabled.
pub(crate) fn paint(text: &str, style: TerminalTextStyle, color: ColorMode) -> String {
    if color == ColorMode::Off {
        return text.to_owned();
    }
    let code = match style {
        TerminalTextStyle::Bold => "1",
        TerminalTextStyle::Good => "32",  // Green.
        TerminalTextStyle::Bad => "1;31", // Bold red.
    };
    format!("\u{1b}[{code}m{text}\u{1b}[0m")
}

/// Returns `true` if stdout is a terminal.
pub(crate) fn is_terminal() -> bool {
    StandardStream::Stdout.is_terminal()
}

/// Returns the terminal width, or `usize::MAX` if there is no terminal.
pub(crate) fn columns() -> usize {
    terminal_width().map_or(usize::MAX, usize::from)
}

/// Enables color if stdout is a terminal, unless `NO_COLOR` is set or `TERM` is `dumb`.
pub(crate) fn detect_color_mode() -> ColorMode {
    if accepts_color(StandardStream::Stdout) { ColorMode::On } else { ColorMode::Off }
}

/// Writes a live status to stdout. Returns `false` if that fails, which does not fail the run.
pub(crate) fn print(text: &str) -> bool {
    write_result(text.as_bytes()).is_ok()
}

/// Returns only the reason from an expected error, for quoting in a tour or lesson. The reader has no use for the
/// node's address or the hints.
pub(crate) fn error_reason(error: impl Display) -> String {
    let message = split_hints(error);
    let line = message.lines().next().unwrap_or_default();
    if let Some(rest) = line.strip_prefix("node at ")
        && let Some((_address, reason)) = rest.split_once(": ")
    {
        return reason.to_owned();
    }
    line.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_omits_node_address_and_hints() {
        assert_eq!(error_reason("node at http://127.0.0.1:8001: no views left; hint: ask for more"), "no views left");
        assert_eq!(error_reason("compare failed: key does not exist"), "compare failed: key does not exist");
    }
}
