//! `client shell` as a process, through a pipe and at a terminal.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use super::fake::{FakeNode, finished};
use super::program::client;
use testkit::wait::eventually;

/// Pipes these lines into the shell. Returns exit code, stdout and stderr.
fn pipe(node: &FakeNode, directory: &std::path::Path, lines: &str) -> (i32, String, String) {
    let mut shell = client(directory, &[node], &["shell"]);
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    shell.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
    let output = shell.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// The promise: a script goes on after an error, and its exit code is that of the last error.
#[test]
fn piped_commands_run_one_after_another() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    node.set(|script| script.coordinator = Some((4, 1)));
    // The first line begins with the byte order mark that some editors write.
    let lines = "\u{feff}# who leads?\n\nclient leader\nnonsense\nset 'a b\nshell\nencrypt 'no cat.jpg'\nhelp leader\nleader -o json\n";
    let (code, stdout, stderr) = pipe(&node, directory.path(), lines);
    assert_eq!(code, 3, "{stderr}");
    assert!(stdout.starts_with("node 1 in term 4\n") && stdout.ends_with("{\"term\":4,\"node\":1}\n"), "{stdout}");
    assert!(stdout.contains("Usage: client leader"), "{stdout}");
    let told =
        ["line 4: error: ", "line 5: a quote", "line 6: this is the shell already", "line 7: cannot read no cat"];
    for part in told {
        assert!(stderr.contains(part), "{part} in\n{stderr}");
    }
    assert_eq!(pipe(&node, directory.path(), "leader\nexit\nnonsense\n").0, 0);

    let (code, _, stderr) = pipe(&node, directory.path(), "encrypt - -o locked.png\nmeow");
    assert_eq!(code, 0, "{stderr}");
    assert_eq!(std::fs::read(directory.path().join("locked.png")).unwrap(), finished(b"meow"));
}

/// The promise: Ctrl-C ends only the running command, and the next shell remembers the lines of this one.
#[test]
fn in_a_terminal_ctrl_c_leads_back_to_the_prompt() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    node.set(|script| script.coordinator = Some((4, 1)));
    let command = client(directory.path(), &[&node], &[]);
    let mut terminal = Command::new("script");
    // `exec` replaces the outer shell, which would end at the Ctrl-C that is meant for `client`.
    terminal.args(["-qec", &format!("exec '{}' shell", env!("CARGO_BIN_EXE_client")), "/dev/null"]);
    terminal.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?)))).env("TERM", "xterm");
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
    wait("node 1 in term 4");
    wait("{\"term\":4");
    wait("node 1 leads> ");
    keys.write_all(b"\x04").unwrap();
    assert!(terminal.wait().unwrap().success());
    reader.join().unwrap();
    let history = std::fs::read_to_string(directory.path().join("keys/history")).unwrap();
    assert!(history.ends_with("\nstatus --watch \nleader\nleader -o json\n"), "{history}");
}
