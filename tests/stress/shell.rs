//! Tests `client shell` in a pseudo-terminal provided by util-linux's `script`.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use testkit::TestCluster;
use testkit::wait::eventually;

/// Ctrl-C interrupts only the running command, and the command history is saved for the next session.
#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_returns_to_prompt() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::single("").await;
    let directory = cluster.directory();
    let mut terminal = Command::new("script");
    // `exec` replaces the outer shell, which would otherwise exit on the Ctrl-C meant for `client`.
    terminal.args(["-qec", &format!("exec '{}' shell", env!("CARGO_BIN_EXE_client")), "/dev/null"]);
    terminal.env("CLOUD_NODES", cluster.url(1)).env("CLOUD_KEYS", directory.join("keys")).env("TERM", "xterm");
    terminal.current_dir(&directory).env_remove("RUST_LOG");
    let mut terminal = terminal.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut stdin, mut stdout) = (terminal.stdin.take().unwrap(), terminal.stdout.take().unwrap());
    let output = Arc::new(Mutex::new(String::new()));
    let reader = std::thread::spawn({
        let output = output.clone();
        move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = stdout.read(&mut bytes) {
                output.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..count]));
            }
        }
    });
    // Waits for `text` and consumes the output through it, so that it is not matched again.
    let expect_output = |text: &str| {
        eventually(text, || {
            let mut output = output.lock().unwrap();
            let end = output.find(text)? + text.len();
            output.drain(..end);
            Some(())
        });
    };
    // On a loaded machine, the first prompt may not show the leader yet.
    expect_output("> ");
    stdin.write_all(b"stat\t--wat\t\r").unwrap();
    expect_output("[COORDINATOR]");
    stdin.write_all(b"\x03").unwrap();
    expect_output("node 1 (leader)> ");
    // Type both lines before the first command finishes.
    stdin.write_all(b"leader\rleader -o json\r").unwrap();
    expect_output("node 1 in term 1");
    expect_output("{\"term\":1");
    expect_output("node 1 (leader)> ");
    stdin.write_all(b"\x04").unwrap();
    assert!(terminal.wait().unwrap().success());
    reader.join().unwrap();
    let history = std::fs::read_to_string(directory.join("keys/history")).unwrap();
    assert!(history.ends_with("\nstatus --watch \nleader\nleader -o json\n"), "{history}");
}
