//! `run_nodes.sh` and `run_demo.sh` pass on or reject each argument, and run the programs that Cargo built.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use testkit::files::create_dir;
use testkit::program::Program;

fn write_script(path: &Path, body: &str) {
    fs::write(path, format!("#!/bin/sh\n{body}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn each_argument_reaches_the_built_program_or_is_rejected() {
    let home = tempfile::tempdir().unwrap();
    let built = create_dir(home.path(), "another \"target\"");
    let mut messages = String::new();
    for program in ["demo", "cloud-node"] {
        write_script(&built.join(program), &format!("echo {program} \"$@\""));
        messages += &format!("{}\n", serde_json::json!({"executable": built.join(program), "fresh": true}));
    }
    write_script(&home.path().join("cargo"), &format!("cat <<'END'\n{messages}END"));
    let path = format!("{}:{}", home.path().display(), std::env::var("PATH").unwrap());

    for (line, expected) in [
        ("run_demo.sh --attach", "demo --attach"),
        ("run_nodes.sh", "cloud-node up --detach"),
        ("run_nodes.sh 5", "cloud-node up --detach -n 5"),
        ("run_nodes.sh 5 --failures", "cloud-node up --detach -n 5 --failures"),
        ("run_nodes.sh start 3 --failures", "cloud-node up --detach -n 3 --failures"),
        ("run_nodes.sh start --nodes 2,3", "cloud-node up --detach --nodes 2,3"),
        ("run_nodes.sh stop 2", "cloud-node down 2"),
        ("run_nodes.sh reset 2", "cloud-node down 2\ncloud-node reset 2 --yes"),
        ("run_nodes.sh stop 2 3", ""),
        ("run_nodes.sh reset 2 --dry-run", ""),
        ("run_nodes.sh status 2", ""),
        ("run_nodes.sh ports 9000", ""),
    ] {
        let (script, arguments) = line.split_once(' ').unwrap_or((line, ""));
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(script);
        let expected_code = if expected.is_empty() { 2 } else { 0 };
        for shell in ["bash", "sh"] {
            let command = Program::at(shell, &home).arg(&script).words(arguments);
            let (code, stdout, stderr) = command.env("PATH", &path).env("PROGRAMS", "").run().into_parts();
            assert_eq!((code, stdout.trim_end()), (expected_code, expected), "{shell} {line}: {stderr}");
        }
    }
}

#[test]
fn scripts_work_in_their_own_directory_despite_cdpath() {
    let home = tempfile::tempdir().unwrap();
    let checkout = create_dir(home.path(), "project");
    let elsewhere = create_dir(home.path(), "elsewhere");
    create_dir(&elsewhere, "project");
    for program in ["demo", "cloud-node"] {
        write_script(&home.path().join(program), "pwd -P");
    }
    for script in ["run_demo.sh", "run_nodes.sh"] {
        fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join(script), checkout.join(script)).unwrap();
        let command = Program::at("bash", &home).arg(Path::new("project").join(script));
        let stdout = command.env("CDPATH", &elsewhere).env("PROGRAMS", home.path()).run().stdout;
        assert_eq!(Path::new(stdout.trim_end()), checkout.canonicalize().unwrap(), "{script}");
    }
}

#[test]
fn every_script_unsets_cdpath_before_it_changes_directory() {
    for directory in [".", ".ci", "deploy"] {
        for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory)).unwrap() {
            let path = entry.unwrap().path();
            let text = fs::read_to_string(&path).unwrap_or_default();
            if !text.starts_with("#!") {
                continue;
            }
            let before_unset = text.split("\nunset CDPATH").next().unwrap();
            let mut words = before_unset.split([' ', '\n', '(']);
            assert!(!words.any(|word| word == "cd"), "{}", path.display());
        }
    }
}
