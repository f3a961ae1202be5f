//! A running [`Program`](super::Program). Every wait for it has a time limit.

use std::fs::File;
use std::io::Write;
use std::process::{Child, ExitStatus, Output};
use std::thread;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_protocol::time::MonotonicTime;

use super::capture::Capture;
use crate::signals::{Signal, send_signal};

/// A fraction of the time that the shortest `client` command takes, so that polling barely delays a test.
const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// A child process, which is killed on drop. It stays in the test's process group, so Ctrl-C also reaches it.
pub struct Process {
    child: Child,
    description: String,
    stdout: Capture,
    stderr: Capture,
    timeout: Duration,
}

impl Process {
    pub(super) fn new(
        mut child: Child,
        terminal: Option<File>,
        description: String,
        input: Option<String>,
        timeout: Duration,
    ) -> Process {
        if let Some(text) = input {
            let mut stdin: Box<dyn Write + Send> = match &terminal {
                Some(terminal) => Box::new(terminal.try_clone().unwrap()),
                None => Box::new(child.stdin.take().unwrap()),
            };
            // The process may never read its input, so the write may block or fail.
            thread::spawn(move || stdin.write_all(text.as_bytes()));
        }
        let screen = terminal.map(Capture::start);
        let stdout = screen.or_else(|| child.stdout.take().map(Capture::start)).unwrap_or_default();
        let stderr = child.stderr.take().map(Capture::start).unwrap_or_default();
        Process { child, description, stdout, stderr, timeout }
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns what the process has written to stdout so far.
    pub fn stdout(&self) -> String {
        self.stdout.text()
    }

    /// Returns what the process has written to stderr so far.
    pub fn stderr(&self) -> String {
        self.stderr.text()
    }

    /// Writes a few lines, which must fit into the pipe.
    pub fn write_input(&mut self, text: &str) {
        let stdin = self.child.stdin.as_mut().expect("standard input is not an open pipe");
        stdin.write_all(text.as_bytes()).unwrap();
    }

    pub fn signal(&self, signal: Signal) {
        send_signal(self.id(), signal);
    }

    /// Kills the process without waiting for it to exit.
    pub fn start_kill(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
    }

    /// Kills the process and waits for it to exit.
    pub fn kill(&mut self) {
        self.start_kill();
        let _ = self.child.wait();
    }

    /// Returns `None` while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Waits until the process has exited, and its output is complete.
    #[track_caller]
    pub fn wait(mut self) -> Output {
        let started = now();
        loop {
            if let Some(output) = self.complete_output() {
                return output;
            }
            self.check_timeout(started, "exit and close its output");
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Like [`Process::wait`], but lets the test's other tasks run.
    pub async fn wait_async(mut self) -> Output {
        let started = now();
        // Waking an unoptimized runtime is costly, so polling starts only once the output has ended. The loop reports
        // a timeout.
        let _ = tokio::time::timeout(self.timeout, self.stdout.wait_until_closed()).await;
        loop {
            if let Some(output) = self.complete_output() {
                return output;
            }
            self.check_timeout(started, "exit and close its output");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for a line of stdout that contains `text`, and returns the first such line.
    pub async fn stdout_line(&self, text: &str) -> String {
        self.wait_for_line(&self.stdout, text).await
    }

    /// Like [`Process::stdout_line`], for stderr.
    pub async fn stderr_line(&self, text: &str) -> String {
        self.wait_for_line(&self.stderr, text).await
    }

    async fn wait_for_line(&self, stream: &Capture, text: &str) -> String {
        let started = now();
        loop {
            // Ask this first, because the last line may arrive between the two questions.
            let is_closed = stream.is_closed();
            let received = stream.text();
            let mut complete_lines = received.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            if let Some(line) = complete_lines.find(|line| line.contains(text)) {
                return line.trim_end().to_owned();
            }
            if is_closed {
                self.fail(&format!("closed its output without printing {text:?}"));
            }
            self.check_timeout(started, &format!("print {text:?}"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn complete_output(&mut self) -> Option<Output> {
        if !self.stdout.is_closed() || !self.stderr.is_closed() {
            return None;
        }
        let status = self.exit_status()?;
        Some(Output { status, stdout: self.stdout.bytes(), stderr: self.stderr.bytes() })
    }

    #[track_caller]
    fn check_timeout(&self, started: MonotonicTime, expected_action: &str) {
        if now().since(started) > self.timeout {
            self.fail(&format!("did not {expected_action} within {:?}", self.timeout));
        }
    }

    #[track_caller]
    fn fail(&self, problem: &str) -> ! {
        panic!("`{}` {problem}\n--- stdout\n{}\n--- stderr\n{}", self.description, self.stdout(), self.stderr());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
