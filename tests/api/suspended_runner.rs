//! A command that waits for the runner warns if, and only if, the runner stops responding. The tests play the runner.

use std::path::Path;

use image_cloud_base::platform::process::LocalListener;
use testkit::program::{Process, Program};
use tokio::io::{AsyncBufReadExt, AsyncWrite, AsyncWriteExt, BufReader};

const WARNING: &str = "may be suspended";
const STATUS_REQUEST: &str = r#""status""#;

/// Starts a command in `home`, where a runner seems to be listening.
fn start(line: &str, home: &Path) -> (Process, LocalListener) {
    let directory = home.join("data").join("run");
    std::fs::create_dir_all(&directory).unwrap();
    let listener = LocalListener::bind(&directory.join("runner.sock")).unwrap();
    (Program::new(line, home).spawn(), listener)
}

async fn accept(listener: &LocalListener) -> (String, impl AsyncWrite + Unpin + use<>) {
    let (reader, writer) = tokio::io::split(listener.accept().await.unwrap());
    let mut request = String::new();
    BufReader::new(reader).read_line(&mut request).await.unwrap();
    (request.trim_end().to_owned(), writer)
}

async fn succeed(mut connection: impl AsyncWrite + Unpin) {
    connection.write_all(b"{\"done\":true}\n").await.unwrap();
}

/// Responds to `responses` requests, and then stays silent until the command has warned.
async fn suspend_after(responses: usize, line: &str) {
    let home = tempfile::tempdir().unwrap();
    let (command, listener) = start(line, home.path());
    for _ in 0..responses {
        let (_, connection) = accept(&listener).await;
        succeed(connection).await;
    }
    let _unanswered = accept(&listener).await;
    command.stderr_line(WARNING).await;
    command.stderr_line("`fg`").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_wait_for_a_suspended_runner_is_explained() {
    tokio::join!(
        suspend_after(0, "cloud-node down"),
        suspend_after(0, "cloud-node up --detach"),
        // The second request of `up` compares the builds.
        suspend_after(1, "cloud-node up"),
        suspend_after(0, "client dashboard --control"),
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_runner_causes_no_warning_until_it_is_suspended() {
    let home = tempfile::tempdir().unwrap();
    let (command, listener) = start("cloud-node down 2", home.path());
    let (_, stop_request) = accept(&listener).await;
    // These probes take longer than a suspended runner takes to be noticed.
    for _ in 0..5 {
        let (request, probe) = accept(&listener).await;
        assert_eq!(request, STATUS_REQUEST);
        succeed(probe).await;
    }
    assert_eq!(command.stderr(), "");

    command.stderr_line(WARNING).await;
    succeed(stop_request).await;
    let output = command.wait_async().await;
    assert!(output.status.success());
    assert_eq!(String::from_utf8_lossy(&output.stderr).matches(WARNING).count(), 1);
}
