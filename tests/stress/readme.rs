//! A newcomer types the README's commands in order, on one computer, with each node in a terminal.

use std::fs;
use std::path::Path;

use testkit::namespaces::run_test;
use testkit::program::Program;
use testkit::test_png;

/// Stands in for Cargo, shortens the first demo, and gives each node a terminal, which `script` records.
const PRELUDE: &str = r#"
set -ex
ip link set lo up
trap 'kill $(cat pid-*); wait' EXIT
cargo() { if [ "$*" = 'run --bin demo' ]; then demo --requests 4; else [[ $* =~ ^(build|test)$ ]]; fi; }
cloud-node() {
    [[ $1 = [0-9] ]] || { command cloud-node "$@"; return; }
    local level=; [ $1 != 2 ] || level=debug
    RUST_LOG=$level NO_COLOR=1 script -qfc "stty cols 80; echo \$\$ >pid-$1; exec cloud-node $1" /dev/null >"terminal-$1" &
    timeout 30 sh -c "until grep -qE 'waiting for|is active' terminal-$1; do sleep 0.1; done"
}
"#;

#[test]
fn commands_work_in_order_and_the_terminals_explain_them() {
    run_test(module_path!(), "commands_work_in_order_and_the_terminals_explain_them", async || {
        let home = tempfile::tempdir().unwrap();
        image::load_from_memory(&test_png(1)).unwrap().into_rgb8().save(home.path().join("photo.jpg")).unwrap();
        let blocks = include_str!("../../README.md").split("```").filter_map(|block| block.strip_prefix("sh\n"));
        let lines = blocks.flat_map(str::lines).map(|line| match line.split_once("# denied, exit code ") {
            Some((command, code)) => format!("{command} && exit 99 || test $? = {code}\n"),
            None => format!("{line}\n"),
        });
        let binaries = Path::new(env!("CARGO_BIN_EXE_client")).parent().unwrap().display();
        let shell = Program::at("bash", &home).env("PATH", format!("{binaries}:{}", std::env::var("PATH").unwrap()));
        let output = shell.arg("-c").arg(PRELUDE.to_owned() + lines.collect::<String>().as_str()).output();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && stderr.contains("`client request encrypted.png --user bob`"), "{stderr}");

        let terminals =
            [1, 2, 3].map(|node| fs::read_to_string(home.path().join(format!("terminal-{node}"))).unwrap()).concat();
        for expected in [
            "waiting for node 2 and node 3",
            "[COORDINATOR]",
            "KiB to node 1, the least loaded (1: 0.",
            "encrypted an image",
            "is recovering",
            "synced",
        ] {
            assert!(terminals.contains(expected), "{expected:?} is missing in\n{terminals}");
        }
        // Node 2 runs with `RUST_LOG=debug`, which adds the messages to the usual lines.
        let debug_terminal = fs::read_to_string(home.path().join("terminal-2")).unwrap();
        for expected in ["LoadResponse: load ", "client -> n2 EncryptionRequest", "elected coordinator"] {
            assert!(debug_terminal.contains(expected), "{expected:?} is missing in\n{debug_terminal}");
        }
        assert!(terminals.lines().all(|line| line.chars().count() <= 80 && !line.contains('\u{1b}')), "{terminals}");
    });
}
