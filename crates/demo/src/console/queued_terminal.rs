//! Draws the progress bar through the queued stderr.

use std::io::{self, Write};

use image_cloud_base::output::QueuedStderr;
use image_cloud_base::terminal::terminal_width;
use indicatif::TermLike;
use parking_lot::Mutex;

/// Collects a frame, and queues it as one record.
#[derive(Debug, Default)]
pub(super) struct QueuedTerminal(Mutex<String>);

impl QueuedTerminal {
    fn move_cursor(&self, count: usize, direction: char) -> io::Result<()> {
        if count == 0 { Ok(()) } else { self.write_str(&format!("\u{1b}[{count}{direction}")) }
    }
}

impl TermLike for QueuedTerminal {
    fn width(&self) -> u16 {
        terminal_width().unwrap_or(80)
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
        self.0.lock().push_str(text);
        Ok(())
    }

    fn clear_line(&self) -> io::Result<()> {
        self.write_str("\r\u{1b}[2K")
    }

    fn flush(&self) -> io::Result<()> {
        QueuedStderr.write_all(std::mem::take(&mut *self.0.lock()).as_bytes())
    }
}
