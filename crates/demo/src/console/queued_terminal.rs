//! Draws the progress bar through [`QueuedStderr`], so that a blocked terminal does not stall the run.

use std::io::{self, Write};

use image_cloud_base::output::QueuedStderr;
use image_cloud_base::terminal::terminal_width;
use indicatif::TermLike;
use parking_lot::Mutex;

const DEFAULT_WIDTH: u16 = 80;
/// Returns the cursor to the start of the line, and erases the line.
const CLEAR_LINE: &str = "\r\u{1b}[2K";

/// Collects the output of one redraw, and queues it in one piece when it is flushed.
#[derive(Debug, Default)]
pub(super) struct QueuedTerminal {
    frame: Mutex<String>,
}

impl QueuedTerminal {
    /// Writes the ANSI escape sequence that moves the cursor. `direction` is the sequence's final letter.
    fn move_cursor(&self, count: usize, direction: char) -> io::Result<()> {
        if count == 0 { Ok(()) } else { self.write_str(&format!("\u{1b}[{count}{direction}")) }
    }
}

impl TermLike for QueuedTerminal {
    fn width(&self) -> u16 {
        terminal_width().unwrap_or(DEFAULT_WIDTH)
    }

    fn move_cursor_up(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'A')
    }

    fn move_cursor_down(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'B')
    }

    fn move_cursor_right(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'C')
    }

    fn move_cursor_left(&self, count: usize) -> io::Result<()> {
        self.move_cursor(count, 'D')
    }

    fn write_line(&self, text: &str) -> io::Result<()> {
        self.write_str(&format!("{text}\n"))
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        self.frame.lock().push_str(text);
        Ok(())
    }

    fn clear_line(&self) -> io::Result<()> {
        self.write_str(CLEAR_LINE)
    }

    fn flush(&self) -> io::Result<()> {
        let mut frame = self.frame.lock();
        let text = std::mem::take(&mut *frame);
        QueuedStderr.write_all(text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_collects_text_and_ansi_sequences() -> io::Result<()> {
        let terminal = QueuedTerminal::default();
        terminal.move_cursor_up(1)?;
        terminal.move_cursor_down(2)?;
        terminal.move_cursor_right(3)?;
        terminal.move_cursor_left(4)?;
        // A terminal would read a count of 0 as 1.
        terminal.move_cursor_up(0)?;
        terminal.clear_line()?;
        terminal.write_line("a")?;
        terminal.write_str("b")?;
        assert_eq!(terminal.frame.lock().replace('\u{1b}', "^"), "^[1A^[2B^[3C^[4D\r^[2Ka\nb");
        Ok(())
    }
}
