//! Stdout and stderr of all binaries. `println!` and `eprintln!` panic if a write fails, so Clippy forbids them.
//!
//! | Output | Written by | If the write fails |
//! |---|---|---|
//! | A diagnostic | [`diagnostic!`](crate::diagnostic), [`write_diagnostic`] | It is dropped. |
//! | A result | [`write_result`] | The caller gets the error. |
//! | A result of work that must continue | [`print_result`] | The process fails when it exits, unless the pipe was closed. |
//!
//! Writes wait for the reader, so a pager loses nothing. But a full pipe or a paused terminal must not stall a node or
//! the demo's load. These processes put a bounded queue in front of stderr ([`QueuedStderr`], [`NonBlockingOutput`]), and
//! all later diagnostics pass through it, in order.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clap::builder::StyledStr;
use clap::error::ContextValue;
use thiserror::Error;

use crate::logging::LogQueue;
use crate::platform::process::threads;
use crate::terminal::{StandardStream, escape_for, escape_line_for};

/// How long a flush waits for each queue. With both streams blocked, an exit is delayed by one second.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

static STDOUT_QUEUE: OnceLock<LogQueue> = OnceLock::new();
static STDERR_QUEUE: OnceLock<LogQueue> = OnceLock::new();
/// The number of [`NonBlockingOutput`] guards.
static NON_BLOCKING_GUARDS: AtomicUsize = AtomicUsize::new(0);
static DEFERRED_ERROR: OnceLock<StdoutError> = OnceLock::new();

/// Writes a line to stderr like `eprintln!`, but drops it if the write fails.
#[macro_export]
macro_rules! diagnostic {
    ($($text:tt)+) => {
        $crate::output::write_diagnostic(format_args!("{}\n", format_args!($($text)+)))
    };
}

/// Why a result was not written.
#[derive(Debug, Error)]
pub enum StdoutError {
    /// The reader has exited, as `head` does. Commands do not report this.
    #[error("stdout is closed")]
    Closed,
    #[error("cannot write to stdout: {0}; hint: free disk space, or redirect the output elsewhere")]
    Failed(io::Error),
}

impl From<io::Error> for StdoutError {
    fn from(error: io::Error) -> StdoutError {
        if error.kind() == ErrorKind::BrokenPipe { StdoutError::Closed } else { StdoutError::Failed(error) }
    }
}

/// Writes a result to stdout, and flushes it.
pub fn write_result(bytes: &[u8]) -> Result<(), StdoutError> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    Ok(stdout.flush()?)
}

/// Like [`write_result`], but leaves a failure to [`run_main`](crate::cli::run_main), so that the command finishes its
/// work first.
pub fn print_result(text: &str) {
    if let Err(error) = write_result(text.as_bytes()) {
        defer_error(error);
    }
}

/// Prints help or a version like [`print_result`], or a usage error as a diagnostic, in clap's colors.
pub fn print_parser_message(message: &clap::Error) {
    let has_control_characters = quoted_arguments(message).any(|argument| argument.contains(char::is_control));
    if has_control_characters {
        write_diagnostic(escape_parser_message(message));
        return;
    }
    let written = message.print();
    let is_diagnostic = message.use_stderr();
    if is_diagnostic {
        // A diagnostic that cannot be written is dropped.
        return;
    }
    if let Err(error) = written.and_then(|()| io::stdout().flush()) {
        defer_error(error.into());
    }
}

/// Returns a usage error without colors, and escaped for stderr. Clap quotes arguments verbatim, and a wildcard can put
/// any file name there.
pub fn escape_parser_message(message: &clap::Error) -> String {
    let mut text = message.to_string();
    for argument in quoted_arguments(message) {
        // Without colors, clap also drops the escape sequences in an argument.
        let quoted = StyledStr::from(argument).to_string();
        if quoted.contains('\n') {
            text = text.replace(&quoted, &escape_line_for(StandardStream::Stderr, &quoted));
        }
    }
    escape_for(StandardStream::Stderr, &text)
}

fn quoted_arguments(message: &clap::Error) -> impl Iterator<Item = &String> {
    message.context().filter_map(|(_kind, value)| match value {
        ContextValue::String(argument) => Some(argument),
        _ => None,
    })
}

/// Saves the first write failure, to be reported when the process exits. A closed pipe is not a failure.
fn defer_error(error: StdoutError) {
    if matches!(error, StdoutError::Failed(_)) {
        let _ = DEFERRED_ERROR.set(error);
    }
}

/// Returns the first failure of [`print_result`] or [`print_parser_message`].
pub(crate) fn deferred_error() -> Option<&'static StdoutError> {
    DEFERRED_ERROR.get()
}

/// Writes text to stderr without adding a line ending. Drops it if the write fails.
pub fn write_diagnostic(text: impl Display) {
    write_stderr(text.to_string().into_bytes());
}

fn write_stderr(record: Vec<u8>) {
    match STDERR_QUEUE.get() {
        Some(queue) => write_through_queue(queue, record),
        // There is nowhere to report a failure.
        None => {
            let _ = io::stderr().write_all(&record);
        }
    }
}

/// Queues a line that a running node logs to stdout. Like a diagnostic, it is dropped if the write fails.
pub fn log_to_stdout(line: &str) {
    let record = format!("{line}\n").into_bytes();
    match threads::try_start(|| STDOUT_QUEUE.get_or_init(|| start_queue(io::stdout()))) {
        Some(queue) => write_through_queue(queue, record),
        // A node at its thread limit must keep running.
        None => write_stderr(record),
    }
}

/// Waits briefly for queued output. Call it before `std::process::exit`, which skips the destructor of
/// [`NonBlockingOutput`].
pub fn flush_queues() {
    for queue in [STDOUT_QUEUE.get(), STDERR_QUEUE.get()].into_iter().flatten() {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// Waits until stderr has taken all queued diagnostics, however slow its reader is. The demo calls it after its final
/// error. A node must not, because it has to exit even if nobody reads its log.
pub fn wait_for_diagnostics() {
    if let Some(queue) = STDERR_QUEUE.get() {
        queue.flush(Duration::MAX);
    }
}

fn get_or_start_stderr_queue() -> &'static LogQueue {
    STDERR_QUEUE.get_or_init(|| start_queue(io::stderr()))
}

fn start_queue(stream: impl Write + Send + 'static) -> LogQueue {
    LogQueue::start(stream).expect("failed to start the output thread")
}

fn write_through_queue(queue: &LogQueue, record: Vec<u8>) {
    queue.push(record);
    // Without a `NonBlockingOutput` guard, nothing would flush the queue before the process exits.
    if NON_BLOCKING_GUARDS.load(Ordering::Relaxed) == 0 {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// Stderr behind its queue, for loggers and progress bars. Each write is one record, and never fails.
pub struct QueuedStderr;

impl Write for QueuedStderr {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        write_through_queue(get_or_start_stderr_queue(), record.to_vec());
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// While this guard exists, diagnostics and logs never wait. Dropping it flushes the queues.
pub struct NonBlockingOutput(());

impl NonBlockingOutput {
    pub fn begin() -> NonBlockingOutput {
        // Start the queue now, because diagnostics bypass it until it exists.
        get_or_start_stderr_queue();
        NON_BLOCKING_GUARDS.fetch_add(1, Ordering::Relaxed);
        NonBlockingOutput(())
    }
}

impl Drop for NonBlockingOutput {
    fn drop(&mut self) {
        NON_BLOCKING_GUARDS.fetch_sub(1, Ordering::Relaxed);
        flush_queues();
    }
}
