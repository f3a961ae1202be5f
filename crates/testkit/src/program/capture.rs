//! Collects a process's output as it arrives, so that the process never blocks on a full pipe.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

/// One output stream of a process. The default stands for a stream that the test has redirected.
#[derive(Default)]
pub(super) struct Capture {
    buffer: SharedBuffer,
    reader: Option<JoinHandle<io::Result<u64>>>,
}

impl Capture {
    pub(super) fn start(mut pipe: impl Read + Send + 'static) -> Capture {
        let buffer = SharedBuffer::default();
        let mut destination = buffer.clone();
        let reader = thread::spawn(move || io::copy(&mut pipe, &mut destination));
        Capture { buffer, reader: Some(reader) }
    }

    /// Whether the process and all of its children have closed the stream.
    pub(super) fn is_closed(&self) -> bool {
        self.reader.as_ref().is_none_or(JoinHandle::is_finished)
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        self.buffer.0.lock().unwrap().clone()
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes()).into_owned()
    }
}

#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
