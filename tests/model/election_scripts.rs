//! Runs the scripts in `tests/elections/` on simulated nodes, and compares the output with the recorded one.
//! `tests/elections/README.md` describes the format.

use std::fs;
use std::path::{Path, PathBuf};

use image_cloud_base::test_effort::is_thorough;
use openraft::AsyncRuntime;
use sim::runtime::SimRuntime;
use sim::script::{SEED, ScriptedNodes};

const SEPARATOR: &str = "---";

/// These watch five or seven nodes for long, which costs more than all other scripts together. They need `THOROUGH=1`.
const SLOW_SCRIPTS: [&str; 7] = [
    "e4_equally_slow_quorums_transfer_once.txt",
    "e4_lost_disk_stall_transfers_back_off.txt",
    "e4_new_coordinator_leaves_a_stalled_quorum.txt",
    "e4_slow_disk_does_not_get_the_role_back.txt",
    "e4_unreachable_peer_offers_no_quorum.txt",
    "e9_hung_disk_is_not_part_of_a_majority.txt",
    "e9_new_coordinator_waits_for_slow_acks.txt",
];

fn path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(relative)
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap().replace("\r\n", "\n")
}

/// Returns the script with the output that its commands produce now.
fn run(script: &str) -> String {
    let blocks: Vec<String> = script.trim_end().split("\n\n").map(str::to_owned).collect();
    SimRuntime::with_seed(SEED).block_on(async move {
        let mut nodes = ScriptedNodes::default();
        let mut results = Vec::new();
        for block in blocks {
            let mut lines: Vec<String> =
                block.lines().take_while(|line| *line != SEPARATOR).map(str::to_owned).collect();
            let mut output = Vec::new();
            for command in lines.iter().filter(|line| !line.starts_with('#')) {
                output.extend(nodes.execute(command).await);
            }
            if !output.is_empty() {
                lines.push(SEPARATOR.to_owned());
                lines.extend(output);
            }
            results.push(lines.join("\n") + "\n");
        }
        results.join("\n")
    })
}

#[test]
fn scripts_produce_their_recorded_output() {
    let files = fs::read_dir(path("tests/elections")).unwrap().map(|entry| entry.unwrap().path());
    let mut scripts: Vec<PathBuf> =
        files.filter(|file| file.extension().is_some_and(|extension| extension == "txt")).collect();
    for rule in 0..=9 {
        let is_for_rule =
            |script: &PathBuf| script.file_name().unwrap().to_string_lossy().starts_with(&format!("e{rule}_"));
        assert!(scripts.iter().any(is_for_rule), "rule E{rule} has no script");
    }
    let is_update = std::env::var_os("UPDATE_SCRIPTS").is_some();
    if !is_update && !is_thorough() {
        scripts.retain(|script| !SLOW_SCRIPTS.iter().any(|name| script.ends_with(name)));
    }
    let mut differences = Vec::new();
    for script in scripts {
        println!("running {}", script.display());
        let expected = read(&script);
        let actual = run(&expected);
        if is_update {
            fs::write(&script, actual).unwrap();
        } else if actual != expected {
            let line = 1 + actual.lines().zip(expected.lines()).take_while(|(left, right)| left == right).count();
            differences.push(format!("{}:{line} differs. The script now gives:\n\n{actual}", script.display()));
        }
    }
    let hint = "hint: if the change is intended, rerun with UPDATE_SCRIPTS=1 and review the diff";
    assert!(differences.is_empty(), "{}\n{hint}", differences.join("\n"));
}

#[test]
fn manual_shows_a_current_script() {
    let script = read(&path("tests/elections/e1_least_loaded_node_wins.txt"));
    let is_current = read(&path("docs/how-it-works.md")).contains(&format!("```text\n{script}```"));
    assert!(is_current, "docs/how-it-works.md should show this script:\n\n{script}");
}
