//! Stdout and stderr with bounded queues, so that a full pipe or a paused terminal cannot stall a node or the demo's load.

use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use image_cloud_base::logging::LogQueue;

/// How long a flush waits for each stream.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

static STDOUT: OnceLock<LogQueue> = OnceLock::new();
static STDERR: LazyLock<LogQueue> = LazyLock::new(|| start(io::stderr()));
static GUARDS: AtomicUsize = AtomicUsize::new(0);

fn start(stream: impl Write + Send + 'static) -> LogQueue {
    LogQueue::start(stream).expect("failed to start the output thread")
}

/// Prints a line to stdout.
pub fn print_line(text: &str) {
    write(STDOUT.get_or_init(|| start(io::stdout())), format!("{text}\n").into_bytes());
}

/// Prints a line to stderr, after all earlier log lines. Unlike `eprintln!`, it gives up if stderr is blocked.
pub fn print_error_line(text: &str) {
    write(&STDERR, format!("{text}\n").into_bytes());
}

fn write(queue: &LogQueue, record: Vec<u8>) {
    queue.push(record);
    // Without a guard, the process may exit at any moment.
    if GUARDS.load(Ordering::Relaxed) == 0 {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// The logger's destination. Each write is one record.
pub struct QueuedStderr;

impl Write for QueuedStderr {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        write(&STDERR, record.to_vec());
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// While this guard exists, writes never wait. Dropping it flushes both streams.
pub struct NonBlockingOutput(());

impl NonBlockingOutput {
    pub fn begin() -> NonBlockingOutput {
        GUARDS.fetch_add(1, Ordering::Relaxed);
        NonBlockingOutput(())
    }
}

impl Drop for NonBlockingOutput {
    fn drop(&mut self) {
        GUARDS.fetch_sub(1, Ordering::Relaxed);
        STDOUT.get().into_iter().chain([&*STDERR]).for_each(|queue| queue.flush(FLUSH_TIMEOUT));
    }
}
