//! The control socket of the runner, the process that supervises local nodes. Each connection carries one request, and
//! the response is a stream of text lines followed by a success flag.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::cli::{format_error, print_warning};
use image_cloud_base::fs::create_private_directory;
use image_cloud_base::platform::fs::is_displaced;
use image_cloud_base::platform::process::{LocalListener, connect_local};
use image_cloud_base::task::{spawn, spawn_blocking};
use image_cloud_base::time::now;
use image_cloud_base::timer::Ticker;
use image_cloud_protocol::id::NodeId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc::channel;

use super::{BuildComparison, NodeRunner, ProgressSender};

const SOCKET_FILE: &str = "runner.sock";
const LOCK_FILE: &str = "runner.lock";

/// The interval between checks that the runner's directory still exists. It is a multiple of the supervisor's polling
/// interval, so it adds no wakeups.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum length of a request or response line.
const MAX_LINE_BYTES: usize = 64 << 10;

/// The number of progress lines that can wait to be sent to a client.
const MAX_QUEUED_LINES: usize = 64;

/// A runner responds to a status request from memory, within milliseconds. The rest allows for a busy computer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Most requests finish within this time, and so need no probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A request to a runner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunnerControlRequest {
    /// Starts the given nodes, skipping those already running.
    Start(Vec<NodeId>),
    /// Stops the given nodes, or all nodes.
    Stop(Option<Vec<NodeId>>),
    /// Performs a rolling restart of the given nodes, or all nodes.
    Restart(Option<Vec<NodeId>>),
    /// Kills a node, simulating a crash.
    Kill(NodeId),
    /// Reports the state of each node.
    Status,
    /// Compares the nodes with the binary at this path. The response is a [`BuildComparison`] as one line of JSON.
    CompareBuild(OsString),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum RunnerControlResponse {
    Line(String),
    /// The final message, with the success flag.
    Done(bool),
}

/// The control socket, and a file lock that makes this process the directory's only runner until dropped.
pub struct ControlServer {
    /// Dropped before the lock, so that it cannot remove the socket of the next runner.
    listener: LocalListener,
    lock: Arc<File>,
    directory: PathBuf,
}

impl ControlServer {
    /// Locks the directory and binds the socket. Returns `None` if another runner holds the lock.
    pub fn open(directory: &Path) -> io::Result<Option<ControlServer>> {
        // Only the directory's permissions protect the socket. Set them each time: a copied directory may lack them.
        create_private_directory(directory)?;
        let lock = File::options().create(true).truncate(false).write(true).open(directory.join(LOCK_FILE))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Ok(None),
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
        let listener = LocalListener::bind(&directory.join(SOCKET_FILE)).map_err(|error| {
            let message = format!(
                "cannot create a socket in {} ({error}); hint: pass a directory on a local disk with --data",
                directory.display()
            );
            io::Error::new(error.kind(), message)
        })?;
        Ok(Some(ControlServer { listener, lock: Arc::new(lock), directory: directory.to_owned() }))
    }

    /// Serves requests forever. Stops the nodes if the directory disappears, because no command could reach them.
    pub async fn serve(&self, runner: Arc<NodeRunner>) {
        tokio::join!(self.accept_connections(&runner), self.stop_nodes_when_directory_is_gone(&runner));
    }

    async fn stop_nodes_when_directory_is_gone(&self, runner: &NodeRunner) {
        let mut interval = Ticker::new(DIRECTORY_CHECK_INTERVAL);
        while !self.is_lock_displaced().await {
            interval.tick().await;
        }
        let error = format!(
            "{} was deleted or moved, so all nodes are stopping; hint: if you moved the data, move it back before \
             you run `cloud-node up`, which otherwise starts an empty cluster",
            self.directory.display()
        );
        runner.stop_with_error(&error).await;
    }

    /// Whether the lock file was deleted or moved.
    ///
    /// Checks on another thread, because this task also handles signals, and a network share can hang.
    async fn is_lock_displaced(&self) -> bool {
        let lock = self.lock.clone();
        let path = self.directory.join(LOCK_FILE);
        spawn_blocking(move || is_displaced(&lock, &path)).await.unwrap_or(false)
    }

    async fn accept_connections(&self, runner: &Arc<NodeRunner>) {
        loop {
            match self.listener.accept().await {
                Ok(stream) => {
                    let runner = runner.clone();
                    spawn(async move {
                        let _ = handle_connection(stream, runner).await;
                    });
                }
                Err(error) => {
                    log::warn!("cannot accept a connection on the control socket: {error}");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

async fn handle_connection(stream: impl AsyncRead + AsyncWrite, runner: Arc<NodeRunner>) -> io::Result<()> {
    let (reader, mut writer) = tokio::io::split(stream);
    let Some(request_json) = next_line(&mut BufReader::new(reader)).await? else { return Ok(()) };
    let (progress, mut progress_lines) = channel::<String>(MAX_QUEUED_LINES);
    // Before the process exits, it waits for each connection to drop its `Arc` of the runner. If `execute` owned the
    // `Arc`, the process could exit before the final response is written. So `execute` gets only a reference.
    let runner = &runner;
    let execute = async move {
        let success = match serde_json::from_str(&request_json) {
            Ok(request) => dispatch(runner, &request, &progress).await,
            Err(error) => {
                let message = format!(
                    "the runner cannot parse the request ({error}); hint: use the release that started the runner"
                );
                let _ = progress.send(format_error(message)).await;
                false
            }
        };
        // Closing the channel ends `forward`.
        drop(progress);
        success
    };
    // Ignore write errors, so that the request runs to completion even if the client disconnects.
    let forward = async {
        while let Some(line) = progress_lines.recv().await {
            let _ = write_response(&mut writer, &RunnerControlResponse::Line(line)).await;
        }
        writer
    };
    let (success, mut writer) = tokio::join!(execute, forward);
    write_response(&mut writer, &RunnerControlResponse::Done(success)).await
}

async fn dispatch(runner: &NodeRunner, request: &RunnerControlRequest, progress: &ProgressSender) -> bool {
    match request {
        RunnerControlRequest::Start(nodes) => runner.start(nodes, progress).await,
        RunnerControlRequest::Stop(nodes) => runner.stop(nodes.as_deref(), progress).await,
        RunnerControlRequest::Restart(nodes) => runner.restart(nodes.as_deref(), progress).await,
        RunnerControlRequest::Kill(node) => runner.kill(*node, progress).await,
        RunnerControlRequest::CompareBuild(program) => send_comparison(runner, program.into(), progress).await.is_ok(),
        RunnerControlRequest::Status => {
            for (node, state) in runner.status() {
                let _ = progress.send(format!("node {node}  {state}")).await;
            }
            true
        }
    }
}

async fn send_comparison(runner: &NodeRunner, program: PathBuf, progress: &ProgressSender) -> io::Result<()> {
    let builds = runner.builds();
    let comparison = spawn_blocking(move || builds.compare_with(&program)).await.map_err(io::Error::other)??;
    progress.send(serde_json::to_string(&comparison)?).await.map_err(io::Error::other)
}

async fn write_response(writer: &mut (impl AsyncWriteExt + Unpin), response: &RunnerControlResponse) -> io::Result<()> {
    let mut line = serde_json::to_vec(response)?;
    line.push(b'\n');
    writer.write_all(&line).await
}

async fn next_line(reader: &mut (impl AsyncBufReadExt + Unpin)) -> io::Result<Option<String>> {
    let mut line = String::new();
    let mut bounded = tokio::io::AsyncReadExt::take(reader, MAX_LINE_BYTES as u64);
    let bytes_read = bounded.read_line(&mut line).await?;
    if bytes_read == 0 { Ok(None) } else { Ok(Some(line)) }
}

/// Sends a request to the runner of `directory`. Returns whether it succeeded, or `None` if there is no runner.
///
/// # Errors
/// Fails if the runner exits before completing its response.
pub async fn send_request(
    directory: &Path,
    request: &RunnerControlRequest,
    mut on_line: impl FnMut(&str),
) -> io::Result<Option<bool>> {
    let stream = match connect_local(&directory.join(SOCKET_FILE)).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => return Ok(None),
        Err(error) => return Err(error),
        Ok(stream) => stream,
    };
    let (reader, mut writer) = tokio::io::split(stream);
    let mut request_json = serde_json::to_vec(request)?;
    request_json.push(b'\n');
    writer.write_all(&request_json).await?;

    let mut reader = BufReader::new(reader);
    while let Some(response_json) = next_line(&mut reader).await? {
        match serde_json::from_str(&response_json)? {
            RunnerControlResponse::Line(line) => on_line(&line),
            RunnerControlResponse::Done(success) => return Ok(Some(success)),
        }
    }
    Err(ErrorKind::UnexpectedEof.into())
}

/// Compares the nodes of the runner of `directory` with the binary at `program`. Returns `None` if there is no runner,
/// or if it cannot tell, as in older releases.
pub async fn compare_build(directory: &Path, program: &Path) -> Option<BuildComparison> {
    let mut comparison = None;
    let request = RunnerControlRequest::CompareBuild(program.into());
    send_request(directory, &request, |line| comparison = serde_json::from_str(line).ok()).await.ok()?;
    comparison
}

/// Awaits a request to the runner of `directory`, and prints one warning if the runner stops responding meanwhile.
pub async fn with_suspension_warning<T>(directory: &Path, request: impl Future<Output = T>) -> T {
    let mut request = pin!(request);
    tokio::select! {
        response = &mut request => return response,
        () = wait_until_unresponsive(directory) => {}
    }
    print_warning(
        "still waiting for `cloud-node up`, which does not respond and may be suspended; hint: after Ctrl-Z, run `fg` in \
         its terminal to resume it; if that is this terminal, press Ctrl-C first",
    );
    request.await
}

/// A healthy start can be silent for 30 s, so this probes the runner with status requests on other connections.
async fn wait_until_unresponsive(directory: &Path) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let probe = send_request(directory, &RunnerControlRequest::Status, |_| {});
        let has_timed_out = tokio::time::timeout(PROBE_TIMEOUT, probe).await.is_err();
        if has_timed_out {
            return;
        }
    }
}

/// Waits up to two seconds for the runner of `directory` to exit, which it does once its last node has stopped.
pub async fn wait_for_exit(directory: &Path) {
    let deadline = now() + EXIT_TIMEOUT;
    while now() < deadline {
        let response = send_request(directory, &RunnerControlRequest::Status, |_| {}).await;
        let is_running = matches!(response, Ok(Some(_)));
        if !is_running {
            return;
        }
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_requests_keep_their_format() {
        for json in [r#"{"start":[1]}"#, r#"{"stop":null}"#, r#"{"restart":[2,3]}"#, r#"{"kill":2}"#, r#""status""#] {
            let request: RunnerControlRequest = serde_json::from_str(json).unwrap();
            assert_eq!(serde_json::to_string(&request).unwrap(), json);
        }
    }
}
