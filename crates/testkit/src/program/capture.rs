//! Collects a process's output as it arrives, so that the process never blocks on a full pipe.

use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex};
use std::thread;

use tokio::sync::watch;

/// One output stream of a process. The default stands for a stream that the test has redirected.
#[derive(Default)]
pub(super) struct Capture {
    buffer: SharedBuffer,
    /// The reading thread holds the only receiver, and drops it at the end of the stream.
    reader: watch::Sender<()>,
}

impl Capture {
    pub(super) fn start(mut pipe: impl Read + Send + 'static) -> Capture {
        let buffer = SharedBuffer::default();
        let mut destination = buffer.clone();
        let (reader, receiver) = watch::channel(());
        thread::spawn(move || {
            // An error also ends the stream.
            let _ = io::copy(&mut pipe, &mut destination);
            drop(receiver);
        });
        Capture { buffer, reader }
    }

    /// Whether the process and all of its children have closed the stream.
    pub(super) fn is_closed(&self) -> bool {
        self.reader.is_closed()
    }

    pub(super) async fn wait_until_closed(&self) {
        self.reader.closed().await;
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
