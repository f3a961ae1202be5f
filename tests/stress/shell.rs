//! `client shell` at a terminal, which `script` of util-linux provides.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use testkit::TestCluster;
use testkit::wait::eventually;

/// Ctrl-C ends only the running command, and the next shell remembers the lines of this one.
#[tokio::test(flavor = "multi_thread")]
async fn in_a_terminal_ctrl_c_leads_back_to_the_prompt() {
    let _shared = testkit::MACHINE.read().await;
    let cluster = TestCluster::single("").await;
    let directory = cluster.directory();
    let mut terminal = Command::new("script");
    // `exec` replaces the outer shell, which would end at the Ctrl-C that is meant for `client`.
    terminal.args(["-qec", &format!("exec '{}' shell", env!("CARGO_BIN_EXE_client")), "/dev/null"]);
    terminal.env("CLOUD_NODES", cluster.url(1)).env("CLOUD_KEYS", directory.join("keys")).env("TERM", "xterm");
    terminal.current_dir(&directory).env_remove("RUST_LOG");
    let mut terminal = terminal.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut keys, mut screen) = (terminal.stdin.take().unwrap(), terminal.stdout.take().unwrap());
    let shown = Arc::new(Mutex::new(String::new()));
    let reader = std::thread::spawn({
        let shown = shown.clone();
        move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = screen.read(&mut bytes) {
                shown.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..count]));
            }
        }
    });
    // Removes what was shown up to the text, so that it is not found again.
    let wait = |text: &str| {
        eventually(text, || {
            let mut shown = shown.lock().unwrap();
            let end = shown.find(text)? + text.len();
            shown.drain(..end);
            Some(())
        });
    };
    // On a busy machine the first prompt may not name the leader yet.
    wait("> ");
    keys.write_all(b"stat\t--wat\t\r").unwrap();
    wait("[COORDINATOR]");
    keys.write_all(b"\x03").unwrap();
    wait("node 1 leads> ");
    // Both lines are typed before the first command is done.
    keys.write_all(b"leader\rleader -o json\r").unwrap();
    wait("node 1 in term 1");
    wait("{\"term\":1");
    wait("node 1 leads> ");
    keys.write_all(b"\x04").unwrap();
    assert!(terminal.wait().unwrap().success());
    reader.join().unwrap();
    let history = std::fs::read_to_string(directory.join("keys/history")).unwrap();
    assert!(history.ends_with("\nstatus --watch \nleader\nleader -o json\n"), "{history}");
}
