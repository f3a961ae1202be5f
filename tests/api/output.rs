//! Neither an output that cannot be written nor a path that is not UTF-8 crashes a command.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use image_cloud_base::platform::fs::os_string_from_bytes;
use testkit::SharingFixture;
use testkit::program::{Program, is_single_error};

const BINARIES: [&str; 3] = ["client", "cloud-node", "demo"];

/// Returns commands that print a result and need no cluster.
fn commands_with_results() -> Vec<String> {
    let mut lines = vec!["cloud-node config".to_owned(), "cloud-node openapi".to_owned()];
    for binary in BINARIES {
        lines.extend(
            ["--help", "--version", "completions bash", "completions -h"].map(|rest| format!("{binary} {rest}")),
        );
    }
    lines
}

fn closed_pipe() -> Stdio {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    writer.into()
}

fn create_latin_1_directory(parent: &Path) -> PathBuf {
    let directory = parent.join(os_string_from_bytes(b"M\xfcnchen".to_vec()));
    fs::create_dir(&directory).unwrap();
    directory
}

#[track_caller]
fn assert_success(line: &str, output: &Output) {
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn lost_result_is_an_error() {
    let home = tempfile::tempdir().unwrap();
    for line in commands_with_results() {
        let full_disk = File::options().write(true).open("/dev/full").unwrap();
        let output = Program::new(&line, home.path()).stdout(full_disk).output();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{line}: {stderr}");
        assert!(is_single_error(&stderr) && stderr.contains("cannot write to stdout"), "{line}: {stderr}");
    }
}

#[test]
fn closed_pipe_is_not_reported() {
    let home = tempfile::tempdir().unwrap();
    for line in commands_with_results() {
        let output = Program::new(&line, home.path()).stdout(closed_pipe()).output();
        assert_success(&line, &output);
        assert!(output.stderr.is_empty(), "{line}: {output:?}");
    }
}

#[test]
fn lost_diagnostic_changes_neither_exit_code_nor_result() {
    let home = tempfile::tempdir().unwrap();
    let mut lines = Vec::from(BINARIES.map(|binary| format!("{binary} --unknown")));
    lines.extend(
        ["client inspect missing.png", "cloud-node config", "cloud-node log missing", "demo compare a b"]
            .map(String::from),
    );
    for line in lines {
        // An invalid filter makes every command warn.
        let warning_command = || Program::new(&line, home.path()).env("RUST_LOG", "client=loud");
        let usual = warning_command().output();
        assert!(usual.stderr.starts_with(b"warning: "), "{line}: {usual:?}");
        let lost = warning_command().stderr(closed_pipe()).output();
        assert_eq!(lost.status, usual.status, "{line}");
        assert_eq!(lost.stdout, usual.stdout, "{line}");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs file names that are not UTF-8")]
async fn sharing_works_in_a_latin_1_directory() {
    let fixture = SharingFixture::start(&[]).await;
    let directory = create_latin_1_directory(&fixture.path(""));
    fs::write(directory.join("photo.png"), &fixture.original).unwrap();
    for line in [
        "register alice",
        "register bob",
        "share photo.png --to bob=1 --user alice --json",
        "images --user alice --json",
        "view locked_photo.png --user bob -o seen.png --json",
        "revoke photo.png bob --user alice",
    ] {
        let command =
            fixture.cluster.client_command(line).current_dir(&directory).env("CLOUD_KEYS", directory.join("keys"));
        assert_success(line, &command.output_async().await);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs file names that are not UTF-8")]
fn nodes_accept_latin_1_paths() {
    let parent = tempfile::tempdir().unwrap();
    let home = create_latin_1_directory(parent.path());
    fs::write(home.join("cover.png"), testkit::test_png(1)).unwrap();
    for line in [
        "cloud-node config --data ~/data",
        "demo --nodes 1 --clients 1 --requests 1 --failures none --no-page --images . --out ~/run",
    ] {
        let command = Program::new(line, &home).env("TMPDIR", &home).env("CLOUD_COVER", "~/cover.png");
        assert_success(line, &command.output());
    }
    assert_eq!(fs::read_dir(&parent).unwrap().count(), 1, "a command wrote to an inexact path");
}
