//! Tests `client shell` in a pseudo-terminal provided by util-linux's `script`.

use std::process::Stdio;

use testkit::TestCluster;
use testkit::binary_paths::binary;
use testkit::program::{Process, Program, quote};
use testkit::wait::eventually;

/// Ctrl-C interrupts only the running command, and the command history is saved for the next session.
#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_returns_to_prompt() {
    let _shared = testkit::HOST_LOCK.read().await;
    let cluster = TestCluster::single("").await;
    let directory = cluster.directory();

    // `exec` replaces the outer shell, which would otherwise exit on the Ctrl-C meant for `client`.
    let line = format!("exec {} shell", quote(binary("client")));
    let mut terminal = Program::at("script", &directory)
        .args(["-qec", &line, "/dev/null"])
        .env("CLOUD_NODES", cluster.url(1))
        .env("CLOUD_KEYS", directory.join("keys"))
        .env("TERM", "xterm")
        .stdin(Stdio::piped())
        .spawn();
    // Waits for `text` and consumes the output through it, so that it is not matched again.
    let mut consumed = 0;
    let mut expect_output = |terminal: &Process, text: &str| {
        let position = eventually(text, || terminal.stdout()[consumed..].find(text));
        consumed += position + text.len();
    };
    // On a loaded machine, the first prompt may not show the leader yet.
    expect_output(&terminal, "> ");
    terminal.write_input("stat\t--wat\t\r");
    expect_output(&terminal, "[COORDINATOR]");
    terminal.write_input("\x03");
    expect_output(&terminal, "node 1 (leader)> ");
    // Type both lines before the first command finishes.
    terminal.write_input("leader\rleader -o json\r");
    expect_output(&terminal, "node 1 in term 1");
    expect_output(&terminal, "{\"term\":1");
    expect_output(&terminal, "node 1 (leader)> ");
    terminal.write_input("\x04");
    assert!(terminal.wait().status.success());
    let history = std::fs::read_to_string(directory.join("keys/history")).unwrap();
    assert!(history.ends_with("\nstatus --watch \nleader\nleader -o json\n"), "{history}");
}
