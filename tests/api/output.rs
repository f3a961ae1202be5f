//! Neither an output that cannot be written nor a path that is not UTF-8 crashes a command.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use image_cloud_base::platform::fs::os_string_from_bytes;
use testkit::empty_home::{is_single_error, set_home};
use testkit::{SharingFixture, binary_paths};

const BINARIES: [&str; 3] = ["client", "cloud-node", "demo"];

fn command(line: &str, home: &Path) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(binary_paths::binary(words.next().unwrap()));
    set_home(command.args(words), home);
    command
}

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
        let output = command(&line, home.path()).stdout(full_disk).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{line}: {stderr}");
        assert!(is_single_error(&stderr) && stderr.contains("cannot write to stdout"), "{line}: {stderr}");
    }
}

#[test]
fn closed_pipe_is_not_reported() {
    let home = tempfile::tempdir().unwrap();
    for line in commands_with_results() {
        let output = command(&line, home.path()).stdout(closed_pipe()).output().unwrap();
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
        let mut command = command(&line, home.path());
        // An invalid filter makes every command warn.
        command.env("RUST_LOG", "client=loud");
        let usual = command.output().unwrap();
        assert!(usual.stderr.starts_with(b"warning: "), "{line}: {usual:?}");
        let lost = command.stderr(closed_pipe()).output().unwrap();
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
        let mut command = fixture.cluster.client_command(line);
        command.current_dir(&directory).env("CLOUD_KEYS", directory.join("keys"));
        assert_success(line, &command.output().await.unwrap());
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
        let mut command = command(line, &home);
        command.env("TMPDIR", &home).env("CLOUD_COVER", "~/cover.png");
        assert_success(line, &command.output().unwrap());
    }
    assert_eq!(fs::read_dir(&parent).unwrap().count(), 1, "a command wrote to an inexact path");
}
