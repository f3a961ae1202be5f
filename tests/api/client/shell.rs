//! Tests `client shell` with piped input.

use super::cli::client_command;
use super::fake_node::{FakeNode, fake_output};

/// Pipes a script into the shell and returns its exit code, stdout and stderr.
fn run_shell(node: &FakeNode, directory: &std::path::Path, input: &str) -> (i32, String, String) {
    run_shell_with(node, directory, &["shell"], input)
}

fn run_shell_with(
    node: &FakeNode,
    directory: &std::path::Path,
    arguments: &[&str],
    input: &str,
) -> (i32, String, String) {
    client_command(directory, &[node], arguments).input(input).run().into_parts()
}

/// A script continues after an error and exits with the code of the last error.
#[test]
fn piped_commands_run_in_order() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    node.configure(|script| script.coordinator = Some((4, 1)));
    // The first line starts with a byte order mark, as written by some editors.
    let input = "\u{feff}# a comment\n\nclient leader\nnonsense\nset 'a b\nshell\nencrypt 'no cat.jpg'\nhelp leader\nleader \
         -o json\n";
    let (code, stdout, stderr) = run_shell(&node, directory.path(), input);
    assert_eq!(code, 3, "{stderr}");
    assert!(stdout.starts_with("node 1 in term 4\n") && stdout.ends_with("{\"term\":4,\"node\":1}\n"), "{stdout}");
    assert!(stdout.contains("Usage: client leader"), "{stdout}");
    let expected_errors = [
        "error: line 4: unrecognized subcommand",
        "error: line 5: unterminated quote",
        "error: line 6: already in a shell\nhint: ",
        "error: line 7: cannot read no cat",
    ];
    for fragment in expected_errors {
        assert!(stderr.contains(fragment), "{fragment} is missing from\n{stderr}");
    }
    assert_eq!(run_shell(&node, directory.path(), "leader\nexit\nnonsense\n").0, 0);
    let (code, _, stderr) = run_shell(&node, directory.path(), &"#".repeat((4 << 20) + 1));
    assert!(code == 2 && stderr.starts_with("error: line 1 is longer than"), "{stderr}");

    let (code, _, stderr) = run_shell(&node, directory.path(), "encrypt - -o locked.png\nmeow");
    assert_eq!(code, 0, "{stderr}");
    assert_eq!(std::fs::read(directory.path().join("locked.png")).unwrap(), fake_output(b"meow"));
}

#[test]
fn generators_are_rejected_and_the_script_continues() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    node.configure(|script| script.coordinator = Some((4, 1)));
    let (code, stdout, stderr) = run_shell(&node, directory.path(), "completions bash\nmanpages man\nleader\n");
    assert_eq!((code, stdout.as_str()), (2, "node 1 in term 4\n"), "{stderr}");
    assert!(stderr.starts_with("error: line 1: `completions`") && stderr.contains("\nhint: run `client"), "{stderr}");
    assert!(!directory.path().join("man").exists());
}

#[test]
fn json_flag_is_a_default_for_each_line() {
    let directory = tempfile::tempdir().unwrap();
    let node = FakeNode::start(1);
    node.configure(|script| script.coordinator = Some((4, 1)));
    std::fs::write(directory.path().join("cat.jpg"), "meow").unwrap();
    for arguments in [["--json", "shell"], ["shell", "--json"]] {
        let input = "leader\nhelp\nencrypt cat.jpg\nleader -o table\nencrypt cat.jpg -o -\n";
        let (code, stdout, stderr) = run_shell_with(&node, directory.path(), &arguments, input);
        let [leader, encrypted, table] = stdout.lines().collect::<Vec<_>>()[..] else { panic!("{stdout}") };
        assert_eq!((code, leader, table), (2, r#"{"term":4,"node":1}"#, "node 1 in term 4"), "{stderr}");
        assert!(encrypted.starts_with(r#"{"type":"encrypted","input":"cat.jpg""#), "{encrypted}");
        assert!(
            stderr.lines().last().unwrap().starts_with(r#"{"error":{"code":"usage","message":"line 5: "#),
            "{stderr}"
        );
    }
}
